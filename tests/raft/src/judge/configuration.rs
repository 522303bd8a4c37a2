//! The judge's own arithmetic of quorums and of configuration changes.

use std::fmt;

use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::types::{Index, NodeId};

use super::{Node, Nodes, node_of};
use crate::model::Setup;

/// The members of a group after one change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Configuration {
    /// The entry of that change.
    pub index: Index,
    /// The incoming half, witnesses included.
    pub voters: Nodes,
    /// The outgoing half of a joint configuration.
    pub outgoing: Nodes,
    /// The members without a vote in the incoming half.
    pub learners: Nodes,
    /// The witnesses of both halves.
    pub witnesses: Nodes,
}

impl Configuration {
    /// The founders.
    pub(crate) fn first(setup: &Setup) -> Self {
        Self {
            voters: setup.voters,
            learners: setup.learners,
            witnesses: setup.witnesses & setup.voters,
            ..Self::default()
        }
    }

    /// What a replica believes.
    pub fn of(membership: &Membership) -> Self {
        Self::of_numbered(membership, node_of)
    }

    /// [`Self::of`] for ids that exceed [`Nodes`]. `number` gives each member a small one.
    pub fn of_numbered(membership: &Membership, number: impl Fn(NodeId) -> Node) -> Self {
        let outgoing = || membership.joint.iter().flat_map(|joint| &joint.outgoing);
        let with = |role| {
            let members = membership.members.iter();
            members
                .filter(move |(_, it)| it.role == role)
                .map(|(id, _)| number(*id))
        };
        let leaving = outgoing().filter(|(_, it)| it.role == MemberRole::Witness);
        Self {
            index: membership.index,
            voters: with(MemberRole::Voter)
                .chain(with(MemberRole::Witness))
                .collect(),
            outgoing: outgoing().map(|(id, _)| number(*id)).collect(),
            learners: with(MemberRole::Learner).collect(),
            witnesses: with(MemberRole::Witness)
                .chain(leaving.map(|(id, _)| number(*id)))
                .collect(),
        }
    }

    /// The members with a vote in either half.
    pub fn voting(&self) -> Nodes {
        self.voters | self.outgoing
    }

    /// All members.
    pub fn all(&self) -> Nodes {
        self.voting() | self.learners
    }

    /// The role of a member.
    pub(crate) fn role_of(&self, node: Node) -> MemberRole {
        if self.learners.contains(node) {
            MemberRole::Learner
        } else if self.witnesses.contains(node) {
            MemberRole::Witness
        } else {
            MemberRole::Voter
        }
    }

    /// Whether the node has a vote and data.
    pub fn may_lead(&self, node: Node) -> bool {
        (self.voting() - self.witnesses).contains(node)
    }

    /// Whether these nodes are a majority of each half (Raft §6).
    pub fn is_quorum(&self, nodes: Nodes) -> bool {
        let is_majority = |half: Nodes| 2 * (half & nodes).len() > half.len();
        is_majority(self.voters) && (self.outgoing.is_empty() || is_majority(self.outgoing))
    }

    /// The configuration after a committed change, if that change has an effect.
    pub fn after(&self, change: &ConfChange, index: Index) -> Option<Self> {
        self.after_numbered(change, index, node_of)
    }

    /// [`Self::after`] with the numbers of [`Self::of_numbered`].
    pub fn after_numbered(
        &self,
        change: &ConfChange,
        index: Index,
        number: impl Fn(NodeId) -> Node,
    ) -> Option<Self> {
        let is_auto = change.transition == Transition::Auto;
        let leaves_joint = is_auto && change.changes.is_empty();
        let is_overtaken = change.expected.is_some_and(|it| it != self.index);
        if is_overtaken || leaves_joint == self.outgoing.is_empty() {
            return None;
        }
        let mut next = Self {
            index,
            outgoing: Nodes::default(),
            witnesses: self.witnesses & self.voters,
            ..*self
        };
        for member in &change.changes {
            next.change(*member, number(member.node()))?;
        }
        if (next.voters - next.witnesses).is_empty() {
            return None;
        }
        let moves_member = |it: &Change| !matches!(it, Change::Update(_));
        if !is_auto || (change.changes.len() > 1 && change.changes.iter().any(moves_member)) {
            next.outgoing = self.voters;
            next.witnesses = next.witnesses | self.witnesses;
        }
        Some(next)
    }

    fn change(&mut self, change: Change, node: Node) -> Option<()> {
        let node = Nodes::of(node);
        let is_member = !(node & self.all()).is_empty();
        let is_witness = !(node & self.witnesses).is_empty();
        let (votes, learns, witnesses) = match change {
            Change::Update(_) | Change::Replace(_) => return Some(()),
            Change::Remove(_) => (false, false, false),
            _ if is_member && is_witness != matches!(change, Change::Witness(_)) => return None,
            Change::Voter(_) => (true, false, false),
            Change::Learner(_) => (false, true, false),
            Change::Witness(_) => (true, false, true),
        };
        let set = |nodes: Nodes, has| if has { nodes | node } else { nodes - node };
        self.voters = set(self.voters, votes);
        self.learners = set(self.learners, learns);
        self.witnesses = set(self.witnesses, witnesses);
        Some(())
    }
}

impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "voters={}", self.voters)?;
        let parts = [
            ("&&", self.outgoing),
            (" learners=", self.learners),
            (" witnesses=", self.witnesses),
        ];
        let mut parts = parts.iter().filter(|(_, nodes)| !nodes.is_empty());
        parts.try_for_each(|(name, nodes)| write!(f, "{name}{nodes}"))
    }
}
