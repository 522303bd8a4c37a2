//! The interface between the key-value services and the node that runs their Raft groups.
//!
//! Request handlers call it through `Gate` (`gate.rs`), which applies the rate limits. `local.rs` implements it for a running node.
//!
//! Four methods tell how usable this node is. Each answers a different question:
//!
//! | Method | Question |
//! |---|---|
//! | `check_local` | Does the group have a readable state here, however stale? |
//! | `is_current` | Has that replica caught up once since its start? |
//! | `check_news` | Does that replica still receive new writes? |
//! | `check_useful` | Should load balancers send clients to this node? |

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::host::Timeline;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::compare::Attendance;
use multiraft_kv::{ApplyOutcome, KvMachine};
use multiraft_proto::admin::NodeCondition;

use super::records::LocalRecords;
use super::route::Routes;
use super::sole_tenant::KnownTenants;
pub use crate::error::BackendError;

/// The ids of the responding node, for response headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderInfo {
    /// The cluster's id.
    pub cluster_id: u64,
    /// This node's id.
    pub member_id: u64,
}

/// A node as the services see it: its groups, their logs, and their state machine.
pub trait Backend: Send + Sync + 'static {
    /// Appends a command to the group's log, and waits until this node has applied it.
    ///
    /// `timeline`, if given, records when each stage of the request ends.
    fn propose(
        &self,
        group: GroupId,
        command: Bytes,
        timeline: Option<&Arc<Timeline>>,
    ) -> impl Future<Output = Result<ApplyOutcome, BackendError>> + Send;

    /// Waits until the local state machine has applied all entries that were committed before the call (Raft thesis §6.4).
    ///
    /// Such a wait is called a read barrier. Returns the log index that the state must include to serve the read.
    fn read_barrier(
        &self,
        group: GroupId,
    ) -> impl Future<Output = Result<Index, BackendError>> + Send;

    /// Checks that the group has a local replica whose state may be read, however stale it is.
    ///
    /// Returns the log index that the state must include to serve a serializable read.
    fn check_local(&self, group: GroupId) -> Result<Index, BackendError>;

    /// Checks that the local replica still receives the group's new writes ("news"). Watches and lock waiters depend on them.
    fn check_news(&self, group: GroupId) -> Result<(), BackendError> {
        self.check_local(group).map(drop)
    }

    /// Whether the replica has caught up: it has completed a read barrier since it started, or since its state was replaced.
    fn is_current(&self, group: GroupId) -> bool {
        self.check_local(group).is_ok()
    }

    /// Waits until [`Self::is_current`] is true. Returns at once if the replica has no state.
    fn catch_up(&self, group: GroupId) -> impl Future<Output = Result<(), BackendError>> + Send {
        let _ = group;
        std::future::ready(Ok(()))
    }

    /// Returns the node's condition: it is serving, or its disk is full, hung or failed.
    fn condition(&self) -> NodeCondition {
        NodeCondition::Serving
    }

    /// Checks that a load balancer should send clients to this node. The error gives the reason to prefer other nodes.
    fn check_useful(&self) -> Result<(), &'static str> {
        Ok(())
    }

    /// Whether the node's client streams should move to other members, because the node has just become unhealthy or been cut off.
    fn is_evicting(&self) -> bool {
        false
    }

    /// Returns the remaining time of lease `id`, as the group's leader measures it after it has applied the log up to index `needed`.
    ///
    /// `Ok(None)` means that this backend has no other node to ask. The caller then uses the clock of the local state machine.
    fn lease_remaining(
        &self,
        group: GroupId,
        needed: Index,
        id: i64,
    ) -> impl Future<Output = Result<Option<Duration>, BackendError>> + Send {
        let _ = (group, needed, id);
        std::future::ready(Ok(None))
    }

    /// Reports that a read has found corruption in the group's local state, as `what` describes. The node then replaces that state.
    fn report_damage(&self, group: GroupId, what: String);

    /// Requests that the group's local Raft log is compacted as far as possible. No data of the state machine is lost.
    fn empty_log(&self, group: GroupId) {
        let _ = group;
    }

    /// Requests a leadership transfer to a connected voter that is not in `not_to`, if there is one.
    fn hand_over(&self, group: GroupId, not_to: &BTreeSet<u64>) {
        let _ = (group, not_to);
    }

    /// Returns the ids of the whole cluster and of this node.
    fn header_info(&self) -> HeaderInfo;

    /// Returns the cluster id for a group's response headers. To etcd's clients each group is a cluster, so it may have its own id.
    fn cluster_id(&self, group: GroupId) -> u64 {
        let _ = group;
        self.header_info().cluster_id
    }

    /// Returns the newest version of the commands' encoding that may be proposed to a group.
    fn command_format(&self, group: GroupId) -> u32 {
        let _ = group;
        multiraft_kv::command::FORMAT
    }

    /// Returns the state machine of this node's groups.
    fn machine(&self) -> &KvMachine;

    /// Returns the group's term, as known on this node.
    fn term(&self, group: GroupId) -> u64;

    /// Whether this node's disk lacks free space ("room") for new data. Deletions may still be accepted, because they free space.
    fn lacks_room(&self) -> bool;

    /// Whether the group cannot form a quorum without a voter whose disk is too full for new data.
    fn quorum_lacks_room(&self, _group: GroupId) -> bool {
        false
    }

    /// Returns the group's storage quota for keys and history, in bytes. 0 means no limit.
    fn group_quota(&self, group: GroupId) -> u64;

    /// Returns the group's rate limit on this node, in request units per second. One unit is about one small put.
    /// 0 means no limit.
    fn group_rate(&self, group: GroupId) -> u32;

    /// Returns the groups that this node believes it leads.
    fn led(&self) -> Vec<GroupId>;

    /// Counts the group's voters, and the connected members that can take part in a comparison of the replicas' checksums.
    /// `None` if the group has no local replica.
    fn attendance(&self, group: GroupId) -> Option<Attendance>;

    /// Returns the group's voters that store data, as known on this node.
    fn voters(&self, group: GroupId) -> BTreeSet<u64>;

    /// Whether a node is a member of the group, as known on this node.
    fn is_member(&self, group: GroupId, member: u64) -> bool;

    /// Whether the group has a leader, as known on this node.
    fn has_leader(&self, group: GroupId) -> bool;

    /// Returns this node's copy of the cluster's metadata: the records of all nodes and groups.
    fn records(&self) -> &Arc<LocalRecords> {
        static NONE: LazyLock<Arc<LocalRecords>> = LazyLock::new(Arc::default);
        &NONE
    }

    /// Returns how many tenants this node knows.
    fn known_tenants(&self) -> KnownTenants;

    /// Returns the rules by which a request selects its group.
    fn routes(&self) -> &Routes;

    /// Returns the node's access rules. `None` if clients are not authenticated.
    fn access(&self) -> Option<&crate::access::SharedAccess>;
}
