//! The extent of one corrupt region: the bytes that it covers, and the batches or blocks of entries that are lost with them.
//!
//! The log is a sequence of *segment* files, which hold *batches*. A batch has a header, *items* that describe its changes to groups, and
//! *blocks* of entries. A `Walk` reads all batches in order to prepare an operator's *repair*, and calls `determine_loss` where it cannot
//! read one.
//!
//! Batches have consecutive sequence numbers, and the walk takes each valid header for the start of a batch. The next valid header
//! therefore shows both where the region ends and how many batches it held.

use super::{FoundHeader, Walk};
use crate::error::Error;
use crate::format::Damage;
use crate::repair_file::Loss;
use crate::segment_reader::SegmentReader;

impl Walk<'_> {
    /// Returns the loss that starts at `offset`, and the offset at which it ends. Returns `None` if nothing is lost
    /// here and the log continues in the next segment. `damage` says why the expected batch could not be read at `offset`.
    ///
    /// The loss depends on the position of `next_header`, the next valid header:
    ///
    /// | Position | Loss |
    /// |---|---|
    /// | There is none | The rest of this segment |
    /// | Later in this segment | The bytes up to that header |
    /// | At `offset` | That header's batch, or only its corrupt blocks |
    /// | In a later segment | The rest of this segment, if it held missing batches or `offset` is 0. Otherwise nothing |
    pub(super) fn determine_loss(
        &self,
        reader: &SegmentReader,
        offset: u64,
        damage: &Damage,
        next_header: Option<FoundHeader>,
    ) -> Result<Option<(Loss, u64)>, Error> {
        let segment = reader.generation.segment;
        let length = reader.len();
        let Some(FoundHeader {
            segment: header_segment,
            offset: header_offset,
            header,
        }) = next_header
        else {
            // No valid header follows, so no header shows how many batches are lost. The record of an earlier repair shows instead that the
            // batches up to `durable_through` were durable. The lost batches are those after `last_sequence`, the last one that the walk
            // has passed, up to `durable_through`.
            let first_sequence = self.last_sequence.map_or(1, |last| last + 1);
            let loss = Loss::Bytes {
                end: length,
                first_sequence,
                next_sequence: self.durable_through + 1,
            };
            return Ok(Some((loss, length)));
        };
        // `first_sequence` is the number of the batch that should start at `offset`. At the start of the log, no earlier batch determines
        // that number, so the number in `header` is used.
        let first_sequence = self.last_sequence.map_or(header.sequence, |last| last + 1);
        let is_in_sequence = header.sequence == first_sequence;
        // The result if all bytes up to offset `end` are lost, and with them the batches `first_sequence..next_sequence`.
        let lost_bytes = |end, next_sequence| {
            let loss = Loss::Bytes {
                end,
                first_sequence,
                next_sequence,
            };
            Ok(Some((loss, end)))
        };
        if header_segment == segment {
            if header_offset != offset {
                // All bytes up to the next valid header are lost.
                return lost_bytes(header_offset, header.sequence);
            }
            if !is_in_sequence {
                // The header skips sequence numbers, but no corrupt bytes precede it that could have held those batches.
                return Err(Error::Corrupt {
                    segment,
                    offset,
                    groups: damage.groups.clone(),
                });
            }
            let batch_end = (offset + header.padded_bytes()).min(length);
            if damage.blocks.is_empty() {
                // The header is valid and no block is reported as corrupt, so the items are corrupt. The whole batch is lost.
                return lost_bytes(batch_end, first_sequence + 1);
            }
            // Only some blocks of entries in this batch are lost, including those that an earlier repair has recorded.
            let mut offsets = damage.blocks.clone();
            if let Some(Loss::Blocks {
                offsets: known_offsets,
            }) = self.earlier_repairs.loss_at(segment, offset)
            {
                offsets.extend(known_offsets);
            }
            return Ok(Some((Loss::Blocks { offsets }, batch_end)));
        }
        // The next valid header is in a later segment. Suppose that the walk has passed batch 10:
        // 1. The next segment starts with batch 11. No batch is missing.
        // 2. The next segment starts with batch 13. Batches 11 and 12 can only have been in the rest of this segment.
        // 3. The next segment starts with no valid header. Any missing batches count towards that segment's loss, not this one's.
        let header_starts_next_segment = header_segment == segment.next() && header_offset == 0;
        let were_missing_batches_here = header_starts_next_segment && !is_in_sequence;
        if offset > 0 && !were_missing_batches_here {
            return Ok(None); // case 1 or 3: this segment's last batch ends at `offset`
        }
        // The rest of this segment is lost:
        // - In case 2, the loss includes the missing batches.
        // - In cases 1 and 3, `offset` is 0, so the whole segment is unreadable. The loss includes its bytes, but no batch.
        let next_sequence = if header_starts_next_segment {
            header.sequence
        } else {
            first_sequence
        };
        lost_bytes(length, next_sequence)
    }
}
