//! The settings with which a node starts. `tuning.rs` makes them from the public types.

use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_server_client::GroupRef;

use super::{BackupSettings, Config, Mode};

/// The largest gRPC message that a node takes at least.
const MESSAGE_BYTES: usize = 4 << 20;
/// A request that is larger than the limit by up to so much gets etcd's error, and not that of gRPC.
const MESSAGE_MARGIN_BYTES: usize = 512 << 10;

/// See the module's documentation. A reload changes the node's parts, and not this value.
#[derive(Debug)]
pub(crate) struct NodeSettings {
    /// Ports, files, roles, quotas and Raft. The start sets its `node` from `identity`.
    pub config: Config,
    pub identity: Identity,
    /// The node's failure domain; empty: none was given.
    pub zone: String,
    /// The Raft addresses of the nodes through which it asks to be enrolled.
    pub join: Vec<PeerAddress>,
    /// A name with the addresses of further nodes.
    pub join_any: Option<PeerAddress>,
    /// A blank seat waits for its id, or for an order to found the cluster.
    pub waits_for_cluster: bool,

    pub mode: Mode,
    /// The group of a request that selects none. `None`: such a request is refused.
    pub default_group: Option<GroupRef>,
    /// Added to the port of each group.
    pub group_port_offset: u16,

    /// `None`: half of the machine's or cgroup's memory.
    pub memory: Option<u64>,
    /// The flags of the budgets that the operator has set, if only to the default value.
    pub given_budgets: Vec<&'static str>,
    /// `None`: a number that follows from the memory.
    pub max_streams: Option<usize>,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,

    pub watch_progress_interval: Duration,
    /// Zero: the store is not scrubbed.
    pub scrub_interval: Duration,
    pub backup: Option<BackupSettings>,
}

/// The source of a node's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Identity {
    /// The operator has chosen the id.
    Node(NodeId),
    /// The data directory or the cluster chooses among the ids of a seat, which begin with this one.
    Seat(NodeId),
}

impl NodeSettings {
    /// The largest gRPC message that a service takes.
    pub fn message_bytes(&self) -> usize {
        MESSAGE_BYTES.max(self.max_request_bytes + MESSAGE_MARGIN_BYTES)
    }
}
