//! How members of an enrolled cluster are replaced, lost ones and running ones.
//!
//! The new member joins as a learner, and the leader swaps it for the former one in one joint change. A former member
//! with the new one's address, or without a vote or data, is removed first.

use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::types::{GroupId, NodeId};
use rand::RngExt;

use super::{World, address};
use crate::sim::trace::Kind;

/// Ticks, on average, between two moves.
const MOVE_TICKS: u64 = 300;
/// Entries that a learner may lack and still keep up.
const LAG_ENTRIES: u64 = 20;

impl World {
    /// The group is to have another node in a member's place.
    pub(super) fn replace(
        &mut self,
        group: GroupId,
        id: NodeId,
        heir: NodeId,
        keeps_address: bool,
    ) {
        let wanted = self.groups.get_mut(&group).expect("a group of the run");
        if let Some(mut member) = wanted.members.remove(&id) {
            if !keeps_address {
                member.address = address(heir);
            }
            wanted.members.insert(heir, member);
            self.missing.remove(&(group, id));
            self.missing.insert((group, heir));
        }
    }

    /// A voter is to move to a node that has no part in its group.
    pub(super) fn move_sometimes(&mut self) {
        if self.rng.random_range(0..MOVE_TICKS) != 0 {
            return;
        }
        let (group, from, to) = (self.any_group(), self.any_node(), self.any_node());
        let (from, to) = (self.nodes[from].id, self.nodes[to].id);
        let wanted = &self.groups[&group].members;
        let is_voter = wanted
            .get(&from)
            .is_some_and(|m| m.role == MemberRole::Voter);
        let is_free = !wanted.contains_key(&to) && !self.invariants.may_count(to, group);
        let is_busy = self.has_formers(group) || self.recoveries.contains_key(&group);
        if is_voter && is_free && !self.is_lost(to) && !is_busy && !self.is_importing(group) {
            self.note_pending_join(group, from);
            self.replace(group, from, to, false);
            self.directory.cases.moves += 1;
            self.note(None, Kind::Fault, || {
                format!("g{group} is to move from n{from} to n{to}")
            });
        }
    }

    /// Whether the group has a member that it is to go on without.
    pub(super) fn has_formers(&self, group: GroupId) -> bool {
        let mut present = self.invariants.latest(group).members.keys();
        present.any(|id| !self.groups[&group].members.contains_key(id))
    }

    /// The vote that a node may have asked for: its request can outlive its disk.
    pub(super) fn pending_join(&self, group: GroupId, id: NodeId) -> Option<ConfChange> {
        let role = self.joiners(group).members.get(&id)?.role;
        let present = self.invariants.latest(group).members.get(&id);
        let change = match role {
            _ if present.is_some_and(|member| member.role == role) => return None,
            MemberRole::Voter => Change::Voter(id),
            MemberRole::Witness => Change::Witness(id),
            MemberRole::Learner => return None,
        };
        Some(ConfChange::new(Transition::Auto, vec![change]))
    }

    /// The roles in which nodes join a group. A former member that runs takes part until it is removed.
    ///
    /// An absent voter also joins while its removal is under way: a wipe has counted on its vote.
    pub(super) fn joiners(&self, group: GroupId) -> Membership {
        let mut joiners = self.groups[&group].clone();
        if self.has_formers(group) {
            self.keep_present_roles(group, &mut joiners);
        }
        let absent = self.invariants.absent_voters(group);
        for (id, address) in absent.filter(|(id, _)| !self.is_lost(*id)) {
            joiners.members.entry(id).or_insert_with(|| Member {
                role: MemberRole::Learner,
                address: address.clone(),
            });
        }
        joiners
    }

    fn keep_present_roles(&self, group: GroupId, joiners: &mut Membership) {
        let present = &self.invariants.latest(group).members;
        for (id, member) in &mut joiners.members {
            match present.get(id) {
                Some(present) => member.role = present.role,
                None if member.role == MemberRole::Voter => member.role = MemberRole::Learner,
                None => {}
            }
        }
        for (&id, member) in present.iter().filter(|(id, _)| !self.is_lost(**id)) {
            joiners.members.entry(id).or_insert_with(|| member.clone());
        }
    }

    /// Asks a leader for the next step away from a former member. False: its group has none.
    pub(super) fn replace_former(
        &mut self,
        (at, leader): (usize, &GroupStatus),
        replicas: &[(usize, GroupStatus)],
    ) -> bool {
        let (present, wanted) = (&leader.membership, &self.groups[&leader.group].members);
        let formers = present.members.iter();
        let formers: Vec<_> = formers.filter(|(id, _)| !wanted.contains_key(id)).collect();
        if formers.is_empty() || present.joint.is_some() {
            return false;
        }
        let role = |id: &NodeId| present.members.get(id).map(|member| member.role);
        let heirs = wanted.iter().filter(|(_, m)| m.role == MemberRole::Voter);
        let heirs = heirs.map(|(&id, _)| id);
        let heirs: Vec<_> = heirs
            .filter(|id| role(id) != Some(MemberRole::Voter))
            .collect();
        let keeps_up = |id: &&NodeId| {
            let own = replicas.iter().find(|(at, _)| self.nodes[*at].id == **id);
            role(id).is_some()
                && own
                    .is_some_and(|(_, s)| !s.is_joining && s.last.0 + LAG_ENTRIES >= leader.last.0)
        };
        let heir = heirs.iter().find(keeps_up);
        let mut steps = Vec::new();
        for (&former, member) in formers {
            let is_in_the_way = wanted.values().any(|other| other.address == member.address);
            if is_in_the_way || member.role != MemberRole::Voter || heirs.is_empty() {
                steps.push(vec![Change::Remove(former)]);
            } else if let Some(&heir) = heir {
                steps.push(vec![Change::Voter(heir), Change::Remove(former)]);
            }
        }
        for changes in steps {
            let is_swap = changes.len() > 1;
            let change = ConfChange {
                expected: Some(present.index),
                ..ConfChange::new(Transition::Auto, changes)
            };
            if self.ask_change(at, leader.group, change) {
                self.directory.cases.swaps += u64::from(is_swap);
                break;
            }
        }
        true
    }

    /// Deletes the replicas that their group has long removed. All members that they know may be lost.
    pub(super) fn discard_formers(&mut self, replicas: &[(usize, GroupStatus)]) {
        for (at, GroupStatus { group, .. }) in replicas {
            let id = self.nodes[*at].id;
            let is_wanted = self.groups[group].members.contains_key(&id);
            if !is_wanted && !self.invariants.may_count(id, *group) && !self.has_requests(*group) {
                self.nodes[*at].discard(*group);
            }
        }
    }
}
