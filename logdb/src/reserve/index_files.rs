//! The queue of index files that wait to be written.
//!
//! A *segment* is one file of the log, and a *batch* is one write to it. An *index file* summarizes the batches of a segment, so
//! that recovery need not read that segment. `Reserve` has the queue, and the log's background thread writes the files.

use parking_lot::MutexGuard;

use super::Reserve;
use crate::index_file::{Ending, IndexFile};
use crate::segment::SegmentId;

/// An index file that waits to be written.
pub(super) struct QueuedIndexFile {
    pub(super) segment: SegmentId,
    /// The length of the segment's file.
    file_bytes: u64,
    index_file: IndexFile,
    /// Why the segment gets no more batches: it is full, or the log was shut down.
    ending: Ending,
}

impl Reserve {
    /// Queues the index file of a segment that will get no more batches.
    pub(crate) fn queue_index_file(
        &self,
        segment: SegmentId,
        file_bytes: u64,
        index_file: IndexFile,
        ending: Ending,
    ) {
        if index_file.is_empty() {
            return;
        }
        self.queue.lock().index_files.push(QueuedIndexFile {
            segment,
            file_bytes,
            index_file,
            ending,
        });
        self.wake();
    }

    /// Writes the queued index files. A failed write is not retried: the next start scans that segment instead.
    pub(crate) fn store_index_files(&self) {
        loop {
            // `pool` records which segments have an index file. Its lock is released after each file, because the thread that writes
            // the log may need it.
            let mut pool = self.pool.lock();
            let Some(queued) = self.queue.lock().index_files.pop() else {
                return;
            };
            let QueuedIndexFile {
                segment,
                file_bytes,
                index_file,
                ending,
            } = queued;
            let generation = self.seeds.generation(segment);
            match index_file.store(&*self.disk, generation, file_bytes, ending) {
                Ok(()) => {
                    pool.indexed.insert(segment);
                }
                Err(error) => {
                    tracing::warn!(%segment, %error, "no outline of a log segment: the next start reads it");
                }
            }
            // After a plain unlock, this loop would take the lock again before a waiting thread has woken.
            MutexGuard::unlock_fair(pool);
        }
    }
}
