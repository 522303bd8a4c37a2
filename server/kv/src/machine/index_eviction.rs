//! A load displaces the indexes of other groups, so that a walk over idle groups does not fill the memory.
//!
//! | Never displaced | Reason |
//! |---|---|
//! | A pinned index | A request is in flight. |
//! | An index that was needed again just after its unloading | Busy groups would displace each other at each request. |
//!
//! The largest index does not count for the limit. Otherwise each small load would displace a very large group.
//! Busy indexes give way only when the node is out of memory (`footprint.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;

use super::{Inner, KvMachine, Slot};

/// A group that is loaded again within this time is busy.
const BUSY_TIME: Duration = Duration::from_secs(1);
/// The estimate for an index that is not built yet.
const BYTES_PER_CHANGE: u64 = 260;

/// Keeps a group's index in memory once it is there.
#[doc(hidden)]
#[must_use]
pub struct IndexPin(Option<Arc<Slot>>);

impl IndexPin {
    /// Whether the index is in memory.
    pub fn is_loaded(&self) -> bool {
        (self.0.as_ref()).is_some_and(|slot| slot.is_loaded.load(Ordering::SeqCst))
    }
}

impl Drop for IndexPin {
    fn drop(&mut self) {
        if let Some(slot) = &self.0 {
            slot.pins.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl KvMachine {
    /// A proposer pins its group, loads it, and keeps the pin until it has the outcome. Never waits.
    #[doc(hidden)]
    pub fn pin(&self, group: GroupId) -> IndexPin {
        self.inner.pin(group)
    }
}

impl Slot {
    /// The index is about to be built.
    pub(super) fn on_load_requested(&self) {
        *self.last_used.lock() = Instant::now();
        if let Some(unloaded) = self.unloaded_at.lock().take() {
            (self.is_busy).store(unloaded.elapsed() < BUSY_TIME, Ordering::Relaxed);
        }
    }

    pub(super) fn is_unpinned(&self) -> bool {
        self.is_loaded.load(Ordering::Relaxed) && self.pins.load(Ordering::SeqCst) == 0
    }

    fn is_evictable(&self) -> bool {
        self.is_unpinned() && !self.is_busy.load(Ordering::Relaxed)
    }
}

impl Inner {
    pub(super) fn pin(&self, id: GroupId) -> IndexPin {
        IndexPin(self.find(id).inspect(|slot| {
            slot.pins.fetch_add(1, Ordering::SeqCst);
            slot.touch();
        }))
    }

    /// Whether the indexes would exceed their limit with a further one of so many changes.
    pub(super) fn exceeds_index_limit(&self, changes: u64) -> bool {
        let further = changes.saturating_mul(BYTES_PER_CHANGE);
        let (mut others, mut largest) = (0, further);
        for slot in self.slots.read().values() {
            let bytes = slot.index_bytes.load(Ordering::Relaxed) as u64;
            others += bytes.min(largest);
            largest = bytes.max(largest);
        }
        others > self.budget.index_limit() as u64
    }

    /// Unloads the least recently used groups until an index of so many changes fits. The caller holds no lock.
    pub(super) fn evict_indexes(&self, changes: u64) {
        self.unload_until(Slot::is_evictable, || !self.exceeds_index_limit(changes));
    }

    /// Unloads candidates, the least recently used first. Returns whether that has made enough room.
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
        slots.sort_by_cached_key(|(_, slot)| {
            (slot.is_used.load(Ordering::Relaxed), *slot.last_used.lock())
        });
        for (id, _) in slots.iter().filter(|(_, slot)| is_candidate(slot)) {
            self.try_background_work(*id, "an index stays in memory", |slot| {
                slot.take_use(Instant::now());
                self.store_edits(*id, slot)?;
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
