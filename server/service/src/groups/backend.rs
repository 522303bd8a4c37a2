//! What the key-value service asks of the node it runs on.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::host::Timeline;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::compare::Attendance;
use multiraft_kv::{ApplyOutcome, KvMachine};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::route::Routes;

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

    /// Asks for the leadership of a group to go to a connected voter that is none of these members, if there is one.
    fn hand_over(&self, group: GroupId, not_to: &BTreeSet<u64>) {
        let _ = (group, not_to);
    }

    /// Who this is.
    fn header_info(&self) -> HeaderInfo;

    /// Where this node's groups apply.
    fn machine(&self) -> &KvMachine;

    /// The group's term as known here.
    fn term(&self, group: GroupId) -> u64;

    /// Whether the disk has no room for anything new. What brings nothing new may still be taken: it makes room.
    fn lacks_room(&self) -> bool;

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

    /// How a request names its group.
    fn routes(&self) -> &Routes;

    /// Who may do what with the node; `None`: no client is asked who it is.
    fn access(&self) -> Option<&crate::access::Guarded>;
}

/// Why the node did not do what the service asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// No replica of the group is here. Ask another node, or start the group.
    #[error(
        "group {0} is not on this node: ask a node that has it, or start it with `multiraft group create {0}` \
         (metadata multiraft-group, or a host name such as g{0}.localhost, chooses the group)"
    )]
    UnknownGroup(GroupId),
    /// It was here, and other nodes have it. etcd's clients go there by themselves, as they do not after
    /// [`Self::UnknownGroup`].
    #[error("group {0} is not on this node any more: ask a node that has it")]
    Elsewhere(GroupId),
    /// There is none of this name.
    #[error(
        "there is no group {0} on this node: ask a node that has it, or start it with `multiraft group create {0}`; \
         `multiraft group list` shows those that are there"
    )]
    UnknownName(String),
    /// Two groups have the name.
    #[error(
        "{name} is the name of the groups {groups:?}: choose by id, and rename one with `multiraft group rename`"
    )]
    Ambiguous {
        /// Their name.
        name: String,
        /// Their ids.
        groups: Vec<u32>,
    },
    /// Not accepted: a queue is full. Try again later.
    #[error("etcdserver: too many requests")]
    Busy,
    /// Not accepted: the log has no room.
    #[error("etcdserver: mvcc: database space exceeded")]
    DiskFull,
    /// Not accepted: the group has no leader now.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// Not now; the text tells why.
    #[error("multiraft: {0}")]
    Unavailable(String),
    /// No answer in time; the outcome is unknown. Code and text are exactly etcd's: after any other its clients send a write
    /// again, that may have taken effect.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// The node is stopping.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The node's log is fenced after a failed write or sync, or its store has failed; ask another node.
    #[error(
        "multiraft: this node's log or store failed, and serves nothing until it is restarted; ask another node"
    )]
    Fenced,
}

impl BackendError {
    /// Whether nothing of the group is here.
    pub fn is_absence(&self) -> bool {
        matches!(self, Self::UnknownGroup(_) | Self::Elsewhere(_))
    }
}

impl From<BackendError> for Status {
    fn from(error: BackendError) -> Self {
        let is_elsewhere = matches!(error, BackendError::Elsewhere(_));
        let code = match error {
            BackendError::UnknownGroup(_) | BackendError::UnknownName(_) => Code::NotFound,
            BackendError::Ambiguous { .. } => Code::FailedPrecondition,
            BackendError::Busy | BackendError::DiskFull => Code::ResourceExhausted,
            BackendError::Timeout
            | BackendError::Elsewhere(_)
            | BackendError::NoLeader
            | BackendError::Unavailable(_)
            | BackendError::Stopped
            | BackendError::Fenced => Code::Unavailable,
        };
        let mut status = Self::new(code, error.to_string());
        if is_elsewhere {
            let mark = MetadataValue::from_static("1");
            status.metadata_mut().insert(ELSEWHERE, mark);
        }
        status
    }
}

/// In the metadata of a refusal: nothing was done for the call, and another node can do it.
pub const ELSEWHERE: &str = "multiraft-elsewhere";
