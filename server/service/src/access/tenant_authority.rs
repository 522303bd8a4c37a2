//! Verifies client certificates that were signed by a tenant's own certificate authority (CA). The API port uses this
//! verifier in its TLS handshakes.
//!
//! A tenant is the owner of one group. The directory, which holds the cluster's metadata, assigns the tenant ids. The generation
//! of a tenant's credentials rises each time they are rotated.
//!
//! All tenant CAs have the same subject. The CA's key identifier, which each issued certificate repeats, names the tenant.
//! A tenant controls every byte of the certificates that it issues. The identifier is trustworthy only because it selects the
//! one public key that must verify the signature. No other name in the certificate grants a right on the node.

use std::fmt::Debug;
use std::sync::Arc;

use multiraft_transport::HostCheck;
use multiraft_transport::certificates::provider;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore,
    SignatureScheme,
};
use x509_parser::error::X509Error;
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::certificate::TenantClaim;

/// The common name of every tenant CA.
pub const NAME: &str = "multiraft tenant";
/// The subject with the common name [`NAME`], as DER without its outer sequence.
const SUBJECT: &[u8] = b"\x31\x19\x30\x17\x06\x03\x55\x04\x03\x0c\x10multiraft tenant";
/// The bytes that precede a P-256 point in a `SubjectPublicKeyInfo` (RFC 5480 §2).
const KEY_PREFIX: &[u8] = b"\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";

/// Returns the key identifier of the CA for one generation of a tenant's credentials.
pub fn key_identifier(directory_id: u64, tenant_id: u32, generation: u32) -> Vec<u8> {
    [
        &directory_id.to_be_bytes()[..],
        &tenant_id.to_be_bytes(),
        &generation.to_be_bytes(),
    ]
    .concat()
}

/// Reverses [`key_identifier`].
fn parse_identifier(bytes: &[u8]) -> Option<TenantClaim> {
    let (directory_id, rest) = bytes.split_first_chunk()?;
    let (tenant, generation) = rest.split_first_chunk()?;
    Some(TenantClaim {
        directory_id: u64::from_be_bytes(*directory_id),
        tenant: u32::from_be_bytes(*tenant),
        generation: u32::from_be_bytes(generation.try_into().ok()?),
    })
}

/// Returns the tenant whose CA a certificate names as its issuer, or `None` if the issuer is not a tenant CA. Fails if the issuer
/// is a tenant CA, but the certificate has no valid key identifier of that CA. The signature is not verified here.
pub(super) fn issuing_tenant(
    certificate: &X509Certificate,
) -> Result<Option<TenantClaim>, X509Error> {
    // The first two bytes are the tag and the length of the outer sequence.
    if certificate.issuer().as_raw().get(2..) != Some(SUBJECT) {
        return Ok(None);
    }
    let claim =
        certificate
            .iter_extensions()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(authority) => {
                    parse_identifier(authority.key_identifier.as_ref()?.0)
                }
                _ => None,
            });
    claim.map(Some).ok_or(X509Error::InvalidExtensions)
}

/// Provides the public keys of the tenant CAs.
pub(crate) trait TenantKeys: Debug + Send + Sync {
    /// Returns the CA's public key, or `None` if the tenant or the generation is unknown, deleted or revoked.
    fn public_key(&self, claim: TenantClaim) -> Option<Vec<u8>>;
}

/// Checks that each certificate has an allowed name, and verifies the certificates that tenant CAs have issued. The inner verifier
/// verifies all other certificates.
#[derive(Debug)]
pub(super) struct TenantVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    /// The names that a client's certificate may have.
    allowed_names: HostCheck,
    keys: Option<Arc<dyn TenantKeys>>,
    /// The issuers that the server advertises. Go's TLS library withholds a certificate whose issuer is not listed.
    advertised_issuers: Vec<DistinguishedName>,
}

impl TenantVerifier {
    /// Wraps `inner`. Returns it unchanged if there are no tenant keys and all names are allowed.
    pub fn wrap(
        inner: Arc<dyn ClientCertVerifier>,
        allowed_names: HostCheck,
        keys: Option<Arc<dyn TenantKeys>>,
    ) -> Arc<dyn ClientCertVerifier> {
        if keys.is_none() && !allowed_names.filters() {
            return inner;
        }
        let advertised_issuers = [
            inner.root_hint_subjects(),
            &[DistinguishedName::in_sequence(SUBJECT)],
        ]
        .concat();
        Arc::new(Self {
            inner,
            allowed_names,
            keys,
            advertised_issuers,
        })
    }
}

impl ClientCertVerifier for TenantVerifier {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        if !self.allowed_names.allows(leaf) {
            return Err(CertificateError::NotValidForName.into());
        }
        // An unparsable certificate is left to the inner verifier.
        let claim =
            X509Certificate::from_der(leaf).map_or(Ok(None), |(_, parsed)| issuing_tenant(&parsed));
        let key = match claim {
            Ok(None) => return self.inner.verify_client_cert(leaf, intermediates, now),
            Ok(Some(claim)) => self.keys.as_ref().and_then(|keys| keys.public_key(claim)),
            Err(_) => None,
        };
        let key = key.ok_or(CertificateError::ApplicationVerificationFailure)?;
        // The claimed tenant's CA is the only trust anchor, and no intermediate certificate is accepted.
        let roots = vec![TrustAnchor {
            subject: SUBJECT.into(),
            subject_public_key_info: [KEY_PREFIX, &key].concat().into(),
            name_constraints: None,
        }];
        let verifier = WebPkiClientVerifier::builder_with_provider(
            Arc::new(RootCertStore { roots }),
            provider(),
        )
        .build();
        verifier
            .expect("it has a root, and no revocation list")
            .verify_client_cert(leaf, &[], now)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.advertised_issuers
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.inner.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.inner.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
