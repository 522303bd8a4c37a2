//! No node's own action removes the last copy of an acknowledged write, however many faults there are.
//!
//! A write is a tenant's value or a transaction of the directory. A copy is a replica or an export, on a node that is up or down.

use std::collections::BTreeSet;

use multiraft_engine::types::{GroupId, NodeId};

use crate::world::World;

impl World {
    /// Notes what the disk of a process holds. The next process applies it again only when it is known to be committed.
    pub fn note_stored(&mut self, id: NodeId) {
        let (engine, machine) = (&self.nodes[&id].engine, self.machines.get_mut(&id).unwrap());
        for &group in engine.replicas.keys().chain(&engine.left) {
            machine
                .stored
                .entry(group)
                .or_default()
                .extend(engine.values(group));
        }
    }

    /// The values of the replicas that a node has deleted since the last call.
    pub fn take_removed(&mut self, id: NodeId) -> Vec<(GroupId, Vec<u64>)> {
        let mut removed = std::mem::take(&mut self.node(id).engine.removed);
        for (group, values) in &mut removed {
            let stored = &mut self.machines.get_mut(&id).unwrap().stored;
            values.extend(stored.remove(group).unwrap_or_default());
        }
        removed
    }

    /// Judges each deletion of a replica, whether the steward or the engine has decided it.
    pub fn judge_removals(&mut self, id: NodeId) {
        for (group, values) in self.take_removed(id) {
            if !self.judge.delayed_drops.remove(&(group, id)) {
                self.judge_removal(id, group, &values);
            }
        }
    }

    /// Judges a node that has just removed its copy of these values. [`Self::judge_batch`] judges the purges.
    pub fn judge_removal(&self, id: NodeId, group: GroupId, values: &[u64]) {
        if self.judge.purged.contains(&group) {
            return;
        }
        let running = self.nodes.values().flat_map(|it| it.engine.values(group));
        let mut copies: BTreeSet<u64> = running.collect();
        for machine in self.machines.values() {
            copies.extend(machine.stored.get(&group).into_iter().flatten());
            copies.extend(machine.exports.iter().flat_map(|it| &it.values));
        }
        for value in values {
            assert!(
                copies.contains(value) || !self.judge.acknowledged.contains(value),
                "node {id} removes the last copy of the write {value} of group {group}"
            );
        }
    }
}
