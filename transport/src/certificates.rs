//! Loads TLS certificates from files and reloads them, so that an expiring certificate can be replaced without a restart.
//!
//! The files are read every two seconds. Changed files that are valid are used from the next handshake on. Invalid files are
//! logged, and the previous contents stay in use. The code calls such a reload a *renewal*.
//!
//! An endpoint has up to four files: its certificate, its key, the certificate authorities (CAs) that it trusts, and their certificate
//! revocation lists (CRLs). The code calls a CA an *authority*, and a CRL a *list*.
//!
//! The submodules are:
//!
//! | Part | Content |
//! |---|---|
//! | `renewal` | [`Renewed`], the entry point, which runs the reloads |
//! | `files` | Reading and validating all files of one endpoint |
//! | `pem_file` | Reading one file, and its errors |
//! | `crl` | Parsing revocation lists, and the rule that a reload must not undo a revocation |

mod crl;
mod files;
mod pem_file;
mod renewal;

use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;

pub use files::{CertificateFiles, Certificates};
pub use pem_file::{CertificateError, PemFile};
pub use renewal::Renewed;

/// Returns the cryptography provider for all TLS connections.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&crate::p521::PROVIDER)
}
