//! How nodes authenticate each other: with certificates, with a shared secret, or not at all.
//!
//! By default, a peer's certificate must be signed by a trusted certificate authority (CA), and must name *the node that the peer
//! claims to be*. The CA's signature alone is not enough, because the CA may also sign certificates of clients and of other
//! clusters, and because one node must not impersonate another. [`PeerCheck`] can select a check of the host instead, or none.
//!
//! A certificate names a node with a URI among its subject alternative names. The URI stands either for one node id
//! ([`node_uri`]), or for a *seat*: all node ids that one machine gets over time ([`seat_uri`]).
//!
//! The *dialler* opens a connection, and the *acceptor* accepts it. Each end states its node id in the *hello*, its first message:
//!
//! ```text
//! dialler    connects ─▶ mutual TLS 1.3 ─▶ checks that the certificate names the dialled node ─▶ hello
//! acceptor   accepts  ─▶ mutual TLS 1.3 ─▶ hello ─▶ checks that the certificate names the node in the hello
//! ```
//!
//! TLS session resumption is disabled. A resumed session skips the certificate check, and would admit a peer whose CA is no longer
//! trusted.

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

/// How peers must authenticate.
#[derive(Debug, Clone, Default)]
pub enum Authentication {
    /// Any client that reaches the port is trusted.
    #[default]
    None,
    /// Peers prove that they know the cluster's shared secret. An attacker on the network path can still read all traffic, and
    /// can take a connection over.
    Secret(Secret),
    /// Peers use mutual TLS 1.3. The files must include a CA.
    Certificates(CertificateFiles),
}

/// An [`Authentication`] whose files are loaded.
#[derive(Clone)]
pub enum Credentials {
    /// See [`Authentication::None`].
    None,
    /// See [`Authentication::Secret`].
    Secret(Secret),
    /// See [`Authentication::Certificates`]. [`Renewed`] rebuilds the TLS configurations whenever the files change.
    Certificates(Arc<Renewed<Ends>>),
}

/// This node's TLS configurations for both ends of a connection: as server and as client.
#[derive(Clone)]
pub struct Ends {
    /// The configuration for incoming connections.
    pub acceptor: TlsAcceptor,
    /// The configuration for outgoing connections.
    pub connector: TlsConnector,
    /// Verifies a peer's certificate chain outside of a TLS handshake.
    verifier: Arc<dyn ClientCertVerifier>,
    /// What a peer's certificate must name: its node id, its host, or nothing.
    pub(crate) peer_check: Arc<PeerCheck>,
    /// The configurations from a separate set of certificate files for outgoing connections, if the node has such files. Outgoing
    /// connections then use the `connector` in this field instead of the one above. The nested value's own `dialling` is always `None`.
    pub(crate) dialling: Option<Arc<Renewed<Self>>>,
}

impl Ends {
    /// Checks that a peer's chain leads to a trusted CA, is currently valid, and is not revoked.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), TlsError> {
        let (leaf, intermediates) = chain
            .split_first()
            .ok_or(TlsError::NoCertificatesPresented)?;
        let verified = self
            .verifier
            .verify_client_cert(leaf, intermediates, UnixTime::now());
        verified.map(drop)
    }
}

impl Credentials {
    /// Loads the credentials of `node`. With certificates, this reads their files, and peers' certificates must name their node ids.
    pub fn open(
        authentication: &Authentication,
        cluster_id: u64,
        node: NodeId,
    ) -> Result<Self, CertificateError> {
        Self::open_with(authentication, PeerCheck::Node, cluster_id, node)
    }

    /// Like [`Self::open`], but `check` selects how the peers' certificates are checked.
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
                let (own_uris, check) = (uris(cluster_id, node), Arc::new(check));
                // A node that checks peers by host may have separate certificate files for its outgoing connections.
                let dialling_files = match &*check {
                    PeerCheck::Host(host) => host.dialling.clone(),
                    PeerCheck::Node | PeerCheck::Nothing => None,
                };
                // `Renewed::open` calls its closure with the parsed files: once at first, and again after each change of the files.
                let build = move |files: &CertificateFiles, parsed| {
                    build_ends(files, parsed, &own_uris, &check)
                };
                let dialling = dialling_files
                    .map(|files| Renewed::open(*files, build.clone()))
                    .transpose()?;
                // The two sets of files reload independently. A reload of `files` builds a new `Ends`, which keeps the same `dialling`.
                let build_main = move |files: &CertificateFiles, parsed| {
                    Ok(Ends {
                        dialling: dialling.clone(),
                        ..build(files, parsed)?
                    })
                };
                Self::Certificates(Renewed::open(files.clone(), build_main)?)
            }
        })
    }

    /// Returns the cluster's secret, if peers authenticate with one.
    pub fn secret(&self) -> Option<&Secret> {
        match self {
            Self::Secret(secret) => Some(secret),
            Self::None | Self::Certificates(_) => None,
        }
    }
}

/// Returns the URI that identifies a node in its certificate, such as `multiraft://1/node/3` for node 3 of cluster 1.
pub fn node_uri(cluster_id: u64, node: NodeId) -> String {
    format!("multiraft://{cluster_id}/node/{node}")
}

/// The distance between the successive node ids of one machine.
///
/// A machine gets a new node id each time its disk is replaced. Its *seat* is a number that stays the same: the id modulo this value.
/// Seat 3 has the ids 3, 10003, 20003 and so on, so one certificate can cover all of them.
pub const SEAT_STRIDE: u32 = 10_000;

/// Returns the URI that makes a certificate valid for all node ids of a seat, such as `multiraft://1/seat/3`.
pub fn seat_uri(cluster_id: u64, seat: u32) -> String {
    format!("multiraft://{cluster_id}/seat/{seat}")
}

/// Returns the URIs that identify a node: its own, and that of its seat.
fn uris(cluster_id: u64, node: NodeId) -> [String; 2] {
    let seat = seat_uri(cluster_id, node.get() % SEAT_STRIDE);
    [node_uri(cluster_id, node), seat]
}

/// Checks that a certificate names `node`. The caller must have verified its signatures.
///
/// # Errors
/// The certificate does not name the node. The error lists the URIs that it has.
pub fn check_identity(
    certificate: &CertificateDer<'_>,
    cluster_id: u64,
    node: NodeId,
) -> Result<(), Error> {
    check_uri(certificate, &uris(cluster_id, node))
}

/// Checks that a certificate has one of two URIs: that of the node, or that of its seat.
fn check_uri(certificate: &CertificateDer<'_>, [node, seat]: &[String; 2]) -> Result<(), Error> {
    let parsed = webpki::EndEntityCert::try_from(certificate);
    let found: Vec<&str> = match &parsed {
        Ok(certificate) => certificate.valid_uri_names().collect(),
        Err(_) => Vec::new(), // an unreadable certificate names no node
    };
    if found.iter().any(|uri| uri == node || uri == seat) {
        return Ok(());
    }
    Err(Error::Identity {
        expected: node.clone(),
        found: match found.as_slice() {
            [] => "no node".to_owned(),
            found => found.join(", ").escape_debug().to_string(),
        },
    })
}

/// Builds the server and client configurations from the loaded files. Checks first that peers would accept this node's
/// certificate. `own_uris` holds the URIs of this node and of its seat.
fn build_ends(
    files: &CertificateFiles,
    parsed: Certificates,
    own_uris: &[String; 2],
    peer_check: &Arc<PeerCheck>,
) -> Result<Ends, CertificateError> {
    let Certificates {
        chain,
        key,
        authorities,
        verifier,
        only_restricts,
        ..
    } = parsed;
    // `client_verifier` checks a peer that dials this node, and `server_verifier` checks a peer that this node dials. Both need CAs,
    // unless any certificate is accepted.
    let (client_verifier, server_verifier) = match authorities.zip(verifier) {
        _ if **peer_check == PeerCheck::Nothing => AnyCertificate::verifiers(),
        Some((authorities, verifier)) => {
            let server_verifier = ServerVerifier::of_nodes(authorities, Arc::clone(&verifier));
            (verifier, Arc::new(server_verifier) as _)
        }
        None => {
            let reason = "peers need an authority of their certificates beside it";
            return Err(files.certificate.unusable(reason));
        }
    };
    // `chain[0]` is this node's own certificate. Peers will check that it names this node.
    if **peer_check == PeerCheck::Node {
        check_uri(&chain[0], own_uris).map_err(|error| files.certificate.unusable(error))?;
    }
    let provider = provider();
    // Each error of the two builders below is attributed to the key file. The usual one is a key that does not fit the certificate.
    let key_error = |error| files.key.unusable(error);

    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder
        .with_protocol_versions(&[&TLS13])
        .map_err(key_error)?;
    // Peers will verify this node's chain against the CAs and their revocation lists, so this node runs the same verification first.
    match client_verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()) {
        Ok(_) => {}
        // `only_restricts` marks a reload that can only reduce trust: this node's certificate is unchanged, and no CA is new. Such
        // a reload is accepted even if it invalidates this node's certificate. Rejecting it would allow this sequence:
        // 1. An attacker steals the keys of this node and of node B, and both certificates are revoked.
        // 2. This node rejects the new revocation list, because the list includes its own certificate.
        // 3. This node keeps accepting the attacker as node B.
        Err(error @ TlsError::InvalidCertificate(_)) if only_restricts => tracing::error!(
            certificate = %files.certificate.path.display(),
            %error,
            "the other nodes refuse this node's certificate: replace it"
        ),
        // An invalid certificate must not replace a valid one, because the node's next connection would fail.
        Err(error) => {
            let reason = format!("the other nodes would refuse it: {error}");
            return Err(files.certificate.unusable(reason));
        }
    }
    let builder = builder.with_client_cert_verifier(Arc::clone(&client_verifier));
    let mut server = builder
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(key_error)?;
    // These two settings disable session resumption: see the module's header.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;

    let builder = ClientConfig::builder_with_provider(provider);
    let builder = builder
        .with_protocol_versions(&[&TLS13])
        .map_err(key_error)?;
    // rustls offers custom verifiers only through `dangerous`. This one skips the server name, which is only a placeholder and is
    // not sent (`enable_sni`). The peer's identity is checked after the TLS handshake.
    let builder = builder.dangerous();
    let builder = builder.with_custom_certificate_verifier(server_verifier);
    let mut client = builder
        .with_client_auth_cert(chain, key)
        .map_err(key_error)?;
    client.resumption = Resumption::disabled();
    client.enable_sni = false;
    Ok(Ends {
        acceptor: TlsAcceptor::from(Arc::new(server)),
        connector: TlsConnector::from(Arc::new(client)),
        verifier: client_verifier,
        peer_check: Arc::clone(peer_check),
        dialling: None,
    })
}
