//! Frees the memory and disk space of the history that a compaction has made obsolete.
//!
//! The work has three steps:
//! 1. A *sweep* removes the obsolete changes from the group's in-memory key index.
//! 2. A *checkpoint* (a write to the on-disk store) deletes their rows.
//! 3. A merge of the store's files frees the disk space.
//!
//! The state machine's scheduler runs these steps in the background. A client's request to defragment runs them at once.
//!
//! The key index is loaded on demand, so an idle group may not have it in memory.

use multiraft_engine::types::GroupId;

use super::checkpoint::halt_if_damaged;
use super::{Inner, KvMachine, Slot};
use crate::error::KvError;
use crate::group::Group;
use crate::store::Effort;

/// A sweep that has removed this many changes from the index writes a checkpoint before it continues. The removed changes stay in
/// memory until that checkpoint.
const MAX_OBSOLETE_CHANGES: usize = 256 << 10;

impl KvMachine {
    /// Frees the disk space of all history that a group has compacted. Reads and writes go on meanwhile.
    ///
    /// Files that a snapshot or a backup is reading are deleted when it ends.
    pub fn defragment(&self, id: GroupId) -> Result<(), KvError> {
        // Log entries are queued while the index loads, and a compaction may be among them. This empty read waits until they are applied.
        self.inner.read_without_index(id, |_| ())?;
        if let Some(slot) = self.inner.find_slot(id) {
            self.inner.collect_garbage(id, &slot, Effort::Complete)?;
        }
        self.inner.read_without_index(id, |_| ()) // fails if the collection has found damage
    }
}

impl Inner {
    /// Finishes the sweeps of all compactions so far, and reclaims disk space. `slot` holds the group's in-memory state and locks.
    /// `effort` sets how much garbage justifies a rewrite of the files.
    pub(super) fn collect_garbage(
        &self,
        id: GroupId,
        slot: &Slot,
        effort: Effort,
    ) -> Result<(), KvError> {
        // The merge below runs even if the sweep fails. On a full disk, the sweep's checkpoint may need the space that the merge frees.
        let sweep_result = self.sweep(id, slot);
        // The instance id changes when a snapshot replaces the group's state. The closure returns `None` if no state is in memory.
        let instance_id_of = |slot: &Slot| {
            slot.memory
                .read()
                .in_memory_group()
                .map(|group| group.instance_id)
        };
        let old_instance_id = instance_id_of(slot);
        let merge_result = self.store.collect_garbage(id, effort);
        // The files of a group whose index is not in memory need not stay open.
        if !self.is_loaded(id) {
            self.store.close(id);
        }
        if let Err(error) = merge_result {
            let _checkpoint_lock = slot.checkpoint_lock.lock();
            // Damaged files *halt* their group: the replica applies no further entries. A group without state in memory cannot be
            // halted, so the caller gets the error.
            if old_instance_id.is_none() {
                return Err(error.into());
            }
            // If the instance id has changed, the error is ignored: it belongs to files that a snapshot has replaced meanwhile.
            // `halt_if_damaged` returns any error other than damage.
            if instance_id_of(slot) == old_instance_id {
                halt_if_damaged(id, slot, error)?;
            }
        }
        sweep_result
    }

    /// Sweeps the index in short steps. Entries are applied and reads are served between the steps.
    fn sweep(&self, id: GroupId, slot: &Slot) -> Result<(), KvError> {
        // The target is the compacted revision at the start, so that later compactions cannot prolong this call.
        let target_revision = slot
            .memory
            .read()
            .in_memory_group()
            .map(|group| group.state.compacted);
        loop {
            let is_unswept =
                |group: &Group| target_revision.is_some_and(|target| !group.is_swept_to(target));
            let (needs_sweep, rows_to_delete) = match slot.memory.read().in_memory_group() {
                Some(group) => (is_unswept(group), group.obsolete_changes.len()),
                None => return Ok(()),
            };
            // A checkpoint deletes the rows when many have accumulated, and at the end of the sweep.
            if rows_to_delete >= MAX_OBSOLETE_CHANGES || (!needs_sweep && rows_to_delete > 0) {
                self.checkpoint(id)?;
            }
            if !needs_sweep || self.store.space.is_stopping() {
                return Ok(());
            }
            // This empty read loads the index for the next step.
            self.read_with_index(id, |_| ())?;
            self.with_loaded_group(id, Group::sweep);
        }
    }
}
