//! Tracks each group's *footprint*, the memory that grows with its data, and stops building an index that would not fit.
//!
//! Idle groups may together hold more data than fits into memory. Without this limit: 1. their clients return at the same time; 2.
//! each request keeps an index in memory; 3. the kernel kills the node, and again after each restart.
//!
//! An index is measured while it is built, because the store knows only the number of a group's changes, not that of its keys.
//!
//! A group's *index* is its in-memory map from keys to revisions, which is loaded on demand. A *slot* holds one group's in-memory
//! state and its locks.

use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;

use multiraft_engine::types::GroupId;

use super::{Inner, KvMachine, Slot};
use crate::error::StoreError;

/// The estimated memory of a group's index and leases.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Footprint {
    pub group: GroupId,
    /// The bytes that are in memory now.
    pub resident_bytes: u64,
    /// The bytes that the group takes while its index is loaded. This is a lower bound until the first load has ended.
    pub loaded_bytes: u64,
}

impl KvMachine {
    /// Returns the footprint of each group. Never waits.
    #[doc(hidden)]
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
    #[doc(hidden)]
    pub fn bound_indexes(&self, exceeds_memory: impl Fn(u64) -> bool + Send + Sync + 'static) {
        self.inner
            .exceeds_memory
            .get_or_init(|| Box::new(exceeds_memory));
    }
}

impl Inner {
    /// Accounts for an index that is being built, and unloads other indexes if it needs their memory.
    ///
    /// The error is transient: a read fails, and an entry waits for a later attempt. The caller holds the memory lock of a group
    /// that is not loaded. Only loaded groups are locked here, so two builders cannot deadlock.
    pub(super) fn reserve_memory(&self, id: GroupId, built_bytes: u64) -> Result<(), StoreError> {
        let Some((slot, exceeds_memory)) = self.find(id).zip(self.exceeds_memory.get()) else {
            return Ok(());
        };
        slot.is_building.store(true, Relaxed);
        slot.resident_bytes.store(built_bytes, Relaxed);
        slot.loaded_bytes.fetch_max(built_bytes, Relaxed);
        let fits = || !exceeds_memory(self.competing_bytes(id, built_bytes));
        if self.unload_until(Slot::is_unpinned, fits) {
            return Ok(());
        }
        let cause = format!("this node lacks the memory for the index of group {id}");
        let cause = io::Error::new(ErrorKind::OutOfMemory, cause);
        Err(StoreError::Storage(cause.into()))
    }

    /// Returns the resident bytes of all groups, except those of indexes that are still being built and are smaller than this one.
    /// If memory is short, the smaller builders abort at their next step.
    ///
    /// Otherwise: 1. two indexes are being built, and only one fits; 2. both builders abort; 3. both start again, for ever.
    fn competing_bytes(&self, id: GroupId, built_bytes: u64) -> u64 {
        let slots = self.slots.read();
        let counted = slots.iter().filter_map(|(other, slot)| {
            let bytes = slot.resident_bytes.load(Relaxed);
            let will_abort = slot.is_building.load(Relaxed) && (bytes, *other) < (built_bytes, id);
            (!will_abort).then_some(bytes)
        });
        counted.sum()
    }
}
