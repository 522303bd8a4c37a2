//! An authority, and what it signs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use multiraft_engine::traits::PeerAddress;
use multiraft_transport::credentials::node_uri;
use multiraft_transport::{Authentication, CertificateFiles};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::id;

/// A host name that all certificates have, for clients that want one.
const HOST: &str = "localhost";

pub struct Authority {
    pub dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

/// Whether a certificate is still good.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Age {
    Valid,
    Expired,
    /// Valid for this long from now.
    Expiring(Duration),
}

impl Authority {
    pub fn new() -> Self {
        Self::named(HOST)
    }

    pub fn named(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let issuer = issuer(dir.path(), name);
        Self { dir, issuer }
    }

    /// From now on it is another one, in the same files.
    pub fn replace(&mut self) {
        self.issuer = issuer(self.dir.path(), HOST);
    }

    /// The same, but the file names the former authority too.
    pub fn rotate(&mut self) {
        let next = Self::new();
        let both = [next.path(), self.path()].map(|path| std::fs::read(path).unwrap());
        std::fs::write(next.path(), both.concat()).unwrap();
        std::fs::rename(next.path(), self.path()).unwrap();
        self.issuer = next.issuer;
    }

    /// Files of a certificate for such a URI, or none.
    pub fn sign(&self, name: &str, uri: Option<&str>, age: Age) -> CertificateFiles {
        let mut params = CertificateParams::new([HOST.to_owned()]).unwrap();
        if let Some(uri) = uri {
            let uri = SanType::URI(uri.try_into().unwrap());
            params.subject_alt_names.push(uri);
        }
        if age == Age::Expired {
            params.not_after = rcgen::date_time_ymd(2001, 1, 1);
            params.not_before = rcgen::date_time_ymd(2000, 1, 1);
        }
        if let Age::Expiring(rest) = age {
            params.not_after = (SystemTime::now() + rest).into();
        }
        params.serial_number = Some(name.as_bytes().to_vec().into());
        let key = KeyPair::generate().unwrap();
        let signed = params.signed_by(&key, &self.issuer).unwrap();
        let path = |end: &str| self.dir.path().join(format!("{name}.{end}"));
        std::fs::write(path("pem"), signed.pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        CertificateFiles::new(path("pem"), path("key"), self.path())
    }

    /// A list that revokes the certificates of these names.
    pub fn revoke(&self, names: &[&str]) -> rcgen::CertificateRevocationList {
        let then = rcgen::date_time_ymd(2020, 1, 1);
        let revoked = names.iter().map(|name| rcgen::RevokedCertParams {
            serial_number: name.as_bytes().to_vec().into(),
            revocation_time: then,
            reason_code: None,
            invalidity_date: None,
        });
        let list = rcgen::CertificateRevocationListParams {
            this_update: then,
            next_update: rcgen::date_time_ymd(2021, 1, 1),
            crl_number: (names.len() as u64 + 1).into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap()
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Those of a node of cluster 1.
    pub fn node(&self, node: u32) -> CertificateFiles {
        let uri = node_uri(1, id(node));
        self.sign(&format!("node-{node}"), Some(&uri), Age::Valid)
    }

    pub fn authentication(&self, node: u32) -> Authentication {
        Authentication::Certificates(self.node(node))
    }
}

fn issuer(dir: &Path, name: &str) -> Issuer<'static, KeyPair> {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap();
    std::fs::write(dir.join("ca.pem"), certificate.pem()).unwrap();
    Issuer::new(params, key)
}

/// A client of TLS that believes an authority, and shows what it likes.
pub async fn dial(
    address: &PeerAddress,
    authority: &Path,
    own: Option<&CertificateFiles>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(authority).unwrap())
        .unwrap();
    let config = ClientConfig::builder_with_provider(multiraft_transport::certificates::provider());
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots);
    let config = match own {
        None => config.with_no_client_auth(),
        Some(files) => {
            let chain = vec![CertificateDer::from_pem_file(&files.certificate.path).unwrap()];
            let key = PrivateKeyDer::from_pem_file(&files.key.path).unwrap();
            config.with_client_auth_cert(chain, key).unwrap()
        }
    };
    let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
    TlsConnector::from(Arc::new(config))
        .connect(HOST.try_into().unwrap(), stream)
        .await
}

/// Shows a certificate with which no node would start, to one dialler. Returns the port.
pub async fn show(files: &CertificateFiles) -> u16 {
    let chain = vec![CertificateDer::from_pem_file(&files.certificate.path).unwrap()];
    let key = PrivateKeyDer::from_pem_file(&files.key.path).unwrap();
    let config = ServerConfig::builder_with_provider(multiraft_transport::certificates::provider());
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        drop(TlsAcceptor::from(Arc::new(config)).accept(stream).await);
    });
    port
}
