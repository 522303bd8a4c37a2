//! Counts the syncs that a benchmark makes itself. The log's `Disk` has its own counter.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The syncs of a new log that bypass its `Disk`: its directory's entry, and the content and the entry of its identity file.
pub(super) const NEW_LOG_SYNCS: u64 = 3;

/// A counter of sync calls. Its clones share the count.
#[derive(Debug, Clone, Default)]
pub(super) struct SyncCounter(Arc<AtomicU64>);

impl SyncCounter {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts one sync call, whether or not it succeeds.
    pub(super) fn count(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
