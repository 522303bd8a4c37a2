//! Limits the memory of indexes. A group's *index* is its in-memory map from keys to revisions, which is loaded on demand. A load
//! that would exceed the limit *evicts* (unloads) other indexes. Reading many idle groups in turn thus does not fill the memory.
//!
//! A load does not evict these indexes:
//!
//! | Index | Reason |
//! |---|---|
//! | A pinned index | A request in flight needs the index. |
//! | A thrashing index: it was loaded again soon after its last eviction | Such groups would evict each other at each request. |
//!
//! The exception is a node that is out of memory, which also evicts thrashing indexes (`footprint.rs`).
//!
//! The largest index does not count towards the limit. Otherwise each small load would evict the index of a very large group.
//!
//! A [`Slot`] holds one group's in-memory state and its locks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;

use super::{Inner, KvMachine, Slot};

/// A group is thrashing if it is loaded again within this time after its unloading.
const THRASHING_TIME: Duration = Duration::from_secs(1);
/// The estimated memory that an index takes for each stored put or deletion. It predicts the size of an index before its load.
const BYTES_PER_CHANGE: u64 = 260;

/// A guard that prevents a group's index from being unloaded. It does not load the index.
#[must_use]
pub struct IndexPin {
    /// The group's slot; `None` if the group is unknown on this node.
    slot: Option<Arc<Slot>>,
}

impl IndexPin {
    /// Whether the index is in memory.
    pub fn is_loaded(&self) -> bool {
        self.slot
            .as_ref()
            .is_some_and(|slot| slot.is_loaded.load(Ordering::SeqCst))
    }
}

impl Drop for IndexPin {
    fn drop(&mut self) {
        if let Some(slot) = &self.slot {
            slot.pins.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl KvMachine {
    /// Pins a group's index. A request that goes through the log pins the index, loads it, and keeps the pin until its entry is
    /// applied. Never waits.
    pub fn pin(&self, group: GroupId) -> IndexPin {
        self.inner.pin(group)
    }
}

impl Slot {
    /// Records that the index is about to be loaded, and updates whether the group is thrashing.
    pub(super) fn on_load_requested(&self) {
        *self.last_used.lock() = Instant::now();
        if let Some(unloaded) = self.unloaded_at.lock().take() {
            self.is_thrashing
                .store(unloaded.elapsed() < THRASHING_TIME, Ordering::Relaxed);
        }
    }

    /// Whether the index is loaded, and no request has pinned it.
    pub(super) fn is_loaded_and_unpinned(&self) -> bool {
        self.is_loaded.load(Ordering::Relaxed) && self.pins.load(Ordering::SeqCst) == 0
    }

    fn is_evictable(&self) -> bool {
        self.is_loaded_and_unpinned() && !self.is_thrashing.load(Ordering::Relaxed)
    }
}

impl Inner {
    /// Pins a group's index, and marks it as used.
    pub(super) fn pin(&self, id: GroupId) -> IndexPin {
        let slot = self.find_slot(id).inspect(|slot| {
            slot.pins.fetch_add(1, Ordering::SeqCst);
            slot.mark_index_used();
        });
        IndexPin { slot }
    }

    /// Whether the indexes would exceed their limit after loading a new one. That index has `new_index_changes` puts and deletions.
    pub(super) fn exceeds_index_limit(&self, new_index_changes: u64) -> bool {
        let new_index_bytes = new_index_changes.saturating_mul(BYTES_PER_CHANGE);
        let (mut total_without_largest, mut largest) = (0, new_index_bytes);
        // Each iteration adds the smaller of two sizes and keeps the larger, so the largest index is never added.
        for slot in self.slots.read().values() {
            let bytes = slot.index_bytes.load(Ordering::Relaxed) as u64;
            total_without_largest += bytes.min(largest);
            largest = bytes.max(largest);
        }
        total_without_largest > self.budget.index_hard_limit() as u64
    }

    /// Unloads the least recently used indexes until a new index with `new_index_changes` puts and deletions fits. A caller that loads
    /// no index passes 0. The caller must hold no lock.
    pub(super) fn evict_indexes(&self, new_index_changes: u64) {
        self.unload_until(Slot::is_evictable, || {
            !self.exceeds_index_limit(new_index_changes)
        });
    }

    /// Unloads the groups that `is_candidate` selects, least recently used first, until `fits` returns true. Returns the last
    /// result of `fits`.
    pub(super) fn unload_until(
        &self,
        is_candidate: fn(&Slot) -> bool,
        fits: impl Fn() -> bool,
    ) -> bool {
        if fits() {
            return true;
        }
        let mut slots = self.all_slots();
        slots.retain(|(_, slot)| is_candidate(slot));
        // A request only sets the flag `is_used`, which a background thread later turns into the time `last_used`. The groups with that
        // flag were thus used most recently, and sort last.
        slots.sort_by_cached_key(|(_, slot)| {
            (slot.is_used.load(Ordering::Relaxed), *slot.last_used.lock())
        });
        // Each candidate is tested again, because a request may have pinned it meanwhile.
        for (id, _) in slots.iter().filter(|(_, slot)| is_candidate(slot)) {
            let failure_message = "an index stays in memory";
            self.try_background_work(*id, failure_message, |slot| {
                // This clears `is_used`, which would make `unload` keep the index.
                slot.update_last_used(Instant::now());
                // Only a group whose changes are all on disk can be unloaded, so a checkpoint writes them first.
                self.checkpoint_if_edited(*id, slot)?;
                self.unload(*id, slot);
                Ok(())
            });
            if fits() {
                return true;
            }
        }
        false
    }
}
