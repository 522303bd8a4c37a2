//! The *tail* of a log: the bytes behind its last valid batch, in the active segment and in the later ones.
//!
//! A segment file holds only zeroes when the log begins to use it. Any other byte in the tail is thus left from a batch that was
//! written: either a crash has torn that batch, or it was durable and is damaged.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::scan::Scan;
use super::to_usize;
use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::format::PAGE_BYTES;
use crate::segment::SegmentId;

/// The bytes that are read or written at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// The part of the tail that lies in one segment.
pub(super) struct Part {
    pub(super) segment: SegmentId,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) file_bytes: u64,
    /// The offsets from the start of the part to the end of its last page with a byte other than zero. Empty without such a page.
    pub(super) used: Range<u64>,
}

/// Reads the tail of a scanned log that has a segment. The first part is that of the active segment.
pub(super) fn read(scan: &Scan, disk: &dyn Disk) -> Result<Vec<Part>, Error> {
    let active = scan.table.active();
    let later = scan.empty.iter().map(|id| (*id, 0));
    let starts = std::iter::once((active.id, active.end)).chain(later);
    let parts = starts.map(|(segment, start)| Part::read(disk, segment, start));
    let parts: io::Result<_> = parts.collect();
    parts.map_err(Error::io("reading the end of the log"))
}

impl Part {
    fn read(disk: &dyn Disk, segment: SegmentId, start: u64) -> io::Result<Self> {
        let file = disk.open(&segment.file_name())?;
        let file_bytes = file.len()?;
        let mut end = start;
        for_each_chunk(&*file, start..file_bytes, |at, chunk| {
            let page_bytes = to_usize(PAGE_BYTES);
            if let Some(page) = chunk.chunks(page_bytes).rposition(|page| !is_zero(page)) {
                end = file_bytes.min(at + (page as u64 + 1) * PAGE_BYTES);
            }
            Ok(())
        })?;
        Ok(Self {
            segment,
            file,
            file_bytes,
            used: start..end,
        })
    }

    /// Durably overwrites the used bytes with zeroes.
    pub(super) fn erase(&self) -> Result<(), Error> {
        if self.used.is_empty() {
            return Ok(());
        }
        let written = for_each_chunk(&*self.file, self.used.clone(), |at, chunk| {
            if chunk.chunks(to_usize(PAGE_BYTES)).all(is_zero) {
                return Ok(()); // a write to space that is only reserved could fail on a full disk
            }
            self.file.write_all_at(&vec![0; chunk.len()], at)
        });
        let synced = written.and_then(|()| self.file.sync_data());
        synced.map_err(Error::io("clearing the end of the log"))
    }
}

/// Reads a range of a file, and passes each chunk with its offset to `visit`.
pub(super) fn for_each_chunk(
    file: &dyn DiskFile,
    range: Range<u64>,
    mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; to_usize(CHUNK_BYTES.min(range.end.saturating_sub(range.start)))];
    for at in range.clone().step_by(to_usize(CHUNK_BYTES)) {
        let chunk = &mut buffer[..to_usize(CHUNK_BYTES.min(range.end - at))];
        file.read_exact_at(chunk, at)?;
        visit(at, chunk)?;
    }
    Ok(())
}

/// Returns whether these bytes, at most a page, are all zero.
fn is_zero(page: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    *page == ZEROES[..page.len()]
}
