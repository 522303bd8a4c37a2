//! Writes zeroes ahead of the log's end, which makes small batches faster in a newly allocated segment.
//!
//! A new segment is only allocated. The first durable write to such space also commits the file system's journal, which about
//! doubles the time of a small batch. One write of zeroes pays for that commit in place of many batches. A large
//! batch loses less to the commit than its zeroes would cost, and gets none.
//!
//! The writer puts the zeroes after the last batch, durably and between two batches. No zero can therefore overwrite a batch,
//! whatever the file system reports as written. Recovery treats an interrupted write of zeroes as a torn tail.

use std::io;

use crate::buffer::PageBuffer;
use crate::disk::DiskFile;
use crate::format::PAGE_BYTES;

/// Zeroes are written only while the mean batch is smaller than this. `docs/benchmarks/log.md` has the measurement.
const SMALL_BATCH_BYTES: u64 = 32 << 10;
/// The size of one write of zeroes. The next batch waits for it, so a larger size raises the p99 latency of single puts.
const STEP_BYTES: usize = 128 << 10;
/// The mean covers about this many batches.
const MEAN_BATCHES: u64 = 16;

/// Tracks how much of the active segment's file has been written, and the mean size of recent batches.
#[derive(Debug, Default)]
pub(crate) struct Zeroing {
    /// The file has been written up to here, in this use or an earlier one.
    written: u64,
    mean_bytes: u64,
}

impl Zeroing {
    /// Switches to a new segment. `written` is its [`DiskFile::written_bytes`].
    pub(crate) fn on_segment(&mut self, written: u64) {
        self.written = written.next_multiple_of(PAGE_BYTES);
    }

    /// Writes zeroes after a durable batch, if the next batches will gain from them.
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
        let is_due = self.written < file_bytes.min(end + SMALL_BATCH_BYTES);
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
