//! The trusted CAs, and the rules for them that `webpki` omits.
//!
//! A trusted CA is called a *trust anchor*, or an *authority*. `webpki` ignores an anchor's `pathLenConstraint` and its revocation, so
//! [`Authorities`] enforces both.

use std::sync::Arc;

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::{CertificateDer, TrustAnchor};
use webpki::{CertRevocationList, VerifiedPath};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::normalised::contents;

/// The trusted CAs (trust anchors), each with its path length constraint and its revocation status.
#[derive(Debug, Clone)]
pub struct Authorities {
    /// All trust anchors, including any trusted intermediate CAs.
    pub(crate) roots: Arc<RootCertStore>,
    /// One for each of `roots`, in the same order.
    details: Vec<AnchorDetails>,
}

/// The fields of a CA's certificate that `TrustAnchor` does not keep.
#[derive(Debug, Clone, Default)]
struct AnchorDetails {
    /// The maximum number of intermediate certificates below the CA, or `None` for no limit.
    max_intermediates: Option<usize>,
    /// The issuer's name without its DER tag and length, which is the form that `webpki` uses for names.
    issuer: Vec<u8>,
    serial: Vec<u8>,
    /// Set by `Authorities::with_revocations`.
    is_revoked: bool,
}

impl AnchorDetails {
    fn of(certificate: &[u8]) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let constraints = parsed.basic_constraints().ok().flatten();
        Some(Self {
            max_intermediates: constraints
                .and_then(|extension| extension.value.path_len_constraint?.try_into().ok()),
            issuer: contents(parsed.issuer().as_raw())?.to_vec(),
            serial: parsed.raw_serial().to_vec(),
            is_revoked: false,
        })
    }

    /// Whether `list` revokes this certificate. An error in the lookup counts as a revocation.
    fn is_revoked_by(&self, list: &CertRevocationList<'_>) -> bool {
        list.issuer() == self.issuer && !matches!(list.find_serial(&self.serial), Ok(None))
    }
}

impl Authorities {
    /// Trusts these certificates, except those that `webpki` cannot parse. An anchor whose details cannot be read has no constraints.
    pub(crate) fn new(certificates: Vec<CertificateDer<'_>>) -> Self {
        let (mut roots, mut details) = (RootCertStore::empty(), Vec::new());
        for certificate in certificates {
            let anchor_details = AnchorDetails::of(&certificate).unwrap_or_default();
            if roots.add(certificate).is_ok() {
                details.push(anchor_details);
            }
        }
        let roots = Arc::new(roots);
        Self { roots, details }
    }

    /// Trusts `roots` without path length constraints and without revocations.
    pub(super) fn unconstrained(roots: Arc<RootCertStore>) -> Self {
        let details = vec![AnchorDetails::default(); roots.len()];
        Self { roots, details }
    }

    pub(super) fn has_revoked_anchor(&self) -> bool {
        self.details.iter().any(|details| details.is_revoked)
    }

    fn anchors(&self) -> impl Iterator<Item = (&TrustAnchor<'static>, &AnchorDetails)> {
        self.roots.roots.iter().zip(&self.details)
    }

    /// Marks each trusted intermediate CA that one of the revocation `lists` revokes, and the CAs below it.
    ///
    /// A CA file may hold both a root and its intermediate, which are then both trust anchors. A path can end at the intermediate, and
    /// `webpki` would never notice that the root has revoked it.
    pub(super) fn with_revocations(mut self, lists: &[CertRevocationList<'_>]) -> Self {
        while let Some(revoked) = self.next_to_mark_revoked(lists) {
            self.details[revoked].is_revoked = true;
        }
        self
    }

    /// Returns the position of a CA that must be marked as revoked, and is not marked yet. That is the case if a list revokes the CA,
    /// or if all its trusted issuers are marked.
    ///
    /// A self-issued CA is never marked.
    fn next_to_mark_revoked(&self, lists: &[CertRevocationList<'_>]) -> Option<usize> {
        self.anchors().position(|(anchor, details)| {
            let is_self_issued = *anchor.subject == details.issuer;
            if details.is_revoked || is_self_issued {
                return false;
            }
            self.are_all_issuers_revoked(details)
                || lists.iter().any(|list| details.is_revoked_by(list))
        })
    }

    /// Whether a CA has trusted issuers, and all of them are marked as revoked. There can be several, because they are matched by name.
    fn are_all_issuers_revoked(&self, details: &AnchorDetails) -> bool {
        let mut issuers = self
            .anchors()
            .filter(|(other, _)| *other.subject == details.issuer)
            .peekable();
        issuers.peek().is_some() && issuers.all(|(_, issuer)| issuer.is_revoked)
    }

    /// Checks that the path's trust anchor is not revoked, and that its path length constraint allows the path's intermediates.
    pub(super) fn check_anchor(&self, path: &VerifiedPath<'_>) -> Result<(), webpki::Error> {
        let intermediates = path.intermediate_certificates().count();
        // Several trusted certificates can yield the same anchor. One that permits the path is enough.
        let mut unrevoked = self
            .anchors()
            .filter(|(anchor, details)| *anchor == path.anchor() && !details.is_revoked)
            .peekable();
        unrevoked.peek().ok_or(webpki::Error::CertRevoked)?;
        unrevoked
            .any(|(_, details)| {
                details
                    .max_intermediates
                    .is_none_or(|max| intermediates <= max)
            })
            .then_some(())
            .ok_or(webpki::Error::PathLenConstraintViolated)
    }
}
