//! The `rustls` verifiers of clients' and servers' certificate chains.
//!
//! They build on the standard verifiers of `rustls`, which use `webpki`, and differ from them in two ways:
//!
//! - They accept two more kinds of leaf certificate. Such a leaf is *normalised*: `webpki` verifies a changed copy of it (`normalised`).
//! - They enforce the path length constraint and the revocation of a trusted CA (`authorities`).
//!
//! `client` and `server` have the two verifiers. Both use the checks in `chain`.

mod authorities;
mod chain;
mod client;
mod normalised;
mod server;
#[cfg(test)]
mod tests;

use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;

use crate::certificates::provider;

pub use authorities::Authorities;
pub(crate) use client::client_verifiers;
pub use server::ServerVerifier;

/// Implements a verifier's methods for handshake signatures, with the standard checks of `rustls`.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            verify_tls12_signature(message, leaf, signed, &algorithms())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            verify_tls13_signature(message, leaf, signed, &algorithms())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            algorithms().supported_schemes()
        }
    };
}
pub(crate) use verify_signatures;

pub(crate) fn algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}
