//! Counts the syncs that a benchmark makes itself. The log's `Disk` has its own counter.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of syncs that the log's `Disk` does not count when a log is created. They are for the entry of the log's directory,
/// the content of its identity file, and that file's directory entry.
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
