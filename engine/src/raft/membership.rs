//! The members of a group, with their roles and addresses (Raft §6, thesis ch. 4).
//!
//! A [`Membership`] is the complete record, which is stored and shown to operators. A [`Configuration`] is derived from it, and
//! has only the sets of ids that quorums need. A joint configuration has two halves: the incoming one is the paper's `C_new`, and
//! the outgoing one is `C_old`.
//!
//! A **witness** is a member that votes, but stores none of the state machine's data. "With data" describes all other members.
//!
//! The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `membership/configuration.rs` | The sets of ids that quorums need |
//! | `membership/encoding.rs` | The bytes of a stored membership |
//! | `membership/founders.rs` | The digests of a group's initial members |
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

mod configuration;
mod encoding;
mod founders;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use self::configuration::Configuration;
pub(crate) use self::encoding::{
    put_address, put_incarnations, put_map, put_member, put_option, take_address, take_flag,
    take_incarnations, take_joint, take_map, take_member, take_node, take_option,
};
pub(crate) use self::founders::Digests;
pub use self::founders::Founders;

use super::extensions::formats::Formats;
use crate::interner::Interner;
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId};

/// The maximum number of members in a group. A quorum of more than a few voters only adds latency.
pub const MAX_MEMBERS: usize = 64;
/// The exclusive upper bound for the index and the term with which a group starts. It leaves the upper half of `u64` for the group to grow.
pub(crate) const MAX_FIRST_POSITION: u64 = u64::MAX / 2;

/// The role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MemberRole {
    /// A voter votes, stores data, and may lead.
    Voter,
    /// A learner stores data, but has no vote (thesis §4.2.1).
    Learner,
    /// A witness votes and acknowledges entries, but stores only their headers and never leads.
    Witness,
}

impl MemberRole {
    /// Whether the role counts in elections and commits.
    pub fn votes(self) -> bool {
        matches!(self, Self::Voter | Self::Witness)
    }
}

/// One member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Member {
    /// The member's role.
    pub role: MemberRole,
    /// The address at which its node receives Raft messages.
    pub address: PeerAddress,
}

/// All members of a group. In a joint configuration, this includes the outgoing voters.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Membership {
    /// The role and address of each member. In a joint configuration, this is the incoming half.
    pub members: BTreeMap<NodeId, Member>,
    /// The outgoing half, if the configuration is joint.
    pub joint: Option<Joint>,
    /// The log index of the change that produced this membership, or zero for the initial one. It serves as a version number.
    pub index: Index,
    /// The incarnation of each member: the random id of its data directory. The map has no entry for a member until a leader has recorded
    /// that id.
    ///
    /// A node that returns with another incarnation has lost its votes and its log. It does not count as the member until it has
    /// left the group and joined again. See `raft/extensions/incarnation.rs`.
    pub incarnations: BTreeMap<NodeId, u64>,
    /// The command formats that the members support, and the one that the group uses. A format is a version of the state machine's
    /// commands. It is unrelated to the version of the membership's own encoding.
    pub formats: Formats,
    /// The digests of the group's initial members. Equality and hashing ignore them, because a replica may not know them.
    pub founders: Founders,
}

/// The outgoing half of a joint configuration (Raft §6).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Joint {
    /// The voters before the change. A member of both halves has the same role in both, with one exception: a voter that becomes a
    /// learner is still a voter here.
    pub outgoing: BTreeMap<NodeId, Member>,
    /// Whether the leader proposes the change to `C_new` automatically, as soon as it has applied the joint configuration.
    pub auto_leave: bool,
}

/// The reason why a membership is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum MembershipError {
    #[error("a group needs at least one voting member with data")]
    NoVoter,
    #[error("{0} members, at most {MAX_MEMBERS} are allowed")]
    TooMany(usize),
    #[error("members {0} and {1} have the same address")]
    DuplicateAddress(NodeId, NodeId),
    #[error("the membership does not decode, or has an invalid host name, incarnation or index")]
    Malformed,
}

impl From<bytes::TryGetError> for MembershipError {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Malformed
    }
}

impl Membership {
    /// Returns the initial membership of a group.
    pub fn new(members: BTreeMap<NodeId, Member>) -> Self {
        Self {
            members,
            ..Self::default()
        }
    }

    /// Checks that a group can start with this membership.
    pub fn check(&self) -> Result<(), MembershipError> {
        if self.members.len() > MAX_MEMBERS {
            return Err(MembershipError::TooMany(self.members.len()));
        }
        if !self
            .members
            .values()
            .any(|member| member.role == MemberRole::Voter)
        {
            return Err(MembershipError::NoVoter);
        }
        let mut seen = BTreeMap::new();
        for (&id, member) in &self.members {
            if let Some(other) = seen.insert(&member.address, id) {
                return Err(MembershipError::DuplicateAddress(other, id));
            }
        }
        if self.is_well_formed() {
            Ok(())
        } else {
            Err(MembershipError::Malformed)
        }
    }

    /// Whether a membership from the application can be encoded, and decodes again.
    fn is_well_formed(&self) -> bool {
        let outgoing = self.joint.as_ref().map_or(0, |joint| joint.outgoing.len());
        let lengths = [outgoing, self.incarnations.len(), self.formats.known.len()];
        lengths.iter().all(|&length| u16::try_from(length).is_ok())
            && self.index.0 < MAX_FIRST_POSITION
            && self
                .addresses()
                .all(|(_, address)| address.is_well_formed())
            && !self.incarnations.values().any(|&id| id == 0)
    }

    /// Returns the addresses of the members of both halves. A member of both appears twice.
    pub fn addresses(&self) -> impl Iterator<Item = (NodeId, &PeerAddress)> {
        let outgoing = self.joint.iter().flat_map(|joint| &joint.outgoing);
        let all = self.members.iter().chain(outgoing);
        all.map(|(&id, member)| (id, &member.address))
    }

    /// Returns the members that store data, with `leader` listed separately.
    pub fn data_members(&self, leader: Option<NodeId>) -> DataMembers {
        let with_data = self.members.iter();
        let with_data = with_data.filter(|(_, member)| member.role != MemberRole::Witness);
        DataMembers {
            leader,
            others: with_data
                .map(|(&id, _)| id)
                .filter(|&id| Some(id) != leader)
                .collect(),
        }
    }

    /// Returns the group's preferred leader, the voter that campaigns first in a new group.
    ///
    /// `seed` selects that voter. The caller passes the group's id, so that the leaders of many groups spread evenly over the nodes.
    pub fn first_candidate(&self, seed: u32) -> Option<NodeId> {
        let voters: Vec<_> = self
            .members
            .iter()
            .filter(|(_, member)| member.role == MemberRole::Voter)
            .collect();
        let position = (seed as usize).checked_rem(voters.len())?;
        voters.get(position).map(|(id, _)| **id)
    }
}

/// The members that store a group's data. A witness redirects clients to them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataMembers {
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// The remaining members with data, by ascending id.
    pub others: Vec<NodeId>,
}

impl std::fmt::Display for DataMembers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(leader) = self.leader {
            write!(f, "node {leader}, the leader")?;
        }
        for (at, node) in self.others.iter().enumerate() {
            let is_first = at == 0 && self.leader.is_none();
            write!(f, "{}node {node}", if is_first { "" } else { ", or " })?;
        }
        Ok(())
    }
}

/// The distinct memberships of the groups on one thread. Thousands of groups often have the same one, so sharing saves memory.
#[derive(Debug, Default)]
pub(crate) struct SharedMemberships {
    memberships: Interner<Membership>,
    configurations: Interner<Configuration>,
}

impl SharedMemberships {
    /// Replaces the replica's membership and configuration with shared copies.
    pub(crate) fn share(&mut self, replica: &mut super::Group) {
        let mut shared = Arc::clone(&replica.membership);
        self.memberships.intern(&mut shared);
        // Equality ignores `founders`, so the shared copy may have other digests. The replica then keeps its own membership.
        if shared.founders.digests == replica.membership.founders.digests {
            replica.membership = shared;
        }
        self.configurations.intern(&mut replica.configuration);
    }
}

#[cfg(test)]
mod tests;
