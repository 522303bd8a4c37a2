//! The transport's limits with their defaults.

mod snapshots;

use std::net::SocketAddr;
use std::time::Duration;

use multiraft_engine::backoff::Backoff;
use multiraft_engine::traits::{MAX_HOST_BYTES, PeerAddress};
use multiraft_engine::types::NodeId;

pub use self::snapshots::SnapshotLimits;
use crate::credentials::Authentication;
use crate::error::Error;

/// How a node reaches its peers.
#[derive(Debug, Clone)]
pub struct Config {
    /// Nodes of another cluster are refused.
    pub cluster_id: u64,
    /// This node.
    pub node: NodeId,
    /// Drawn when the node's data directory was made; peers are told it. Never 0.
    pub incarnation: u64,
    /// Where to listen: host name or address.
    pub host: String,
    /// Where to listen: TCP port; 0 takes a free one.
    pub port: u16,
    /// How peers have to show who they are; default not at all.
    pub authentication: Authentication,
    /// Whether this node may listen where other machines reach it though it has no certificates; default no. Then all who
    /// reach it there are believed, or with a secret all who are on the way.
    pub is_exposed: bool,
    /// Nodes with which there is no connection, whatever they show; default none. [`crate::TcpTransport::set_refused_nodes`]
    /// replaces them.
    pub refused_nodes: Vec<NodeId>,
    /// Where peers can reach this node, as it tells them when it introduces itself
    /// ([`crate::introduce`]). An empty host stands for the address that they see it come from.
    ///
    /// Default `None`: `host` and the port that is listened on, or an empty host if that is every
    /// address of the machine (`0.0.0.0` or `::`).
    pub advertise: Option<PeerAddress>,
    /// Where this node serves clients, as peers are told ([`crate::TcpTransport::client_addresses`]); an empty host as
    /// in `advertise`. Default `None`: nowhere.
    pub client_address: Option<PeerAddress>,
    /// Bytes of appends and forwarded proposals that wait for one peer; default 64 MiB, more are dropped.
    pub queue_bytes: usize,
    /// Bytes of all other messages that wait for one peer ([`crate::queue`]); default 8 MiB, more are
    /// dropped, except for one wake-up call of each group.
    pub control_queue_bytes: usize,
    /// A frame is closed at this many bytes; one larger message still goes in a frame of its own, up to
    /// the limits in [`crate::frame`].
    pub frame_bytes: usize,
    /// Bytes of unfinished frames of all connections together; default 256 MiB. A connection that needs more is closed.
    /// The first 256 KiB of each frame are free, so that heartbeats and votes always pass.
    pub receive_bytes: usize,
    /// How long a peer may take to say who it is, and to be reached.
    pub handshake_timeout: Duration,
    /// A connection without other traffic carries an empty frame this often, and at least every 200 ms from protocol 2.8 on.
    pub ping_period: Duration,
    /// A connection on which nothing arrives for so long is given up; at least three pings.
    pub silence_timeout: Duration,
    /// The first pause after a failed connection; doubles up to `backoff_max`, half of it drawn.
    pub backoff_min: Duration,
    /// The longest pause.
    pub backoff_max: Duration,
    /// Connections that may be in their handshake at once; default 64. They are shared by address ([`crate::pending`]).
    pub pending_handshakes: usize,
    /// How long a node is without a connection to a peer with a lower id before it introduces itself;
    /// default 200 ms.
    ///
    /// By itself the lower id dials after the first pauses of its back-off (20, 40 and 80 ms), so
    /// that after a short break no introduction is needed; and nobody notices so short a wait of a
    /// node that joins. One too many does no harm.
    pub introduce_after: Duration,
    /// Peers that are known only from their introductions; default 1,024. More are refused, until one
    /// of them is told with `set_peer`, or cannot be reached.
    pub introduced_peers: usize,
    /// Connected peers that no group names; default 256. More are refused.
    pub unnamed_peers: usize,
    /// How snapshots travel.
    pub snapshots: SnapshotLimits,
}

impl Config {
    /// The pauses between attempts to reach a peer.
    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::between(self.backoff_min, self.backoff_max)
    }

    /// The defaults for a node that listens on a free port of the loopback interface.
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

    /// Refuses what could not work.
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

    fn hosts(&self) -> impl Iterator<Item = &String> {
        let advertised = self.advertise.iter().chain(&self.client_address);
        advertised.map(|own| &own.host).chain([&self.host])
    }

    /// Where peers reach a node that listens on `local`; an empty host as in [`Config::advertise`].
    pub(crate) fn own_address(&self, local: SocketAddr) -> PeerAddress {
        let listens_on = || PeerAddress {
            host: if local.ip().is_unspecified() {
                String::new()
            } else {
                self.host.clone()
            },
            port: local.port(),
        };
        self.advertise.clone().unwrap_or_else(listens_on)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_tells_where_it_listens_unless_it_is_told_better() {
        let address = |host: &str, port| PeerAddress {
            host: host.to_owned(),
            port,
        };
        let elsewhere = || Some(address("gate.example", 9));
        for (host, advertise, local, want) in [
            ("localhost", None, "127.0.0.1:7", address("localhost", 7)),
            ("0.0.0.0", None, "0.0.0.0:7", address("", 7)),
            ("::", None, "[::]:7", address("", 7)),
            ("::", elsewhere(), "[::]:7", address("gate.example", 9)),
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
    fn addresses_that_could_not_be_told_are_refused() {
        let node = NodeId::new(1).expect("above zero");
        for (host_bytes, port, works) in [(255, 1, true), (256, 1, false), (0, 0, false)] {
            let host = "h".repeat(host_bytes);
            let config = Config {
                advertise: Some(PeerAddress { host, port }),
                ..Config::new(1, node, 1)
            };
            assert_eq!(config.validate().is_ok(), works, "{host_bytes} {port}");
        }
    }
}
