//! What the key-value service asks of the node it runs on.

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
pub use crate::error::BackendError;

/// Who answers, for response headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderInfo {
    /// The cluster.
    pub cluster_id: u64,
    /// This node.
    pub member_id: u64,
}

/// The node below the service: its groups, their logs, and the machine they apply to.
pub trait Backend: Send + Sync + 'static {
    /// Puts a command into the group's log, and waits until this node applied it.
    fn propose(
        &self,
        group: GroupId,
        command: Bytes,
        timeline: Option<&Arc<Timeline>>,
    ) -> impl Future<Output = Result<ApplyOutcome, BackendError>> + Send;

    /// Waits until the machine here has all that was committed when this was called (thesis §6.4).
    /// Gives the index that a view must have applied to answer the read.
    fn read_barrier(
        &self,
        group: GroupId,
    ) -> impl Future<Output = Result<Index, BackendError>> + Send;

    /// Whether the group has a replica here whose state may be read, however old it is. Gives the
    /// index that a view must have applied to answer the read.
    fn check_local(&self, group: GroupId) -> Result<Index, BackendError>;

    /// The same for a client that waits for news: whether what is written to the group comes here.
    fn check_news(&self, group: GroupId) -> Result<(), BackendError> {
        self.check_local(group).map(drop)
    }

    /// Whether the replica has applied a commit index that a leader has confirmed since its start or refill.
    #[doc(hidden)]
    fn is_current(&self, group: GroupId) -> bool {
        self.check_local(group).is_ok()
    }

    /// Waits until a replica that has a state is current.
    #[doc(hidden)]
    fn catch_up(&self, group: GroupId) -> impl Future<Output = Result<(), BackendError>> + Send {
        let _ = group;
        std::future::ready(Ok(()))
    }

    /// Whether the node can do its work.
    #[doc(hidden)]
    fn condition(&self) -> NodeCondition {
        NodeCondition::Serving
    }

    /// Fails with the reason for which a load balancer is to prefer other nodes.
    #[doc(hidden)]
    fn check_useful(&self) -> Result<(), &'static str> {
        Ok(())
    }

    /// Whether the node has just fallen sick or been cut off, so that its streams are to move to other members.
    #[doc(hidden)]
    fn is_evicting(&self) -> bool {
        false
    }

    /// The remaining time of a lease by the clock of the group's leader, once that has applied entry `needed`. `None`: this
    /// node's machine has the only clock.
    fn lease_remaining(
        &self,
        group: GroupId,
        needed: Index,
        id: i64,
    ) -> impl Future<Output = Result<Option<Duration>, BackendError>> + Send {
        let _ = (group, needed, id);
        std::future::ready(Ok(None))
    }

    /// A read has met damage in the group's state here: the node replaces it.
    fn report_damage(&self, group: GroupId, what: String);

    /// Asks for the group's log here to be compacted as far as it can be.
    fn empty_log(&self, group: GroupId) {
        let _ = group;
    }

    /// Asks for the leadership of a group to go to a connected voter that is none of these members, if there is one.
    fn hand_over(&self, group: GroupId, not_to: &BTreeSet<u64>) {
        let _ = (group, not_to);
    }

    /// Who this is.
    fn header_info(&self) -> HeaderInfo;

    /// The cluster id in a group's response headers.
    fn cluster_id(&self, group: GroupId) -> u64 {
        let _ = group;
        self.header_info().cluster_id
    }

    /// The newest format of commands that may be proposed to a group.
    fn command_format(&self, group: GroupId) -> u32 {
        let _ = group;
        multiraft_kv::command::FORMAT
    }

    /// Where this node's groups apply.
    fn machine(&self) -> &KvMachine;

    /// The group's term as known here.
    fn term(&self, group: GroupId) -> u64;

    /// Whether the disk has no room for anything new. What brings nothing new may still be taken: it makes room.
    fn lacks_room(&self) -> bool;

    /// Whether the group cannot commit without a voter whose disk has no room for anything new.
    #[doc(hidden)]
    fn quorum_lacks_room(&self, _group: GroupId) -> bool {
        false
    }

    /// Bytes that the history of a group may take; 0: as many as there are.
    fn group_quota(&self, group: GroupId) -> u64;

    /// Request units a second that a group may use here; 0: any number.
    fn group_rate(&self, group: GroupId) -> u32;

    /// The groups that this node leads, as it knows.
    fn led(&self) -> Vec<GroupId>;

    /// Who can compare a group's history now; `None`: the group is not here.
    fn attendance(&self, group: GroupId) -> Option<Attendance>;

    /// The voters with data of a group, as known here.
    fn voters(&self, group: GroupId) -> BTreeSet<u64>;

    /// Whether a node is a member of the group, as known here.
    fn is_member(&self, group: GroupId, member: u64) -> bool;

    /// Whether the group has a leader, as known here.
    fn has_leader(&self, group: GroupId) -> bool;

    /// The node's copy of the directory's records.
    fn records(&self) -> &Arc<LocalRecords> {
        static NONE: LazyLock<Arc<LocalRecords>> = LazyLock::new(Arc::default);
        &NONE
    }

    /// How a request names its group.
    fn routes(&self) -> &Routes;

    /// Who may do what with the node; `None`: no client is asked who it is.
    fn access(&self) -> Option<&crate::access::SharedAccess>;
}
