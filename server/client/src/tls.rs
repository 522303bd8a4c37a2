//! Builds the TLS settings for the client's connections to nodes and to etcd.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;

use multiraft_transport::PemFile;
use multiraft_transport::certificates::{self as transport, CertificateError};
use multiraft_transport::verifier::ServerVerifier;
use tokio_rustls::rustls::Error as TlsError;
use tonic::codegen::StdError;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// The key types and signatures that the TLS library supports, as a text for error messages.
pub const SUPPORTED: &str = "supported are RSA with 2048 to 8192 bits (4096 for an own key), Ed25519, and ECDSA with P-256, P-384 or P-521; signatures need SHA-2, and for P-256 and P-384 SHA-256 or SHA-384";

/// The X.509 version that the client's own certificate must have, as a text for error messages.
pub const OWN_VERSION: &str =
    "the certificate must be of X.509 version 3; only a node accepts version 1, from its clients";

/// Returns a TLS configuration. `authority` is the file with the CA certificates, and `identity` has the files with the client's
/// certificate and key.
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

/// The TLS settings for all connections that one command opens.
///
/// Like etcd's clients, these settings accept a server whose certificate is also a CA certificate. The configuration from
/// [`client_tls`] alone rejects such a server.
pub struct ClientTls {
    config: ClientTlsConfig,
    /// The custom verifier for `--cacert`. Without one, tonic verifies the server.
    verifier: Option<Arc<ServerVerifier>>,
}

impl ClientTls {
    /// Reads the CA certificates, and the client's certificate and key.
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

    /// Trusts the system's CAs, unless a CA file was given.
    #[must_use]
    pub fn or_native_roots(mut self) -> Self {
        if self.verifier.is_none() {
            self.config = self.config.with_native_roots();
        }
        self
    }

    /// Returns the endpoint with these TLS settings.
    pub fn secure(&self, endpoint: Endpoint) -> Result<Endpoint, StdError> {
        // Tonic uses the process's default crypto provider. An error only means that one is already installed.
        drop(Arc::unwrap_or_clone(transport::provider()).install_default());
        let config = self.config.clone();
        let secured = match self.verifier.clone() {
            Some(verifier) => endpoint.tls_config_with_verifier(config, verifier),
            None => endpoint.tls_config(config),
        };
        // The TLS library's errors for an unusable client certificate or key do not say what is supported, so that is added here.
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
