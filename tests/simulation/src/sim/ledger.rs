//! Which volume holds which write. Its checks hold even beyond the faults that Raft tolerates:
//!
//! - **No mixing.** A write follows the same write on every machine that applies it.
//! - **No giving way.** A leader's snapshot replaces no write that the replica has stored as committed.
//! - **The last copy stays.** A node drops an acknowledged write only if another volume or an export has it.
//!
//! The last check has one exception: a write that its last holder has not stored as committed. To that holder, a majority that has
//! forgotten the write looks exactly like a majority that never had it.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::block::Block;
use multiraft_engine::traits::GroupWrite;
use multiraft_engine::types::{GroupId, Index, Term};

use super::machine::{Command, Value};

/// The number of a volume.
pub type VolumeId = usize;

type Writes = BTreeMap<Index, Value>;

/// The writes of one replica, in its log or in the state before it.
#[derive(Debug, Clone, Default)]
struct Holding {
    writes: Writes,
    commit: Index,
}

/// See the module's documentation. All writes of a group go to one key, so they form a tree.
#[derive(Debug, Default)]
pub struct Ledger {
    volumes: Vec<BTreeMap<GroupId, Holding>>,
    /// The write before each applied one, or 0.
    parents: BTreeMap<Value, Value>,
    acknowledged: BTreeSet<Value>,
    exported: BTreeSet<Value>,
    /// The contents of the snapshots that have arrived.
    snapshots: BTreeMap<(VolumeId, GroupId, (Index, Term)), Writes>,
}

impl Ledger {
    /// Adds an empty volume.
    pub fn add_volume(&mut self) -> VolumeId {
        self.volumes.push(BTreeMap::new());
        self.volumes.len() - 1
    }

    /// Adds a copy of a volume.
    pub fn copy_volume(&mut self, original: VolumeId) -> VolumeId {
        self.volumes.push(self.volumes[original].clone());
        self.volumes.len() - 1
    }

    /// An operator destroys a volume.
    pub fn destroy(&mut self, volume: VolumeId) {
        self.volumes[volume].clear();
    }

    /// A client has got its response.
    pub fn on_acknowledged(&mut self, write: Value) {
        self.acknowledged.insert(write);
    }

    /// A machine has applied `write` after `parent`.
    pub fn on_applied(&mut self, parent: Value, write: Value) {
        let known = *self.parents.entry(write).or_insert(parent);
        assert!(
            known == parent,
            "two histories are mixed: write {write} follows write {known} on one machine, and {parent} on another"
        );
    }

    /// A write and all those before it.
    pub fn history_of(&self, write: Value) -> BTreeSet<Value> {
        std::iter::successors(Some(write), |it| self.parents.get(it).copied()).collect()
    }

    /// A state that ends with this write was exported.
    pub fn on_export(&mut self, last: Value) {
        self.exported.extend(self.history_of(last));
    }

    /// A snapshot that ends at this entry has arrived.
    pub fn on_snapshot(
        &mut self,
        from: VolumeId,
        to: VolumeId,
        group: GroupId,
        end: (Index, Term),
    ) {
        let mut writes = self.volumes[from].entry(group).or_default().writes.clone();
        writes.retain(|index, _| *index <= end.0);
        self.snapshots.insert((to, group, end), writes);
    }

    /// A node writes to the log on its volume.
    pub fn on_write(&mut self, volume: VolumeId, write: &GroupWrite) {
        let group = write.group;
        let holding = self.volumes[volume].entry(group).or_default();
        let commit = holding.commit;
        let mut dropped = BTreeMap::new();
        if write.remove {
            dropped = std::mem::take(holding).writes;
        }
        if let Some(end) = write.restart_after {
            let new = self.snapshots.get(&(volume, group, end));
            let old = std::mem::replace(&mut holding.writes, new.cloned().unwrap_or_default());
            let mut committed = old.range(..=commit);
            assert!(
                committed.all(|(index, it)| holding.writes.get(index) == Some(it)),
                "volume {volume} gives way to a snapshot of another history of group {group}"
            );
        }
        if let Some(from) = write.truncate_from {
            dropped.append(&mut holding.writes.split_off(&from));
        }
        for entry in write.blocks.iter().flat_map(Block::entries) {
            if let Some(Command::Put(_, value)) = Command::of(&entry) {
                holding.writes.insert(entry.index, value);
            }
        }
        holding.commit = write.hard_state.map_or(holding.commit, |it| it.commit);
        for (index, value) in dropped.range(..=commit) {
            let mut holdings = self.volumes.iter().filter_map(|it| it.get(&group));
            assert!(
                !self.acknowledged.contains(value)
                    || self.exported.contains(value)
                    || holdings.any(|it| it.writes.get(index) == Some(value)),
                "volume {volume} drops the last copy of write {value} of group {group}, at entry {index}"
            );
        }
    }
}
