//! Configuration changes, and the memberships that result from them (Raft §6, and chapter 4 of Ongaro's thesis).
//!
//! A [`Membership`](super::membership::Membership) is a configuration together with further data on each member, such as its address.
//!
//! A change is a log entry. It takes effect when it is **applied**, as in etcd. In the Raft paper, it takes effect when it is
//! appended. A leader appends the next change only after applying the previous one. Three rules make this safe:
//!
//! 1. The quorums of consecutive configurations overlap. A simple change adds or removes at most one voter (thesis §4.1). Any other
//!    change passes through a joint configuration, which needs a majority of each *half*: the old voters and the new ones (Raft §6).
//! 2. A candidate's log has at most one change that is not in effect. A leader appends change B only after applying change A, so
//!    the message that carries B also has a commit index that covers A. A follower stores B and that commit index in one write,
//!    and applies A before it campaigns.
//! 3. A new leader accepts a change only after applying an entry of its own term. This closes a gap in the thesis's algorithm for
//!    single-server changes (Ongaro, raft-dev mailing list, 2015).
//!
//! The removal or demotion of a voter needs further rules. See `docs/internals/raft.md#configuration-changes`.
//!
//! The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `conf_change/apply.rs` | The membership that results from a change |
//! | `conf_change/encoding.rs` | The bytes of a change in a log entry |
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

mod apply;
mod encoding;

use std::collections::BTreeMap;

use super::membership::MAX_MEMBERS;
use crate::raft::extensions::formats::Announcement;
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId};

/// The maximum number of steps in a change. One change can remove all members, and add as many new ones.
const MAX_STEPS: usize = 2 * MAX_MEMBERS;

/// One step of a `ConfChange`, which concerns one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    /// Makes the node a voter with data.
    Voter(NodeId),
    /// Makes the node a learner, which has no vote.
    Learner(NodeId),
    /// Makes the node a witness, which votes but stores no data.
    Witness(NodeId),
    /// Removes the node.
    Remove(NodeId),
    /// Keeps the member's role. Only its address, or its entry in [`ConfChange::incarnations`] or [`ConfChange::formats`], changes.
    Update(NodeId),
    /// Like `Update`, but the entry in [`ConfChange::incarnations`] replaces the recorded one. A leader does this for a wiped member.
    Replace(NodeId),
}

impl Change {
    /// Returns the node that the change concerns.
    pub fn node(self) -> NodeId {
        match self {
            Self::Voter(id)
            | Self::Learner(id)
            | Self::Witness(id)
            | Self::Remove(id)
            | Self::Update(id)
            | Self::Replace(id) => id,
        }
    }
}

/// The way in which a change moves from one configuration to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Transition {
    /// The list of steps in `ConfChange::changes` decides:
    ///
    /// - An empty list ends a joint configuration.
    /// - A single step, or a list of only [`Change::Update`]s, makes a simple change.
    /// - Any other list is treated as with [`Transition::Implicit`].
    #[default]
    Auto,
    /// A joint configuration, which the leader leaves automatically.
    Implicit,
    /// A joint configuration, which lasts until an empty change is proposed.
    Explicit,
}

/// The content of a log entry that changes the membership. The default value is the empty change, which ends a joint configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConfChange {
    /// Whether and how the change uses a joint configuration.
    pub transition: Transition,
    /// The steps of the change, which are applied in order.
    pub changes: Vec<Change>,
    /// If set, the change is refused unless the current membership comes from the entry at this index
    /// ([`Membership::index`](super::membership::Membership::index)).
    pub expected: Option<Index>,
    /// The addresses of new and moved members.
    pub addresses: BTreeMap<NodeId, PeerAddress>,
    /// The members' incarnations to record. An incarnation is the random id of a node's data directory, so it reveals a lost disk.
    /// A recorded incarnation changes only by [`Change::Replace`], or if its member leaves and joins again.
    pub incarnations: BTreeMap<NodeId, u64>,
    /// The command formats that members announce. Only members whose format has changed are listed.
    pub formats: BTreeMap<NodeId, Announcement>,
}

/// The reason why a change is refused. The check is deterministic, so all replicas reach the same result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum ChangeError {
    /// Another change has taken effect first, so `ConfChange::expected` does not match.
    #[error("made for configuration {expected}, the present one is {present}")]
    Overtaken { expected: Index, present: Index },
    #[error("the joint configuration of an earlier change must be left first")]
    AlreadyJoint,
    #[error("there is no joint configuration to leave")]
    NotJoint,
    /// The change would enter a joint configuration whose old half is empty.
    #[error("a group without voters cannot become joint")]
    NothingToLeave,
    #[error("no voter with data would be left")]
    NoVoter,
    #[error("more than one voter would change at once without a joint configuration")]
    TooManyVoters,
    #[error("{0} members, at most {MAX_MEMBERS} are allowed")]
    TooManyMembers(usize),
    /// The change would turn a witness into a member with data, or the reverse.
    #[error("node {0} must leave before it can change from or to a witness: its data would lack")]
    WitnessStays(NodeId),
}

impl ConfChange {
    /// Creates an unconditional change without addresses.
    pub fn new(transition: Transition, changes: Vec<Change>) -> Self {
        Self {
            transition,
            changes,
            ..Self::default()
        }
    }

    /// Whether a change from the application can be encoded, and decodes to the same value.
    pub(crate) fn is_well_formed(&self) -> bool {
        let lengths = [
            self.addresses.len(),
            self.incarnations.len(),
            self.formats.len(),
        ];
        lengths.iter().all(|&length| u16::try_from(length).is_ok())
            && self.changes.len() <= MAX_STEPS
            && self.expected != Some(Index(u64::MAX))
            && self.addresses.values().all(PeerAddress::is_well_formed)
            && !self.incarnations.values().any(|&id| id == 0)
    }

    /// Whether the change needs no joint configuration. See [`Transition::Auto`].
    fn is_simple(&self) -> bool {
        let is_update = |step: &Change| matches!(step, Change::Update(_));
        self.transition == Transition::Auto
            && (self.changes.len() == 1 || self.changes.iter().all(is_update))
    }

    /// Whether this is the empty change, which ends a joint configuration.
    pub fn leaves_joint(&self) -> bool {
        self.changes.is_empty() && self.transition == Transition::Auto
    }
}

#[cfg(test)]
mod tests;
