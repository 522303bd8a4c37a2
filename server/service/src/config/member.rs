//! The additional settings of a node that replaces one member of an etcd cluster.

use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_transport::ports::PeerPorts;
use multiraft_transport::{HostCheck, PeerCheck};

/// The settings of a node that acts as one etcd member.
///
/// Every request goes to [`Self::GROUP`]. The node's administration services are open to all clients while authentication is
/// disabled in that group. With authentication enabled, they require a certificate for `root`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdMember {
    /// The member's name in the member list.
    pub name: String,
    /// The member's client URLs in the member list.
    pub client_urls: Vec<String>,
    /// Further addresses of the API, in addition to the one in [`Config`](super::Config). If the list repeats that address, the
    /// list's entry decides whether the address uses TLS.
    pub listeners: Vec<Listen>,
    /// The addresses that serve metrics and health checks.
    pub metrics: Vec<Listen>,
    /// The requirements for the certificates of peers.
    pub peer_check: PeerCheck,
    /// Whether the common name of a client's certificate is taken as the user name.
    pub trusts_common_names: bool,
    /// The TLS versions and cipher suites of the API.
    pub tls: TlsPolicy,
    /// The lifetime of an authentication token. `None` selects the default.
    pub token_life: Option<Duration>,
    /// Whether logins with a password are disabled. The member then neither issues nor accepts authentication tokens.
    pub refuses_passwords: bool,
    /// The bcrypt cost of new password hashes. It applies only if it is above the default cost.
    pub password_cost: u32,
    /// Whether the JSON gateway is disabled.
    pub lacks_gateway: bool,
    /// The addresses of the API that serve neither gRPC nor the calls of the web console.
    pub http_only: Vec<Listen>,
    /// The peer listeners, which replace the one in `Config`.
    pub peer_ports: PeerPorts,
    /// The advertised peer URLs. If there are none, the address in the stored membership is used.
    pub peer_urls: Vec<String>,
}

impl EtcdMember {
    /// The only group of such a node.
    pub const GROUP: GroupId = GroupId(1);
}

/// An address to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listen {
    /// An address or a name of this machine.
    pub host: String,
    /// The port.
    pub port: u16,
    /// Whether the listener uses TLS, with the API's certificates.
    pub has_tls: bool,
}

/// Restrictions of TLS. The default has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsPolicy {
    /// Whether TLS 1.2 is disabled.
    pub refuses_tls12: bool,
    /// Whether TLS 1.3 is disabled.
    pub refuses_tls13: bool,
    /// The allowed cipher suites of TLS 1.2, by their IANA names. An empty list is no restriction.
    pub cipher_suites: Vec<String>,
    /// The common names and hosts that are allowed in a client's certificate.
    pub clients: HostCheck,
}
