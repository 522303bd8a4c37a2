//! How nodes know each other: by certificates, by a secret, or not at all.
//!
//! A peer's certificate has to be of the right authority, and *for the node that the peer says it is*: among its alternative
//! names is the URI of [`node_uri`]. An authority alone is not enough, for it may have signed certificates of clients and of
//! other clusters, and one node must not speak for another.
//!
//! ```text
//! dialler    connects ─▶ TLS 1.3, both show certificates ─▶ is it for the node that is meant? ─▶ hello
//! acceptor   accepts  ─▶ the same                        ─▶ hello ─▶ is the certificate for the node that it names?
//! ```
//! No session is resumed: that would let in whom the authorities of now do not know.

use std::sync::Arc;

use multiraft_engine::types::NodeId;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, Error as TlsError, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificates::{CertificateError, CertificateFiles, Certificates, Renewed, provider};
use crate::error::Error;
use crate::hosts::{AnyCertificate, PeerCheck};
use crate::secret::Secret;
use crate::verifier::ServerVerifier;

/// How peers have to show who they are.
#[derive(Debug, Clone, Default)]
pub enum Authentication {
    /// Whoever reaches the port is believed.
    #[default]
    None,
    /// By a secret of the whole cluster: no stranger gets in. Who listens on the way can read everything, and who changes
    /// what is on the way can take a connection over.
    Secret(Secret),
    /// By certificates, with TLS 1.3. They need an authority.
    Certificates(CertificateFiles),
}

/// The same, ready for use.
#[derive(Clone)]
pub enum Credentials {
    /// See [`Authentication::None`].
    None,
    /// See [`Authentication::Secret`].
    Secret(Secret),
    /// See [`Authentication::Certificates`].
    Certificates(Arc<Renewed<Ends>>),
}

/// Both ends of TLS, as this node is one or the other.
#[derive(Clone)]
pub struct Ends {
    /// For connections that it accepts.
    pub acceptor: TlsAcceptor,
    /// For those that it dials.
    pub connector: TlsConnector,
    verifier: Arc<dyn ClientCertVerifier>,
    pub(crate) check: Arc<PeerCheck>,
    /// These take the place of `connector`.
    pub(crate) dialling: Option<Arc<Renewed<Self>>>,
}

impl Ends {
    /// Checks that a peer's chain is of a trusted authority, valid now, and not revoked.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), TlsError> {
        let (own, others) = chain
            .split_first()
            .ok_or(TlsError::NoCertificatesPresented)?;
        let verified = self
            .verifier
            .verify_client_cert(own, others, UnixTime::now());
        verified.map(drop)
    }
}

impl Credentials {
    /// Reads the files of a node's certificates, if it has any.
    pub fn open(
        authentication: &Authentication,
        cluster_id: u64,
        node: NodeId,
    ) -> Result<Self, CertificateError> {
        Self::open_with(authentication, PeerCheck::Node, cluster_id, node)
    }

    /// The same with another check of the peers' certificates.
    pub fn open_with(
        authentication: &Authentication,
        check: PeerCheck,
        cluster_id: u64,
        node: NodeId,
    ) -> Result<Self, CertificateError> {
        Ok(match authentication {
            Authentication::None => Self::None,
            Authentication::Secret(secret) => Self::Secret(secret.clone()),
            Authentication::Certificates(files) => {
                let (uri, check) = (uris(cluster_id, node), Arc::new(check));
                let separate = match &*check {
                    PeerCheck::Host(host) => host.dialling.clone(),
                    PeerCheck::Node | PeerCheck::Nothing => None,
                };
                let build =
                    move |files: &CertificateFiles, found| build_ends(files, found, &uri, &check);
                let dialling = separate
                    .map(|files| Renewed::open(*files, build.clone()))
                    .transpose()?;
                let build = move |files: &CertificateFiles, found| {
                    Ok(Ends {
                        dialling: dialling.clone(),
                        ..build(files, found)?
                    })
                };
                Self::Certificates(Renewed::open(files.clone(), build)?)
            }
        })
    }

    /// The secret of the cluster, if peers have to know one.
    pub fn secret(&self) -> Option<&Secret> {
        match self {
            Self::Secret(secret) => Some(secret),
            Self::None | Self::Certificates(_) => None,
        }
    }
}

/// What the certificate of a node has among its alternative names, such as `multiraft://1/node/3` for node 3 of cluster 1.
pub fn node_uri(cluster_id: u64, node: NodeId) -> String {
    format!("multiraft://{cluster_id}/node/{node}")
}

/// The distance between the ids of one seat. Seat 3 has the ids 3, 10003, 20003 and so on, one for each of its disks.
pub const SEAT_STRIDE: u32 = 10_000;

/// What a certificate for all ids of a seat has among its alternative names, such as `multiraft://1/seat/3`.
pub fn seat_uri(cluster_id: u64, seat: u32) -> String {
    format!("multiraft://{cluster_id}/seat/{seat}")
}

/// The names that identify a node: its own, and that of its seat.
fn uris(cluster_id: u64, node: NodeId) -> [String; 2] {
    let seat = seat_uri(cluster_id, node.get() % SEAT_STRIDE);
    [node_uri(cluster_id, node), seat]
}

/// Whether a certificate is for this node; the signatures were checked before.
///
/// # Errors
/// It is for others, who are told.
pub fn check_identity(
    certificate: &CertificateDer<'_>,
    cluster_id: u64,
    node: NodeId,
) -> Result<(), Error> {
    check_uri(certificate, &uris(cluster_id, node))
}

fn check_uri(
    certificate: &CertificateDer<'_>,
    [expected, seat]: &[String; 2],
) -> Result<(), Error> {
    let parsed = webpki::EndEntityCert::try_from(certificate);
    let found: Vec<&str> = match &parsed {
        Ok(certificate) => certificate.valid_uri_names().collect(),
        Err(_) => Vec::new(),
    };
    if found.iter().any(|uri| uri == expected || uri == seat) {
        return Ok(());
    }
    Err(Error::Identity {
        expected: expected.clone(),
        found: match found.as_slice() {
            [] => "no node".to_owned(),
            found => found.join(", ").escape_debug().to_string(),
        },
    })
}

fn build_ends(
    files: &CertificateFiles,
    found: Certificates,
    uri: &[String; 2],
    check: &Arc<PeerCheck>,
) -> Result<Ends, CertificateError> {
    let Certificates {
        chain,
        key,
        authorities,
        verifier,
        only_restricts,
        ..
    } = found;
    let (verifier, server_verifier) = match authorities.zip(verifier) {
        _ if **check == PeerCheck::Nothing => AnyCertificate::verifiers(),
        Some((authorities, verifier)) => {
            let server_verifier = ServerVerifier::of_nodes(authorities, Arc::clone(&verifier));
            (verifier, Arc::new(server_verifier) as _)
        }
        None => {
            let reason = "peers need an authority of their certificates beside it";
            return Err(files.certificate.unusable(reason));
        }
    };
    if **check == PeerCheck::Node {
        check_uri(&chain[0], uri).map_err(|error| files.certificate.unusable(error))?;
    }
    let provider = provider();
    let unusable = |error| files.key.unusable(error);

    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder
        .with_protocol_versions(&[&TLS13])
        .map_err(unusable)?;
    match verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()) {
        Ok(_) => {}
        // Else: 1. the keys of this node and of another are stolen, and both are revoked; 2. this node refuses the list; 3. the
        // thief goes on feeding it as the other node.
        Err(error @ TlsError::InvalidCertificate(_)) if only_restricts => tracing::error!(
            certificate = %files.certificate.path.display(),
            %error,
            "the other nodes refuse this node's certificate: replace it"
        ),
        // Else it would replace a good one, and cut the node off at its next connection.
        Err(error) => {
            let reason = format!("the other nodes would refuse it: {error}");
            return Err(files.certificate.unusable(reason));
        }
    }
    let builder = builder.with_client_cert_verifier(Arc::clone(&verifier));
    let mut server = builder
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(unusable)?;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;

    let builder = ClientConfig::builder_with_provider(provider);
    let builder = builder
        .with_protocol_versions(&[&TLS13])
        .map_err(unusable)?;
    let builder = builder.dangerous();
    let builder = builder.with_custom_certificate_verifier(server_verifier);
    let mut client = builder
        .with_client_auth_cert(chain, key)
        .map_err(unusable)?;
    client.resumption = Resumption::disabled();
    client.enable_sni = false;
    Ok(Ends {
        acceptor: TlsAcceptor::from(Arc::new(server)),
        connector: TlsConnector::from(Arc::new(client)),
        verifier,
        check: Arc::clone(check),
        dialling: None,
    })
}
