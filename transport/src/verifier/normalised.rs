//! Support for two kinds of leaf certificate that Go's TLS library accepts and `webpki` rejects:
//!
//! | leaf | made by |
//! |---|---|
//! | X.509 version 1 (accepted only from clients) | `openssl x509 -req` without extensions, before OpenSSL 3.2 |
//! | `CA:TRUE` | `openssl req -x509`, for example when one self-signed certificate serves as CA, server and client |
//!
//! Such a leaf is **normalised**: a copy of it is changed to version 3 or to `CA:FALSE`, and `webpki` verifies that copy. Only the
//! issuer's signature is verified over the original bytes. All other checks are the usual ones: path, validity, usage, names and
//! revocation.

use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// The DER tag of a sequence.
const SEQUENCE: u8 = 0x30;
/// The DER encoding of the `version` field of an X.509 version 3 certificate.
pub(super) const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];

/// A leaf certificate in the form that `webpki` accepts: X.509 version 3, and without `CA:TRUE`.
///
/// A certificate's *body* is its `tbsCertificate`, the part that the issuer signs. Both bodies are empty if the leaf needed no change.
#[derive(Debug)]
pub(super) struct Normalised {
    pub(super) certificate: CertificateDer<'static>,
    /// The body of `certificate`, which no longer matches the signature.
    changed_body: Vec<u8>,
    /// The body of the original leaf, which the issuer has signed.
    original_body: Vec<u8>,
}

impl Normalised {
    /// Wraps a leaf that `webpki` accepts as it is.
    pub(super) fn unchanged(leaf: &CertificateDer<'_>) -> Self {
        Self {
            certificate: leaf.clone().into_owned(),
            changed_body: Vec::new(),
            original_body: Vec::new(),
        }
    }

    /// Normalises a leaf. Returns `None` if it needs no change or is malformed.
    pub(super) fn of(leaf: &[u8]) -> Option<Self> {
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
}

/// Returns the leaf, normalised if necessary, so that `webpki` can read its public key.
pub(super) fn normalise_if_needed<'a>(leaf: &CertificateDer<'a>) -> CertificateDer<'a> {
    Normalised::of(leaf).map_or_else(|| leaf.clone(), |leaf| leaf.certificate)
}

/// Wraps a signature algorithm. When `webpki` passes the leaf's changed body, the signature is verified over the original body instead.
///
/// The substitution applies to every certificate with that body. A peer could thus send the normalised copy as an intermediate
/// certificate, and its signature would pass too. That gains nothing, because a normalised certificate is never a CA.
#[derive(Debug)]
pub(super) struct OriginalBytesAlgorithm<'a> {
    pub(super) standard: &'static dyn SignatureVerificationAlgorithm,
    pub(super) leaf: &'a Normalised,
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
pub(super) fn contents(value: &[u8]) -> Option<&[u8]> {
    // A first length byte of 0x80 + n means that n further length bytes follow. A smaller one is the length itself.
    let length_bytes = value.get(1)?.saturating_sub(0x80);
    value.get(2 + usize::from(length_bytes)..)
}

/// Encodes these parts as a DER sequence.
pub(super) fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let length = contents.len().to_be_bytes();
    let mut length: Vec<u8> = length.into_iter().skip_while(|byte| *byte == 0).collect();
    // A length of 0x80 or more needs the long form: a first byte of 0x80 + n, followed by the n length bytes.
    if contents.len() >= 0x80 {
        length.insert(0, 0x80 | length.len().to_le_bytes()[0]);
    }
    [&[SEQUENCE][..], &length, &contents].concat()
}
