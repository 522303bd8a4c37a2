//! Writes checkpoints. A group applies its entries in memory, where the changes are *unstored*. A checkpoint writes all unstored
//! changes of one group to the on-disk store, as one atomic batch.
//!
//! The batch is collected under the group's lock, so it never holds a partly applied entry. It is written without that lock.
//! Both the group's in-memory state and its locks are in the group's [`Slot`].
//!
//! `docs/internals/store.md#checkpoints` lists what causes a checkpoint, and which thread writes it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use multiraft_engine::types::{GroupId, Index};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use super::load::MAX_INLINE_LOAD_ROWS;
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
/// The number of small groups that a stopping node stores. A node with few groups thus leaves nothing to replay.
const MAX_SMALL_GROUPS_AT_STOP: usize = 32;
/// The size up to which a group counts as small; see [`KvMachine::small_group_bytes`].
const SMALL_GROUP_BYTES: u64 = 1 << 20;

/// Everything that has changed in a group since its last checkpoint.
struct Delta {
    /// The row with the group's applied index, revisions, checksums and totals.
    summary: Summary,
    /// The group's count of edits when the delta was taken. An edit is any change of state other than a higher applied index.
    edits: u64,
    /// The changes of keys, in the order of their revisions.
    changes: Vec<Arc<Change>>,
    /// The changed rows that are not keys, such as leases and users. A value of `None` deletes its row.
    settings: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The changes that a compaction has made obsolete, whose rows are deleted.
    obsolete_changes: Vec<ObsoleteChange>,
    /// The ages of the leases as the leader last logged them, if they are not stored yet. The next leader continues from these
    /// ages.
    leases: Option<LeaseCheckpoint>,
}

impl Delta {
    /// Collects a group's unstored state. Returns `None` if there is nothing to write.
    fn take(group: &mut Group) -> Option<Self> {
        let applied = group.state.applied;
        (applied > Index::ZERO && group.unstored.has_any(applied)).then(|| Self {
            summary: group.summary(),
            edits: group.unstored.edits(),
            changes: group.recent.unstored().cloned().collect(),
            settings: group.settings.take_unstored(),
            obsolete_changes: group.obsolete_changes.clone(),
            leases: group.leases.clock.take_unstored(),
        })
    }

    /// Writes the batch. Changes and deletions are merged by revision on the fly, because a sorted copy of both would take half
    /// as much memory as the changes.
    fn write(&mut self, inner: &Inner, id: GroupId) -> Result<(), StoreError> {
        self.obsolete_changes
            .sort_unstable_by_key(|change| change.revision);
        // A change that was dropped before it was ever stored gets only a deletion.
        let puts = self.changes.iter().filter(|change| {
            let found =
                (self.obsolete_changes).binary_search_by_key(&change.revision, |it| it.revision);
            found.is_err()
        });
        let bytes = puts.clone().map(|change| change.row().len() as u64);
        inner.store.write(id, bytes.sum(), |batch: &mut Batch<'_>| {
            let mut deletions = self.obsolete_changes.iter().peekable();
            for change in puts.clone() {
                while let Some(obsolete_changes) =
                    deletions.next_if(|it| it.revision < change.revision)
                {
                    batch.remove_change(*obsolete_changes)?;
                }
                batch.put_change(change.revision, change.row())?;
            }
            deletions.try_for_each(|obsolete_changes| batch.remove_change(*obsolete_changes))?;
            for (key, value) in &self.settings {
                batch.put_setting(key, value.as_deref())?;
            }
            if let Some(checkpoint) = &self.leases {
                batch.put_lease_checkpoint(checkpoint)?;
            }
            batch.put_summary(self.summary)
        })
    }

    /// Marks the delta as stored. The group keeps up to `recent_bytes` of stored changes for watchers.
    fn on_stored(&self, group: &mut Group, recent_bytes: usize) {
        group.obsolete_changes = group
            .obsolete_changes
            .split_off(self.obsolete_changes.len());
        group.recent.on_stored(self.changes.len());
        group.recent.trim(recent_bytes);
        (group.unstored).on_stored(self.edits, self.summary.state.applied);
    }

    /// Marks the settings and the lease checkpoint as unstored again, after a failed write.
    fn mark_unstored(self, group: &mut Group) {
        let keys = self.settings.into_iter().map(|(key, _)| key);
        group.settings.mark_unstored(keys);
        if self.leases.is_some() {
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
    #[doc(hidden)]
    pub fn sync_counter(&self) -> Counter {
        self.inner.store.sync_counter()
    }

    /// Makes one group's applied entries durable. Returns false if the group is damaged, or after a transient error such as a lack
    /// of disk space or file descriptors.
    pub(crate) fn flush_group(&self, id: GroupId) -> Result<bool, KvError> {
        match self.inner.checkpoint(id) {
            Ok(()) => Ok(self.applied(id).is_ok()),
            // `is_retryable` is true for a transient error.
            Err(error) if error.is_retryable() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes checkpoints before a shutdown, for these groups:
    /// - large groups, which would be slow to load for a replay;
    /// - groups with urgent edits, which affect access to the group;
    /// - a few small groups. The others are skipped, because replaying their logs costs less than the syncs of their checkpoints.
    ///
    /// An election alone causes no checkpoint.
    pub(crate) fn checkpoint_before_stop(&self) -> Result<(), KvError> {
        let (inner, started_at) = (&self.inner, Instant::now());
        let (mut to_store, mut small) = (Vec::new(), Vec::new());
        for (id, slot) in inner.all_slots() {
            slot.with_group_mut(|group| {
                let is_large = group.keys.changes() > MAX_INLINE_LOAD_ROWS
                    || group.bytes() > SMALL_GROUP_BYTES;
                if group.unstored.is_urgent() || (is_large && group.unstored.has_edits()) {
                    to_store.push(id);
                } else if group.unstored.has_edits() {
                    small.push(id);
                }
            });
        }
        to_store.extend(small.into_iter().take(MAX_SMALL_GROUPS_AT_STOP));
        let flush = |id| {
            let has_time = started_at.elapsed() < STOP_TIMEOUT;
            if has_time {
                inner.checkpoint(id)
            } else {
                Ok(())
            }
        };
        Ok(jobs::for_each(&to_store, flush)?)
    }

    /// Returns the size below which syncs dominate the time of a checkpoint or a snapshot. Dozens of such groups are in memory at
    /// once, so the size is lower on a small node.
    pub(crate) fn small_group_bytes(&self) -> u64 {
        SMALL_GROUP_BYTES.min(self.inner.budget.indexes as u64 / 256)
    }
}

impl Inner {
    /// Writes a group's checkpoint, durably. Damage is not returned as an error: it halts the group.
    pub(super) fn checkpoint(&self, id: GroupId) -> Result<(), StoreError> {
        let Some(slot) = self.find_slot(id) else {
            return Ok(());
        };
        let _checkpoint_lock = slot.checkpoint_lock.lock();
        let Some(mut delta) = slot.with_group_mut(Delta::take).flatten() else {
            return Ok(());
        };
        match self.write_delta(id, &mut delta) {
            Ok(()) => {
                let share = self.budget.recent / self.scheduler.loaded_groups().max(1);
                slot.with_group_mut(|group| delta.on_stored(group, share.min(MAX_RECENT_BYTES)));
                Ok(())
            }
            Err(error) => {
                slot.with_group_mut(|group| delta.mark_unstored(group));
                halt_if_damaged(id, &slot, error)
            }
        }
    }

    /// Works like [`Self::checkpoint`], for a caller that holds `checkpoint_lock` and the group's memory lock. Damage is returned,
    /// and the next checkpoint halts the group.
    pub(super) fn checkpoint_locked(&self, group: &mut Group) -> Result<(), StoreError> {
        let Some(mut delta) = Delta::take(group) else {
            return Ok(());
        };
        let written = self.write_delta(group.id, &mut delta);
        match written {
            Ok(()) => delta.on_stored(group, 0),
            Err(_) => delta.mark_unstored(group),
        }
        written
    }

    /// Works like [`Self::read_group`], for a `view` function that captures the group's state for a snapshot or backup. The
    /// captured state keeps the group's unstored changes in memory until the snapshot or backup is written.
    ///
    /// If those changes alone exceed the memory budget of all groups, they are stored first. Otherwise: 1. a backup keeps the
    /// changes of a large deletion in memory; 2. a checkpoint stores them, so the next large deletion is admitted; 3. the node runs
    /// out of memory, and the kernel kills it.
    pub(super) fn capture_state<T>(
        &self,
        id: GroupId,
        needs_keys: bool,
        view: impl Fn(&Group) -> T,
    ) -> Result<T, KvError> {
        let is_small = |group: &Group| group.recent.unstored_bytes() <= self.budget.unstored;
        if let Some(view) = self.read_group(id, needs_keys, |it| is_small(it).then(|| view(it)))? {
            return Ok(view);
        }
        let stored = self.find_slot(id).and_then(|slot| {
            let _checkpoint_lock = slot.checkpoint_lock.lock();
            self.with_loaded_group(id, |group| {
                if !is_small(group)
                    && let Err(error) = self.checkpoint_locked(group)
                {
                    tracing::debug!(group = %id, %error, "a view keeps unstored changes");
                }
                view(group)
            })
        });
        stored.map_or_else(|| self.read_group(id, needs_keys, view), Ok)
    }

    /// Writes a delta, and records the duration and whether the disk was full.
    fn write_delta(&self, id: GroupId, delta: &mut Delta) -> Result<(), StoreError> {
        let started_at = Instant::now();
        let written = delta.write(self, id);
        let written = written.map_err(|error| self.store.device().classify_error(id, error));
        (self.checkpoint_seconds).observe(started_at.elapsed().as_secs_f64());
        (self.store.space).record_write(matches!(written, Err(StoreError::Full)));
        written
    }

    /// Wakes the scheduler, which starts checkpoints and trims caches, if unstored changes or cached values take too much memory to
    /// wait for its next round.
    pub(super) fn wake_scheduler_if_needed(&self) {
        let threshold = self.scheduler.checkpoint_threshold();
        // An excess of up to an eighth can wait.
        if self.unstored_bytes.load(Ordering::Relaxed) > threshold + threshold / 8
            || self.is_cache_overfull()
        {
            self.scheduler.wake();
        }
    }

    /// Whether the unstored changes take so much memory that no further entries may be applied.
    pub(super) fn has_too_much_unstored(&self) -> bool {
        self.unstored_bytes.load(Ordering::Relaxed)
            > self
                .budget
                .apply_limit(self.scheduler.checkpoint_threshold())
    }

    /// Writes checkpoints on the thread that applies entries, until the unstored changes fit their limit. The largest group is
    /// first. On a full disk the call waits for free space.
    pub(super) fn limit_unstored(&self) -> Result<(), StoreError> {
        self.wake_scheduler_if_needed();
        self.store.space.retry_while_full(|| {
            while self.has_too_much_unstored() {
                let slots = self.all_slots().into_iter();
                let largest =
                    slots.max_by_key(|(_, slot)| slot.unstored_bytes.load(Ordering::Relaxed));
                largest.map_or(Ok(()), |(id, _)| self.checkpoint(id))?;
            }
            Ok(())
        })
    }
}

/// Halts a group and discards its in-memory state if the error means that its files are damaged. Returns any other error.
/// The caller holds `checkpoint_lock`.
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
    if memory.opened_group().is_some() {
        *memory = Memory::Damaged;
        slot.refresh_copies(&memory);
    }
    Ok(())
}
