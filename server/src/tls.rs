//! The certificates of the API, and those with which the verbs come to it.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;

use multiraft_transport::certificates::{self as transport, CertificateError, Renewed};
use multiraft_transport::verifier::ServerVerifier;
use multiraft_transport::{CertificateFiles, PemFile};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{CertificateError as Invalid, Error as TlsError, ServerConfig};
use tonic::codegen::StdError;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// The limits of the TLS library, for error messages.
const SUPPORTED: &str = "supported are RSA with 2048 to 8192 bits (4096 for an own key), Ed25519, and ECDSA with P-256, P-384 or P-521; signatures need SHA-2, and for P-256 and P-384 SHA-256 or SHA-384";

const OWN_VERSION: &str =
    "the certificate must be of X.509 version 3; only a node accepts version 1, from its clients";

/// What the API shows its clients: always the newest certificates that its files have.
#[derive(Clone)]
pub struct Certificates(Arc<Renewed<InUse>>);

type InUse = (Arc<ServerConfig>, Option<Arc<dyn ClientCertVerifier>>);

/// What becomes of a client without a certificate, where there is an authority.
#[derive(Debug, Clone, Copy)]
pub enum Uncertified {
    /// Its handshake fails.
    Refused,
    /// It may show a token.
    Connected,
}

impl Certificates {
    /// Reads the files.
    pub fn open(
        files: CertificateFiles,
        uncertified: Uncertified,
    ) -> Result<Self, CertificateError> {
        Renewed::open(files, move |files, found| {
            server_config(files, found, uncertified)
        })
        .map(Self)
    }

    /// Whether clients are asked for certificates.
    pub fn asks(&self) -> bool {
        self.0.current().1.is_some()
    }

    /// For one handshake.
    pub fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.0.current().0)
    }

    /// Verifies a client's chain as a handshake would now. An empty chain passes unless a certificate is required.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), TlsError> {
        match (self.0.current().1, chain) {
            (Some(verifier), [own, others @ ..]) => verifier
                .verify_client_cert(own, others, UnixTime::now())
                .map(drop),
            (Some(verifier), []) if verifier.client_auth_mandatory() => {
                Err(TlsError::NoCertificatesPresented)
            }
            (_, _) => Ok(()),
        }
    }

    /// Returns when a client's certificates no longer pass: a list has revoked one, or their authority was taken out.
    pub async fn revoked(self, chain: Vec<CertificateDer<'static>>) {
        let mut renewals = self.0.subscribe();
        loop {
            if !chain.is_empty() && self.verify(&chain).is_err() {
                return;
            }
            renewals.changed().await.expect("the sender is in `self`");
        }
    }

    /// The certificate in use, as DER.
    pub fn shown(&self) -> Vec<u8> {
        self.0.shown()
    }

    /// Looks at the files again and again, until it is dropped.
    pub async fn renew_forever(self) {
        self.0.renew_forever().await;
    }
}

/// The cause of a failed handshake, with advice for the common ones.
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

fn server_config(
    files: &CertificateFiles,
    found: transport::Certificates,
    uncertified: Uncertified,
) -> Result<InUse, CertificateError> {
    let builder = ServerConfig::builder_with_provider(transport::provider());
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| files.certificate.unusable(error))?;
    let verifier = match uncertified {
        Uncertified::Refused => found.verifier,
        Uncertified::Connected => found.optional_verifier,
    };
    let builder = match verifier.clone() {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let config = builder.with_single_cert(found.chain, found.key);
    let mut config = config.map_err(|error| match error {
        TlsError::InvalidCertificate(_) => files
            .certificate
            .unusable(format!("{error}: {OWN_VERSION}")),
        TlsError::General(_) => files
            .key
            .unusable(format!("the key cannot be used; {SUPPORTED}")),
        error => files.key.unusable(error),
    })?;
    // A resumed session would let a certificate in that has expired since.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    // The pages are also for those who know no newer HTTP.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok((Arc::new(config), verifier))
}

/// What a verb shows the API, and whom it believes.
pub fn client_tls(
    authority: Option<&Path>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientTlsConfig, CertificateError> {
    let read = |name, path: &Path| {
        let path = path.to_owned();
        PemFile { name, path }.read_pem()
    };
    let mut tls = ClientTlsConfig::new();
    if let Some(path) = authority {
        tls = tls.ca_certificate(Certificate::from_pem(read("--cacert", path)?));
    }
    if let Some((certificate, key)) = identity {
        let certificate = read("--cert", certificate)?;
        tls = tls.identity(Identity::from_pem(certificate, read("--key", key)?));
    }
    Ok(tls)
}

/// TLS for the connections of a command.
///
/// Unlike [`client_tls`] alone, it accepts a server whose certificate is also an authority, as etcd's clients do.
pub(crate) struct ClientTls {
    config: ClientTlsConfig,
    /// `None`: tonic verifies the server.
    verifier: Option<Arc<ServerVerifier>>,
}

impl ClientTls {
    /// Reads the files.
    pub fn open(
        authority: Option<&Path>,
        identity: Option<(&Path, &Path)>,
    ) -> Result<Self, CertificateError> {
        let authorities = authority.map(|path| {
            let (name, path) = ("--cacert", path.to_owned());
            PemFile { name, path }.authorities()
        });
        let verifier = |roots| Arc::new(ServerVerifier::of_hosts(roots));
        Ok(Self {
            verifier: authorities.transpose()?.map(verifier),
            config: client_tls(None, identity)?,
        })
    }

    /// Trusts the system's authorities, unless a file was given.
    pub fn or_native_roots(mut self) -> Self {
        if self.verifier.is_none() {
            self.config = self.config.with_native_roots();
        }
        self
    }

    pub fn secure(&self, endpoint: Endpoint) -> Result<Endpoint, StdError> {
        // Tonic takes the process's provider. An error means that it is installed already.
        drop(Arc::unwrap_or_clone(transport::provider()).install_default());
        let config = self.config.clone();
        let secured = match self.verifier.clone() {
            Some(verifier) => endpoint.tls_config_with_verifier(config, verifier),
            None => endpoint.tls_config(config),
        };
        secured.map_err(
            |error| match error.source().and_then(|cause| cause.downcast_ref()) {
                Some(cause @ TlsError::InvalidCertificate(_)) => {
                    format!("{cause}: {OWN_VERSION}").into()
                }
                Some(TlsError::General(_)) => format!("the key cannot be used; {SUPPORTED}").into(),
                _ => error.into(),
            },
        )
    }
}
