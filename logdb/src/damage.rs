//! Finds all corrupt regions of a write-ahead log.
//!
//! The log is a sequence of *segment* files, which hold *batches* with consecutive sequence numbers. A batch has a header, *items*
//! that describe its changes to groups, and *blocks* of Raft entries. A *walk* reads the segments in order. After each corrupt region,
//! it resumes at the next valid header. `Walk::new` first collects all valid headers, and `Walk::run` then examines one batch or
//! corrupt region in each `step`. The module [`loss`] determines how far a corrupt region extends.
//!
//! The result is the input of a *repair*, which an operator runs. A repair records each region as a *hole*, a part of the log that
//! recovery skips from then on ([`crate::repair_file`]).
//!
//! ```text
//! segment 5  | batch 7 | batch 8: corrupt header | batch 9: corrupt block | batch 10 | zeros
//!                        ▲ all bytes up to the     ▲ only that block
//!                          next header are lost      is lost
//! segment 6  | corrupt bytes | batch 12 | torn batch
//!              ▲ the sequence numbers show that only batch 11 is lost
//! ```
//! A header has its own checksum, seeded with the segment's id and the log's [secret](crate::seeds). The walk therefore takes
//! each valid header for the start of a batch.
//!
//! A crash may leave the last batch *torn* (partly written), which is not corruption. The header field `synced_through` tells the two
//! cases apart: it names the newest batch that was durable when the header was written. For example, if its highest value in any header
//! is 12, an unreadable batch 11 is corrupt, but an unreadable batch 13 is just the end of the log.

mod loss;

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::types::GroupId;

use crate::error::Error;
use crate::format::{Batch, Damage, Header, Item};
use crate::recover::Scanner;
use crate::repair_file::{Hole, Loss, Repairs};
use crate::segment::SegmentId;
use crate::segment_reader::{Region, SegmentReader};

/// A corrupt region that no earlier repair covers.
pub(crate) struct DamagedRegion {
    /// The region's location, and the data that is lost in it.
    pub(crate) hole: Hole,
    /// The reason why the bytes are not a valid batch.
    pub(crate) damage: Damage,
}

/// The last readable batches that appended to or removed one group. A repair compares their sequence numbers with those of the lost
/// batches, to decide whether the loss can still affect that group.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Evidence {
    /// The sequence number of the last batch that appended to the group, or 0 if there is none.
    pub(crate) appended_in: u64,
    /// The sequence number of the last batch that removed the group, or 0 if there is none.
    pub(crate) removed_in: u64,
}

/// The location of a block of entries in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockLocation {
    /// The sequence number of the batch.
    pub(crate) sequence: u64,
    /// The offset from the start of the batch.
    pub(crate) offset: u32,
}

/// A valid header and its location.
#[derive(Clone, Copy)]
struct FoundHeader {
    segment: SegmentId,
    offset: u64,
    header: Header,
}

/// The state of a walk over all segments.
pub(crate) struct Walk<'a> {
    scanner: &'a Scanner<'a>,
    /// The earlier repairs, whose holes the walk skips.
    earlier_repairs: &'a Repairs,
    /// The segments that the log still needs, in order.
    segment_ids: Vec<SegmentId>,
    /// All valid headers, in log order.
    headers: Vec<FoundHeader>,
    /// All batches up to this sequence number are known to have been durable.
    durable_through: u64,
    /// The sequence number of the last batch that the walk has passed, whether intact or lost. `None` before the first batch.
    last_sequence: Option<u64>,
    findings: Findings,
}

/// The result of a walk.
#[derive(Default)]
pub(crate) struct Findings {
    /// The oldest segment that the log still needs.
    pub(crate) oldest: SegmentId,
    /// The sequence number of the last batch, or 0 if there is none.
    pub(crate) last_sequence: u64,
    /// The corrupt regions, in log order.
    pub(crate) regions: Vec<DamagedRegion>,
    pub(crate) evidence: BTreeMap<GroupId, Evidence>,
    /// The corrupt blocks in batches that are otherwise valid.
    pub(crate) corrupt_blocks: BTreeSet<BlockLocation>,
}

impl Findings {
    /// Records the groups that a readable batch appends to or removes. Each of `batch.records` is an item with its group.
    fn add_evidence(&mut self, batch: &Batch) {
        let sequence = batch.header.sequence;
        for record in &batch.records {
            let evidence = self.evidence.entry(record.group).or_default();
            match record.item {
                Item::Append(_) => evidence.appended_in = sequence,
                Item::Remove => evidence.removed_in = sequence,
                Item::Meta(_)
                | Item::CompactTo { .. }
                | Item::TruncateFrom(_)
                | Item::HardState(_)
                | Item::Checkpoint(_)
                | Item::Moved(_)
                | Item::Forgotten
                | Item::Node(_) => {}
            }
        }
    }
}

impl<'a> Walk<'a> {
    /// Prepares a walk: finds all valid headers, and derives from them the needed segments and the batches that were durable.
    /// Fails if a needed segment is missing.
    pub(crate) fn new(
        scanner: &'a Scanner<'a>,
        earlier_repairs: &'a Repairs,
    ) -> Result<Self, Error> {
        let stored_ids = scanner.segment_ids()?;
        let mut headers = Vec::new();
        for &id in &stored_ids {
            let reader = scanner.load(id)?;
            headers.append(&mut headers_of(&reader));
            reader.check_read()?;
        }
        // Each header names the oldest segment that the log needed when the batch was written.
        let oldest_by_header = headers.iter().map(|found| found.header.oldest);
        let oldest = oldest_by_header
            .max()
            .unwrap_or_default()
            .max(earlier_repairs.oldest());
        let segment_ids: Vec<_> = stored_ids.into_iter().filter(|id| *id >= oldest).collect();
        // Segment ids are consecutive, and start at 1.
        for (id, expected) in segment_ids.iter().zip(oldest.0.max(1)..) {
            if id.0 != expected && !headers.is_empty() {
                let segment = SegmentId(expected);
                return Err(Error::MissingSegment { segment });
            }
        }
        // Two sources show which batches were durable: the headers, and the latest repair. `through()` is the log's last batch at the
        // time of that repair.
        let synced_sequences = headers.iter().map(|found| found.header.synced_through);
        let durable_through = synced_sequences
            .max()
            .unwrap_or(0)
            .max(earlier_repairs.through());
        headers.retain(|found| found.segment >= oldest);
        Ok(Self {
            scanner,
            earlier_repairs,
            segment_ids,
            headers,
            durable_through,
            last_sequence: None,
            findings: Findings {
                oldest,
                ..Findings::default()
            },
        })
    }

    /// Walks over all needed segments, and returns the findings.
    pub(crate) fn run(mut self) -> Result<Findings, Error> {
        for id in self.segment_ids.clone() {
            let reader = self.scanner.load(id)?;
            let mut offset = 0;
            while offset < reader.len() {
                let next_offset = self.step(&reader, offset);
                reader.check_read()?; // an I/O error takes precedence, because it makes intact bytes look corrupt
                let Some(next_offset) = next_offset? else {
                    break;
                };
                offset = next_offset;
            }
        }
        self.findings.last_sequence = self.last_sequence.unwrap_or_default();
        Ok(self.findings)
    }

    /// Examines the batch or corrupt region at `offset`. Returns the next offset, or `None` if the segment ends here.
    fn step(&mut self, reader: &SegmentReader, offset: u64) -> Result<Option<u64>, Error> {
        let region = reader.find_at(offset, self.earlier_repairs);
        let is_expected = |sequence| self.last_sequence.is_none_or(|last| sequence == last + 1);
        let damage = match region {
            Ok(Region::Batch(batch)) if is_expected(batch.header.sequence) => {
                self.findings.add_evidence(&batch);
                self.last_sequence = Some(batch.header.sequence);
                return Ok(Some(offset + batch.header.padded_bytes()));
            }
            // A hole of an earlier repair. It held the batches `first..next`, and ends at offset `end`.
            Ok(Region::Hole { first, next, end }) if is_expected(first) => {
                self.last_sequence = Some(next - 1);
                return Ok(Some(end));
            }
            Ok(_) => Damage::new("batches before this one are missing"),
            Err(damage) => damage,
        };
        self.skip_damage(reader, offset, damage)
    }

    /// Records the corrupt region at `offset`, where the expected batch could not be read because of `damage`. Returns the offset
    /// after that region, or `None` if the segment or the log just ends here.
    fn skip_damage(
        &mut self,
        reader: &SegmentReader,
        offset: u64,
        damage: Damage,
    ) -> Result<Option<u64>, Error> {
        let segment = reader.generation.segment;
        // The search for the next valid header skips the headers of batches that the walk has passed.
        let here = (segment, offset);
        let expected_sequence = self.last_sequence.map(|last| last + 1);
        let next_header = self.headers.iter().find(|found| {
            (found.segment, found.offset) >= here
                && Some(found.header.sequence) >= expected_sequence
        });
        let next_header = next_header.copied();
        // The first lost batch is normally `expected_sequence`. That value is unknown at the start of the log, so the number is then
        // derived from the next valid header. For example, if that header belongs to batch 8:
        // - The header is at `offset`: batch 8 itself is corrupt.
        // - The header comes later: the corrupt bytes before it count as batch 7.
        let first_lost = expected_sequence.or_else(|| {
            let found = next_header?;
            let is_here = (found.segment, found.offset) == here;
            Some(found.header.sequence - u64::from(!is_here))
        });
        if first_lost.is_none_or(|first| first > self.durable_through) {
            return Ok(None); // no batch from here on is known to have been durable, so this is the end of the log, perhaps torn
        }
        let Some((loss, end_offset)) = self.determine_loss(reader, offset, &damage, next_header)?
        else {
            return Ok(None);
        };
        self.last_sequence = match (&loss, next_header) {
            (Loss::Bytes { next_sequence, .. }, _) => Some(next_sequence - 1),
            // Only blocks are lost, so `next_header` is the header of the batch at `offset`.
            (Loss::Blocks { offsets }, Some(found)) => {
                let sequence = found.header.sequence;
                let blocks = offsets
                    .iter()
                    .map(|&offset| BlockLocation { sequence, offset });
                self.findings.corrupt_blocks.extend(blocks);
                Some(sequence)
            }
            (Loss::Blocks { .. }, None) => self.last_sequence,
        };
        let hole = Hole {
            segment: segment.0,
            offset,
            loss,
        };
        self.findings.regions.push(DamagedRegion { hole, damage });
        Ok(Some(end_offset))
    }
}

fn headers_of(reader: &SegmentReader) -> Vec<FoundHeader> {
    let segment = reader.generation.segment;
    let headers = reader.headers();
    let found = headers.map(|(offset, header)| FoundHeader {
        segment,
        offset,
        header,
    });
    found.collect()
}
