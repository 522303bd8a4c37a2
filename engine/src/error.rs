//! The errors of the [`Host`](crate::host::Host)'s methods. The variants tell the caller whether and where to retry.
//!
//! This node's Raft groups all share one log on disk. After a fatal error, such as a failure of that log, the node is **fenced**: it
//! serves nothing until it is restarted.

use crate::config::ConfigError;
use crate::raft::effects::Refusal;
use crate::raft::extensions::recovery::RecoveryRefusal;
use crate::raft::membership::{DataMembers, MembershipError};
use crate::raft::message::JoinRefusal;
use crate::snapshot::SnapshotError;
use crate::traits::LogError;
use crate::types::{GroupId, NodeId};

/// Why a node has stopped serving. It serves again only after a restart.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFailure {
    /// A write or a sync of the log has failed.
    #[error(transparent)]
    Log(LogError),
    /// The state machine has returned an error with this message. The node's shutdown returns the error itself.
    #[error("the state machine has failed: {0}")]
    Machine(String),
    /// A thread has panicked: in the state machine, in a receiver of events, or in the engine.
    #[error("the thread {thread} has panicked: {message}")]
    #[non_exhaustive]
    Panic {
        /// The thread's name.
        thread: String,
        /// The panic's message.
        message: String,
    },
}

/// Why a proposal returned no output.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The group is not on this node.
    #[error("group {0} is not on this node")]
    UnknownGroup(GroupId),
    /// Not accepted: this node is a witness, which votes but has no state machine. Propose at a listed member.
    #[error("not accepted: this node is only a witness of the group and keeps no data; ask {0}")]
    Witness(DataMembers),
    /// Not accepted, so a retry is safe. The reason says whether a retry can succeed.
    #[error("not accepted: {0}")]
    Refused(Refusal),
    /// Not accepted: the log's disk is full, on this node or on the leader. A retry is safe, and can succeed once space is free.
    #[error("not accepted: the log's disk is full")]
    DiskFull,
    /// Accepted, but overwritten by a newer leader's entry: it will never take effect.
    #[error("a newer leader replaced the proposal, it did not take effect")]
    Replaced,
    /// The outcome is unknown: the proposal may or may not take effect.
    #[error("the outcome is unknown: the leader's answer was lost")]
    Unknown,
    /// Not accepted: the local replica has no usable state machine data at the moment. Propose at another node.
    #[error(
        "not accepted: group {0} has no usable state on this node at the moment, ask another node"
    )]
    Stateless(GroupId),
    /// A fatal error has fenced this node. It serves nothing until it is restarted.
    #[error("not accepted: this node has stopped serving: {0}")]
    Fenced(NodeFailure),
    /// The node is shutting down. The proposal may or may not take effect.
    #[error("the node is stopping")]
    Stopped,
}

impl From<Refusal> for ProposeError {
    fn from(reason: Refusal) -> Self {
        match reason {
            Refusal::DiskFull => Self::DiskFull,
            Refusal::NoLeader | Refusal::Busy | Refusal::Transferring | Refusal::TooLarge => {
                Self::Refused(reason)
            }
        }
    }
}

/// Why a membership change failed, or has no known outcome.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeMembershipError {
    /// The group is not on this node.
    #[error("group {0} is not on this node")]
    UnknownGroup(GroupId),
    /// The change was turned away before a leader examined it, for example because there is no leader. A retry is safe.
    #[error("not accepted: {0}")]
    NotAccepted(Refusal),
    /// The leader has examined the change and rejected it, so it never takes effect. The possible reasons are:
    /// - Another change was in progress.
    /// - The change was conditional on a configuration other than the current one, or is invalid for this membership.
    /// - The group would lack a working quorum afterwards.
    #[error(
        "the change does not apply to the present membership, another one is under way, or too few of those \
         who would vote then are reachable and up to date"
    )]
    Refused,
    /// The change cannot be logged, and was not proposed.
    #[error(
        "the change has too many steps, or an invalid host name, incarnation or expected index"
    )]
    Malformed,
    /// The change may or may not take effect. Check the group's membership.
    #[error("the outcome is unknown: the leader's answer was lost")]
    Unknown,
    /// A fatal error has fenced this node. It serves nothing until it is restarted.
    #[error("not accepted: this node has stopped serving: {0}")]
    Fenced(NodeFailure),
    /// The node is shutting down. The change may or may not take effect.
    #[error("the node is stopping")]
    Stopped,
}

/// Why a read index request failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The group is not on this node.
    #[error("group {0} is not on this node")]
    UnknownGroup(GroupId),
    /// This node is a witness, which stores no data. Read at a listed member.
    #[error("cannot read: this node is only a witness of the group and keeps no data; ask {0}")]
    Witness(DataMembers),
    /// The request was not accepted. Retry it.
    #[error("cannot read: {0}")]
    Refused(#[from] Refusal),
    /// A timeout: no leader confirmed the read in time. No data is lost. Retry the request.
    #[error("no leader confirmed the read in time")]
    Lost,
    /// The local replica has no usable state machine data at the moment. Read at another node.
    #[error("group {0} has no usable state on this node at the moment, ask another node")]
    Stateless(GroupId),
    /// A fatal error has fenced this node. It serves nothing until it is restarted.
    #[error("cannot read: this node has stopped serving: {0}")]
    Fenced(NodeFailure),
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopped,
}

/// Why a group was not bootstrapped, that is, created on this node with its initial members.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// The members cannot form a group.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// This node is not a member.
    #[error("this node is not among the members")]
    NotAMember,
    /// The group already exists on this node with different members.
    #[error("group {0} runs here with another membership")]
    Exists(GroupId),
    /// That node knows the group with other members, or has left it. This node's blank replica never founds the group, and
    /// leaves when a quorum has told it that it is no member.
    #[error(
        "node {1} knows group {0} with other members, or has left it: join the group instead, or use another group id"
    )]
    ExistsElsewhere(GroupId, NodeId),
    /// This node has left the group. Bootstrapping it again would discard the votes and acknowledgements that this node gave.
    #[error("this node has left group {0}: join it instead, or use another group id")]
    HasLeft(GroupId),
    /// An earlier replica of the group is still being deleted. Retry later.
    #[error("what is left of group {0} here is being deleted: try again")]
    Leaving(GroupId),
    /// The state machine has a state of this group, but the log does not have the group. A new log would be applied on top of that
    /// state. If the group runs on other nodes, join it, which replaces the state. Otherwise delete the state, or restore the log.
    #[error(
        "the state machine has a state of group {0}, but the log lacks that group: join the group if it runs on other \
         nodes, or delete that state"
    )]
    HasState(GroupId),
    /// The log's disk is full.
    #[error("the log's disk is full")]
    DiskFull,
    /// A fatal error has fenced this node. It serves nothing until it is restarted.
    #[error("this node has stopped serving: {0}")]
    Fenced(NodeFailure),
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopped,
}

/// Why this node did not join a running group.
///
/// The caller of a join passes a list of members. That list has this node with its requested role, and the peers to contact.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The listed members cannot form a group.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// This node is not among the listed members, so its role and address are unknown.
    #[error("this node is not among the members")]
    NotAMember,
    /// This node is the only listed member, so there is no peer to contact.
    #[error("no member to ask is named besides this node")]
    NobodyToAsk,
    /// The leader rejected the request.
    #[error("cannot join: {0}")]
    Refused(#[from] JoinRefusal),
    /// An earlier replica of the group is still being deleted. Retry later.
    #[error("what is left of group {0} here is being deleted: try again")]
    Leaving(GroupId),
    /// This node was removed from the group while it was joining.
    #[error("this node was removed from group {0} while it joined")]
    Removed(GroupId),
    /// The timeout of [`Host::join_all`](crate::host::Host::join_all) expired. If a leader has already contacted the local
    /// replica, that replica continues to catch up.
    #[error("the time is over: check that the listed members run the group, and call again")]
    TimedOut,
    /// The log's disk is full.
    #[error("the log's disk is full")]
    DiskFull,
    /// A fatal error has fenced this node. It serves nothing until it is restarted.
    #[error("this node has stopped serving: {0}")]
    Fenced(NodeFailure),
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopped,
}

/// Why this node has not left a group.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LeaveError {
    /// This node is not a member of the group.
    #[error("this node is no member of group {0}")]
    NotAMember(GroupId),
    /// This node is the last voter with data: the other members are all learners or witnesses. Promote a learner to voter, or let
    /// the others leave first.
    #[error("this node is the group's last voter with data, and there are other members")]
    LastVoter,
    /// A fatal error has fenced this node. It serves nothing until it is restarted.
    #[error("this node has stopped serving: {0}")]
    Fenced(NodeFailure),
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopped,
}

/// Why a quorum recovery did not start. A recovery shrinks a group that has lost its quorum to its surviving members.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The group is not on this node.
    #[error("group {0} is not on this node")]
    UnknownGroup(GroupId),
    /// This replica cannot lead the recovery.
    #[error(transparent)]
    Refused(RecoveryRefusal),
    /// A fatal error has fenced this node. It serves nothing until it is restarted.
    #[error("this node has stopped serving: {0}")]
    Fenced(NodeFailure),
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopped,
}

/// Why a group's state cannot be exported. An export reads the group's snapshot on this node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The group has no snapshot. Request one with [`Host::make_snapshot`](crate::host::Host::make_snapshot).
    #[error("group {0} has no snapshot on this node")]
    NoSnapshot(GroupId),
    /// The snapshot's file is unusable. Request a new snapshot.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// Why a group was not created from an exported state.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The group cannot be started here.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// This node must be the only member. Otherwise two members could start from different states.
    #[error("a group is imported on one node alone: the others join it afterwards")]
    NotAlone,
    /// The exported state has no valid log position: the index or the term of its last entry is zero or out of range.
    #[error("the copy does not say after which entry of which term it was made")]
    NoPosition,
    /// The state could not be written. No partial file remains.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// Why a host did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A stored membership does not decode.
    #[error("group {group}: {source}")]
    Membership {
        /// The affected group.
        group: GroupId,
        /// The decoding error.
        source: MembershipError,
    },
    /// The state machine has applied entries beyond the end of the log, so one of the two does not belong to this node.
    #[error(
        "group {group}: the state machine has applied {applied}, the log ends at {last}: \
         log and state do not belong together"
    )]
    StateAhead {
        /// The affected group.
        group: GroupId,
        /// The state machine's applied index.
        applied: crate::types::Index,
        /// The last index in the log.
        last: crate::types::Index,
    },
    /// The state machine failed while a group was loaded.
    #[error("group {group}: the state machine failed: {reason}")]
    StateMachine {
        /// The affected group.
        group: GroupId,
        /// The state machine's error message.
        reason: String,
    },
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}
