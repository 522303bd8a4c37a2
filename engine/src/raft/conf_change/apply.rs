//! The membership that results from a configuration change (Raft §6, thesis ch. 4).
//!
//! A joint configuration has two *halves*: the old voters (`joint.outgoing`), and the new ones, which are in `members`.
//! A *witness* is a voter that stores no state machine data.

use std::collections::{BTreeMap, BTreeSet};

use super::{Change, ChangeError, ConfChange, Transition};
use crate::raft::membership::{Joint, MAX_MEMBERS, Member, MemberRole, Membership};
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId};

impl Membership {
    /// Returns the membership that results from `change`, which is the entry at `index`.
    ///
    /// A change that sets `expected` is conditional. It is refused unless the current membership comes from the entry at that index.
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
        // A *format* is a version of the state machine's commands. The group may use only a format that the members of both halves
        // support. Witnesses do not count, because they apply no commands.
        let outgoing = next.joint.iter().flat_map(|joint| &joint.outgoing);
        let has_data = |member: &Member| member.role != MemberRole::Witness;
        let all_members = next.members.iter().chain(outgoing);
        let data_members = all_members
            .filter(|(_, member)| has_data(member))
            .map(|(&id, _)| id);
        next.formats = self.formats.changed(&change.formats, data_members);
        Ok(next)
    }

    /// Sets the incarnations of `next`, the membership that results from applying `change` to `self`. An *incarnation* is the random
    /// id of a node's data directory. The group records it in order to detect a member that has lost its disk.
    ///
    /// A member keeps its recorded incarnation while it is in the old or the new half of a joint configuration. A voter of the old
    /// half still votes, so it must keep the data directory that holds its earlier votes.
    fn update_incarnations(&self, change: &ConfChange, next: &mut Self) {
        let is_outgoing_voter = |id: &NodeId| {
            let outgoing = next.joint.as_ref().map(|joint| &joint.outgoing);
            outgoing.is_some_and(|half| half.contains_key(id))
        };
        // A member that one change replaces, or removes and adds again, counts as new, so its earlier incarnation is dropped. A voter
        // of the old half never counts as new.
        let is_new = |id: &NodeId| {
            let ends_record = [Change::Remove(*id), Change::Replace(*id)];
            let has_ending_step = change.changes.iter().any(|step| ends_record.contains(step));
            (has_ending_step || !self.members.contains_key(id)) && !is_outgoing_voter(id)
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
                Change::Update(id) | Change::Replace(id) => {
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
