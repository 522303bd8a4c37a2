//! The certificates of the API, and those with which the verbs come to it.

use std::path::Path;
use std::sync::Arc;

use multiraft_transport::certificates::{self as transport, CertificateError, Renewed};
use multiraft_transport::{CertificateFiles, PemFile};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

/// What the API shows its clients: always the newest certificates that its files have.
#[derive(Clone)]
pub struct Certificates(Arc<Renewed<Arc<ServerConfig>>>);

impl Certificates {
    /// Reads the files.
    pub fn open(files: CertificateFiles) -> Result<Self, CertificateError> {
        Renewed::open(files, server_config).map(Self)
    }

    /// For one handshake.
    pub fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.0.current())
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

fn server_config(
    files: &CertificateFiles,
    found: transport::Certificates,
) -> Result<Arc<ServerConfig>, CertificateError> {
    let provider = transport::provider();
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| files.certificate.unusable(error))?;
    let builder = match found.authorities {
        Some(authorities) => {
            let clients = WebPkiClientVerifier::builder_with_provider(authorities, provider);
            let clients = clients.build();
            builder.with_client_cert_verifier(
                clients.map_err(|error| files.certificate.unusable(error))?,
            )
        }
        None => builder.with_no_client_auth(),
    };
    let config = builder.with_single_cert(found.chain, found.key);
    let mut config = config.map_err(|error| files.key.unusable(error))?;
    // A resumed session would let a certificate in that has expired since.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    // The pages are also for those who know no newer HTTP.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// What a verb shows the API, and whom it believes.
pub fn client_tls(
    authority: Option<&Path>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientTlsConfig, CertificateError> {
    let read = |name, path: &Path| {
        let path = path.to_owned();
        PemFile { name, path }.read()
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
