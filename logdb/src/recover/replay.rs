//! The replay of one *segment* (log file) at startup, which adds its contents to a [`Scan`]: the state that recovery rebuilds.
//!
//! A segment holds *batches*. Each batch is one write, with a header and a sequence number. The replay reads either these batches
//! (`scan_segment`), or the segment's *index file*, which is a summary of them (`apply_index_file`).
//!
//! A replay stops where the valid batches end. That place is either a *torn tail*, which is a write that a crash has interrupted, or
//! corruption.
//!
//! # Torn tail or corruption
//!
//! - Batch sequence numbers have no gaps. The first invalid batch ends its segment, and the next segment must continue with
//!   exactly the next sequence number.
//! - Each header records the newest batch that was synced before it. An invalid batch is **corruption** if a later header shows that
//!   it was synced. Recovery then reports its location, fails, and changes nothing in the directory. A flipped bit therefore never
//!   silently shortens the log (FAST'18, "Protocol-Aware Recovery").
//! - An invalid batch without such a later header is a **torn tail**. It may also be damage, so [`cut`](super::cut) reports it.
//! - The last batch has no later header, so its corruption would look like a torn tail. The log therefore appends an empty batch
//!   after one idle second, and at a clean shutdown. That batch's header proves that the previous batch was synced.
//! - A clean shutdown is recorded in the index file of the last used segment. The log then ends with the last batch that this file
//!   lists. Any bytes in later, preallocated segments were never part of the log.
//!
//! # Repairs
//!
//! After corruption, an operator can run a *repair*, which records its results in `scan.repairs`. Each later replay skips the corrupt
//! regions. It also *quarantines* the affected groups, that is, it discards their entries. A repair's quarantines take effect after the
//! batch `repair.through`, which was the log's last batch at the time of the repair.

use super::Scanner;
use super::scan::{
    IndexedSegment, Scan, apply_batch, apply_quarantines, apply_region, new_segment,
};
use crate::error::Error;
use crate::format::Damage;
use crate::index_file::{Ending, Stored};
use crate::segment::{Segment, SegmentId};
use crate::segment_reader::SegmentReader;

/// The position at which the valid batches scanned so far end, and the reason why they end there.
pub(super) struct End {
    segment: SegmentId,
    pub(super) offset: u64,
    /// The reason. Despite its type, it may be harmless, such as a full segment. It is reported only if the log should have continued.
    damage: Damage,
}

impl Scanner<'_> {
    /// Applies the batches of an index file to `scan`, and returns where they end.
    pub(super) fn apply_index_file(
        &self,
        scan: &mut Scan,
        id: SegmentId,
        stored: Stored,
    ) -> Result<End, Error> {
        let file = self.disk.open(&id.file_name());
        let file = file.map_err(Error::io("opening a segment"))?;
        let bytes = file.len().map_err(Error::io("reading a segment"))?;
        if bytes != stored.file_bytes {
            return Err(Error::WrongLength {
                segment: id,
                bytes,
                expected: Some(stored.file_bytes),
            });
        }
        let first = stored.index_file.first_sequence();
        scan.table.push(Segment::new(id, file, bytes, first));
        for batch in &stored.batches {
            apply_batch(scan, batch);
        }
        scan.is_clean_shutdown = stored.ending == Ending::Closed;
        let offset = stored.index_file.end();
        scan.begin_segment(IndexedSegment {
            segment: id,
            index_file: stored.index_file,
            is_on_disk: true,
        });
        Ok(End {
            segment: id,
            offset,
            damage: Damage::new("the segment ends"),
        })
    }

    /// Applies a segment's batches to `scan`, and returns where the log ends so far. `before` is where it ended before this
    /// segment, or `None` for the first segment.
    ///
    /// The scan stops where the next batch is missing or invalid. That is corruption if a later header shows that it was synced.
    pub(super) fn scan_segment(
        scan: &mut Scan,
        reader: &SegmentReader,
        before: Option<End>,
    ) -> Result<End, Error> {
        let id = reader.generation.segment;
        let mut offset = 0;
        let damage = loop {
            if offset >= reader.len() {
                break Damage::new("the segment is full");
            }
            let found = match reader.find_at(offset, &scan.repairs) {
                Ok(found) => found,
                Err(damage) => break damage,
            };
            let is_first = before.is_none() && offset == 0;
            if !is_next(scan, found.first_sequence(), is_first) {
                break Damage::new("batch out of sequence");
            }
            if offset == 0 && !scan.empty.is_empty() {
                // An empty segment precedes this one, so the log has a gap.
                return Err(corrupt(before.expect("there are segments before")));
            }
            if is_first {
                let first = found.first_sequence();
                let list = scan.repairs.list.iter();
                // A repair from before the log's first remaining batch counts as applied already. Its segments were freed, and newer
                // batches supersede it.
                scan.repairs_applied = list.take_while(|repair| repair.through < first).count();
            }
            offset = apply_region(scan, reader, &found, offset);
            apply_quarantines(scan);
        };
        // The next batch is missing or invalid. If a header in the rest of the segment proves that it was synced, the log is corrupt.
        let here = End {
            segment: id,
            offset,
            damage,
        };
        let is_proven_durable = reader.proves_durable(scan.last_sequence + 1, offset);
        reader.check_read()?;
        let is_segment_empty = offset == 0;
        // If this segment has no valid batch, the log still ends in an earlier one, where the missing batch may belong.
        let earlier_end = if is_segment_empty { before } else { None };
        if is_proven_durable {
            return Err(corrupt(earlier_end.unwrap_or(here)));
        }
        if let Some(earlier_end) = earlier_end {
            scan.empty.push(id);
            return Ok(earlier_end);
        }
        if is_segment_empty {
            // The first segment has no batch. A new log starts like this, and its first batch will have the number 1.
            scan.table.push(new_segment(reader, 1));
        }
        Ok(here)
    }
}

pub(super) fn corrupt(end: End) -> Error {
    Error::Corrupt {
        segment: end.segment,
        offset: end.offset,
        groups: end.damage.groups,
    }
}

/// Returns whether `sequence` continues the log. The first batch may have any number, because earlier ones were recycled.
pub(super) fn is_next(scan: &Scan, sequence: u64, is_first: bool) -> bool {
    is_first || sequence == scan.last_sequence + 1
}
