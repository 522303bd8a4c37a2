//! Counts the sync calls that a benchmark makes on its own plain files.
//!
//! The write-ahead log's syncs are counted separately, by the log's file interface `Disk`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of syncs that the log's `Disk` does not count when a log is created. These syncs make three things durable: the log
/// directory's entry in its parent, the content of the identity file (the cluster and node ids), and that file's directory entry.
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
