//! The self-signed certificates of `--auto-tls` and `--peer-auto-tls`.

use std::path::Path;

use multiraft_transport::{CertificateFiles, PemFile};

use crate::certs;
use crate::cli::Failure;

/// A certificate that the node makes for itself.
#[derive(Debug)]
pub(super) struct SelfSigned {
    pub files: CertificateFiles,
    hosts: Vec<String>,
    days: u16,
}

impl SelfSigned {
    pub(super) fn new(flag: &'static str, dir: &Path, hosts: Vec<String>, years: u16) -> Self {
        let file = |end| PemFile {
            name: flag,
            path: dir.join(format!("{}.{end}", flag.trim_start_matches('-'))),
        };
        let files = CertificateFiles {
            certificate: file("pem"),
            key: file("key"),
            authority: None,
            crl: None,
        };
        let days = years.saturating_mul(365);
        Self { files, hosts, days }
    }

    /// Makes the certificate, unless an earlier start has.
    pub(super) fn make(&self) -> Result<(), Failure> {
        let (certificate, key) = (&self.files.certificate.path, &self.files.key.path);
        let is_written = |path: &Path| path.metadata().is_ok_and(|file| file.len() > 0);
        if is_written(certificate) && is_written(key) {
            return Ok(());
        }
        for part in [certificate, key] {
            std::fs::remove_file(part).ok(); // of an interrupted start; the next step reports one that stays
        }
        certs::self_sign(certificate, &self.hosts, self.days)
    }
}
