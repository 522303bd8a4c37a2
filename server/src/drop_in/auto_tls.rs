//! Creates the self-signed certificates with which `multiraft etcd` implements etcd's flags `--auto-tls` and `--peer-auto-tls`.

use std::fs;
use std::path::{Path, PathBuf};

use multiraft_transport::{CertificateFiles, PemFile};

use crate::certs;
use crate::cli::Failure;

/// A certificate that the node creates for itself.
#[derive(Debug)]
pub(super) struct SelfSigned {
    pub files: CertificateFiles,
    /// The path at which the certificate is generated. It is then moved to the path that etcd uses, which is in `files`.
    /// Release 0.1.2 of multiraft did not move it, so a certificate from that release may still be here.
    source: PathBuf,
    hosts: Vec<String>,
    days: u16,
}

impl SelfSigned {
    /// Describes the certificate for `flag`, which is `--auto-tls` or `--peer-auto-tls`. [`Self::make`] creates its files.
    pub(super) fn new(flag: &'static str, dir: &Path, mut hosts: Vec<String>, years: u16) -> Self {
        hosts.sort();
        hosts.dedup();
        let side = if flag.contains("peer") {
            "peer"
        } else {
            "client"
        };
        let file = |name| PemFile {
            name: flag,
            path: dir.join(side).join(name),
        };
        let files = CertificateFiles {
            certificate: file("cert.pem"),
            key: file("key.pem"),
            authority: None,
            crl: None,
        };
        let days = years.saturating_mul(365);
        let source = dir.join(format!("{}.pem", flag.trim_start_matches('-')));
        Self {
            files,
            source,
            hosts,
            days,
        }
    }

    /// Creates the certificate and its key, unless an earlier start has done so.
    pub(super) fn make(&self) -> Result<(), Failure> {
        let (certificate, key) = (&self.files.certificate.path, &self.files.key.path);
        let has_content = |path: &Path| path.metadata().is_ok_and(|file| file.len() > 0);
        if has_content(certificate) && has_content(key) {
            return Ok(());
        }
        let source_key = self.source.with_extension("key");
        // A complete pair at `source` is reused. Release 0.1.2 kept its certificate and key there.
        let has_legacy_files = has_content(&self.source) && has_content(&source_key);
        if !has_legacy_files {
            for leftover in [&self.source, &source_key] {
                fs::remove_file(leftover).ok(); // left by an interrupted start; `self_sign` reports a file that remains
            }
            certs::self_sign(&self.source, &self.hosts, self.days)?;
        }
        let dir = key.parent().unwrap_or(key);
        multiraft_logdb::create_private_dir(dir)
            .map_err(|error| Failure::node(super::NAME, error))?;
        fs::remove_file(certificate).ok(); // a crash must not leave the old certificate beside the new key
        let install = |from: &Path, to: &Path| {
            if !has_legacy_files {
                return fs::rename(from, to);
            }
            // The files of release 0.1.2 are linked or copied, and not moved. A node that is rolled back to that release then finds
            // the same certificate, and so do clients that use the old path.
            fs::remove_file(to).ok();
            fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))
        };
        let installed = install(&source_key, key).and_then(|()| install(&self.source, certificate));
        installed.map_err(|error| super::refused(format!("{}: {error}", dir.display())))
    }
}
