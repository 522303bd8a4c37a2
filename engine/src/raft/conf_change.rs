//! Configuration changes, and the memberships that result from them (Raft §6, and chapter 4 of Ongaro's thesis).
//!
//! A [`Membership`] is a configuration together with further data on each member, such as its address.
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
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::membership::{
    Joint, MAX_MEMBERS, Member, MemberRole, Membership, MembershipError, put_address, put_formats,
    put_incarnations, take_address, take_formats, take_incarnations,
};
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId};

/// The encoding version of a change whose `formats` are empty.
const ENCODING_VERSION: u8 = 2;
/// The encoding version of a change that also carries [`ConfChange::formats`].
const ENCODING_VERSION_WITH_FORMATS: u8 = 3;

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
}

impl Change {
    /// Returns the node that the change concerns.
    pub fn node(self) -> NodeId {
        match self {
            Self::Voter(id)
            | Self::Learner(id)
            | Self::Witness(id)
            | Self::Remove(id)
            | Self::Update(id) => id,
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
    /// If set, the change is refused unless the current membership comes from the entry at this index ([`Membership::index`]).
    pub expected: Option<Index>,
    /// The addresses of new and moved members.
    pub addresses: BTreeMap<NodeId, PeerAddress>,
    /// The members' incarnations to record. An incarnation is the random id of a node's data directory, so it reveals a lost disk.
    /// A recorded incarnation changes only if its member leaves and joins again.
    pub incarnations: BTreeMap<NodeId, u64>,
    /// The newest version of the state machine's commands (the "command format") that each member supports. Only members whose
    /// value has changed are listed.
    pub formats: BTreeMap<NodeId, u32>,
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

    /// Encodes the change as the payload of a log entry.
    #[expect(clippy::expect_used, reason = "it encodes this node's own data")]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(if self.formats.is_empty() {
            ENCODING_VERSION
        } else {
            ENCODING_VERSION_WITH_FORMATS
        });
        out.put_u8(match self.transition {
            Transition::Auto => 0,
            Transition::Implicit => 1,
            Transition::Explicit => 2,
        });
        // `u64::MAX` stands for `None`. No entry can have that index, because the log's entry format rejects it.
        out.put_u64_le(self.expected.map_or(u64::MAX, |index| index.0));
        out.put_u16_le(u16::try_from(self.changes.len()).expect("bounded by the members"));
        for step in &self.changes {
            let (kind, id) = match step {
                Change::Voter(id) => (1, id),
                Change::Learner(id) => (2, id),
                Change::Witness(id) => (3, id),
                Change::Remove(id) => (4, id),
                Change::Update(id) => (5, id),
            };
            out.put_u8(kind);
            out.put_u32_le(id.get());
        }
        out.put_u16_le(u16::try_from(self.addresses.len()).expect("bounded by the members"));
        for (id, address) in &self.addresses {
            out.put_u32_le(id.get());
            put_address(&mut out, address);
        }
        put_incarnations(&mut out, &self.incarnations);
        if !self.formats.is_empty() {
            put_formats(&mut out, &self.formats);
        }
        out.freeze()
    }

    /// Reads what [`ConfChange::encode`] wrote.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        let bytes = &mut bytes;
        let malformed = |_| MembershipError::Malformed;
        let version = bytes.try_get_u8().map_err(malformed)?;
        let transition = match bytes.try_get_u8().map_err(malformed)? {
            0 => Transition::Auto,
            1 => Transition::Implicit,
            2 => Transition::Explicit,
            _ => return Err(MembershipError::Malformed),
        };
        let expected = bytes.try_get_u64_le().map_err(malformed)?;
        let mut changes = Vec::new();
        for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
            changes.push(take_change(bytes)?);
        }
        let mut addresses = BTreeMap::new();
        for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
            let id = take_node(bytes)?;
            addresses.insert(id, take_address(bytes)?);
        }
        let incarnations = take_incarnations(bytes)?;
        let formats = match version {
            ENCODING_VERSION => BTreeMap::new(),
            ENCODING_VERSION_WITH_FORMATS => take_formats(bytes)?,
            _ => return Err(MembershipError::Malformed),
        };
        // The limit allows one change to remove all members and to add as many new ones.
        if !bytes.is_empty() || changes.len() > 2 * MAX_MEMBERS {
            return Err(MembershipError::Malformed);
        }
        Ok(Self {
            transition,
            changes,
            expected: (expected != u64::MAX).then_some(Index(expected)),
            addresses,
            incarnations,
            formats,
        })
    }
}

fn take_node(bytes: &mut &[u8]) -> Result<NodeId, MembershipError> {
    let id = bytes
        .try_get_u32_le()
        .map_err(|_| MembershipError::Malformed)?;
    NodeId::new(id).ok_or(MembershipError::Malformed)
}

fn take_change(bytes: &mut &[u8]) -> Result<Change, MembershipError> {
    let kind = bytes.try_get_u8().map_err(|_| MembershipError::Malformed)?;
    let id = take_node(bytes)?;
    match kind {
        1 => Ok(Change::Voter(id)),
        2 => Ok(Change::Learner(id)),
        3 => Ok(Change::Witness(id)),
        4 => Ok(Change::Remove(id)),
        5 => Ok(Change::Update(id)),
        _ => Err(MembershipError::Malformed),
    }
}

impl Membership {
    /// Returns the membership that results from `change`, which is the entry at `index`.
    pub fn changed(&self, change: &ConfChange, index: Index) -> Result<Self, ChangeError> {
        if let Some(expected) = change.expected.filter(|&expected| expected != self.index) {
            let present = self.index;
            return Err(ChangeError::Overtaken { expected, present });
        }
        let mut next = if change.leaves_joint() {
            self.leave_joint()?
        } else if change.is_simple() {
            self.simple(change)?
        } else {
            self.enter_joint(change)?
        };
        next.index = index;
        self.update_incarnations(change, &mut next);
        // The group may use only a command format that all members with data support. Witnesses apply no commands.
        // The old half of a joint configuration (`outgoing`) counts too.
        let outgoing = next.joint.iter().flat_map(|joint| &joint.outgoing);
        let has_data = |member: &Member| member.role != MemberRole::Witness;
        let all_members = next.members.iter().chain(outgoing);
        let data_members = all_members
            .filter(|(_, member)| has_data(member))
            .map(|(&id, _)| id);
        next.formats = self.formats.changed(&change.formats, data_members);
        Ok(next)
    }

    /// Sets the incarnations of `next`, the membership that results from applying `change` to `self`.
    ///
    /// A member keeps its recorded incarnation while it is in the old or the new half of a joint configuration. A voter of the old
    /// half still votes, so it must keep the data directory that holds its earlier votes.
    fn update_incarnations(&self, change: &ConfChange, next: &mut Self) {
        let is_outgoing_voter = |id: &NodeId| {
            let outgoing = next.joint.as_ref().map(|joint| &joint.outgoing);
            outgoing.is_some_and(|half| half.contains_key(id))
        };
        // A member that one change removes and adds again counts as new, so its earlier incarnation is dropped. A voter of the old
        // half never counts as new.
        let is_new = |id: &NodeId| {
            let has_remove_step = change.changes.contains(&Change::Remove(*id));
            (has_remove_step || !self.members.contains_key(id)) && !is_outgoing_voter(id)
        };
        let stays = |id: &NodeId| next.members.contains_key(id) || is_outgoing_voter(id);
        let recorded = self.incarnations.iter();
        let mut incarnations: BTreeMap<NodeId, u64> = recorded
            .filter(|(id, _)| stays(id) && !is_new(id))
            .map(|(&id, &incarnation)| (id, incarnation))
            .collect();
        // The change adds missing incarnations, and replaces none.
        for (&id, &incarnation) in change.incarnations.iter().filter(|(id, _)| stays(id)) {
            incarnations.entry(id).or_insert(incarnation);
        }
        next.incarnations = incarnations;
    }

    /// Applies a change that adds or removes at most one voter. The old and new quorums then overlap (thesis §4.1).
    pub fn simple(&self, change: &ConfChange) -> Result<Self, ChangeError> {
        if self.joint.is_some() {
            return Err(ChangeError::AlreadyJoint);
        }
        let mut next = self.clone();
        next.apply_changes(change)?;
        let voters = |m: &Self| -> BTreeSet<NodeId> { m.configuration().voters };
        if voters(self).symmetric_difference(&voters(&next)).count() > 1 {
            return Err(ChangeError::TooManyVoters);
        }
        Ok(next)
    }

    /// Applies a change by entering a joint configuration, in which decisions need the old and the new majority (Raft §6).
    pub fn enter_joint(&self, change: &ConfChange) -> Result<Self, ChangeError> {
        if self.joint.is_some() {
            return Err(ChangeError::AlreadyJoint);
        }
        let voters = self
            .members
            .iter()
            .filter(|(_, member)| member.role.votes());
        let outgoing: BTreeMap<_, _> = voters.map(|(&id, member)| (id, member.clone())).collect();
        if outgoing.is_empty() {
            return Err(ChangeError::NothingToLeave);
        }
        let mut next = self.clone();
        next.apply_changes(change)?;
        next.joint = Some(Joint {
            outgoing,
            auto_leave: change.transition != Transition::Explicit,
        });
        Ok(next)
    }

    /// Leaves the joint configuration. Only the new half remains, so demoted voters lose their votes.
    pub fn leave_joint(&self) -> Result<Self, ChangeError> {
        if self.joint.is_none() {
            return Err(ChangeError::NotJoint);
        }
        Ok(Self {
            joint: None,
            ..self.clone()
        })
    }

    /// Applies the steps of `change` to `members` in order, and checks the result.
    fn apply_changes(&mut self, change: &ConfChange) -> Result<(), ChangeError> {
        for &step in &change.changes {
            let role = match step {
                Change::Voter(_) => MemberRole::Voter,
                Change::Learner(_) => MemberRole::Learner,
                Change::Witness(_) => MemberRole::Witness,
                Change::Remove(id) => {
                    self.members.remove(&id);
                    continue;
                }
                Change::Update(id) => {
                    self.update_address(id, change);
                    continue;
                }
            };
            self.set_role(step.node(), role, change)?;
        }
        // Witnesses cannot lead, so a group needs a voter with data.
        if !self
            .members
            .values()
            .any(|member| member.role == MemberRole::Voter)
        {
            return Err(ChangeError::NoVoter);
        }
        match self.members.len() {
            count if count > MAX_MEMBERS => Err(ChangeError::TooManyMembers(count)),
            _ => Ok(()),
        }
    }

    fn update_address(&mut self, id: NodeId, change: &ConfChange) {
        if let (Some(member), Some(address)) =
            (self.members.get_mut(&id), change.addresses.get(&id))
        {
            member.address = address.clone();
        }
    }

    /// Adds a member, or changes its role. A change from or to a witness is refused: a former witness would lack the data, and a
    /// new witness would still have data. Such a member must be removed and added again.
    fn set_role(
        &mut self,
        id: NodeId,
        role: MemberRole,
        change: &ConfChange,
    ) -> Result<(), ChangeError> {
        let address = change.addresses.get(&id);
        match self.members.get_mut(&id) {
            None => {
                // A new member gets an empty address if the change has none for it.
                let empty_address = PeerAddress {
                    host: String::new(),
                    port: 0,
                };
                let address = address.cloned().unwrap_or(empty_address);
                self.members.insert(id, Member { role, address });
            }
            Some(member) => {
                let is_witness = |role| role == MemberRole::Witness;
                if is_witness(member.role) != is_witness(role) {
                    return Err(ChangeError::WitnessStays(id));
                }
                member.role = role;
                if let Some(address) = address {
                    member.address = address.clone();
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
