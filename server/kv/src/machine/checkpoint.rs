//! Writes checkpoints, which make a group's applied entries durable in the on-disk store.
//!
//! A group applies its entries in memory only. The resulting changes are *unstored* until a checkpoint writes them. A checkpoint thus
//! frees their memory, and shortens the replay of the Raft log after a restart. It has three steps:
//!
//! 1. Under the group's lock, everything unstored is collected into a [`Delta`]. The lock ensures that no entry is partly applied.
//! 2. Without that lock, the delta is written as one atomic batch. The group keeps applying entries meanwhile.
//! 3. Under the lock again, the delta is marked as stored. After a failure it stays unstored, and the next checkpoint writes it.
//!
//! The background scheduler starts most checkpoints. The Raft engine requests others. The thread that applies entries writes
//! checkpoints itself when too much is unstored. `docs/internals/store.md#checkpoints` lists all causes.
//!
//! A group's [`Slot`] holds its locks. `memory` is "the group's lock", and guards its in-memory state. `checkpoint_lock` is held for all
//! three steps, so that a group has one checkpoint at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use multiraft_engine::types::{GroupId, Index};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use super::load::{KeyIndex, MAX_INLINE_LOAD_ROWS};
use super::{Inner, KvMachine, Memory, Slot, jobs};
use crate::change::Change;
use crate::error::{KvError, StoreError};
use crate::group::Group;
use crate::keys::ObsoleteChange;
use crate::lease::checkpoint::LeaseCheckpoint;
use crate::rows::Summary;
use crate::store::Batch;

/// The maximum bytes of stored changes that one group keeps in memory for watchers.
const MAX_RECENT_BYTES: usize = 1 << 20;
/// How long a stopping node writes checkpoints. The next start replays the remaining entries.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of small groups for which a stopping node writes a checkpoint. On a node with few groups, this covers all of
/// them, so the next start has nothing to replay.
const MAX_SMALL_GROUPS_AT_STOP: usize = 32;
/// The size up to which a stopping node counts a group as small. It is also the upper bound of [`KvMachine::small_group_bytes`].
const SMALL_GROUP_BYTES: u64 = 1 << 20;

/// Everything that has changed in a group since its last checkpoint.
struct Delta {
    /// The row with the group's applied index, revisions, checksums and totals.
    summary: Summary,
    /// The number of the group's edits that this delta covers. An edit is any change of state other than a higher applied index.
    edit_count: u64,
    /// The puts and deletions of keys, in the order of their revisions.
    changes: Vec<Arc<Change>>,
    /// The changed rows that are not keys, such as leases and users. A value of `None` deletes its row.
    settings: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The changes that a compaction has made obsolete. Their rows are deleted.
    obsolete_changes: Vec<ObsoleteChange>,
    /// The ages of the leases, as last recorded in the Raft log, if they are not stored yet. A `LeaseCheckpoint` is that log entry,
    /// and is unrelated to the checkpoints of this module.
    lease_checkpoint: Option<LeaseCheckpoint>,
}

impl Delta {
    /// Collects a group's unstored state. Returns `None` if there is nothing to write.
    ///
    /// The caller must report the result of the write:
    /// - After a success it calls `mark_stored`. Until then, the changes of keys count as unstored.
    /// - After a failure it calls `mark_unstored`, because `collect` has already marked the settings and the lease checkpoint as stored.
    fn collect(group: &mut Group) -> Option<Self> {
        let applied = group.state.applied;
        let has_unstored_state = applied > Index::ZERO && group.unstored.lags_behind(applied);
        has_unstored_state.then(|| Self {
            summary: group.summary(),
            edit_count: group.unstored.edits(),
            changes: group.recent.unstored().cloned().collect(),
            settings: group.settings.take_unstored(),
            obsolete_changes: group.obsolete_changes.clone(),
            lease_checkpoint: group.leases.clock.take_unstored(),
        })
    }

    /// Writes the delta as one batch.
    ///
    /// The store needs the rows in revision order, so the new and the obsolete changes are interleaved while they are written.
    /// A merged copy of both lists is avoided, because it would take half as much memory as the changes themselves.
    fn write(&mut self, inner: &Inner, id: GroupId) -> Result<(), StoreError> {
        self.obsolete_changes
            .sort_unstable_by_key(|obsolete| obsolete.revision);
        let is_obsolete = |change: &Change| {
            self.obsolete_changes
                .binary_search_by_key(&change.revision, |obsolete| obsolete.revision)
                .is_ok()
        };
        // A change that became obsolete before it was ever stored is not written.
        let to_write = self.changes.iter().filter(|change| !is_obsolete(change));
        let bytes = to_write
            .clone()
            .map(|change| change.row().len() as u64)
            .sum();
        inner.store.write(id, bytes, |batch: &mut Batch<'_>| {
            let mut to_delete = self.obsolete_changes.iter().peekable();
            for change in to_write {
                while let Some(obsolete) =
                    to_delete.next_if(|obsolete| obsolete.revision < change.revision)
                {
                    batch.remove_change(*obsolete)?;
                }
                batch.put_change(change.revision, change.row())?;
            }
            for obsolete in to_delete {
                batch.remove_change(*obsolete)?;
            }
            for (key, value) in &self.settings {
                batch.put_setting(key, value.as_deref())?;
            }
            if let Some(checkpoint) = &self.lease_checkpoint {
                batch.put_lease_checkpoint(checkpoint)?;
            }
            batch.put_summary(self.summary)
        })
    }

    /// Marks the delta as stored. The group keeps up to `recent_bytes` of stored changes in memory, for watchers.
    fn mark_stored(&self, group: &mut Group, recent_bytes: usize) {
        // The delta covers the start of `group.obsolete_changes`. The later elements were added during the write, and remain for the
        // next checkpoint.
        group.obsolete_changes = group
            .obsolete_changes
            .split_off(self.obsolete_changes.len());
        // `recent` is the list of the group's newest changes, both stored and unstored.
        group.recent.on_stored(self.changes.len());
        group.recent.trim(recent_bytes);
        group
            .unstored
            .on_stored(self.edit_count, self.summary.state.applied);
    }

    /// Marks the settings and the lease checkpoint as unstored again, after a failed write.
    fn mark_unstored(self, group: &mut Group) {
        let keys = self.settings.into_iter().map(|(key, _)| key);
        group.settings.mark_unstored(keys);
        if self.lease_checkpoint.is_some() {
            group.leases.clock.mark_unstored();
        }
    }
}

impl KvMachine {
    /// Makes all applied entries durable. On a full disk it waits for free space.
    pub fn flush(&self) -> Result<(), KvError> {
        let inner = &self.inner;
        let flush = |id| inner.store.space.retry_while_full(|| inner.checkpoint(id));
        Ok(jobs::for_each(&inner.all_groups(), flush)?)
    }

    /// Returns the histogram of the checkpoint durations of all groups.
    pub fn checkpoint_seconds(&self) -> Histogram {
        self.inner.checkpoint_seconds.clone()
    }

    /// Returns the counter of the store's syncs.
    pub fn sync_counter(&self) -> Counter {
        self.inner.store.sync_counter()
    }

    /// Makes one group's applied entries durable. Returns false if the group is damaged, or after a transient error such as a lack
    /// of disk space or file descriptors.
    pub(crate) fn flush_group(&self, id: GroupId) -> Result<bool, KvError> {
        match self.inner.checkpoint(id) {
            // `applied` fails if the checkpoint has found damage.
            Ok(()) => Ok(self.applied(id).is_ok()),
            Err(error) if error.is_retryable() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes checkpoints before a shutdown, for these groups:
    /// - large groups, which would be slow to load for a replay;
    /// - groups with urgent edits, such as a change of permissions, which must be in force before the log is replayed;
    /// - a few small groups. The others are skipped, because replaying their logs costs less than the syncs of their checkpoints.
    ///
    /// A group that has only advanced its applied index, as after an election, gets no checkpoint.
    pub(crate) fn checkpoint_before_stop(&self) -> Result<(), KvError> {
        let (inner, started_at) = (&self.inner, Instant::now());
        let (mut to_store, mut small_groups) = (Vec::new(), Vec::new());
        for (id, slot) in inner.all_slots() {
            slot.with_group_mut(|group| {
                let is_large = group.keys.changes() > MAX_INLINE_LOAD_ROWS
                    || group.bytes() > SMALL_GROUP_BYTES;
                if group.unstored.is_urgent() || (is_large && group.unstored.has_edits()) {
                    to_store.push(id);
                } else if group.unstored.has_edits() {
                    small_groups.push(id);
                }
            });
        }
        to_store.extend(small_groups.into_iter().take(MAX_SMALL_GROUPS_AT_STOP));
        let checkpoint_if_time_remains = |id| {
            let has_time = started_at.elapsed() < STOP_TIMEOUT;
            if has_time {
                inner.checkpoint(id)
            } else {
                Ok(())
            }
        };
        Ok(jobs::for_each(&to_store, checkpoint_if_time_remains)?)
    }

    /// Returns the size up to which the Raft engine treats a group's snapshot as small.
    ///
    /// The checkpoint or snapshot of a small group spends most of its time on disk syncs, so the engine handles dozens of small groups
    /// at once. The engine holds all of them in memory, so the size is at most 1/256 of the memory budget for key indexes.
    pub(crate) fn small_group_bytes(&self) -> u64 {
        SMALL_GROUP_BYTES.min(self.inner.budget.indexes as u64 / 256)
    }
}

impl Inner {
    /// Writes a group's checkpoint, durably. Damage to the group's files is not returned as an error. It *halts* the group instead:
    /// the replica applies no further entries.
    pub(super) fn checkpoint(&self, id: GroupId) -> Result<(), StoreError> {
        let Some(slot) = self.find_slot(id) else {
            return Ok(());
        };
        let _checkpoint_lock = slot.checkpoint_lock.lock();
        let Some(mut delta) = slot.with_group_mut(Delta::collect).flatten() else {
            return Ok(());
        };
        match self.write_delta(id, &mut delta) {
            Ok(()) => {
                // The loaded groups share the memory for the stored changes that watchers may still read.
                let share = self.budget.recent / self.scheduler.loaded_groups().max(1);
                let recent_bytes = share.min(MAX_RECENT_BYTES);
                slot.with_group_mut(|group| delta.mark_stored(group, recent_bytes));
                Ok(())
            }
            Err(error) => {
                slot.with_group_mut(|group| delta.mark_unstored(group));
                halt_if_damaged(id, &slot, error)
            }
        }
    }

    /// Works like [`Self::checkpoint`], for a caller that holds `checkpoint_lock` and the group's lock. Damage is returned
    /// as an error, and halts the group only at the next checkpoint.
    pub(super) fn checkpoint_locked(&self, group: &mut Group) -> Result<(), StoreError> {
        let Some(mut delta) = Delta::collect(group) else {
            return Ok(());
        };
        let written = self.write_delta(group.id, &mut delta);
        match written {
            Ok(()) => delta.mark_stored(group, 0),
            Err(_) => delta.mark_unstored(group),
        }
        written
    }

    /// Runs `capture` on a group under its lock, to take a view of its state for a snapshot or a backup. `key_index` says whether
    /// `capture` needs the group's index of keys.
    ///
    /// The view keeps the group's unstored changes in memory for as long as it exists. A checkpoint therefore runs first if this one
    /// group exceeds the whole node's budget for unstored changes. Without that checkpoint, this could happen:
    /// 1. A backup takes a view, which keeps the changes of a large deletion in memory.
    /// 2. A later checkpoint stores these changes. They no longer count as unstored, although the view still holds them.
    /// 3. The node admits the next large deletion, runs out of memory, and is killed by the kernel.
    pub(super) fn capture_state<T>(
        &self,
        id: GroupId,
        key_index: KeyIndex,
        capture: impl Fn(&Group) -> T,
    ) -> Result<T, KvError> {
        let fits_budget = |group: &Group| group.recent.unstored_bytes() <= self.budget.unstored;
        let capture_if_it_fits = |group: &Group| fits_budget(group).then(|| capture(group));
        if let Some(captured) = self.read_group(id, key_index, capture_if_it_fits)? {
            return Ok(captured);
        }
        let captured_after_checkpoint = self.find_slot(id).and_then(|slot| {
            let _checkpoint_lock = slot.checkpoint_lock.lock();
            self.with_loaded_group(id, |group| {
                if !fits_budget(group)
                    && let Err(error) = self.checkpoint_locked(group)
                {
                    tracing::debug!(group = %id, %error, "a view keeps unstored changes");
                }
                capture(group)
            })
        });
        match captured_after_checkpoint {
            Some(captured) => Ok(captured),
            // The group was unloaded or removed meanwhile.
            None => self.read_group(id, key_index, capture),
        }
    }

    /// Writes a delta, and records the duration and whether the disk was full.
    fn write_delta(&self, id: GroupId, delta: &mut Delta) -> Result<(), StoreError> {
        let started_at = Instant::now();
        let written = delta.write(self, id);
        let written = written.map_err(|error| self.store.device().classify_error(id, error));
        self.checkpoint_seconds
            .observe(started_at.elapsed().as_secs_f64());
        let is_disk_full = matches!(written, Err(StoreError::Full));
        self.store.space.record_checkpoint_outcome(is_disk_full);
        written
    }

    /// Wakes the scheduler early if unstored changes or cached values take too much memory. The scheduler then starts checkpoints
    /// and evicts values.
    pub(super) fn wake_scheduler_if_needed(&self) {
        let threshold = self.scheduler.checkpoint_threshold();
        // An excess of up to an eighth can wait for the scheduler's next regular round.
        if self.unstored_bytes.load(Ordering::Relaxed) > threshold + threshold / 8
            || self.is_cache_overfull()
        {
            self.scheduler.wake();
        }
    }

    /// Whether the unstored changes take so much memory that no further entries may be applied.
    pub(super) fn has_too_much_unstored(&self) -> bool {
        let limit = self
            .budget
            .unstored_hard_limit(self.scheduler.checkpoint_threshold());
        self.unstored_bytes.load(Ordering::Relaxed) > limit
    }

    /// Writes checkpoints on the thread that applies entries, until the unstored changes fit their limit. The group with the most
    /// unstored bytes is first. On a full disk the call waits for free space.
    pub(super) fn checkpoint_until_within_limit(&self) -> Result<(), StoreError> {
        self.wake_scheduler_if_needed();
        self.store.space.retry_while_full(|| {
            while self.has_too_much_unstored() {
                let slots = self.all_slots().into_iter();
                let largest =
                    slots.max_by_key(|(_, slot)| slot.unstored_bytes.load(Ordering::Relaxed));
                if let Some((id, _)) = largest {
                    self.checkpoint(id)?;
                }
            }
            Ok(())
        })
    }
}

/// If the error means that the group's files are damaged, halts the group and discards its in-memory state. Any other error is
/// returned. The caller holds `checkpoint_lock`.
pub(super) fn halt_if_damaged(
    id: GroupId,
    slot: &Slot,
    error: StoreError,
) -> Result<(), StoreError> {
    if !error.is_damage() {
        return Err(error);
    }
    tracing::error!(group = %id, %error, "the group's files are damaged");
    let mut memory = slot.memory.write();
    if memory.in_memory_group().is_some() {
        *memory = Memory::Damaged;
        // The slot keeps copies of some of the group's fields outside the lock.
        slot.refresh_copies(&memory);
    }
    Ok(())
}
