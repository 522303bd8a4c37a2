//! Adds ECDSA with the curve P-521 to rustls. etcd accepts such certificates, but the `ring` crypto provider does not.

use std::sync::{Arc, LazyLock};

use p521::SecretKey;
use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::ecdsa::{self, Signature, VerifyingKey};
use p521::pkcs8::DecodePrivateKey;
use sha2::{Digest, Sha256, Sha384, Sha512};
use tokio_rustls::rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use tokio_rustls::rustls::sign::{Signer, SigningKey, public_key_to_spki};
use tokio_rustls::rustls::{Error as TlsError, SignatureAlgorithm, SignatureScheme};

/// The TLS signature scheme with which a P-521 key signs a handshake.
const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

// The P-521 verification algorithm for each hash function, each as a list of one. A TLS 1.3 handshake uses only SHA-512, but a CA may
// sign a certificate with any of them.
static WITH_SHA512: &[&dyn SignatureVerificationAlgorithm] = &[&P521Verifier::Sha512];
static WITH_SHA384: &[&dyn SignatureVerificationAlgorithm] = &[&P521Verifier::Sha384];
static WITH_SHA256: &[&dyn SignatureVerificationAlgorithm] = &[&P521Verifier::Sha256];

/// The `ring` provider with P-521 added.
#[expect(
    deprecated,
    reason = "the successor is a large library in C, that must be built with it"
)]
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let ring = tokio_rustls::rustls::crypto::ring::default_provider();
    let WebPkiSupportedAlgorithms { all, mapping } = ring.signature_verification_algorithms;
    // `mapping` lists the algorithms that may verify each signature scheme. A TLS 1.2 scheme fixes the hash but not the curve, so
    // P-521 is added to the SHA-256 and SHA-384 schemes. It is added last, because TLS 1.3 uses only a scheme's first algorithm.
    let mapping = mapping.iter().map(|&(scheme, original)| {
        let added = match scheme {
            SignatureScheme::ECDSA_NISTP384_SHA384 => WITH_SHA384,
            SignatureScheme::ECDSA_NISTP256_SHA256 => WITH_SHA256,
            _ => &[],
        };
        (scheme, &*[original, added].concat().leak())
    });
    let mapping: Vec<_> = mapping.chain([(SCHEME, WITH_SHA512)]).collect();
    // rustls needs `'static` references. The leaks happen once in a process.
    Arc::new(CryptoProvider {
        signature_verification_algorithms: WebPkiSupportedAlgorithms {
            all: [all, WITH_SHA512, WITH_SHA384, WITH_SHA256].concat().leak(),
            mapping: mapping.leak(),
        },
        key_provider: Box::leak(Box::new(P521KeyProvider(ring.key_provider))),
        ..ring
    })
});

/// Verifies P-521 signatures with one hash function.
#[derive(Debug)]
enum P521Verifier {
    Sha256,
    Sha384,
    Sha512,
}

impl SignatureVerificationAlgorithm for P521Verifier {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = match self {
            Self::Sha256 => Sha256::digest(message).to_vec(),
            Self::Sha384 => Sha384::digest(message).to_vec(),
            Self::Sha512 => Sha512::digest(message).to_vec(),
        };
        VerifyingKey::from_sec1_bytes(key)
            .and_then(|key| key.verify_prehash(&hash, &Signature::from_der(signature)?))
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self {
            Self::Sha256 => alg_id::ECDSA_SHA256,
            Self::Sha384 => alg_id::ECDSA_SHA384,
            Self::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

/// A key provider that tries the wrapped provider first, and then loads P-521 keys itself.
#[derive(Debug)]
struct P521KeyProvider(&'static dyn KeyProvider);

impl KeyProvider for P521KeyProvider {
    fn load_private_key(
        &self,
        der: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn SigningKey>, TlsError> {
        self.0.load_private_key(der.clone_key()).or_else(|error| {
            let key = match &der {
                PrivateKeyDer::Pkcs8(_) => SecretKey::from_pkcs8_der(der.secret_der()).ok(),
                PrivateKeyDer::Sec1(_) => SecretKey::from_sec1_der(der.secret_der()).ok(),
                _ => None,
            };
            Ok(Arc::new(P521Key(key.ok_or(error)?.into())) as Arc<dyn SigningKey>)
        })
    }
}

/// A P-521 private key.
#[derive(Debug, Clone)]
struct P521Key(ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered
            .contains(&SCHEME)
            .then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = self.0.verifying_key().to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, TlsError> {
        let signed = self.0.try_sign(message);
        let signature: Signature = signed.map_err(|error| TlsError::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use p521::ecdsa::signature::hazmat::PrehashSigner;

    use super::*;

    #[test]
    fn a_key_may_sign_a_tls12_handshake_with_a_shorter_hash() {
        let key = ecdsa::SigningKey::from_slice(&[1; 66]).unwrap();
        let point = key.verifying_key().to_sec1_point(false);
        for (scheme, hash) in [
            (
                SignatureScheme::ECDSA_NISTP256_SHA256,
                Sha256::digest(b"handshake").to_vec(),
            ),
            (
                SignatureScheme::ECDSA_NISTP384_SHA384,
                Sha384::digest(b"handshake").to_vec(),
            ),
        ] {
            let signature: Signature = key.sign_prehash(&hash).unwrap();
            let mut mapping = PROVIDER.signature_verification_algorithms.mapping.iter();
            let algorithms = mapping.find(|(known, _)| *known == scheme).unwrap().1;
            let is_p521 = |one: &&dyn SignatureVerificationAlgorithm| {
                one.public_key_alg_id() == alg_id::ECDSA_P521
            };
            let at = algorithms.iter().position(is_p521).unwrap();
            assert_ne!(at, 0, "TLS 1.3 uses the first one");
            let verify = |message: &[u8]| {
                algorithms[at].verify_signature(
                    point.as_bytes(),
                    message,
                    signature.to_der().as_bytes(),
                )
            };
            assert!(verify(b"handshake").is_ok(), "{scheme:?}");
            assert!(verify(b"another").is_err(), "{scheme:?}");
        }
    }
}
