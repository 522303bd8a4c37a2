//! The count of a benchmark's own syncs. The log's disk counts by itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// What a new log syncs beside its disk: its directory's name, its identity's bytes and its
/// identity's name.
pub(super) const NEW_LOG_SYNCS: u64 = 3;

/// Sync calls so far; clones share the count.
#[derive(Debug, Clone, Default)]
pub(super) struct SyncCounter(Arc<AtomicU64>);

impl SyncCounter {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a call, whatever comes of it.
    pub(super) fn count(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
