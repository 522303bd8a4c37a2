//! The members of a group, with their roles and addresses (Raft §6, thesis ch. 4).
//!
//! A [`Membership`] is the complete record, which is stored and shown to operators. A [`Configuration`] is derived from it, and
//! has only the sets of ids that quorums need. A joint configuration has two halves: the incoming one is the paper's `C_new`, and
//! the outgoing one is `C_old`.
//!
//! A **witness** is a member that votes, but stores none of the state machine's data. "With data" describes all other members.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

pub(super) mod founders;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use self::founders::Founders;
use super::extensions::formats::Formats;
use crate::compat::history::AttachedSummary;
use crate::interner::Interner;
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId};

/// The maximum number of members in a group. A quorum of more than a few voters only adds latency.
pub const MAX_MEMBERS: usize = 64;
/// The first byte of an encoded membership that does not store [`Membership::formats`].
const ENCODING_VERSION: u8 = 3;
/// The encoding version that also stores [`Membership::formats`]. It is used only if that field differs from its default.
const ENCODING_VERSION_WITH_FORMATS: u8 = 4;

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
    /// The incarnation of each member: the random id of its data directory. A member is absent until a leader has recorded that id.
    ///
    /// A node that returns with another incarnation has lost its votes and its log. It does not count as the member until it has
    /// left the group and joined again. See [`super::extensions::incarnation`].
    pub incarnations: BTreeMap<NodeId, u64>,
    /// The command formats that the members support, and the one that the group uses. A format is a version of the state machine's
    /// commands. It is unrelated to the version of the membership's own encoding.
    ///
    /// `Formats` also holds two private fields that are unrelated to formats. They are placed there because a new field in `Membership`
    /// would break its released API. Replicas compare them to detect that two separate groups were created under one group id:
    ///
    /// - `founders` has digests (hashes) of the group's initial members.
    /// - `history_summary` describes a replica's log.
    ///
    /// Equality and hashing ignore these two fields, because replicas with the same membership may differ in them.
    pub formats: Formats,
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
    #[error("the stored membership does not decode")]
    Malformed,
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
        Ok(())
    }

    /// Encodes the membership for storage: a version, the index, the members, any outgoing half, the incarnations, and any formats.
    ///
    /// The fields `formats.founders` and `formats.history_summary` must be stored too. They cannot be appended, because earlier releases
    /// reject trailing bytes. Each is instead hidden among the members as a *note* (`compat/notes.rs`), which those releases skip:
    ///
    /// 1. A note is a dummy member record, whose host name holds the data.
    /// 2. The note has the first member's id, and precedes that member's real record.
    /// 3. A decoder inserts the records into a map by id, so the real record overwrites the note.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let has_formats = self.formats != Formats::default();
        out.put_u8(if has_formats {
            ENCODING_VERSION_WITH_FORMATS
        } else {
            ENCODING_VERSION
        });
        out.put_u64_le(self.index.0);
        put_members(&mut out, &self.members);
        // One byte gives the kind of configuration: 0 is simple, 1 is joint, and 2 is joint with `auto_leave`.
        match &self.joint {
            None => out.put_u8(0),
            Some(joint) => {
                out.put_u8(if joint.auto_leave { 2 } else { 1 });
                put_members(&mut out, &joint.outgoing);
            }
        }
        put_incarnations(&mut out, &self.incarnations);
        if has_formats {
            out.put_u32_le(self.formats.group_format);
            put_formats(&mut out, &self.formats.known); // the newest format that each member supports
        }
        // Each `write` takes the encoded membership, and returns it with the field's note inserted. An empty field adds no note.
        let encoded = self.formats.founders.write(out.freeze());
        self.formats.history_summary.write(encoded)
    }

    /// Reads what [`Membership::encode`] wrote.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        let malformed = |_| MembershipError::Malformed;
        // Each `read` extracts its note (see `encode`) without advancing `bytes`. The rest of this function skips the notes.
        let mut formats = Formats {
            founders: Founders::read(bytes),
            history_summary: AttachedSummary::read(bytes),
            ..Formats::default()
        };
        let version = bytes.try_get_u8().map_err(malformed)?;
        if !matches!(version, ENCODING_VERSION | ENCODING_VERSION_WITH_FORMATS) {
            return Err(MembershipError::Malformed);
        }
        let index = Index(bytes.try_get_u64_le().map_err(malformed)?);
        let members = take_members(&mut bytes)?;
        // The kind of configuration: 0 is simple, 1 is joint, and 2 is joint with `auto_leave`.
        let joint = match bytes.try_get_u8().map_err(malformed)? {
            0 => None,
            kind @ (1 | 2) => Some(Joint {
                outgoing: take_members(&mut bytes)?,
                auto_leave: kind == 2,
            }),
            _ => return Err(MembershipError::Malformed),
        };
        let incarnations = take_incarnations(&mut bytes)?;
        if version == ENCODING_VERSION_WITH_FORMATS {
            formats.group_format = bytes.try_get_u32_le().map_err(malformed)?;
            formats.known = take_formats(&mut bytes)?;
        }
        if bytes.is_empty() {
            Ok(Self {
                members,
                joint,
                index,
                incarnations,
                formats,
            })
        } else {
            Err(MembershipError::Malformed)
        }
    }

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
    /// See [`Joint::auto_leave`].
    pub auto_leave: bool,
}

impl Configuration {
    /// Returns the incoming and the outgoing voters, as [`super::quorum`] takes them.
    pub fn halves(&self) -> [&BTreeSet<NodeId>; 2] {
        [&self.voters, &self.outgoing]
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
        if shared.formats.founders.digests == replica.membership.formats.founders.digests {
            replica.membership = shared;
        }
        self.configurations.intern(&mut replica.configuration);
    }
}

// The encoding of the parts of a membership. Configuration changes use it too.

#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
fn put_members(out: &mut BytesMut, members: &BTreeMap<NodeId, Member>) {
    out.put_u16_le(u16::try_from(members.len()).expect("checked: few members"));
    for (&id, member) in members {
        put_member(out, id, member);
    }
}

pub(crate) fn put_member(out: &mut BytesMut, id: NodeId, member: &Member) {
    out.put_u32_le(id.get());
    out.put_u8(match member.role {
        MemberRole::Voter => 1,
        MemberRole::Learner => 2,
        MemberRole::Witness => 3,
    });
    put_address(out, &member.address);
}

/// Reads what [`put_members`] wrote. A record must overwrite an earlier one with the same id, which discards the notes of
/// `Membership::encode`.
fn take_members(bytes: &mut &[u8]) -> Result<BTreeMap<NodeId, Member>, MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let mut members = BTreeMap::new();
    for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
        let (id, member) = take_member(bytes)?;
        members.insert(id, member);
    }
    Ok(members)
}

pub(crate) fn take_member(bytes: &mut &[u8]) -> Result<(NodeId, Member), MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let id = bytes.try_get_u32_le().map_err(malformed)?;
    let id = NodeId::new(id).ok_or(MembershipError::Malformed)?;
    let role = match bytes.try_get_u8().map_err(malformed)? {
        1 => MemberRole::Voter,
        2 => MemberRole::Learner,
        3 => MemberRole::Witness,
        _ => return Err(MembershipError::Malformed),
    };
    let address = take_address(bytes)?;
    Ok((id, Member { role, address }))
}

#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(super) fn put_incarnations(out: &mut BytesMut, incarnations: &BTreeMap<NodeId, u64>) {
    out.put_u16_le(u16::try_from(incarnations.len()).expect("checked: few members"));
    for (id, incarnation) in incarnations {
        out.put_u32_le(id.get());
        out.put_u64_le(*incarnation);
    }
}

/// Reads what [`put_incarnations`] wrote.
pub(super) fn take_incarnations(
    bytes: &mut &[u8],
) -> Result<BTreeMap<NodeId, u64>, MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let mut incarnations = BTreeMap::new();
    for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
        let id = bytes.try_get_u32_le().map_err(malformed)?;
        let id = NodeId::new(id).ok_or(MembershipError::Malformed)?;
        let incarnation = bytes.try_get_u64_le().map_err(malformed)?;
        if incarnation == 0 {
            return Err(MembershipError::Malformed); // 0 means "unknown", which is never recorded
        }
        incarnations.insert(id, incarnation);
    }
    Ok(incarnations)
}

#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(super) fn put_formats(out: &mut BytesMut, formats: &BTreeMap<NodeId, u32>) {
    out.put_u16_le(u16::try_from(formats.len()).expect("checked: few members"));
    for (id, format) in formats {
        out.put_u32_le(id.get());
        out.put_u32_le(*format);
    }
}

/// Reads what [`put_formats`] wrote.
pub(super) fn take_formats(bytes: &mut &[u8]) -> Result<BTreeMap<NodeId, u32>, MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let mut formats = BTreeMap::new();
    for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
        let id = NodeId::new(bytes.try_get_u32_le().map_err(malformed)?);
        let id = id.ok_or(MembershipError::Malformed)?;
        formats.insert(id, bytes.try_get_u32_le().map_err(malformed)?);
    }
    Ok(formats)
}

/// Writes the port, the length of the host name, and the host name.
#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(super) fn put_address(out: &mut BytesMut, address: &PeerAddress) {
    out.put_u16_le(address.port);
    let host = address.host.as_bytes();
    out.put_u16_le(u16::try_from(host.len()).expect("checked: host names are short"));
    out.put_slice(host);
}

/// Reads what [`put_address`] wrote.
pub(super) fn take_address(bytes: &mut &[u8]) -> Result<PeerAddress, MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let port = bytes.try_get_u16_le().map_err(malformed)?;
    let length = usize::from(bytes.try_get_u16_le().map_err(malformed)?);
    let (host, rest) = bytes
        .split_at_checked(length)
        .ok_or(MembershipError::Malformed)?;
    *bytes = rest;
    let host = std::str::from_utf8(host).map_err(|_| MembershipError::Malformed)?;
    Ok(PeerAddress {
        host: host.to_owned(),
        port,
    })
}

#[cfg(test)]
mod tests;
