//! The verifier of clients' certificate chains. It wraps the standard verifier of `rustls`, and adds an *extended check*
//! ([`super::chain`]), which fills two gaps:
//!
//! - The standard verifier ignores the path length constraint and the revocation of a trusted CA (an *authority*).
//! - The standard verifier rejects a leaf certificate that has X.509 version 1 or `CA:TRUE`. The extended check accepts such a leaf by
//!   verifying a normalised copy. The function `normalise_if_needed` supplies that copy for the check of a handshake's signature.

use std::error::Error;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    DigitallySignedStruct, DistinguishedName, Error as TlsError, SignatureScheme,
};
use webpki::{CertRevocationList, KeyUsage, OwnedCertRevocationList};

use super::Authorities;
use super::chain::{Verdict, run_standard_check};
use super::normalised::normalise_if_needed;
use crate::certificates::provider;

/// Returns two verifiers of clients: the first requires a certificate, and the second does not. `lists` are the revocation lists.
pub(crate) fn client_verifiers(
    authorities: &Authorities,
    lists: Vec<CertificateRevocationListDer<'static>>,
) -> Result<[Arc<dyn ClientCertVerifier>; 2], Box<dyn Error + Send + Sync>> {
    // The extended check needs its own parsed copy of the lists. The builder parses them too, and its errors take precedence, so
    // `parsed` is checked after `build`.
    let parsed = lists
        .iter()
        .map(|list| OwnedCertRevocationList::from_der(list));
    let parsed: Result<Arc<[_]>, _> = parsed.map(|list| list.map(Into::into)).collect();
    let roots = Arc::clone(&authorities.roots);
    let builder = WebPkiClientVerifier::builder_with_provider(roots, provider());
    // An authority without a list has revoked nothing.
    let builder = builder.with_crls(lists).allow_unknown_revocation_status();
    let standard = [
        builder.clone().build()?,
        builder.allow_unauthenticated().build()?,
    ];
    let lists = parsed?;
    let authorities = authorities.clone().with_revocations(&lists);
    Ok(standard.map(|standard| {
        Arc::new(ClientVerifier {
            standard,
            authorities: authorities.clone(),
            lists: Arc::clone(&lists),
        }) as _
    }))
}

#[derive(Debug)]
struct ClientVerifier {
    /// The standard verifier of `rustls`, for the same authorities and revocation lists.
    standard: Arc<dyn ClientCertVerifier>,
    authorities: Authorities,
    lists: Arc<[CertRevocationList<'static>]>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.standard.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.standard.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        let standard = || {
            self.standard
                .verify_client_cert(leaf, intermediates, now)
                .map(drop)
        };
        if let Verdict::NeedsExtendedCheck(leaf) =
            run_standard_check(standard, leaf, intermediates, &self.authorities)?
        {
            let usage = KeyUsage::client_auth();
            leaf.run_extended_check(intermediates, &self.authorities, &self.lists, usage, now)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let standard = &self.standard;
        standard.verify_tls12_signature(message, &normalise_if_needed(leaf), signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let standard = &self.standard;
        standard.verify_tls13_signature(message, &normalise_if_needed(leaf), signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
