//! Reads one PEM file, and parses the certificates in it. Each error names the file. An *authority* is a CA.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use crate::verifier::Authorities;

/// A PEM file with certificates or a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PemFile {
    /// The file's name in error messages, usually the command-line flag that sets it.
    pub name: &'static str,
    /// The file's path.
    pub path: PathBuf,
}

/// The error for a file that cannot be read or has invalid contents.
#[derive(Debug, thiserror::Error)]
#[error("{name} {}: {source}", path.display())]
pub struct CertificateError {
    pub(super) name: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl PemFile {
    /// Reads the whole file.
    pub fn read(&self) -> Result<Vec<u8>, CertificateError> {
        std::fs::read(&self.path).map_err(|source| self.error(source))
    }

    /// Reads the file and removes all UTF-8 byte order marks. A mark would hide the PEM section that follows it. Concatenated files
    /// can have marks in the middle.
    pub fn read_pem(&self) -> Result<Vec<u8>, CertificateError> {
        let bytes = self.read()?;
        Ok(match str::from_utf8(&bytes) {
            Ok(text) => text.replace('\u{feff}', "").into(),
            Err(_) => bytes, // not text, for example a CRL in DER form
        })
    }

    /// Returns an error that reports invalid contents of this file.
    pub fn unusable(&self, reason: impl Into<Box<dyn Error + Send + Sync>>) -> CertificateError {
        self.error(io::Error::new(ErrorKind::InvalidData, reason))
    }

    fn error(&self, source: io::Error) -> CertificateError {
        CertificateError {
            name: self.name,
            path: self.path.clone(),
            source,
        }
    }

    /// Reads the CAs in the file. Fails if there is none.
    pub fn authorities(&self) -> Result<Authorities, CertificateError> {
        self.parse_authorities(&self.read_pem()?)
    }

    pub(super) fn parse_authorities(&self, pem: &[u8]) -> Result<Authorities, CertificateError> {
        let authorities = Authorities::new(self.certificates(pem)?);
        if authorities.roots.is_empty() {
            return Err(self.unusable("there is no authority's certificate in it"));
        }
        Ok(authorities)
    }

    /// Parses all certificates in `pem`. Fails if there is none.
    pub(super) fn certificates(
        &self,
        pem: &[u8],
    ) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        match found {
            Ok(found) if found.is_empty() => Err(self.unusable("there is no certificate in it")),
            found => found.map_err(|error| self.unusable(error)),
        }
    }
}
