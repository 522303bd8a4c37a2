//! Writes zeroes ahead of the log's end, which makes small appends faster in a newly allocated or erased file.
//!
//! The log consists of preallocated files (*segments*). Each durable write appends one *batch* of records to the last segment.
//!
//! A new segment's space is allocated, but has never been written. The first durable write to such space also commits the file
//! system's journal, which about doubles the latency of a small batch. One larger write of zeroes causes a single commit, and
//! the many small batches that overwrite the zeroes cause none. For large batches, the zeroes would cost more than they save.
//!
//! The writer thread writes the zeroes itself, between two batches, and only beyond the end of the last batch. They therefore never
//! overwrite a batch, even if the file system misreports which space is written. Recovery treats an interrupted write of zeroes
//! like an interrupted last batch (a torn tail).

use std::io;

use crate::buffer::PageBuffer;
use crate::disk::DiskFile;
use crate::format::PAGE_BYTES;

/// Zeroes are written only while the mean batch is smaller than this. `docs/benchmarks/log.md` has the measurement.
const SMALL_BATCH_BYTES: u64 = 32 << 10;
/// The size of one write of zeroes. The next batch waits for that write, so a larger size raises the p99 latency of small writes.
const STEP_BYTES: usize = 128 << 10;
/// The approximate number of batches that the moving average of their sizes covers.
const MEAN_BATCHES: u64 = 16;

/// Tracks how much of the active segment's file has been written, and the mean size of recent batches.
#[derive(Debug, Default)]
pub(crate) struct Zeroing {
    /// The offset up to which the file has been written, with batches or zeroes.
    written: u64,
    /// The moving average of the batch sizes.
    mean_bytes: u64,
}

impl Zeroing {
    /// Switches to a new segment. `written` is its [`DiskFile::written_bytes`].
    pub(crate) fn on_segment(&mut self, written: u64) {
        self.written = written.next_multiple_of(PAGE_BYTES);
    }

    /// Called after each durable batch. Writes more zeroes if batches are small, and the next one could reach space that has never
    /// been written.
    ///
    /// `offset` and `bytes` are the batch's start in the file and its length. `file_bytes` is the file's length.
    pub(crate) fn after_batch(
        &mut self,
        file: &dyn DiskFile,
        file_bytes: u64,
        offset: u64,
        bytes: u64,
    ) -> io::Result<()> {
        self.mean_bytes = (self.mean_bytes * (MEAN_BATCHES - 1) + bytes) / MEAN_BATCHES;
        let end = offset + bytes;
        self.written = self.written.max(end);
        let next_small_batch_end = file_bytes.min(end + SMALL_BATCH_BYTES);
        let is_due = self.written < next_small_batch_end;
        if !is_due || self.mean_bytes.max(bytes) >= SMALL_BATCH_BYTES {
            return Ok(());
        }
        let count = usize::try_from(file_bytes - self.written)
            .map_or(STEP_BYTES, |left| left.min(STEP_BYTES));
        file.write_durable_at(&PageBuffer::zeroed(count), self.written)?;
        self.written += count as u64;
        Ok(())
    }
}
