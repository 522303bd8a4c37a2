//! The settings with which a node starts. `tuning.rs` builds them from the public configuration types.

use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_server_client::GroupRef;

use super::{BackupSettings, Config, Mode};

/// The lower bound for the size limit of gRPC messages.
const MIN_MESSAGE_BYTES: usize = 4 << 20;
/// A request that exceeds `max_request_bytes` by up to this margin gets etcd's "request is too large" error, instead of
/// gRPC's error for an oversized message.
const MESSAGE_MARGIN_BYTES: usize = 512 << 10;

/// All settings of a node at its start. A reload of the configuration updates the running components, and leaves this value unchanged.
#[derive(Debug)]
pub(crate) struct NodeSettings {
    /// The settings for ports, files, roles, quotas and Raft. At startup, `config.node` is set to the id that results from `identity`.
    pub config: Config,
    pub identity: Identity,
    /// The node's failure domain, or empty if none was given.
    pub zone: String,
    /// The Raft addresses of the nodes through which this node joins the cluster.
    pub join: Vec<PeerAddress>,
    /// A host name that resolves to further nodes to join through.
    pub join_any: Option<PeerAddress>,
    /// Whether a node with an [`Identity::Seat`] and an empty disk waits without a time limit. The wait ends when the cluster assigns
    /// an id, or when an operator tells the node to create the cluster.
    pub waits_for_cluster: bool,

    /// Whether the node hosts many groups, or runs as an etcd member with one group.
    pub mode: Mode,
    /// The group of a request that selects none. `None`: such a request is refused.
    pub default_group: Option<GroupRef>,
    /// The number that this node adds to the port of each group that has a dedicated client port.
    pub group_port_offset: u16,

    /// The bytes for indexes, caches and buffers together (`--memory`). `None`: half of the machine's or cgroup's memory.
    pub memory: Option<u64>,
    /// A limit on the process's memory that the node cannot read from its cgroups (`--memory-limit`), in bytes.
    pub memory_limit: Option<u64>,
    /// The names of the memory flags that the operator has set explicitly, even to the default value.
    pub given_budgets: Vec<&'static str>,
    /// The maximum number of open streams. `None`: it is derived from the memory.
    pub max_streams: Option<usize>,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,

    pub watch_progress_interval: Duration,
    /// The time between two scrubs, which check the store's files for damage. Zero disables scrubbing.
    pub scrub_interval: Duration,
    pub backup: Option<BackupSettings>,
}

/// The source of a node's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Identity {
    /// The operator has chosen the id.
    Node(NodeId),
    /// The operator has given the machine a fixed number, its *seat* (`--seat`). The machine gets a new node id with each new disk.
    /// The value is the seat number, which is also the node id of the first disk.
    Seat(NodeId),
}

impl NodeSettings {
    /// Returns the size of the largest gRPC message that a service accepts.
    pub fn message_bytes(&self) -> usize {
        MIN_MESSAGE_BYTES.max(self.max_request_bytes + MESSAGE_MARGIN_BYTES)
    }
}
