//! Recovery: reads the log at startup and rebuilds its in-memory [`Index`]. It distinguishes a write that a crash has interrupted (a
//! *torn tail*) from corruption.
//!
//! The log is a series of *segment* files, which all Raft groups of a node share. A segment holds *batches*. Each batch is one write,
//! with a sequence number, a header, and *items* that each change one group. The newest segment in use is the *active* one.
//!
//! ```text
//! | segment 5: batch … batch | segment 6: batch, batch, torn batch | segment 7: preallocated, empty |
//! ```
//! Here the first batch of segment 6 has the next sequence number after the last batch of segment 5, so nothing is missing. The last
//! batch of segment 6 is torn, and is discarded. Segment 6 is the active one.
//!
//! After corruption, an operator can run a *repair* ([`crate::repair_file`]). It records the corrupt regions as *holes*, which
//! recovery skips. It also *quarantines* the affected groups, which discards their entries so that they get them from their peers.
//!
//! # Steps of `Scanner::scan`
//!
//! 1. It finds the oldest segment that the log still needs. Each header names that segment, and the last batch has the current value.
//! 2. It reads that segment and the later ones, and applies their batches to the in-memory index. A segment may have an *index file*,
//!    a summary of its batches on disk, which is then read instead of the segment.
//! 3. It decides whether the place where the valid batches end is a torn tail or corruption.
//!
//! # Torn tail or corruption
//!
//! - Batch sequence numbers have no gaps. The first invalid batch ends its segment, and the next segment must continue with
//!   exactly the next sequence number.
//! - Each header records the newest batch that was synced before it. An invalid batch is **corruption** if a later header shows that
//!   it was synced. Recovery then reports its location, fails, and changes nothing in the directory. A flipped bit therefore never
//!   silently shortens the log (FAST'18, "Protocol-Aware Recovery").
//! - An invalid batch without such a later header is a **torn tail**.
//! - The last batch has no later header, so its corruption would look like a torn tail. The log therefore appends an empty batch
//!   after one idle second, and at a clean shutdown. That batch's header proves that the previous batch was synced.
//! - A clean shutdown is recorded in the active segment's index file. The log then ends with the last batch that this file lists. Any
//!   bytes in later, preallocated segments were never part of the log.

use std::sync::Arc;

use multiraft_engine::types::GroupId;

use crate::disk::{Access, Disk, DiskFile};
use crate::error::Error;
use crate::format::{Batch, Damage, Generation, Header, PAGE_BYTES};
use crate::index::Index;
use crate::index_file::{Ending, IndexFile, Stored};
use crate::repair_file::Repairs;
use crate::segment::{Segment, SegmentId, SegmentTable};
use crate::segment_reader::{Region, SegmentReader};

/// The result of scanning a log directory.
pub(crate) struct Scan {
    /// The state of each group, and the locations of its entries.
    pub(crate) index: Index,
    /// The segments in use, the active one last; empty in a new directory.
    pub(crate) table: SegmentTable,
    /// The sequence number of the last batch scanned so far, or 0 if there is none.
    pub(crate) last_sequence: u64,
    /// The oldest segment that the log still needs.
    pub(crate) oldest: SegmentId,
    /// Whether the last batch has items. No later header proves that it is durable, so an empty batch must follow it.
    pub(crate) is_tail_unproven: bool,
    /// Segments before `oldest`, which the log no longer needs.
    pub(crate) dead: Vec<SegmentId>,
    /// Segments after the active one, all empty.
    pub(crate) empty: Vec<SegmentId>,
    /// The earlier repairs. The scan has applied the first `repairs_applied` of them.
    pub(crate) repairs: Repairs,
    repairs_applied: usize,
    /// Whether the log was shut down cleanly, so that its tail cannot be torn.
    pub(crate) is_clean_shutdown: bool,
    /// The segments in use with their index files, oldest first. The list is empty if the log has repairs.
    pub(crate) indexed_segments: Vec<IndexedSegment>,
    /// Whether the scan builds an index file for each segment that it has to read.
    builds_index_files: bool,
}

/// A segment in use, and the contents of its index file.
pub(crate) struct IndexedSegment {
    pub(crate) segment: SegmentId,
    pub(crate) index_file: IndexFile,
    /// True if the index file was found on disk, so that the segment itself was not read. False if the scan has rebuilt it in memory.
    pub(crate) is_on_disk: bool,
}

/// The maximum number of rebuilt index files that are kept in memory until they are written. Older segments get no index file, so
/// the next start scans them again.
const MAX_UNWRITTEN_INDEX_FILES: usize = 8;

impl Scan {
    /// Adds the next segment to `indexed_segments`. To save memory, it empties the index files that will not be written.
    fn begin_segment(&mut self, next: IndexedSegment) {
        let segments = &mut self.indexed_segments;
        // An index file that is already on disk need not be written again.
        if let Some(previous) = segments.last_mut()
            && previous.is_on_disk
        {
            previous.index_file = IndexFile::default();
        }
        if let Some(too_old) = segments.len().checked_sub(MAX_UNWRITTEN_INDEX_FILES) {
            segments[too_old].index_file = IndexFile::default();
        }
        segments.push(next);
    }
}

/// Reads the segments of a log, without changing them.
pub(crate) struct Scanner<'a> {
    pub(crate) disk: &'a dyn Disk,
    /// The random id of the log's directory, which seeds the checksums together with the segment's id.
    pub(crate) incarnation: u64,
    pub(crate) access: Access,
    /// Whether index files are read instead of their segments. Tools that verify every byte ignore them.
    pub(crate) index_files: IndexFileUse,
}

/// Whether a [`Scanner`] reads index files instead of their segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IndexFileUse {
    Used,
    Ignored,
}

/// The position at which the valid batches scanned so far end, and the reason why they end there.
struct End {
    segment: SegmentId,
    offset: u64,
    /// The reason, which may be harmless, such as a full segment. It is reported only if the log should have continued.
    damage: Damage,
}

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).expect("it is within a file that is in memory")
}

impl Scanner<'_> {
    /// Returns the ids of all segment files, in order.
    pub(crate) fn segment_ids(&self) -> Result<Vec<SegmentId>, Error> {
        let names = self.disk.list().map_err(Error::io("listing segments"))?;
        let ids = names.iter().filter_map(|n| SegmentId::from_file_name(n));
        let mut ids: Vec<_> = ids.collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Opens a segment for reading. With write access, it first syncs the file and drops it from the page cache.
    ///
    /// The previous process may have died between a write and its sync, or after a failed sync. Recovery must not rely on a batch that
    /// is only in the page cache, because a power failure would lose it.
    pub(crate) fn load(&self, id: SegmentId) -> Result<SegmentReader, Error> {
        let file = self.disk.open(&id.file_name());
        let file = file.map_err(Error::io("opening a segment"))?;
        if self.access == Access::ReadWrite {
            file.sync_data().map_err(Error::io("syncing a segment"))?;
            file.drop_cache().map_err(Error::io("reading a segment"))?;
        }
        let generation = self.generation(id);
        let reader =
            SegmentReader::new(file, generation).map_err(Error::io("reading a segment"))?;
        reader.check_length()?;
        Ok(reader)
    }

    /// Returns whether the segment starts with a valid header. Reads only one page.
    fn begins_with_header(&self, id: SegmentId) -> Result<bool, Error> {
        self.has_header_at(id, 0)
    }

    fn has_header_at(&self, id: SegmentId, offset: u64) -> Result<bool, Error> {
        let mut page = vec![0; to_usize(PAGE_BYTES)];
        let read = self.disk.open(&id.file_name()).and_then(|file| {
            let page_exists = file.len()? >= offset + PAGE_BYTES;
            if page_exists {
                file.read_exact_at(&mut page, offset)?;
            }
            Ok(page_exists)
        });
        let page_exists = read.map_err(Error::io("reading a segment"))?;
        Ok(page_exists && Header::decode(&page, self.generation(id)).is_some())
    }

    /// Scans the whole log. Fails on corruption that no repair covers, and on a gap in a group's entries.
    pub(crate) fn scan(&self) -> Result<Scan, Error> {
        let scan = self.scan_with(Repairs::load(self.disk, self.incarnation)?)?;
        let gap = scan.index.check_gapless();
        gap.map_err(|(group, index)| Error::Gap { group, index })?;
        Ok(scan)
    }

    /// Scans the whole log with the given repairs. Does not check for gaps in a group's entries.
    pub(crate) fn scan_with(&self, repairs: Repairs) -> Result<Scan, Error> {
        let ids = self.segment_ids()?;
        // Step 1.
        // `recorded_oldest` is the oldest needed segment, or `None` if the log has no batch and no repair. `last_reader` has the last
        // batch's segment open, so that the loop below need not open it again.
        let (mut recorded_oldest, mut last_reader) = self.oldest_from_last_batch(&ids, &repairs)?;
        if !ids.is_empty() && !ids.contains(&recorded_oldest.unwrap_or(SegmentId(1))) {
            // The oldest needed segment seems to be missing, but corruption may hide a newer header that no longer needs it. All
            // headers are therefore searched. Otherwise:
            // 1. A page of the active segment becomes corrupt, so the batch before that page seems to be the last one.
            // 2. That batch names segment 3 as the oldest needed one, but the log has freed segment 3 since.
            // 3. The error asks the operator to restore segment 3, and does not mention the corruption.
            recorded_oldest = recorded_oldest.max(self.oldest_from_all_headers(&ids)?);
            last_reader = None;
        }
        let builds_index_files = self.index_files == IndexFileUse::Used && repairs.list.is_empty();
        let mut scan = Scan {
            builds_index_files,
            index: Index::default(),
            table: SegmentTable::default(),
            last_sequence: 0,
            oldest: recorded_oldest.unwrap_or(SegmentId(1)),
            is_tail_unproven: false,
            dead: Vec::new(),
            empty: Vec::new(),
            repairs,
            repairs_applied: 0,
            is_clean_shutdown: false,
            indexed_segments: Vec::new(),
        };
        // Steps 2 and 3, for one segment after another.
        let mut end: Option<End> = None;
        let mut expected_id = scan.oldest;
        for id in ids {
            if id < scan.oldest {
                scan.dead.push(id);
                continue;
            }
            if id != expected_id {
                return Err(Error::MissingSegment {
                    segment: expected_id,
                });
            }
            expected_id = id.next();
            // An earlier segment's index file has recorded a clean shutdown, so this segment should be unused.
            if scan.is_clean_shutdown {
                if !self.begins_with_header(id)? {
                    scan.empty.push(id);
                    continue;
                }
                scan.is_clean_shutdown = false; // the log has continued after that shutdown
            }
            let is_first = end.is_none();
            // The index file replaces the segment only if all of these hold:
            // - No empty segment precedes this one.
            // - The file's first batch continues the log.
            // - The segment has no batch after those that the file lists.
            if let Some(stored) = self.load_index_file(id, &scan.repairs)
                && scan.empty.is_empty()
                && is_next(&scan, stored.index_file.first_sequence(), is_first)
                && !self.has_header_at(id, stored.index_file.end())?
            {
                end = Some(self.apply_index_file(&mut scan, id, stored)?);
                continue;
            }
            let reader = last_reader.take_if(|reader| reader.generation.segment == id);
            let reader = reader.map_or_else(|| self.load(id), Ok)?;
            let new_end = self.scan_segment(&mut scan, &reader, end)?;
            if is_first && new_end.offset == 0 && recorded_oldest.is_some() {
                return Err(corrupt(new_end)); // the oldest needed segment has no valid batch
            }
            end = Some(new_end);
        }
        let has_found_no_segment = expected_id == scan.oldest;
        if recorded_oldest.is_some() && has_found_no_segment {
            return Err(Error::MissingSegment {
                segment: expected_id,
            });
        }
        // Each repair records in `through` the sequence number of the batch with which the log ended at that time.
        let last_sequence_at_last_repair = scan.repairs.through();
        if scan.last_sequence < last_sequence_at_last_repair
            && let Some(end) = end
        {
            return Err(corrupt(end)); // the log was longer at its last repair
        }
        if !scan.repairs.list.is_empty() {
            scan.indexed_segments.clear();
        }
        Ok(scan)
    }

    /// Reads a segment's index file, unless index files are ignored or the log has repairs.
    fn load_index_file(&self, id: SegmentId, repairs: &Repairs) -> Option<Stored> {
        let is_used = self.index_files == IndexFileUse::Used && repairs.list.is_empty();
        is_used.then(|| IndexFile::load(self.disk, self.generation(id)))?
    }

    /// Returns the checksum seed for a segment.
    fn generation(&self, segment: SegmentId) -> Generation {
        Generation {
            incarnation: self.incarnation,
            segment,
        }
    }

    /// Applies the batches of an index file to `scan`, and returns where they end.
    fn apply_index_file(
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

    /// Returns the oldest needed segment according to the log's last batch, or `None` if it has no batch. Also returns the reader
    /// of that batch's segment, if the segment had to be read.
    fn oldest_from_last_batch(
        &self,
        ids: &[SegmentId],
        repairs: &Repairs,
    ) -> Result<(Option<SegmentId>, Option<SegmentReader>), Error> {
        for id in ids.iter().rev() {
            if let Some(stored) = self.load_index_file(*id, repairs) {
                return Ok((Some(stored.index_file.oldest()), None));
            }
            let starts_with_hole = repairs.loss_at(*id, 0).is_some();
            if !starts_with_hole && !self.begins_with_header(*id)? {
                continue; // the segment has no readable batch
            }
            let reader = self.load(*id)?;
            let mut offset = 0;
            let mut oldest = None;
            while offset < reader.len()
                && let Ok(found) = reader.find_at(offset, repairs)
            {
                offset = match found {
                    Region::Batch(batch) => {
                        oldest = Some(batch.header.oldest);
                        offset + batch.header.padded_bytes()
                    }
                    Region::Hole { end, .. } => end,
                };
            }
            reader.check_read()?;
            if let Some(oldest) = oldest {
                return Ok((Some(oldest.max(repairs.oldest())), Some(reader)));
            }
        }
        let has_repairs = !repairs.list.is_empty();
        Ok((has_repairs.then(|| repairs.oldest()), None))
    }

    /// Returns the oldest needed segment, as the highest value that any valid header names. Headers of corrupt batches count too.
    fn oldest_from_all_headers(&self, ids: &[SegmentId]) -> Result<Option<SegmentId>, Error> {
        let mut oldest = None;
        for id in ids {
            let reader = self.load(*id)?;
            let headers = reader.headers().map(|(_, header)| header.oldest);
            oldest = oldest.max(headers.max());
            reader.check_read()?;
        }
        Ok(oldest)
    }

    /// Applies a segment's batches to `scan`, and returns where the log ends so far. `before` is where it ended before this
    /// segment, or `None` for the first segment.
    ///
    /// The scan stops where the next batch is missing or invalid. That is corruption if a later header shows that it was synced.
    fn scan_segment(
        &self,
        scan: &mut Scan,
        reader: &SegmentReader,
        before: Option<End>,
    ) -> Result<End, Error> {
        assert_eq!(reader.generation.incarnation, self.incarnation);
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
                // Skip the repairs that were made before the first batch: their segments were freed, and newer batches supersede them.
                scan.repairs_applied = list.take_while(|repair| repair.through < first).count();
            }
            offset = apply_region(scan, reader, &found, offset);
            apply_quarantines(scan);
        };
        // The next batch is missing or invalid. If a header in the rest of the segment proves that it was synced, the log is corrupt.
        // An `offset` of 0 means that this segment has no valid batch. The missing batch may then belong to the end of an earlier
        // segment, so the corruption is reported at `before`.
        let here = End {
            segment: id,
            offset,
            damage,
        };
        let is_proven_durable = reader.proves_durable(scan.last_sequence + 1, offset);
        reader.check_read()?;
        match (before, offset) {
            (Some(before), 0) if is_proven_durable => Err(corrupt(before)),
            (_, _) if is_proven_durable => Err(corrupt(here)),
            (Some(before), 0) => {
                // This segment has no batch, so the log still ends in an earlier one.
                scan.empty.push(id);
                Ok(before)
            }
            (None, 0) => {
                // The first segment has no batch. A new log starts like this, and its first batch will have the number 1.
                scan.table.push(new_segment(reader, 1));
                Ok(here)
            }
            (_, _) => Ok(here),
        }
    }
}

fn corrupt(end: End) -> Error {
    Error::Corrupt {
        segment: end.segment,
        offset: end.offset,
        groups: end.damage.groups,
    }
}

/// Returns whether `sequence` continues the log. The first batch may have any number, because earlier ones were recycled.
fn is_next(scan: &Scan, sequence: u64, is_first: bool) -> bool {
    is_first || sequence == scan.last_sequence + 1
}

fn new_segment(reader: &SegmentReader, first_sequence: u64) -> Segment {
    let file = Arc::clone(&reader.file);
    let id = reader.generation.segment;
    Segment::new(id, file, reader.len(), first_sequence)
}

/// Applies the batch or hole at `offset` to `scan`, and returns the offset of the next batch. A hole stands for the lost batches with
/// the sequence numbers `first..next`, and ends at the offset `end`.
fn apply_region(scan: &mut Scan, reader: &SegmentReader, found: &Region, offset: u64) -> u64 {
    if offset == 0 {
        let segment = new_segment(reader, found.first_sequence());
        scan.begin_segment(IndexedSegment {
            segment: segment.id,
            index_file: IndexFile::default(),
            is_on_disk: false,
        });
        scan.table.push(segment);
    }
    let batch = match found {
        Region::Batch(batch) => batch,
        &Region::Hole { first, next, end } => {
            scan.table.skip_hole(first..next, end);
            scan.last_sequence = next - 1;
            return end;
        }
    };
    apply_batch(scan, batch);
    if scan.builds_index_files {
        let indexed = scan
            .indexed_segments
            .last_mut()
            .expect("the segment has begun");
        indexed.index_file.push(&batch.header, &batch.items);
    }
    offset + batch.header.padded_bytes()
}

fn apply_batch(scan: &mut Scan, batch: &Batch) {
    let header = &batch.header;
    scan.table.place(header.sequence, header.padded_bytes());
    for record in &batch.records {
        let position = (header.sequence, record.offset);
        let table = &mut scan.table;
        scan.index
            .apply(record.group, &record.item, position, table);
    }
    scan.last_sequence = header.sequence;
    scan.is_tail_unproven = header.item_count > 0;
}

/// Replays the quarantines of earlier repairs. A repair is due when the scan reaches the batch with which the log ended at the time
/// of that repair. Later batches then apply on top of the quarantine.
fn apply_quarantines(scan: &mut Scan) {
    while let Some(repair) = scan.repairs.list.get(scan.repairs_applied)
        && repair.through <= scan.last_sequence
    {
        scan.repairs_applied += 1;
        for quarantined in &repair.groups {
            let group = GroupId(quarantined.group);
            for item in quarantined.items() {
                let position = (repair.through, 0);
                scan.index.apply(group, &item, position, &mut scan.table);
            }
        }
    }
}

/// Zeroes the bytes `from..to` and syncs the file. This erases a torn tail, and any batches from an earlier use of the file.
///
/// A discarded tail must be zeroed before the log is used, so that a second recovery has the same result. Otherwise:
///
/// 1. A torn batch is discarded.
/// 2. A shorter batch with the same sequence number replaces it.
/// 3. A later recovery finds the remainder of the old batch.
pub(crate) fn zero_range(file: &dyn DiskFile, from: u64, to: u64) -> Result<(), Error> {
    const CHUNK_BYTES: u64 = 256 << 10;
    let failed = "clearing the end of the log";
    let mut at = from;
    let mut chunk = vec![0; to_usize(CHUNK_BYTES)];
    while at < to {
        let count = CHUNK_BYTES.min(to - at);
        let part = &mut chunk[..to_usize(count)];
        file.read_exact_at(part, at).map_err(Error::io(failed))?;
        if part.iter().any(|byte| *byte != 0) {
            part.fill(0);
            file.write_all_at(part, at).map_err(Error::io(failed))?;
        }
        at += count;
    }
    file.sync_data().map_err(Error::io(failed))
}
