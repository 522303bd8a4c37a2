//! The transport's settings and limits, with their defaults.
//!
//! Each pair of nodes shares one connection, on which Raft messages travel in batches called *frames*. The node with the lower id
//! dials. If that node does not know the other's address, the other node sends it in an *introduction* ([`crate::introduce`]).

mod snapshots;

use std::net::SocketAddr;
use std::time::Duration;

use multiraft_engine::backoff::Backoff;
use multiraft_engine::traits::{MAX_HOST_BYTES, PeerAddress};
use multiraft_engine::types::NodeId;

pub use self::snapshots::SnapshotLimits;
use crate::credentials::Authentication;
use crate::error::Error;

/// The configuration of a node's transport.
#[derive(Debug, Clone)]
pub struct Config {
    /// The cluster's id. Nodes of another cluster are refused.
    pub cluster_id: u64,
    /// This node's id.
    pub node: NodeId,
    /// The random id of the node's data directory, which peers receive in the handshake. Never 0.
    pub incarnation: u64,
    /// The host name or IP address to listen on.
    pub host: String,
    /// The TCP port to listen on; 0 selects a free one.
    pub port: u16,
    /// How peers must authenticate; default none.
    pub authentication: Authentication,
    /// Whether this node may listen on a non-loopback address without certificates; default false. Allowing that is unsafe. Without
    /// authentication, any client that reaches the port is trusted. With only a shared secret, an attacker on the network path can
    /// take over a connection.
    pub is_exposed: bool,
    /// Nodes that are refused even with valid credentials; default none. [`crate::TcpTransport::set_refused_nodes`]
    /// replaces the list.
    pub refused_nodes: Vec<NodeId>,
    /// The address that this node announces to its peers ([`crate::introduce`]). For an empty host, a peer uses the source IP
    /// address of the connection.
    ///
    /// The default `None` announces `host` and the bound port. If `host` is a wildcard (`0.0.0.0` or `::`), the announced host
    /// is empty.
    pub advertise: Option<PeerAddress>,
    /// The address at which this node serves clients, which peers learn ([`crate::TcpTransport::client_addresses`]). An empty
    /// host has the same meaning as in `advertise`. The default `None` announces no address.
    pub client_address: Option<PeerAddress>,
    /// The maximum bytes of appends and forwarded proposals that are queued for one peer; default 64 MiB. More are dropped.
    pub queue_bytes: usize,
    /// The maximum bytes of all other messages that are queued for one peer ([`crate::queue`]); default 8 MiB. More are dropped.
    /// The exception is the message that makes the replica of an idle group resume its election timer. That message is never resent,
    /// so a full queue still accepts one for each group.
    pub control_queue_bytes: usize,
    /// The target size of a frame in bytes; default 1 MiB. A larger message gets a frame of its own, up to the limits in
    /// [`crate::frame`].
    pub frame_bytes: usize,
    /// The memory budget for partly received frames of all connections; default 256 MiB. A connection that exceeds it is
    /// closed. The first 256 KiB of each frame are not charged, so that heartbeats and votes always pass.
    pub receive_bytes: usize,
    /// The timeout for connecting to a peer and completing the handshake; default 10 s.
    pub handshake_timeout: Duration,
    /// The interval of pings (empty frames) on an idle connection; default 1 s. On a connection for messages, the interval is capped
    /// at 200 ms.
    pub ping_period: Duration,
    /// A connection is closed when nothing has arrived for this long; default 3 s. It must be at least three ping periods.
    pub silence_timeout: Duration,
    /// The delay before the first retry of a failed connection; default 20 ms. It doubles with each failure, up to `backoff_max`.
    /// Half of each delay is random jitter.
    pub backoff_min: Duration,
    /// The maximum delay between two connection attempts; default 2 s.
    pub backoff_max: Duration,
    /// The maximum number of concurrent incoming handshakes; default 64. At the limit, a new connection evicts the oldest handshake
    /// of the source address that has the most handshakes ([`crate::pending`]).
    pub pending_handshakes: usize,
    /// How long a node waits for a peer with a lower id to dial, before it sends that peer an introduction; default 200 ms.
    ///
    /// The default covers the peer's first retries (after 20, 40 and 80 ms), so a short interruption needs no introduction. The wait
    /// is still short enough not to delay a joining node noticeably. An unnecessary introduction is harmless.
    pub introduce_after: Duration,
    /// The maximum number of peers that are known only from an introduction; default 1,024. More are refused, until one of
    /// them turns out to be unreachable, or the application supplies its address with `set_peer`.
    pub introduced_peers: usize,
    /// The maximum number of connected peers for which this node stores no address; default 256. More are refused. Such a peer has
    /// dialled this node, is not a member of any of this node's groups, and has sent no introduction.
    pub unnamed_peers: usize,
    /// The limits of snapshot transfers.
    pub snapshots: SnapshotLimits,
}

impl Config {
    /// Returns the backoff between attempts to reach a peer.
    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::between(self.backoff_min, self.backoff_max)
    }

    /// Returns the default configuration, which listens on a free port of the loopback interface.
    pub fn new(cluster_id: u64, node: NodeId, incarnation: u64) -> Self {
        Self {
            cluster_id,
            node,
            incarnation,
            host: "127.0.0.1".to_owned(),
            port: 0,
            authentication: Authentication::None,
            is_exposed: false,
            refused_nodes: Vec::new(),
            advertise: None,
            client_address: None,
            queue_bytes: 64 << 20,
            control_queue_bytes: 8 << 20,
            frame_bytes: 1 << 20,
            receive_bytes: 256 << 20,
            handshake_timeout: Duration::from_secs(10),
            ping_period: Duration::from_secs(1),
            silence_timeout: Duration::from_secs(3),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(2),
            pending_handshakes: 64,
            introduce_after: Duration::from_millis(200),
            introduced_peers: 1024,
            unnamed_peers: 256,
            snapshots: SnapshotLimits::default(),
        }
    }

    /// Checks that the settings are valid and consistent.
    pub fn validate(&self) -> Result<(), Error> {
        let problem =
            if self.queue_bytes == 0 || self.control_queue_bytes == 0 || self.frame_bytes == 0 {
                "queue_bytes, control_queue_bytes and frame_bytes must be at least 1"
            } else if self.frame_bytes > crate::frame::MAX_META_BYTES / 2 {
                "frame_bytes must leave room for one more message below the frame's limit"
            } else if self.silence_timeout < 3 * self.ping_period {
                "silence_timeout must be at least three ping periods"
            } else if self.backoff_min.is_zero() || self.backoff_max < self.backoff_min {
                "backoff_min must be above zero and at most backoff_max"
            } else if self.incarnation == 0 {
                "incarnation must not be 0: take that of the log"
            } else if self.receive_bytes
                < crate::frame::MAX_META_BYTES + crate::frame::MAX_BLOCKS_BYTES
            {
                "receive_bytes must hold the largest frame, 80 MiB"
            } else if self.pending_handshakes == 0 {
                "pending_handshakes must be at least 1"
            } else if self.hosts().any(|host| host.len() > MAX_HOST_BYTES) {
                "host, advertise.host and client_address.host must have at most 255 bytes"
            } else if self.advertise.as_ref().is_some_and(|own| own.port == 0) {
                "advertise.port must not be 0"
            } else if let Some(problem) = self.snapshots.find_problem() {
                problem
            } else {
                return Ok(());
            };
        Err(Error::Config(problem))
    }

    /// Returns the host names of all of this node's configured addresses.
    fn hosts(&self) -> impl Iterator<Item = &String> {
        let advertised = self.advertise.iter().chain(&self.client_address);
        advertised.map(|own| &own.host).chain([&self.host])
    }

    /// Returns the address that this node announces, given that its listener is bound to `local`. The host may be empty, as in
    /// [`Config::advertise`].
    pub(crate) fn own_address(&self, local: SocketAddr) -> PeerAddress {
        let listening_address = || PeerAddress {
            host: if local.ip().is_unspecified() {
                String::new()
            } else {
                self.host.clone()
            },
            port: local.port(),
        };
        self.advertise.clone().unwrap_or_else(listening_address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertise_overrides_the_listening_address() {
        let address = |host: &str, port| PeerAddress {
            host: host.to_owned(),
            port,
        };
        let gateway = || Some(address("gate.example", 9));
        for (host, advertise, local, want) in [
            ("localhost", None, "127.0.0.1:7", address("localhost", 7)),
            ("0.0.0.0", None, "0.0.0.0:7", address("", 7)),
            ("::", None, "[::]:7", address("", 7)),
            ("::", gateway(), "[::]:7", address("gate.example", 9)),
        ] {
            let node = NodeId::new(1).expect("above zero");
            let config = Config {
                host: host.to_owned(),
                advertise,
                ..Config::new(1, node, 1)
            };
            let local = local.parse().expect("an address");
            assert_eq!(config.own_address(local), want, "{host}");
        }
    }

    #[test]
    fn an_advertised_address_needs_a_port_and_a_short_host() {
        let node = NodeId::new(1).expect("above zero");
        for (host_bytes, port, is_valid) in [(255, 1, true), (256, 1, false), (0, 0, false)] {
            let host = "h".repeat(host_bytes);
            let config = Config {
                advertise: Some(PeerAddress { host, port }),
                ..Config::new(1, node, 1)
            };
            assert_eq!(config.validate().is_ok(), is_valid, "{host_bytes} {port}");
        }
    }
}
