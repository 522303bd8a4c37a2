//! Loads a group's *index*, its in-memory map from keys to revisions, on demand, and unloads it when the group is idle. A node can
//! thus hold more groups than fit into its memory.
//!
//! A reader that needs the index builds it from the store, and waits. The thread that applies entries (the *apply stage*) must not
//! wait for a large index, because all groups that share the thread would wait too. It *defers* the group's entries instead:
//!
//! ```text
//! entries ─▶ need no keys: applied without the index
//!        ├─▶ small group: loaded at once ─────────────────────────────────────────────▶ loaded ─▶ applied
//!        └─▶ large group: deferred, while a loader thread or a reader builds the index ───┘
//! ```
//!
//! The group's `Slot` holds its locks, its deferred entries and its `Memory`, which says how much of the state is in memory:
//!
//! | `Memory` | Content |
//! |---|---|
//! | `Absent` | Nothing. |
//! | `Idle`, `Loading` | Everything but the index. In `Loading`, the index has been requested. |
//! | `Loaded` | Everything. |
//! | `Discarded`, `Damaged` | Nothing, until the Raft engine replaces or removes the group's state. |
//!
//! The slot also has lock-free copies of some of the group's fields. `refresh_copies` updates them after a change of the `Memory`.
//!
//! Deferred entries are applied as soon as the index is built, and before any reader sees the group.
//!
//! The Raft engine counts a deferred entry as applied at once. This has two consequences:
//!
//! - A checkpoint, which writes the group's state to disk, must record the last entry that was really applied. A restart then
//!   replays the entries that were still deferred.
//! - The response to a deferred entry is lost. A request therefore loads its group before it is proposed ([`KvMachine::load`]).
//!
//! `docs/internals/store.md#idle-groups` lists the work that needs no index, and so leaves a group unloaded.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use multiraft_engine::block::Entry;
use multiraft_engine::state_machine::GroupError;
use multiraft_engine::types::GroupId;
use parking_lot::{MutexGuard, RwLockWriteGuard};

use super::apply::{Halted, needs_key_index};
use super::{Inner, KvMachine, Memory, Slot, damaged};
use crate::error::{KvError, StoreError, is_transient};
use crate::group::Group;

/// The number of stored rows above which a group is loaded in the background. Indexing this many rows takes about ten milliseconds.
pub(super) const MAX_INLINE_LOAD_ROWS: u64 = 2_000;
/// How long the apply stage waits for the lock of a group that is being read or loaded.
const LOCK_TIMEOUT: Duration = Duration::from_millis(50);
/// The time between two attempts to load a group while the store fails.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Whether a read needs the group's index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyIndex {
    Needed,
    NotNeeded,
}

/// Entries that wait until their group is in memory.
#[derive(Default)]
pub(super) struct Deferred {
    /// The waiting entries. `Some` means that a load is *pending* (running or queued), even if the list is still empty. New entries
    /// must then be deferred. `None` means that they can be applied directly.
    entries: Option<Vec<Entry>>,
    /// The total size of their payloads.
    bytes: usize,
    /// The error of a deferred entry. The engine gets this error as the outcome of the next entry, and then replaces the group's
    /// state.
    error: Option<GroupError>,
}

impl Deferred {
    /// Whether new entries can be applied directly: no load is pending, and no deferred entry has failed.
    pub fn allows_direct_apply(&self) -> bool {
        !self.is_load_pending() && self.error().is_none()
    }

    fn push(&mut self, batch: &[(GroupId, Entry)]) {
        self.bytes += batch
            .iter()
            .map(|(_, entry)| entry.payload.len())
            .sum::<usize>();
        let entries = batch.iter().map(|(_, entry)| entry.clone());
        self.entries.get_or_insert_default().extend(entries);
    }

    fn is_load_pending(&self) -> bool {
        self.entries.is_some()
    }

    /// Whether at least one entry waits.
    fn has_entries(&self) -> bool {
        self.entries
            .as_ref()
            .is_some_and(|entries| !entries.is_empty())
    }

    /// Handles a failed load. After a failure of the whole store, waiting entries stay for a retry. After any other error they
    /// are dropped, and the engine replaces the group's state.
    fn on_load_failed(&mut self, error: &KvError) {
        let has_deferred_entries = self.has_entries();
        let is_node_failure = matches!(error, KvError::Store(_)) && !error.is_damage();
        if has_deferred_entries && is_node_failure {
            return;
        }
        self.entries = None;
        self.bytes = 0;
        if has_deferred_entries {
            self.error = Some(GroupError::Damaged(error.to_string()));
        }
    }

    /// Returns the error of a deferred entry, if one has failed. The group then applies no further entries.
    pub(super) fn error(&self) -> Option<GroupError> {
        self.error.clone()
    }
}

impl KvMachine {
    /// Whether entries that the engine counts as applied may still wait for the group's index.
    pub fn is_loading(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        slots
            .get(&group)
            .is_some_and(|slot| slot.deferred.lock().is_load_pending())
    }

    /// Whether a group's index is in memory. If so, it stays there for some seconds, unless memory is short. Never waits.
    pub fn is_loaded(&self, group: GroupId) -> bool {
        self.pin(group).is_loaded()
    }

    /// Loads a group's index, if the group has any state. The time is proportional to the group's size.
    pub fn load(&self, group: GroupId) -> Result<(), KvError> {
        self.inner.read_with_index(group, |_| ())
    }
}

impl Inner {
    /// Runs `read` on a group under its read lock, and loads its index first if necessary.
    ///
    /// An unknown group appears empty. No [`Slot`] is created for it, because clients may ask for any id.
    pub(super) fn read_with_index<T>(
        &self,
        id: GroupId,
        read: impl FnOnce(&Group) -> T,
    ) -> Result<T, KvError> {
        self.read_group(id, KeyIndex::Needed, read)
    }

    /// Works like [`Self::read_with_index`], for a caller that needs no keys, not even those of leases. An idle group stays
    /// unloaded.
    pub(super) fn read_without_index<T>(
        &self,
        id: GroupId,
        read: impl FnOnce(&Group) -> T,
    ) -> Result<T, KvError> {
        self.read_group(id, KeyIndex::NotNeeded, read)
    }

    /// Runs `read` on a group under its read lock. Loads the index first if it is needed, or if deferred entries wait.
    pub(super) fn read_group<T>(
        &self,
        id: GroupId,
        key_index: KeyIndex,
        read: impl FnOnce(&Group) -> T,
    ) -> Result<T, KvError> {
        let needs_index = key_index == KeyIndex::Needed;
        let Some(slot) = self.find_slot(id) else {
            return Ok(read(&Group::empty(id, &self.cached)));
        };
        let mut pin = None;
        loop {
            if needs_index {
                slot.mark_index_used();
            }
            match &*slot.memory.read() {
                Memory::Loaded(group) => return Ok(read(group)),
                Memory::Idle(group) if !needs_index => return Ok(read(group)),
                Memory::Discarded => return Err(KvError::BeingRestored(id)),
                Memory::Damaged => return Err(damaged(id)),
                Memory::Absent | Memory::Idle(_) | Memory::Loading(_) => {} // the group is loaded below
            }
            // The pin keeps the index from being unloaded again before the read.
            pin.get_or_insert_with(|| self.pin(id));
            slot.on_load_requested();
            // Other indexes are unloaded until this one fits. `slot.keys` is an upper bound for its number of keys.
            self.evict_indexes(slot.keys.load(Ordering::Relaxed));
            self.load_and_apply_deferred(id, &slot)?;
        }
    }

    /// Reads a group from its last checkpoint, without its index.
    pub(super) fn read_stored(&self, id: GroupId) -> Result<Option<Box<Group>>, StoreError> {
        Group::open(id, &self.store.view(id)?, &self.cached)
    }

    /// Opens a stored group as idle, at startup. Damage is ignored here, and is reported when the group is first used.
    pub(super) fn open_stored(&self, id: GroupId) -> Result<(), StoreError> {
        let slot = self.find_or_create_slot(id);
        let mut stored = self.read_stored(id);
        // Retries while the storage device fails, until the node stops.
        while stored.as_ref().is_err_and(StoreError::is_device_failure)
            && self.store.space.sleep_before_retry()
        {
            stored = self.read_stored(id);
        }
        match stored {
            Ok(Some(group)) => {
                self.publish_name_and_port(&group);
                let mut memory = slot.memory.write();
                *memory = Memory::Idle(group);
                slot.refresh_copies(&memory);
            }
            Err(error) if !error.is_damage() => return Err(error),
            Ok(None) | Err(_) => {} // the group's LSM tree is empty or damaged
        }
        // An idle group keeps no files open.
        self.store.close(id);
        Ok(())
    }

    /// Loads a group unless another thread has done so, and applies its deferred entries.
    fn load_and_apply_deferred(&self, id: GroupId, slot: &Slot) -> Result<(), KvError> {
        let mut memory = slot.memory.write();
        if matches!(
            *memory,
            Memory::Loaded(_) | Memory::Discarded | Memory::Damaged
        ) {
            return Ok(());
        }
        // Other threads lock `checkpoint_lock` before `memory`, so waiting for it here could deadlock. If it is taken, `apply_deferred`
        // writes no checkpoints.
        let checkpoint_lock = slot.checkpoint_lock.try_lock();
        memory.transition(Memory::Loading);
        slot.refresh_copies(&memory);
        // New entries are deferred from here on.
        slot.deferred.lock().entries.get_or_insert_default();
        if let Err(error) = self.load_index(id, &mut memory) {
            slot.refresh_copies(&memory);
            let mut deferred = slot.deferred.lock();
            deferred.on_load_failed(&error);
            if deferred.has_entries() {
                self.load_jobs.add(id); // the deferred entries need a retry, even without another reader
            }
            return Err(error);
        }
        slot.mark_index_used();
        let has_applied_entries = self.apply_deferred(id, slot, &mut memory, checkpoint_lock);
        slot.refresh_copies(&memory);
        if has_applied_entries {
            Self::notify_watchers(slot, memory);
        }
        Ok(())
    }

    /// Makes a group [`Memory::Loaded`]. A group that the store does not know starts empty.
    ///
    /// A group that the store knows, but without a checkpoint, fails with [`KvError::BeingRestored`]. Its data has yet to come from
    /// the log or a snapshot, so reading it as empty would be wrong.
    pub(super) fn load_index(&self, id: GroupId, memory: &mut Memory) -> Result<(), KvError> {
        if matches!(memory, Memory::Absent) {
            if !self.store.has(id) {
                *memory = Memory::Loaded(Group::empty(id, &self.cached));
                return Ok(());
            }
            let group = self.read_stored(id)?.ok_or(KvError::BeingRestored(id))?;
            self.publish_name_and_port(&group);
            *memory = Memory::Loading(group);
        }
        if let Memory::Idle(group) | Memory::Loading(group) = memory {
            group.load_keys(&self.store.view(id)?, |bytes| {
                self.reserve_memory(id, bytes)
            })?;
            memory.transition(Memory::Loaded);
        }
        Ok(())
    }

    /// Frees the index of a group whose changes are all on disk. The index stays if a request has pinned it, or if it was used
    /// since the background scheduler last looked for idle groups.
    pub(super) fn unload(&self, id: GroupId, slot: &Slot) {
        let checkpoint_lock = slot.checkpoint_lock.lock();
        let mut memory = slot.memory.write();
        let Memory::Loaded(group) = &mut *memory else {
            return;
        };
        // This thread clears `is_loaded` and then reads `pins`. A request adds its pin and then reads `is_loaded`. So at least one
        // of the two sees the other's write.
        slot.is_loaded.store(false, Ordering::SeqCst);
        // The index is still needed while the group has changes that are not on disk, or a compaction is still deleting rows.
        let can_unload = !slot.is_used.load(Ordering::SeqCst)
            && slot.pins.load(Ordering::SeqCst) == 0
            && !group.unstored.has_edits()
            && !group.has_unfinished_sweep();
        // Freeing a large index takes long, so it is dropped only after the locks are released.
        let unloaded_index = can_unload.then(|| group.unload_keys());
        if can_unload {
            memory.transition(Memory::Idle);
            *slot.unloaded_at.lock() = Some(Instant::now());
        }
        slot.refresh_copies(&memory);
        drop((memory, checkpoint_lock));
        if unloaded_index.is_some() {
            self.store.close(id);
        }
    }

    /// Applies the deferred entries, and returns whether there were any. Afterwards new entries are no longer deferred.
    ///
    /// If the caller passes `checkpoint_lock`, checkpoints are written between the entries to bound the memory. A few small entries
    /// can delete all keys, and each deletion stays in memory until a checkpoint. Without checkpoints the node could run out of memory,
    /// and would do so again at each replay.
    fn apply_deferred(
        &self,
        id: GroupId,
        slot: &Slot,
        memory: &mut Memory,
        mut checkpoint_lock: Option<MutexGuard<'_, ()>>,
    ) -> bool {
        // After a `GroupError`, `halted` makes `apply_or_halt` refuse the remaining entries.
        let mut halted = Halted::new();
        let mut has_applied_entries = false;
        loop {
            let entries = {
                let mut deferred = slot.deferred.lock();
                // `take` leaves `None`, which ends the deferring if the list was empty.
                let entries = deferred.entries.take().unwrap_or_default();
                if entries.is_empty() {
                    return has_applied_entries;
                }
                // Entries that arrive while these are applied are deferred too.
                deferred.entries = Some(Vec::new());
                deferred.bytes = 0;
                entries
            };
            has_applied_entries = true;
            for entry in entries {
                if checkpoint_lock.is_some()
                    && let Memory::Loaded(group) = memory
                    && group.recent.unstored_bytes() > self.scheduler.checkpoint_threshold()
                    && let Err(error) = self.checkpoint_locked(group)
                {
                    tracing::warn!(group = %id, %error, "a checkpoint has failed");
                    checkpoint_lock = None;
                }
                // No client receives the response, so its memory budget is 0 bytes. An inner `Err` concerns only this group, and an
                // outer `Err` is a failure of the store.
                let failure = match self.apply_or_halt(id, memory, &entry, &mut 0, &mut halted) {
                    Ok(Ok(_)) => continue,
                    Ok(Err(error)) => error,
                    Err(error) => GroupError::Damaged(error.to_string()),
                };
                tracing::error!(group = %id, index = %entry.index, error = %failure, "a late entry is not applied");
                slot.deferred.lock().error.get_or_insert(failure);
            }
        }
    }

    /// Locks a group's memory for applying a batch of its entries. If that would block other groups for too long, defers the
    /// entries and returns `None`.
    ///
    /// | Situation | Action |
    /// |---|---|
    /// | A load is pending. | The batch is deferred. |
    /// | A load is pending, and the deferred entries have used up their memory budget. | This thread waits for the load. |
    /// | The index is loaded, or the batch does not need it. | The lock is returned. |
    /// | The batch needs the index of a small group. | This thread loads the index, and the lock is returned. |
    /// | The batch needs the index of a large group. | The load is queued for a loader thread, and the batch is deferred. |
    pub(super) fn lock_or_defer<'a>(
        &self,
        id: GroupId,
        slot: &'a Slot,
        batch: &[(GroupId, Entry)],
    ) -> Option<RwLockWriteGuard<'a, Memory>> {
        let mut has_waited = false;
        loop {
            {
                let mut deferred = slot.deferred.lock();
                // A pending load may end soon, so this thread waits once for the lock before it defers a batch. If earlier entries are
                // deferred already, it defers the batch at once.
                let should_defer =
                    deferred.is_load_pending() && (has_waited || deferred.has_entries());
                if should_defer && deferred.bytes < self.budget.deferred {
                    deferred.push(batch);
                    return None;
                }
            }
            has_waited = true;
            let Some(mut memory) = slot.memory.try_write_for(LOCK_TIMEOUT) else {
                continue;
            };
            // The number of rows that must be read to build the index.
            let row_count = match &*memory {
                Memory::Idle(group)
                    if batch.iter().any(|(_, entry)| needs_key_index(group, entry)) =>
                {
                    group.keys.changes()
                }
                Memory::Loading(group) => group.keys.changes(),
                Memory::Absent => 0,
                Memory::Idle(_) | Memory::Loaded(_) | Memory::Discarded | Memory::Damaged => {
                    return Some(memory);
                }
            };
            memory.transition(Memory::Loading);
            slot.refresh_copies(&memory);
            slot.on_load_requested();
            if slot.deferred.lock().is_load_pending() {
                // A load is pending, but the lock was free: the loading thread has not begun yet, or waits to retry. The next iteration
                // defers the batch, unless the deferred entries exceed their budget.
                drop(memory);
                thread::sleep(LOCK_TIMEOUT);
            } else if row_count > MAX_INLINE_LOAD_ROWS || !self.load_inline(id, &mut memory) {
                slot.deferred.lock().push(batch);
                self.load_jobs.add(id);
                return None;
            } else {
                return Some(memory);
            }
        }
    }

    /// Loads a small group in the apply stage. Returns whether the caller can go on to apply its entries.
    ///
    /// The result is false only after a transient error. The caller then defers the entries, so that the other groups need not wait
    /// for a retry. Any other error is ignored here, because it recurs and is reported when the first entry is applied.
    fn load_inline(&self, id: GroupId, memory: &mut Memory) -> bool {
        // A group with nothing in memory is loaded or created when its first entry is applied.
        if matches!(memory, Memory::Absent) {
            return true;
        }
        if self.exceeds_index_limit(0) {
            // Evicting other indexes may need checkpoints, which are too slow for this thread. `load_job` evicts them instead.
            self.load_jobs.add(id);
        }
        let loaded = self.load_index(id, memory);
        !loaded.is_err_and(|error| is_transient(&error))
    }

    /// Loads a group on a background thread. Retries after an error for as long as deferred entries wait. The removal of the group
    /// drops those entries, and so ends the retries.
    pub(super) fn load_job(&self, id: GroupId) {
        let _pin = self.pin(id);
        let load = || self.read_with_index(id, |_| ());
        while let Err(error) = self.store.space.retry_transient(load) {
            tracing::error!(group = %id, %error, "the group does not come into memory");
            let has_deferred_entries = self
                .find_slot(id)
                .is_some_and(|slot| slot.deferred.lock().has_entries());
            if !has_deferred_entries || self.load_jobs.is_closed() {
                return;
            }
            thread::sleep(RETRY_PERIOD);
        }
        // Unloads other groups if the indexes now exceed their memory limit. The argument 0 means that no further index must fit.
        self.evict_indexes(0);
    }
}
