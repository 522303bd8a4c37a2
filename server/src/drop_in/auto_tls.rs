//! Creates the self-signed certificates with which `multiraft etcd` implements etcd's flags `--auto-tls` and `--peer-auto-tls`.
//!
//! A certificate is generated at a staging path, and then moved to the path that etcd uses.

use std::fs;
use std::path::{Path, PathBuf};

use multiraft_transport::{CertificateFiles, PemFile};

use super::migrate;
use crate::certs;
use crate::cli::Failure;

/// A certificate that the node creates for itself.
#[derive(Debug)]
pub(super) struct SelfSigned {
    /// The final paths of the certificate and its key.
    pub files: CertificateFiles,
    /// The folder in which the files are generated.
    fixtures: PathBuf,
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
        Self {
            files,
            fixtures: dir.to_owned(),
            hosts,
            days,
        }
    }

    /// Creates the certificate and its key, unless an earlier start has done so.
    pub(super) fn make(&self) -> Result<(), Failure> {
        let (certificate, key) = (&self.files.certificate.path, &self.files.key.path);
        let is_complete = || has_content(certificate) && has_content(key);
        if is_complete() {
            return Ok(());
        }
        let dir = key.parent().unwrap_or(key);
        let failure = |error| super::refused(format!("{}: {error}", dir.display()));
        multiraft_logdb::create_private_dir(dir)
            .map_err(|error| Failure::node(super::NAME, error))?;
        migrate::move_certificate(&self.fixtures, &self.files).map_err(failure)?;
        if is_complete() {
            return Ok(());
        }
        let [staged_certificate, staged_key] =
            ["staged.pem", "staged.key"].map(|name| self.fixtures.join(name));
        // An interrupted start may have left staged files. If their removal fails, `self_sign` reports the file.
        for leftover in [&staged_certificate, &staged_key] {
            fs::remove_file(leftover).ok();
        }
        certs::self_sign(&staged_certificate, &self.hosts, self.days)?;
        fs::remove_file(certificate).ok(); // a crash must not leave the old certificate beside the new key
        fs::rename(staged_key, key)
            .and_then(|()| fs::rename(staged_certificate, certificate))
            .map_err(failure)
    }
}

pub(super) fn has_content(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.len() > 0)
}
