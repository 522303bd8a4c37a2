//! Creates the self-signed certificates with which `multiraft etcd` implements etcd's flags `--auto-tls` and `--peer-auto-tls`.
//!
//! A certificate is generated at a staging path, and then moved to the path that etcd uses. Release 0.1.2 of multiraft used the
//! staging path as the final one. A certificate that is found there together with its key (a complete pair) is therefore reused.

use std::fs;
use std::path::{Path, PathBuf};

use multiraft_transport::{CertificateFiles, PemFile};

use crate::certs;
use crate::cli::Failure;

/// A certificate that the node creates for itself.
#[derive(Debug)]
pub(super) struct SelfSigned {
    /// The final paths of the certificate and its key.
    pub files: CertificateFiles,
    /// The staging path of the certificate. The key is beside it, with the extension `key`.
    staged_certificate: PathBuf,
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
        let staged_certificate = dir.join(format!("{}.pem", flag.trim_start_matches('-')));
        Self {
            files,
            staged_certificate,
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
        let staged_key = self.staged_certificate.with_extension("key");
        let reuses_staged_pair = has_content(&self.staged_certificate) && has_content(&staged_key);
        if !reuses_staged_pair {
            // An interrupted start may have left half a pair. If its removal fails, `self_sign` reports the file.
            for leftover in [&self.staged_certificate, &staged_key] {
                fs::remove_file(leftover).ok();
            }
            certs::self_sign(&self.staged_certificate, &self.hosts, self.days)?;
        }
        let dir = key.parent().unwrap_or(key);
        multiraft_logdb::create_private_dir(dir)
            .map_err(|error| Failure::node(super::NAME, error))?;
        fs::remove_file(certificate).ok(); // a crash must not leave the old certificate beside the new key
        let install = |from: &Path, to: &Path| {
            if !reuses_staged_pair {
                return fs::rename(from, to);
            }
            // A reused pair is linked or copied, and not moved. A node that is rolled back to release 0.1.2 then finds the same
            // certificate, and so do clients that use the old path.
            fs::remove_file(to).ok();
            fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))
        };
        let installed =
            install(&staged_key, key).and_then(|()| install(&self.staged_certificate, certificate));
        installed.map_err(|error| super::refused(format!("{}: {error}", dir.display())))
    }
}
