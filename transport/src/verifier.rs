//! The `rustls` verifiers of clients' and servers' certificate chains.
//!
//! They build on the standard verifiers of `rustls`, which use `webpki`. They also accept two kinds of leaf certificate that Go's TLS
//! library accepts and `webpki` rejects:
//!
//! | leaf | made by |
//! |---|---|
//! | X.509 version 1 (accepted only from clients) | `openssl x509 -req` without extensions, before OpenSSL 3.2 |
//! | `CA:TRUE` | `openssl req -x509`, for example when one self-signed certificate serves as CA, server and client |
//!
//! Such a leaf is **normalised**: a copy of it is changed to version 3 or to `CA:FALSE`, and `webpki` verifies that copy. Only the
//! issuer's signature is verified over the original bytes. All other checks are the usual ones: path, validity, usage, names and
//! revocation.
//!
//! A trusted CA is called a *trust anchor*, or an *authority*. `webpki` ignores an anchor's `pathLenConstraint` and its revocation, so
//! [`Authorities`] enforces both.
//!
//! Two checks exist. At least one of them runs, and a chain must pass each one that runs:
//!
//! 1. The *standard check* is the verifier of `rustls`. It is skipped for a leaf that must be normalised.
//! 2. The *extended check* calls `webpki` directly, with the normalised leaf and the two rules for anchors. It runs only if the leaf
//!    was normalised, the chain has intermediate certificates, or an anchor is revoked.

use std::error::Error;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, CertificateRevocationListDer, InvalidSignature,
    ServerName, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, OtherError,
    RootCertStore, SignatureScheme,
};
use webpki::{
    CertRevocationList, EndEntityCert, KeyUsage, OwnedCertRevocationList, RevocationOptionsBuilder,
    UnknownStatusPolicy, VerifiedPath,
};
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::certificates::provider;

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

/// The DER tag of a sequence.
const SEQUENCE: u8 = 0x30;
/// The DER encoding of the `version` field of an X.509 version 3 certificate.
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];

pub(crate) fn algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}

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

    fn anchors(&self) -> impl Iterator<Item = (&TrustAnchor<'static>, &AnchorDetails)> {
        self.roots.roots.iter().zip(&self.details)
    }

    /// Marks each trusted intermediate CA that one of the revocation `lists` revokes, and the CAs below it.
    ///
    /// A CA file may hold both a root and its intermediate, which are then both trust anchors. A path can end at the intermediate, and
    /// `webpki` would never notice that the root has revoked it.
    fn with_revocations(mut self, lists: &[CertRevocationList<'_>]) -> Self {
        while let Some(revoked) = self.next_to_mark_revoked(lists) {
            self.details[revoked].is_revoked = true;
        }
        self
    }

    /// Returns the position of a CA that must be marked as revoked, and is not marked yet. That is the case if a list revokes the CA,
    /// or if all its trusted issuers are marked. A CA can have several issuers, because they are matched by name.
    ///
    /// A self-issued CA is never marked.
    fn next_to_mark_revoked(&self, lists: &[CertRevocationList<'_>]) -> Option<usize> {
        self.anchors().position(|(anchor, details)| {
            let mut issuers = self
                .anchors()
                .filter(|(other, _)| *other.subject == details.issuer)
                .peekable();
            let are_issuers_revoked =
                issuers.peek().is_some() && issuers.all(|(_, issuer)| issuer.is_revoked);
            let is_self_issued = *anchor.subject == details.issuer;
            !details.is_revoked
                && !is_self_issued
                && (are_issuers_revoked || lists.iter().any(|list| details.is_revoked_by(list)))
        })
    }

    /// Checks that the path's trust anchor is not revoked, and that its path length constraint allows the path's intermediates.
    fn check_anchor(&self, path: &VerifiedPath<'_>) -> Result<(), webpki::Error> {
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
        standard.verify_tls12_signature(message, &readable(leaf), signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let standard = &self.standard;
        standard.verify_tls13_signature(message, &readable(leaf), signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

/// Verifies servers.
#[derive(Debug)]
pub struct ServerVerifier {
    authorities: Authorities,
    identity: Identity,
}

/// What a server's certificate must identify.
#[derive(Debug)]
enum Identity {
    /// The host that was dialled.
    HostName,
    /// A node of the cluster. A node may move to another host, so no host name is checked. [`crate::credentials::check_identity`]
    /// checks the URI in its certificate instead.
    ///
    /// Every node is also a client, so its certificate must pass the enclosed client verifier too, which has the revocation lists.
    Node(Arc<dyn ClientCertVerifier>),
}

impl ServerVerifier {
    /// Returns a verifier that accepts a certificate from these CAs if it is valid for the dialled host.
    pub fn of_hosts(authorities: Authorities) -> Self {
        Self {
            authorities,
            identity: Identity::HostName,
        }
    }

    /// Returns a verifier for connections to other nodes: see [`Identity::Node`].
    pub(crate) fn of_nodes(
        roots: Arc<RootCertStore>,
        as_client: Arc<dyn ClientCertVerifier>,
    ) -> Self {
        let details = vec![AnchorDetails::default(); roots.len()]; // `as_client` enforces path lengths and revocations
        Self {
            authorities: Authorities { roots, details },
            identity: Identity::Node(as_client),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        // This parser rejects X.509 version 1, so only clients can use such a leaf.
        let (parsed, authorities) = (ParsedCertificate::try_from(leaf)?, &self.authorities);
        let (roots, supported) = (&authorities.roots, algorithms().all);
        let standard = || {
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, supported)
        };
        if let Verdict::NeedsExtendedCheck(leaf) =
            run_standard_check(standard, leaf, intermediates, authorities)?
        {
            let no_revocation_lists = &[];
            leaf.run_extended_check(
                intermediates,
                authorities,
                no_revocation_lists,
                KeyUsage::server_auth(),
                now,
            )?;
        }
        match &self.identity {
            Identity::HostName => verify_server_name(&parsed, name)?,
            Identity::Node(as_client) => {
                as_client.verify_client_cert(leaf, intermediates, now)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Returns the leaf, normalised if necessary, so that `webpki` can read its public key.
fn readable<'a>(leaf: &CertificateDer<'a>) -> CertificateDer<'a> {
    Normalised::of(leaf).map_or_else(|| leaf.clone(), |leaf| leaf.certificate)
}

/// The result of `run_standard_check` for a chain that it has not rejected.
enum Verdict {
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
fn run_standard_check(
    standard: impl FnOnce() -> Result<(), TlsError>,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authorities: &Authorities,
) -> Result<Verdict, TlsError> {
    if let Some(normalised) = Normalised::of(leaf) {
        return Ok(Verdict::NeedsExtendedCheck(normalised));
    }
    standard()?;
    let has_revoked_anchor = authorities.details.iter().any(|details| details.is_revoked);
    Ok(if has_revoked_anchor || !intermediates.is_empty() {
        Verdict::NeedsExtendedCheck(Normalised::unchanged(leaf))
    } else {
        Verdict::Verified
    })
}

/// A leaf certificate in the form that `webpki` accepts: X.509 version 3, and without `CA:TRUE`.
///
/// A certificate's *body* is its `tbsCertificate`, the part that the issuer signs. Both bodies are empty if the leaf needed no change.
#[derive(Debug)]
struct Normalised {
    certificate: CertificateDer<'static>,
    /// The body of `certificate`, which no longer matches the signature.
    changed_body: Vec<u8>,
    /// The body of the original leaf, which the issuer has signed.
    original_body: Vec<u8>,
}

impl Normalised {
    /// Wraps a leaf that `webpki` accepts as it is.
    fn unchanged(leaf: &CertificateDer<'_>) -> Self {
        Self {
            certificate: leaf.clone().into_owned(),
            changed_body: Vec::new(),
            original_body: Vec::new(),
        }
    }

    /// Normalises a leaf. Returns `None` if it needs no change or is malformed.
    fn of(leaf: &[u8]) -> Option<Self> {
        // The pattern `[]` requires that no bytes follow the certificate.
        let ([], parsed) = X509Certificate::from_der(leaf).ok()? else {
            return None;
        };
        let original_body = parsed.tbs_certificate.as_ref();
        let changed_body = if parsed.version() == X509Version::V1 && parsed.extensions().is_empty()
        {
            // A version 1 body omits the `version` field, which is the first field of a version 3 body.
            sequence(&[VERSION_3, contents(original_body)?])
        } else {
            let constraints = parsed.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS);
            // The pattern is the DER of `BasicConstraints` with `CA:TRUE`: a sequence (tag, length) that starts with a boolean (tag 1,
            // length 1, and 0xff for true). Any other leaf needs no change.
            let [SEQUENCE, _, 1, 1, is_ca @ 0xff, ..] = constraints.ok()??.value else {
                return None;
            };
            // Set that boolean to false in a copy. `is_ca` points into `original_body`, so the two addresses give its offset.
            let is_ca_address = std::ptr::from_ref(is_ca).addr();
            let is_ca_offset = is_ca_address.checked_sub(original_body.as_ptr().addr())?;
            let mut changed_body = original_body.to_vec();
            *changed_body.get_mut(is_ca_offset)? = 0;
            changed_body
        };
        // The signature's algorithm and value follow the body.
        let signature = contents(leaf)?.strip_prefix(original_body)?;
        Some(Self {
            certificate: sequence(&[&changed_body, signature]).into(),
            changed_body,
            original_body: original_body.to_vec(),
        })
    }

    /// Verifies the chain with `webpki`, and applies the checks of [`Authorities`] to its trust anchor.
    fn run_extended_check(
        &self,
        intermediates: &[CertificateDer<'_>],
        authorities: &Authorities,
        lists: &[CertRevocationList<'_>],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), TlsError> {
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
        // The common errors are mapped to their `rustls` variants, as the standard check would report them.
        verified.map_err(|error| match error {
            webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
            webpki::Error::CertRevoked => CertificateError::Revoked.into(),
            webpki::Error::CertExpired { .. } => CertificateError::Expired.into(),
            webpki::Error::UnsupportedSignatureAlgorithmContext(_)
            | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_)
            | webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
            error => CertificateError::Other(OtherError(Arc::new(error))).into(),
        })
    }
}

/// Wraps a signature algorithm. When `webpki` passes the leaf's changed body, the signature is verified over the original body instead.
///
/// The substitution applies to every certificate with that body. A peer could thus send the normalised copy as an intermediate
/// certificate, and its signature would pass too. That gains nothing, because a normalised certificate is never a CA.
#[derive(Debug)]
struct OriginalBytesAlgorithm<'a> {
    standard: &'static dyn SignatureVerificationAlgorithm,
    leaf: &'a Normalised,
}

impl SignatureVerificationAlgorithm for OriginalBytesAlgorithm<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let Self { standard, leaf } = self;
        let is_leaf = message == leaf.changed_body;
        let signed = if is_leaf {
            &leaf.original_body
        } else {
            message
        };
        standard.verify_signature(key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.standard.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.standard.signature_alg_id()
    }
}

/// Returns a DER value without its tag and length.
fn contents(value: &[u8]) -> Option<&[u8]> {
    // A first length byte of 0x80 + n means that n further length bytes follow. A smaller one is the length itself.
    let length_bytes = value.get(1)?.saturating_sub(0x80);
    value.get(2 + usize::from(length_bytes)..)
}

/// Encodes these parts as a DER sequence.
fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let length = contents.len().to_be_bytes();
    let mut length: Vec<u8> = length.into_iter().skip_while(|byte| *byte == 0).collect();
    // A length of 0x80 or more needs the long form: a first byte of 0x80 + n, followed by the n length bytes.
    if contents.len() >= 0x80 {
        length.insert(0, 0x80 | length.len().to_le_bytes()[0]);
    }
    [&[SEQUENCE][..], &length, &contents].concat()
}

#[cfg(test)]
mod tests;
