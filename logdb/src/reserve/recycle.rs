//! The reuse of the *segments* (files of the log) that are no longer needed.
//!
//! Such a segment is *retired*: it waits in a queue until a background thread *recycles* it. Recycling first deletes the segment's
//! index file. It then deletes the segment's file too, or renames it to a *spare*, which is an unused file for a later segment.

use std::io;

use super::Reserve;
use super::pool::{FilePool, ignore_missing};
use crate::index_file;
use crate::segment::SegmentId;

/// A segment that the log no longer needs, and that waits to be recycled.
#[derive(Clone, Copy)]
pub(super) struct RetiredSegment {
    id: SegmentId,
    file_bytes: u64,
    reuse: Reuse,
}

/// Whether the file of a retired segment may become a spare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    Allowed,
    /// The file still has readers, and must be deleted instead.
    Forbidden,
}

impl Reserve {
    /// Queues the file of a segment that the log no longer needs, for reuse or deletion.
    pub(crate) fn retire(&self, id: SegmentId, file_bytes: u64, reuse: Reuse) {
        let segment = RetiredSegment {
            id,
            file_bytes,
            reuse,
        };
        self.queue.lock().retired.push(segment);
        self.wake();
    }

    /// Recycles all retired segments. After an error, the remaining ones stay queued.
    pub(super) fn recycle_retired(&self, pool: &mut FilePool) -> io::Result<()> {
        let mut retired = std::mem::take(&mut self.queue.lock().retired).into_iter();
        while let Some(segment) = retired.next() {
            if let Err(error) = self.recycle(pool, segment) {
                let mut queue = self.queue.lock();
                queue.retired.push(segment);
                queue.retired.extend(retired);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Deletes a retired segment's index file. Then renames the segment to a spare, or deletes it if it is unsuitable or not needed.
    fn recycle(&self, pool: &mut FilePool, segment: RetiredSegment) -> io::Result<()> {
        let id = segment.id;
        let name = id.file_name();
        self.queue.lock().index_files.retain(|s| s.segment != id);
        if pool.indexed.contains(&id) {
            let removed = self.disk.remove(&index_file::file_name(id));
            removed.or_else(ignore_missing)?;
            pool.indexed.remove(&id);
        }
        let fits_pool =
            segment.file_bytes == self.segment_bytes && pool.spares.len() < self.max_spares;
        if fits_pool && segment.reuse == Reuse::Allowed {
            let spare = pool.new_name();
            let renamed = self.disk.rename(&name, &spare);
            if renamed.is_ok() {
                pool.spares.push(spare);
            }
            return renamed.or_else(ignore_missing);
        }
        self.disk.remove(&name).or_else(ignore_missing)
    }
}
