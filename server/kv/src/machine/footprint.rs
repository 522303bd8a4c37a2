//! Tracks each group's memory use (its *footprint*), and aborts the loading of a key index that would not fit into memory.
//!
//! A group's index is its in-memory map from keys to revisions. It is built from the store when a request needs it, so idle groups
//! may together hold more data than fits into memory. Without a limit on loading, this could happen:
//! 1. the clients of all those groups return at the same time;
//! 2. each request keeps an index in memory;
//! 3. the kernel kills the node, and does so again after each restart.
//!
//! An index is measured while it is built. Its size is not known earlier, because the store counts changes (puts and deletions) and
//! not distinct keys.
//!
//! A `Slot` holds one group's in-memory state, including the byte counters that this module uses.

use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;

use multiraft_engine::types::GroupId;

use super::{Inner, KvMachine, Slot};
use crate::error::StoreError;

/// The estimated memory of a group's index and leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Footprint {
    /// The group's id.
    pub group: GroupId,
    /// The bytes that are in memory now.
    pub resident_bytes: u64,
    /// The bytes that the group takes while its index is loaded. This is a lower bound until the first load has ended.
    pub loaded_bytes: u64,
}

impl KvMachine {
    /// Returns the footprint of each group. Never waits.
    pub fn footprints(&self) -> Vec<Footprint> {
        let footprint = |group, slot: &Slot| Footprint {
            group,
            resident_bytes: slot.resident_bytes.load(Relaxed),
            loaded_bytes: slot.loaded_bytes.load(Relaxed),
        };
        let slots = self.inner.slots.read();
        slots
            .iter()
            .map(|(id, slot)| footprint(*id, slot))
            .collect()
    }

    /// Sets the function that decides whether a total of resident bytes exceeds the node's memory. Only the first call counts.
    pub fn bound_indexes(&self, exceeds_memory: impl Fn(u64) -> bool + Send + Sync + 'static) {
        self.inner
            .exceeds_memory
            .get_or_init(|| Box::new(exceeds_memory));
    }
}

impl Inner {
    /// Records that the index being built takes `built_bytes` so far, and unloads other indexes if their memory is needed. Fails if
    /// the index still does not fit.
    ///
    /// The error is transient: a read fails, and a committed log entry is applied at a later attempt.
    ///
    /// The caller holds the lock of the group that it is loading. This call locks only groups that are already loaded, so two
    /// threads that build indexes cannot deadlock.
    pub(super) fn reserve_memory(&self, id: GroupId, built_bytes: u64) -> Result<(), StoreError> {
        let Some((slot, exceeds_memory)) = self.find_slot(id).zip(self.exceeds_memory.get()) else {
            return Ok(());
        };
        slot.is_building_index.store(true, Relaxed);
        slot.resident_bytes.store(built_bytes, Relaxed);
        slot.loaded_bytes.fetch_max(built_bytes, Relaxed);
        let fits = || !exceeds_memory(self.competing_bytes(id, built_bytes));
        // An index is unpinned while no request is using it.
        if self.unload_until(Slot::is_loaded_and_unpinned, fits) {
            return Ok(());
        }
        let cause = format!("this node lacks the memory for the index of group {id}");
        let cause = io::Error::new(ErrorKind::OutOfMemory, cause);
        Err(StoreError::Storage(cause.into()))
    }

    /// Returns the total that must fit into memory for the build of this group's index to continue.
    ///
    /// The total is the sum of the resident bytes of all groups, but omits smaller indexes that are being built at the same time. If
    /// memory is short, those smaller builds abort at their next step, and the largest build can finish. If they counted, two builds
    /// of which only one fits would both abort and restart forever.
    fn competing_bytes(&self, id: GroupId, built_bytes: u64) -> u64 {
        let slots = self.slots.read();
        let counted = slots.iter().filter_map(|(other, slot)| {
            let bytes = slot.resident_bytes.load(Relaxed);
            // The group id breaks a tie between builds of equal size.
            let will_abort =
                slot.is_building_index.load(Relaxed) && (bytes, *other) < (built_bytes, id);
            (!will_abort).then_some(bytes)
        });
        counted.sum()
    }
}
