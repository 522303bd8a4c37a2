//! The checks of a certificate chain, which the verifiers of clients and of servers share.
//!
//! `webpki` rejects a leaf certificate that has X.509 version 1 or `CA:TRUE`. Such a leaf is *normalised*: a corrected copy of it is
//! verified instead ([`super::normalised`]). An *anchor* is one of the trusted CAs ([`Authorities`]).
//!
//! Two checks exist. At least one of them runs, and a chain must pass each one that runs:
//!
//! 1. The *standard check* is the verifier of `rustls`. It is skipped for a leaf that must be normalised.
//! 2. The *extended check* calls `webpki` directly, with the normalised leaf and the rules of [`Authorities`]. It runs only if the
//!    leaf was normalised, the chain has intermediate certificates, or an anchor is revoked.

use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error as TlsError, OtherError};
use webpki::{
    CertRevocationList, EndEntityCert, KeyUsage, RevocationOptionsBuilder, UnknownStatusPolicy,
    VerifiedPath,
};

use super::normalised::{Normalised, OriginalBytesAlgorithm};
use super::{Authorities, algorithms};

/// The result of `run_standard_check` for a chain that it has not rejected.
pub(super) enum Verdict {
    /// The chain is fully verified.
    Verified,
    /// The caller must still call [`Normalised::run_extended_check`].
    NeedsExtendedCheck(Normalised),
}

/// Runs `standard`, the standard verifier of `rustls`, unless the leaf must be normalised.
///
/// The extended check is needed in three cases:
/// - The leaf was normalised, so `standard` has not run.
/// - The chain has intermediate certificates. `standard` ignores the trust anchor's path length constraint.
/// - One of the authorities is revoked. `standard` ignores the revocation of a trust anchor.
pub(super) fn run_standard_check(
    standard: impl FnOnce() -> Result<(), TlsError>,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authorities: &Authorities,
) -> Result<Verdict, TlsError> {
    if let Some(normalised) = Normalised::of(leaf) {
        return Ok(Verdict::NeedsExtendedCheck(normalised));
    }
    standard()?;
    let has_revoked_anchor = authorities.has_revoked_anchor();
    Ok(if has_revoked_anchor || !intermediates.is_empty() {
        Verdict::NeedsExtendedCheck(Normalised::unchanged(leaf))
    } else {
        Verdict::Verified
    })
}

impl Normalised {
    /// Verifies the chain with `webpki`, and applies the checks of [`Authorities`] to its trust anchor. `lists` are the revocation lists.
    pub(super) fn run_extended_check(
        &self,
        intermediates: &[CertificateDer<'_>],
        authorities: &Authorities,
        lists: &[CertRevocationList<'_>],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), TlsError> {
        // The issuer has signed the original leaf, so each algorithm is wrapped to verify the signature over the original bytes.
        let supported = algorithms().all.iter();
        let wrapped: Vec<_> = supported
            .map(|&standard| OriginalBytesAlgorithm {
                standard,
                leaf: self,
            })
            .collect();
        let signature_algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            wrapped.iter().map(|algorithm| algorithm as _).collect();
        let lists: Vec<_> = lists.iter().collect();
        let builder = RevocationOptionsBuilder::new(&lists).ok(); // `None` if there is no list
        let revocation = builder.map(|builder| {
            builder
                .with_status_policy(UnknownStatusPolicy::Allow)
                .build()
        });
        let verified = EndEntityCert::try_from(&self.certificate).and_then(|leaf| {
            let roots = &authorities.roots.roots;
            let check = |path: &VerifiedPath<'_>| authorities.check_anchor(path);
            leaf.verify_for_usage(
                &signature_algorithms,
                roots,
                intermediates,
                now,
                usage,
                revocation,
                Some(&check),
            )
            .map(drop)
        });
        verified.map_err(to_tls_error)
    }
}

/// Maps the common errors to their `rustls` variants, as the standard check would report them.
fn to_tls_error(error: webpki::Error) -> TlsError {
    match error {
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        webpki::Error::CertRevoked => CertificateError::Revoked.into(),
        webpki::Error::CertExpired { .. } => CertificateError::Expired.into(),
        webpki::Error::UnsupportedSignatureAlgorithmContext(_)
        | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_)
        | webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
        error => CertificateError::Other(OtherError(Arc::new(error))).into(),
    }
}
