//! The TLS configuration of the API port, which is reloaded when its certificate files change.

use std::sync::Arc;

use multiraft_server_client::tls::{OWN_VERSION, SUPPORTED};
use multiraft_transport::CertificateFiles;
use multiraft_transport::certificates::{self as transport, CertificateError, Renewed};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::time_provider::TimeProvider;
use tokio_rustls::rustls::{
    CertificateError as Invalid, Error as TlsError, ServerConfig, SupportedCipherSuite,
};

use super::tenant_authority::{TenantKeys, TenantVerifier};
use crate::config::TlsPolicy;

/// The API's server certificate and client verifier, kept up to date with their files.
///
/// `Renewed` rebuilds the configuration whenever the files change.
#[derive(Clone)]
pub struct Certificates {
    config: Arc<Renewed<ActiveConfig>>,
}

/// The configuration that was built from the current contents of the files.
#[derive(Clone)]
struct ActiveConfig {
    server: Arc<ServerConfig>,
    /// The verifier for client certificates, which exists only with a client CA.
    client_verifier: Option<Arc<dyn ClientCertVerifier>>,
}

/// How to treat a client without a certificate when a client CA is configured.
#[derive(Debug, Clone, Copy)]
pub enum Uncertified {
    /// The handshake fails.
    Refused,
    /// The handshake succeeds, and the client may present a token instead.
    Connected,
}

impl Certificates {
    /// Loads the certificate files, with the default TLS policy.
    pub fn open(
        files: CertificateFiles,
        uncertified: Uncertified,
    ) -> Result<Self, CertificateError> {
        Self::open_with(files, uncertified, TlsPolicy::default(), None)
    }

    /// Like [`Self::open`], with a TLS policy. `tenant_keys` has the public keys of the CAs that tenants (the owners of groups)
    /// use for their own clients.
    pub(crate) fn open_with(
        files: CertificateFiles,
        uncertified: Uncertified,
        policy: TlsPolicy,
        tenant_keys: Option<Arc<dyn TenantKeys>>,
    ) -> Result<Self, CertificateError> {
        Renewed::open(files, move |files, loaded| {
            server_config(files, loaded, uncertified, &policy, tenant_keys.clone())
        })
        .map(|config| Self { config })
    }

    /// Returns whether the handshake asks clients for certificates.
    pub fn asks(&self) -> bool {
        self.config.current().client_verifier.is_some()
    }

    /// Returns the current client verifier. It is replaced when the CAs or revocation lists change.
    pub(crate) fn verifier(&self) -> Option<Arc<dyn ClientCertVerifier>> {
        self.config.current().client_verifier
    }

    /// Returns an acceptor with the current certificates, for one handshake.
    pub fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.config.current().server)
    }

    /// Verifies a client's chain as a handshake would now. An empty chain passes unless a certificate is required.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), TlsError> {
        match (self.config.current().client_verifier, chain) {
            (Some(verifier), [leaf, intermediates @ ..]) => verifier
                .verify_client_cert(leaf, intermediates, ClusterTime::now())
                .map(drop),
            (Some(verifier), []) if verifier.client_auth_mandatory() => {
                Err(TlsError::NoCertificatesPresented)
            }
            (_, _) => Ok(()),
        }
    }

    /// Completes when a client's chain stops being valid, because a certificate was revoked or its CA was removed.
    pub async fn revoked(self, chain: Vec<CertificateDer<'static>>) {
        let mut reloads = self.config.subscribe();
        loop {
            if !chain.is_empty() && self.verify(&chain).is_err() {
                return;
            }
            reloads.changed().await.expect("the sender is in `self`");
        }
    }

    /// Returns the certificate that the server currently presents, as DER.
    pub fn shown(&self) -> Vec<u8> {
        self.config.shown()
    }

    /// Returns the command-line flags of the files whose current contents are unusable.
    pub(crate) fn refused_files(&self) -> Vec<&'static str> {
        self.config.refused_files()
    }

    /// Reloads the files periodically, until the future is dropped.
    pub async fn renew_forever(self) {
        self.config.renew_forever().await;
    }
}

/// The clock for validating client certificates: the time on which the cluster's nodes agree.
///
/// A node whose own clock is behind would otherwise accept expired certificates.
#[derive(Debug)]
struct ClusterTime;

impl ClusterTime {
    fn now() -> UnixTime {
        UnixTime::since_unix_epoch(multiraft_kv::clock::agreed())
    }
}

impl TimeProvider for ClusterTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(Self::now())
    }
}

/// Describes why a handshake failed, with advice for the common causes.
pub(crate) fn handshake_failure(error: &TlsError) -> String {
    let advice = match error {
        TlsError::NoCertificatesPresented => {
            "the client has no certificate, or none from an authority in --trusted-ca-file with a supported key"
        }
        TlsError::InvalidCertificate(Invalid::UnknownIssuer) => {
            "the issuer of the client's certificate is not in --trusted-ca-file"
        }
        TlsError::InvalidCertificate(
            Invalid::UnsupportedSignatureAlgorithmContext { .. }
            | Invalid::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
            | Invalid::BadSignature,
        ) => {
            return format!(
                "the client's certificate has an invalid signature or an unsupported algorithm; {SUPPORTED}"
            );
        }
        TlsError::InvalidCertificate(Invalid::ApplicationVerificationFailure) => {
            "the tenant's authority that the client's certificate names is revoked, deleted or unknown"
        }
        TlsError::AlertReceived(_) => {
            "the client has ended the handshake; it may not trust this node's certificate or host name"
        }
        TlsError::InvalidMessage(_) => "the client may have connected without TLS",
        TlsError::PeerIncompatible(_) => {
            "the node needs TLS 1.2 or 1.3, with ECDHE and AES-GCM or ChaCha20"
        }
        _ => return error.to_string(),
    };
    format!("{error}: {advice}")
}

/// Returns whether the policy allows a cipher suite.
fn is_allowed(suite: SupportedCipherSuite, policy: &TlsPolicy) -> bool {
    if suite.tls13().is_some() {
        return !policy.refuses_tls13;
    }
    // etcd's Go library also accepts the names of the ChaCha20 suites without their hash suffix.
    let name = suite.suite().as_str().unwrap_or_default();
    let matches_suite =
        |allowed: &String| name == allowed || name.strip_suffix("_SHA256") == Some(allowed);
    !policy.refuses_tls12
        && (policy.cipher_suites.is_empty() || policy.cipher_suites.iter().any(matches_suite))
}

/// Builds the TLS configuration from the loaded certificates. `files` serves only to name the faulty file in an error.
fn server_config(
    files: &CertificateFiles,
    loaded: transport::Certificates,
    uncertified: Uncertified,
    policy: &TlsPolicy,
    tenant_keys: Option<Arc<dyn TenantKeys>>,
) -> Result<ActiveConfig, CertificateError> {
    let mut provider = CryptoProvider::clone(&transport::provider());
    provider
        .cipher_suites
        .retain(|suite| is_allowed(*suite, policy));
    let builder = ServerConfig::builder_with_provider(provider.into());
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| files.certificate.unusable(error))?;
    let verifier = match uncertified {
        Uncertified::Refused => loaded.verifier,
        Uncertified::Connected => loaded.optional_verifier,
    };
    let verifier =
        verifier.map(|inner| TenantVerifier::wrap(inner, policy.clients.clone(), tenant_keys));
    let builder = match verifier.clone() {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let config = builder.with_single_cert(loaded.chain, loaded.key);
    let mut config = config.map_err(|error| match error {
        TlsError::InvalidCertificate(_) => files
            .certificate
            .unusable(format!("{error}: {OWN_VERSION}")),
        TlsError::General(_) => files
            .key
            .unusable(format!("the key cannot be used; {SUPPORTED}")),
        error => files.key.unusable(error),
    })?;
    // Disable session resumption, which would accept a certificate that has expired since the first handshake.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.time_provider = Arc::new(ClusterTime);
    // HTTP/1.1 is for clients of the HTTP pages that do not support HTTP/2.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(ActiveConfig {
        server: Arc::new(config),
        client_verifier: verifier,
    })
}
