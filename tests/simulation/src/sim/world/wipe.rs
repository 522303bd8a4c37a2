//! Disks that are replaced by empty ones, and groups that are given up in a node's log after damage.

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::{GroupId, Index, NodeId};
use rand::RngExt;

use super::World;
use crate::sim::faults::Fault;
use crate::sim::invariants::Loss;

impl World {
    /// Loses a node's disk, if each of its groups can bear it. What the node was a member of is bootstrapped there
    /// again, as a controller does.
    pub(super) fn wipe(&mut self, at: usize) {
        if self.is_enrolled() {
            return self.wipe_enrolled(at);
        }
        let id = self.nodes[at].id;
        let groups = self.groups.iter();
        let groups = groups.filter(|(_, wanted)| wanted.members.contains_key(&id));
        let groups: Vec<GroupId> = groups.map(|(&group, _)| group).collect();
        if !groups.iter().all(|&group| self.can_begin_again(group, id)) {
            return;
        }
        self.crash(at);
        for group in groups {
            if self.invariants.is_member(id, group) {
                self.begins_again.insert((group, id));
            } else {
                self.begins_again.remove(&(group, id));
            }
            self.note_pending_join(group, id);
            self.missing.insert((group, id));
            self.rotten.remove(&(group, id));
        }
        self.nodes[at].wipe();
        self.invariants.on_wipe(id);
        self.fault(Fault::Wipe, Some(id), String::new);
    }

    /// Whether a group can bear that an unenrolled node forgets it and begins it again. Everybody has to know the life of
    /// the node's data that ends; and those who began again must not be so many that they could found a second group.
    pub(super) fn can_begin_again(&self, group: GroupId, id: NodeId) -> bool {
        let wanted = &self.groups[&group].members;
        let is_newborn = |other: &&NodeId| {
            let has_begun = self.begins_again.contains(&(group, **other));
            **other == id || (has_begun && !self.invariants.knows_changes(**other, group))
        };
        let newborn = wanted.keys().filter(is_newborn).count();
        2 * newborn < wanted.len()
            && self.invariants.is_known(id, group)
            && self.invariants.have_others_begun(id, group)
            && self.can_bear(group, Loss::Everything(id))
    }

    /// A group is given up in a node's log, if the group can bear it.
    pub(super) fn lose(&mut self, at: usize) {
        let (id, group) = (self.nodes[at].id, self.any_group());
        let is_known = self.invariants.is_known(id, group) && !self.is_lost(id);
        if !self.can_bear(group, Loss::Everything(id)) || !is_known {
            return;
        }
        self.crash(at);
        let is_forgotten = self.rng.random();
        if let Some(hard_state) = self.nodes[at].lose(group, is_forgotten) {
            self.invariants.on_lose(id, group, hard_state);
            self.note_pending_join(group, id);
            self.missing.insert((group, id));
            self.fault(Fault::Lose, Some(id), || format!("g{group}"));
        }
    }

    /// Whether a wiped replica has to return without an operator. Operators race with every second wipe of a node.
    pub(super) fn is_unattended(&self, id: NodeId, status: &GroupStatus) -> bool {
        let is_bootstrapped = !status.is_joining && status.membership.index == Index::ZERO;
        let is_returning = status.failure == Some(Withdrawal::Uncounted.into());
        !self.is_enrolled()
            && self.invariants.wipes(id) % 2 == 1
            && (is_bootstrapped || is_returning)
    }

    /// The same while its node is down.
    pub(super) fn will_be_unattended(&self, id: NodeId, group: GroupId) -> bool {
        self.nodes[id.get() as usize - 1].process.is_none()
            && self.begins_again.contains(&(group, id))
            && self.invariants.wipes(id) % 2 == 1
    }

    /// A member whose disk was replaced since the group admitted it.
    pub(super) fn forgotten_member(&self, membership: &Membership) -> Option<NodeId> {
        let is_other = |(id, known): &(&NodeId, &u64)| {
            let node = self.nodes.iter().find(|node| node.id == **id);
            node.is_some_and(|node| node.incarnation != **known)
        };
        let forgotten = membership.incarnations.iter().find(is_other);
        forgotten.map(|(&id, _)| id)
    }
}
