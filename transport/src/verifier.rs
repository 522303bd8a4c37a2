//! The `rustls` verifiers of clients' and servers' certificate chains.
//!
//! They build on the standard verifiers of `rustls`, which use `webpki`, and differ from them in two ways:
//!
//! - They accept two kinds of leaf certificate that `webpki` rejects: one that is marked as a CA, and a client's X.509 version 1
//!   certificate. The module `normalised` makes a copy of such a leaf in a form that `webpki` can verify.
//! - They enforce a trusted CA's path length constraint, and reject a trusted CA that is revoked. The module `authorities` has these rules.
//!
//! The modules `client` and `server` have the two verifiers, and `chain` has the checks that both use.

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
