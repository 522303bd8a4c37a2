//! The sets of ids from which quorums are formed, and their derivation from a membership.
//!
//! A joint configuration has two **halves**: the incoming one is the paper's `C_new`, and the outgoing one is `C_old` (Raft §6).
//! A **witness** is a voter that stores no data.

use std::collections::{BTreeMap, BTreeSet};

use super::{Member, MemberRole, Membership};
use crate::raft::quorum::{VoteResult, joint_vote, majority_vote};
use crate::types::NodeId;

/// The sets of members from which quorums are formed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Configuration {
    /// The members with a vote, whose role is `Voter` or `Witness`. In a joint configuration, this is the incoming half.
    pub voters: BTreeSet<NodeId>,
    /// The voters of the outgoing half. It is empty unless the configuration is joint (Raft §6).
    pub outgoing: BTreeSet<NodeId>,
    /// The members that receive entries, but have no vote.
    pub learners: BTreeSet<NodeId>,
    /// The outgoing voters that become learners when the joint configuration ends.
    pub learners_next: BTreeSet<NodeId>,
    /// The voters without data.
    pub witnesses: BTreeSet<NodeId>,
    /// See [`Joint::auto_leave`](super::Joint::auto_leave).
    pub auto_leave: bool,
}

impl Configuration {
    /// Whether every quorum includes `node`, which means that the other voters are no majority. In a joint configuration, only the
    /// old voters are considered, because a candidate may still use the previous configuration.
    pub(in crate::raft) fn is_in_every_quorum(&self, node: NodeId) -> bool {
        let considered_voters = if self.is_joint() {
            &self.outgoing
        } else {
            &self.voters
        };
        majority_vote(considered_voters, |id| Some(id != node)) != VoteResult::Won
    }

    /// Returns the incoming and the outgoing voters, as [`quorum`](crate::raft::quorum) takes them.
    pub fn halves(&self) -> [&BTreeSet<NodeId>; 2] {
        [&self.voters, &self.outgoing]
    }

    /// Whether the voters that satisfy `is_included` form a quorum. A joint configuration needs a majority in both of its `halves`,
    /// the new voters and the old ones.
    pub(crate) fn has_quorum_of(&self, is_included: impl Fn(NodeId) -> bool) -> bool {
        joint_vote(self.halves(), |id| Some(is_included(id))) == VoteResult::Won
    }

    /// Whether `id` has a vote in either half.
    pub fn votes(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether `id` is a member in any role.
    pub fn contains(&self, id: NodeId) -> bool {
        self.votes(id) || self.learners.contains(&id)
    }

    /// Whether `id` may campaign: it votes and has data.
    pub fn may_lead(&self, id: NodeId) -> bool {
        self.votes(id) && !self.witnesses.contains(&id)
    }

    /// Whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns all members: the voters of both halves, and the learners.
    pub fn all(&self) -> BTreeSet<NodeId> {
        self.voters
            .iter()
            .chain(&self.outgoing)
            .chain(&self.learners)
            .copied()
            .collect()
    }
}

impl Membership {
    /// Returns the sets of ids that quorums are computed from.
    pub fn configuration(&self) -> Configuration {
        let no_members = BTreeMap::new();
        let outgoing = self
            .joint
            .as_ref()
            .map_or(&no_members, |joint| &joint.outgoing);
        let with_role = |role: MemberRole| {
            self.members
                .iter()
                .filter(move |(_, member)| member.role == role)
        };
        let is_outgoing_voter = |id: &NodeId| outgoing.contains_key(id);
        // A voter that becomes a learner keeps its vote until the joint configuration ends, so it goes into `learners_next`.
        let (learners_next, learners) = with_role(MemberRole::Learner)
            .map(|(&id, _)| id)
            .partition(is_outgoing_voter);
        let voters = self
            .members
            .iter()
            .filter(|(_, member)| member.role.votes());
        let id_if_witness =
            |(&id, member): (&NodeId, &Member)| (member.role == MemberRole::Witness).then_some(id);
        Configuration {
            voters: voters.map(|(&id, _)| id).collect(),
            outgoing: outgoing.keys().copied().collect(),
            learners,
            learners_next,
            witnesses: self
                .members
                .iter()
                .chain(outgoing)
                .filter_map(id_if_witness)
                .collect(),
            auto_leave: self.joint.as_ref().is_some_and(|joint| joint.auto_leave),
        }
    }
}
