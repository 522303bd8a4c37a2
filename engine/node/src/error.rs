//! The errors of a [`Node`](crate::Node), and the types that they contain.
//!
//! [The guide](crate#errors) says for each error whether the request has taken effect, and what to do next.

#[doc(inline)]
pub use multiraft_engine::error::{
    BootstrapError, ChangeMembershipError, JoinError, LeaveError, NodeFailure, ProposeError,
    ReadError,
};
#[doc(inline)]
pub use multiraft_engine::raft::effects::Refusal;
#[doc(inline)]
pub use multiraft_engine::raft::membership::{DataMembers, MembershipError};
#[doc(inline)]
pub use multiraft_engine::raft::message::JoinRefusal;
#[doc(inline)]
pub use multiraft_engine::traits::LogError;
use multiraft_engine::types::Index;

/// Why [`Node::promote`](crate::Node::promote), [`Node::remove_member`](crate::Node::remove_member) or
/// [`Node::transfer_leadership`](crate::Node::transfer_leadership) failed. Each of these calls is safe to repeat.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// The group has no member with this id.
    #[error("node {0} is not a member of the group")]
    NotAMember(u32),
    /// The member is a witness, which can neither lead nor become a voter with data.
    #[error("node {0} is a witness, which has no data")]
    Witness(u32),
    /// The member is a learner, which cannot lead.
    #[error("node {0} is a learner: promote it first")]
    Learner(u32),
    /// The group's only voter with data cannot be removed by another call than its own [`leave`](crate::Node::leave).
    #[error("node {0} is the group's last voter with data")]
    LastVoter(u32),
    /// The leadership has not moved within the request timeout. It may still move.
    #[error("node {0} has not become the leader in time: it may be unreachable, or far behind")]
    NotTransferred(u32),
    /// The change has not succeeded within the request timeout. This is the error of the last attempt.
    #[error(transparent)]
    Change(#[from] ChangeMembershipError),
    /// The group's current members could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Why [`Node::entries`](crate::Node::entries) failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum EntriesError {
    /// This node's log no longer has the entry. Read the state instead, and continue after its applied index.
    #[error("entry {index} is compacted: this node's log begins at {first}")]
    #[non_exhaustive]
    Compacted {
        /// The requested index.
        index: Index,
        /// The first index that can be read.
        first: Index,
    },
    /// This node has no usable replica of the group.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The log cannot read the entry. Another member may still have it.
    #[error(transparent)]
    Log(LogError),
}
