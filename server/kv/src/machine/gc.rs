//! After a compaction: obsolete changes leave the index, then the store, then the disk.

use multiraft_engine::types::GroupId;

use super::checkpoint::halt_if_damaged;
use super::{Inner, KvMachine, Slot};
use crate::error::KvError;
use crate::group::Group;
use crate::store::Effort;

/// Dropped changes of a group with which their rows are deleted before more are dropped.
const MAX_DROPPED: usize = 256 << 10;

impl KvMachine {
    /// Frees the disk space of all history that a group has compacted. Reads and writes go on meanwhile.
    ///
    /// Files that a snapshot or a backup is reading are deleted when it ends.
    pub fn defragment(&self, id: GroupId) -> Result<(), KvError> {
        self.inner.read_without_index(id, |_| ())?; // waits for late entries
        if let Some(slot) = self.inner.find(id) {
            self.inner.collect_garbage(id, &slot, Effort::Complete)?;
        }
        self.inner.read_without_index(id, |_| ()) // tells of damage that was found
    }
}

impl Inner {
    /// Finishes the compactions so far, and reclaims space.
    pub(super) fn collect_garbage(
        &self,
        id: GroupId,
        slot: &Slot,
        effort: Effort,
    ) -> Result<(), KvError> {
        let swept = self.sweep(id, slot);
        // On a full disk the checkpoint of a sweep may need the room that this makes.
        let instance = |slot: &Slot| slot.memory.read().known().map(|group| group.instance);
        let before = instance(slot);
        let collected = self.store.collect_garbage(id, effort);
        if !self.is_loaded(id) {
            self.store.close(id);
        }
        if let Err(error) = collected {
            let _storing = slot.storing.lock();
            if before.is_none() {
                return Err(error.into());
            }
            // Otherwise the error is of a tree that was replaced meanwhile.
            if instance(slot) == before {
                halt_if_damaged(id, slot, error)?;
            }
        }
        swept
    }

    /// Sweeps in short steps, between which the group is applied and read.
    fn sweep(&self, id: GroupId, slot: &Slot) -> Result<(), KvError> {
        let target = slot
            .memory
            .read()
            .known()
            .map(|group| group.state.compacted);
        loop {
            let is_due = |group: &Group| target.is_some_and(|target| !group.is_swept_to(target));
            let (is_due, dropped) = match slot.memory.read().known() {
                Some(group) => (is_due(group), group.dropped.len()),
                None => return Ok(()),
            };
            if dropped >= MAX_DROPPED || (!is_due && dropped > 0) {
                self.checkpoint(id)?;
            }
            if !is_due || self.store.space.is_stopping() {
                return Ok(());
            }
            self.read_with_index(id, |_| ())?;
            self.with_loaded(id, Group::sweep);
        }
    }
}
