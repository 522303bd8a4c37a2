//! Derives a starting node's network setup from its configuration: the API's certificates, the Raft transport, and the addresses that
//! the node advertises.

use std::net::SocketAddr;
use std::sync::Arc;

use multiraft_engine::traits::PeerAddress;
use multiraft_logdb::{LogDb, SnapshotDir};
use multiraft_transport::certificates::CertificateError;
use multiraft_transport::socket::Bound;
use multiraft_transport::{Authentication, PemFile, Secret, SnapshotLimits, TcpTransport};

use super::{NodeError, member};
use crate::access::tenant_authority::TenantKeys;
use crate::access::tls::{Certificates, Uncertified};
use crate::config::{Config, EtcdMember, PeerIdentity, TlsPolicy};

/// Loads the API's certificates, if it uses TLS. A client without a certificate may connect only if it can send a token instead.
pub(super) fn api_certificates(
    config: &Config,
    policy: TlsPolicy,
    tenant_keys: Arc<dyn TenantKeys>,
) -> Result<Option<Certificates>, CertificateError> {
    let uncertified = if config.token_file.is_some() && !config.client_cert_auth {
        Uncertified::Connected
    } else {
        Uncertified::Refused
    };
    config
        .tls
        .clone()
        .map(|files| Certificates::open_with(files, uncertified, policy, Some(tenant_keys)))
        .transpose()
}

/// Fails if other machines can reach the API without client certificates, unless `--insecure-clients` is set.
pub(super) fn check_exposure(config: &Config, api: &Bound) -> Result<(), NodeError> {
    let requires_certificates = config
        .tls
        .as_ref()
        .is_some_and(|tls| tls.authority.is_some());
    let may_be_exposed = requires_certificates || config.insecure_clients;
    let is_exposed = |address: SocketAddr| !address.ip().to_canonical().is_loopback();
    match api.local_addr() {
        Ok(address) if is_exposed(address) && !may_be_exposed => {
            Err(NodeError::OpenApi { address })
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Opens the Raft port. The transport announces `api_address` to its peers.
///
/// `member` holds the additional settings of a node that runs in place of an etcd member. Any other node passes their defaults.
pub(super) async fn bind_transport(
    config: &Config,
    member: &EtcdMember,
    log: &LogDb,
    snapshots: &Arc<SnapshotDir>,
    api_address: PeerAddress,
) -> Result<Arc<TcpTransport>, NodeError> {
    let authentication = authentication(&config.peers)?;
    let transport = multiraft_transport::Config {
        authentication,
        is_exposed: config.insecure_peers,
        refused_nodes: config.refused_nodes.clone(),
        host: config.raft_host.clone(),
        port: config.raft_port,
        advertise: member::stored_address(member, log, config.node)
            .or_else(|| advertised(config.raft_advertise.as_ref(), config.raft_port)),
        client_address: Some(api_address),
        snapshots: SnapshotLimits {
            bytes_per_second: config.snapshot_rate,
            partial_retention: SnapshotLimits::default().stall_timeout,
            ..SnapshotLimits::default()
        },
        ..multiraft_transport::Config::new(config.cluster_id, config.node, log.incarnation())
    };
    let runtime = tokio::runtime::Handle::current();
    TcpTransport::bind_ports(
        transport,
        member.peer_check.clone(),
        member.peer_ports.clone(),
        snapshots.clone(),
        runtime,
    )
    .await
    .map_err(|error| match error {
        multiraft_transport::Error::Exposed(address) => NodeError::Exposed { address },
        multiraft_transport::Error::Certificates(error) => NodeError::Certificates(error),
        error => NodeError::RaftPort(error),
    })
}

/// Returns the method by which nodes authenticate each other. A shared secret is read from its file.
pub(super) fn authentication(peers: &PeerIdentity) -> Result<Authentication, CertificateError> {
    Ok(match peers {
        PeerIdentity::None => Authentication::None,
        PeerIdentity::Certificates(files) => Authentication::Certificates(files.clone()),
        PeerIdentity::Secret(path) => {
            let file = PemFile {
                name: "--cluster-secret-file",
                path: path.clone(),
            };
            let secret = Secret::new(file.read()?.trim_ascii());
            Authentication::Secret(secret.map_err(|error| file.unusable(error))?)
        }
    })
}

/// Returns the address to advertise, if one is configured. Its port defaults to the port on which the node listens.
fn advertised(configured: Option<&(String, Option<u16>)>, listen_port: u16) -> Option<PeerAddress> {
    let (host, port) = configured.cloned()?;
    let port = port.unwrap_or(listen_port);
    Some(PeerAddress { host, port })
}

/// Returns the address at which clients reach the API. An empty host stands for every address of this machine.
pub(super) fn client_address(config: &Config, api: &Bound) -> PeerAddress {
    let bound_address = api.local_addr();
    let port = bound_address
        .as_ref()
        .map_or(config.api_port, SocketAddr::port);
    let is_wildcard = bound_address.is_ok_and(|address| address.ip().is_unspecified());
    let host = if is_wildcard { "" } else { &config.api_host };
    let listen_address = PeerAddress {
        host: host.to_owned(),
        port,
    };
    advertised(config.api_advertise.as_ref(), port).unwrap_or(listen_address)
}

/// Formats an address, with brackets around an IPv6 host.
pub(super) fn host_and_port(host: &str, port: u16) -> String {
    let host = host.to_owned();
    PeerAddress { host, port }.to_string()
}
