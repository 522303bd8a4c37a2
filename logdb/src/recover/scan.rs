//! The state that recovery builds while it reads the log, and the effect of each batch on that state.
//!
//! The log is a sequence of files, called *segments*, and is appended to the last one, the *active* segment. A segment holds numbered
//! *batches*. Each batch has a header, and *items* that each describe one change to a group. A segment's optional *index file* holds
//! a copy of those items, so that recovery need not read the segment itself.
//!
//! The module `replay` reads the files in order, and calls the `apply_*` functions here to update a `Scan`.
//!
//! If an operator has *repaired* a corrupt log, the scan also applies the results of that repair:
//!
//! - A *hole* is a corrupt region, which the scan skips.
//! - A *quarantine* discards the entries of a group that the corruption affects.

use std::sync::Arc;

use multiraft_engine::types::GroupId;

use crate::format::{Batch, Item, NO_GROUP, NodeItem};
use crate::index::Index;
use crate::index_file::IndexFile;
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
    /// Whether the last batch has items. The log must then append an empty batch, because only the header of a later batch can prove to a
    /// future recovery that a batch was durable.
    pub(crate) is_tail_unproven: bool,
    /// Segments before `oldest`, which the log no longer needs.
    pub(crate) dead: Vec<SegmentId>,
    /// Segments after the active one, all empty.
    pub(crate) empty: Vec<SegmentId>,
    /// The earlier repairs. The scan has applied the first `repairs_applied` of them.
    pub(crate) repairs: Repairs,
    pub(super) repairs_applied: usize,
    /// Whether the log was shut down cleanly, so that its last batch cannot be partly written.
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
    /// Starts a scan at the segment `oldest`.
    pub(super) fn new(oldest: SegmentId, repairs: Repairs, builds_index_files: bool) -> Self {
        Self {
            index: Index::default(),
            table: SegmentTable::default(),
            last_sequence: 0,
            oldest,
            is_tail_unproven: false,
            dead: Vec::new(),
            empty: Vec::new(),
            repairs,
            repairs_applied: 0,
            is_clean_shutdown: false,
            indexed_segments: Vec::new(),
            builds_index_files,
        }
    }

    /// Adds the next segment to `indexed_segments`. Empties the index files that will not be written, to save memory.
    pub(super) fn begin_segment(&mut self, next: IndexedSegment) {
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

pub(super) fn new_segment(reader: &SegmentReader, first_sequence: u64) -> Segment {
    let file = Arc::clone(&reader.file);
    let id = reader.generation.segment;
    Segment::new(id, file, reader.len(), first_sequence)
}

/// Applies the batch or hole at `offset` to `scan`, and returns the offset of the next batch. A hole stands for the lost batches with
/// the sequence numbers `first..next`, and ends at the offset `end`.
pub(super) fn apply_region(
    scan: &mut Scan,
    reader: &SegmentReader,
    found: &Region,
    offset: u64,
) -> u64 {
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

/// Records a batch's position in its segment, and applies its items to the index.
pub(super) fn apply_batch(scan: &mut Scan, batch: &Batch) {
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

/// Applies the quarantines of each earlier repair that the scan has reached. `repair.through` is the log's last batch at the time of
/// the repair. The quarantine takes effect directly after that batch, so that later batches apply on top of it.
pub(super) fn apply_quarantines(scan: &mut Scan) {
    while let Some(repair) = scan.repairs.list.get(scan.repairs_applied)
        && repair.through <= scan.last_sequence
    {
        scan.repairs_applied += 1;
        let position = (repair.through, 0);
        if repair.flags_node {
            let flag = Item::Node(NodeItem::Forgotten);
            scan.index.apply(NO_GROUP, &flag, position, &mut scan.table);
        }
        for quarantined in &repair.groups {
            let group = GroupId(quarantined.group);
            for item in quarantined.items() {
                scan.index.apply(group, &item, position, &mut scan.table);
            }
        }
    }
}
