//! The table of the segments in use, which locates each batch and counts each segment's live bytes.
//!
//! A segment is a log file that holds batches. A batch is one durable write, and each of its items is one change of one group. New
//! batches go to the newest segment, which is called *active*. All older segments are called *full*. A full segment is opened when it
//! is read, and is then memory-mapped if possible.
//!
//! An item is *live* until a later item supersedes it. A segment without live items can be freed. *Compaction* here is the garbage
//! collection of segments, not Raft's log compaction: it copies the oldest segment's live items to the active one, and frees it.
//!
//! Batches have consecutive sequence numbers. A parameter named `durable` is the sequence number of the newest durable batch.
//!
//! Invariant: neither segment ids nor batch sequence numbers have gaps. A batch is therefore found by its sequence number alone,
//! at a cost of four bytes of memory for each stored batch.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};
use crate::format::PAGE_BYTES;
use crate::map::Map;
use crate::open_segments::{self, OpenSegment};

/// The id of a segment. Ids start at 1, and a file gets a new, higher id each time it is reused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub struct SegmentId(pub u64);

impl SegmentId {
    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the name of the segment's file.
    pub fn file_name(self) -> String {
        format!("{self}.seg")
    }

    /// Parses the name of a segment file. Returns `None` for any other file.
    pub fn from_file_name(name: &str) -> Option<Self> {
        let digits = name.strip_suffix(".seg")?;
        let id = Self(u64::from_str_radix(digits, 16).ok()?);
        (id.0 > 0 && id.file_name() == name).then_some(id)
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// One segment in use.
pub(crate) struct Segment {
    pub(crate) id: SegmentId,
    /// The file handle and the memory map, while the segment is open.
    handles: RefCell<OpenSegment>,
    /// The length of the file, including the space that no batch occupies.
    pub(crate) file_bytes: u64,
    /// The sequence number of its first batch.
    first_sequence: u64,
    /// The sequence number after its last batch, whether stored or lost.
    next_sequence: u64,
    /// The start of each stored batch, in pages from the start of the file. The file's pages thus bound the length of this list.
    batch_pages: Vec<u32>,
    /// The sequence numbers of the batches that were lost in each hole. They have no live items, and are never read.
    lost: Vec<Range<u64>>,
    /// The byte offset after its last batch, where the next batch starts.
    pub(crate) end: u64,
    /// The bytes of its live items.
    pub(crate) live_bytes: u64,
    /// The sequence number of the newest batch that has superseded an item in this segment.
    last_superseded_by: u64,
}

impl Segment {
    pub(crate) fn new(
        id: SegmentId,
        file: Arc<dyn DiskFile>,
        file_bytes: u64,
        first_sequence: u64,
    ) -> Self {
        Self {
            id,
            handles: RefCell::new(OpenSegment::new(file)),
            file_bytes,
            first_sequence,
            next_sequence: first_sequence,
            batch_pages: Vec::new(),
            lost: Vec::new(),
            end: 0,
            live_bytes: 0,
            last_superseded_by: 0,
        }
    }

    /// Returns the sequence number of the last batch, or `first_sequence - 1` if the segment is empty.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.next_sequence - 1
    }

    /// Returns the offset of a stored batch of this segment.
    fn offset_of(&self, sequence: u64) -> u64 {
        let earlier_holes = self.lost.iter().filter(|lost| lost.end <= sequence);
        let lost: u64 = earlier_holes.map(|lost| lost.end - lost.start).sum();
        let nth = usize::try_from(sequence - self.first_sequence - lost).expect("in memory");
        u64::from(self.batch_pages[nth]) * PAGE_BYTES
    }

    /// Returns whether a reader holds the segment's file or mapped bytes.
    pub(crate) fn has_readers(&self) -> bool {
        self.handles.borrow().has_readers()
    }

    pub(crate) fn batches(&self) -> usize {
        self.batch_pages.len()
    }

    /// Returns whether all items are superseded by durable batches, so that a crash cannot make them live again.
    fn is_dead(&self, durable: u64) -> bool {
        self.live_bytes == 0 && self.last_superseded_by <= durable
    }
}

/// The means by which a segment is read.
pub(crate) enum Contents {
    /// A memory map, and the file as a fallback for bytes that cannot be mapped at the moment.
    Mapped(Map, Arc<dyn DiskFile>),
    /// The file alone, from which reads are copied.
    InFile(Arc<dyn DiskFile>),
    /// Opening the segment has failed with this error.
    OpenFailed(Arc<io::Error>),
}

/// All segments in use, and the live bytes of the batches that are not written yet.
#[derive(Default)]
pub(crate) struct SegmentTable {
    segments: VecDeque<Segment>,
    /// The batches that have no position in a segment yet, by sequence number.
    unwritten: BTreeMap<u64, Unwritten>,
    /// The sequence number of a batch that makes compaction worthwhile as soon as it is durable. Two kinds of batch do that:
    /// - One that has superseded the last live item of a segment.
    /// - One that has raised `superseded_bytes` to the size of a segment.
    compact_after: Option<u64>,
    /// The bytes that were superseded since `compact_after` was last set.
    superseded_bytes: u64,
    /// The disk on which full segments are opened. It is `None` during recovery, when no entries are read.
    disk: Option<Arc<dyn Disk>>,
    /// The maximum number of full segments that are open at the same time.
    max_open: usize,
    /// The full segments that are open.
    open_ids: RefCell<Vec<SegmentId>>,
    /// The number of reads of full segments, which serves as the clock for closing the least recently read one.
    read_clock: Cell<u64>,
    /// The lock of the log's directory. Each memory map holds it, so that no other process changes a mapped file.
    dir_lock: Option<Arc<dyn Send + Sync>>,
    /// Whether the log is closed. Reads then copy from the file, and create no maps.
    is_log_closed: bool,
}

/// The accounting of a batch that is not written yet.
#[derive(Default)]
struct Unwritten {
    live_bytes: u64,
    /// The sequence number of the newest later batch that has superseded an item of this one.
    last_superseded_by: u64,
}

impl SegmentTable {
    /// Adds a segment as the new active one, and closes the file of the previous one.
    pub(crate) fn push(&mut self, segment: Segment) {
        if let Some(last) = self.segments.back() {
            assert!(last.id.next() == segment.id, "segment ids are gapless");
            last.handles.borrow_mut().close();
        }
        self.segments.push_back(segment);
    }

    /// Records that batch `sequence` was written at the end of the active segment. Its accounting moves from `unwritten` to that segment.
    pub(crate) fn place(&mut self, sequence: u64, padded_bytes: u64) {
        let batch = self.unwritten.remove(&sequence).unwrap_or_default();
        let active = self.segments.back_mut().expect("a segment is active");
        assert!(
            active.next_sequence == sequence,
            "batches lie in order of sequence"
        );
        let page = u32::try_from(active.end / PAGE_BYTES).expect("a file of less than 16 TiB");
        active.batch_pages.push(page);
        active.next_sequence += 1;
        active.end += padded_bytes;
        active.live_bytes += batch.live_bytes;
        active.last_superseded_by = active.last_superseded_by.max(batch.last_superseded_by);
    }

    /// Advances the active segment to offset `end`, past a *hole*: a corrupt range that an operator's repair of the log has
    /// discarded. The hole held the batches `sequences`.
    pub(crate) fn skip_hole(&mut self, sequences: Range<u64>, end: u64) {
        let active = self.segments.back_mut().expect("a segment is active");
        if !sequences.is_empty() {
            assert!(
                active.next_sequence == sequences.start,
                "batches lie in order of sequence"
            );
            active.next_sequence = sequences.end;
            active.lost.push(sequences);
        }
        assert!(active.end <= end, "a hole that ends before it begins");
        active.end = end;
    }

    /// Sets the disk from which full segments are read, and the limit of open segments.
    pub(crate) fn set_disk(&mut self, disk: Arc<dyn Disk>) {
        self.disk = Some(disk);
        self.max_open = open_segments::max_open();
    }

    /// Sets the directory lock that each new memory map holds.
    pub(crate) fn set_dir_lock(&mut self, dir_lock: Arc<dyn Send + Sync>) {
        self.dir_lock = Some(dir_lock);
    }

    /// Drops all maps and the directory lock. Later reads copy from the files. A reader keeps its map until it drops its bytes.
    pub(crate) fn release_maps(&mut self) {
        self.dir_lock = None;
        self.is_log_closed = true;
        for segment in &self.segments {
            segment.handles.borrow_mut().release_map();
        }
    }

    /// Returns a segment's file for reading, and opens it if necessary.
    pub(crate) fn open(&self, segment: &Segment) -> io::Result<Arc<dyn DiskFile>> {
        if segment.id == self.active().id {
            return Ok(self.active_file());
        }
        let mut handles = segment.handles.borrow_mut();
        self.read_clock.set(self.read_clock.get() + 1);
        handles.last_read = self.read_clock.get();
        let was_closed = handles.file().is_none();
        let file = handles.open(|| {
            let disk = self
                .disk
                .as_ref()
                .expect("nothing is read while a log is recovered");
            disk.open(&segment.id.file_name())
        })?;
        drop(handles);
        if was_closed {
            self.close_if_at_limit();
            self.open_ids.borrow_mut().push(segment.id);
        }
        Ok(file)
    }

    /// Closes the least recently read segment, if the limit of open segments is reached.
    fn close_if_at_limit(&self) {
        let mut open_ids = self.open_ids.borrow_mut();
        open_ids.retain(|id| self.segment(*id).is_some());
        if open_ids.len() < self.max_open {
            return;
        }
        let last_read = |id: &SegmentId| self.segment(*id).map(|s| s.handles.borrow().last_read);
        let ids = open_ids.iter().enumerate();
        let Some((at, _)) = ids.min_by_key(|(_, id)| last_read(id)) else {
            return;
        };
        let id = open_ids.swap_remove(at);
        if let Some(segment) = self.segment(id) {
            segment.handles.borrow_mut().close();
        }
    }

    /// Returns the memory map or the file through which a segment is read.
    fn contents(&self, segment: &Segment) -> Contents {
        let file = match self.open(segment) {
            Ok(file) => file,
            Err(error) => return Contents::OpenFailed(Arc::new(error)),
        };
        if self.is_log_closed || segment.id == self.active().id {
            return Contents::InFile(file);
        }
        match segment.handles.borrow_mut().map(self.dir_lock.as_ref()) {
            Ok(Some(map)) => Contents::Mapped(map, file),
            Ok(None) => Contents::InFile(file),
            Err(error) => {
                tracing::debug!(segment = %segment.id, %error, "a log segment cannot be mapped: the read is copied");
                Contents::InFile(file)
            }
        }
    }

    /// Returns the index in `segments` of the segment that holds this batch, or `None` if no segment holds it.
    fn segment_position_of(&self, sequence: u64) -> Option<usize> {
        let active = self.segments.back()?;
        if sequence >= active.first_sequence {
            // Appends nearly always ask for a recent batch, which needs no search.
            return (sequence <= active.last_sequence()).then(|| self.segments.len() - 1);
        }
        let after = self
            .segments
            .partition_point(|s| s.first_sequence <= sequence);
        let at = after.checked_sub(1)?;
        (sequence <= self.segments[at].last_sequence()).then_some(at)
    }

    /// Returns the contents of the segment that holds a written batch, and the batch's offset in it.
    pub(crate) fn locate(&self, sequence: u64) -> Option<(Contents, u64)> {
        let segment = &self.segments[self.segment_position_of(sequence)?];
        Some((self.contents(segment), segment.offset_of(sequence)))
    }

    /// Returns the length of a segment's file, if the segment is in use.
    pub(crate) fn file_bytes(&self, id: SegmentId) -> Option<u64> {
        self.segment(id).map(|segment| segment.file_bytes)
    }

    /// Returns the segment with this id, if it is in use.
    pub(crate) fn segment(&self, id: SegmentId) -> Option<&Segment> {
        let first = self.segments.front()?.id.0;
        let nth = usize::try_from(id.0.checked_sub(first)?).ok()?;
        self.segments.get(nth)
    }

    /// Adds an item of batch `sequence` to the live bytes.
    pub(crate) fn add_live(&mut self, sequence: u64, bytes: u64) {
        match self.segment_position_of(sequence) {
            Some(at) => self.segments[at].live_bytes += bytes,
            None => self.unwritten.entry(sequence).or_default().live_bytes += bytes,
        }
    }

    /// Subtracts an item of batch `sequence` from the live bytes, because batch `superseded_by` supersedes it.
    pub(crate) fn remove_live(&mut self, sequence: u64, bytes: u64, superseded_by: u64) {
        if let Some(at) = self.segment_position_of(sequence) {
            let segment = &mut self.segments[at];
            segment.live_bytes -= bytes;
            segment.last_superseded_by = segment.last_superseded_by.max(superseded_by);
            self.superseded_bytes += bytes;
            if segment.live_bytes == 0 || self.superseded_bytes >= segment.file_bytes {
                self.superseded_bytes = 0;
                self.compact_after = self.compact_after.max(Some(superseded_by));
            }
        } else {
            let batch = self.unwritten.get_mut(&sequence).expect("it was added");
            batch.live_bytes -= bytes;
            batch.last_superseded_by = batch.last_superseded_by.max(superseded_by);
        }
    }

    /// Returns the oldest segment that recovery would need after a crash at this moment.
    pub(crate) fn oldest_needed(&self, durable: u64) -> SegmentId {
        let active = self.active().id;
        let mut full_segments = self.segments.iter().take_while(|s| s.id < active);
        full_segments
            .find(|s| !s.is_dead(durable))
            .map_or(active, |s| s.id)
    }

    /// Returns whether compaction may have work. Each batch's header names the oldest segment that recovery needs, and
    /// `oldest_published` is that segment according to the newest durable batch. The result is true in two cases:
    ///
    /// - Batch `compact_after` has become durable. This is reported only once.
    /// - The table still has a segment before `oldest_published`.
    pub(crate) fn take_compaction_hint(
        &mut self,
        durable: u64,
        oldest_published: SegmentId,
    ) -> bool {
        let is_due = self
            .compact_after
            .is_some_and(|superseded_by| superseded_by <= durable);
        if is_due {
            self.compact_after = None;
        }
        let oldest = self.segments.front();
        let has_unneeded_segment = oldest.is_some_and(|segment| segment.id < oldest_published);
        is_due || has_unneeded_segment
    }

    /// Removes the oldest segment from the table if it is older than `oldest`. The segment may still have readers.
    pub(crate) fn pop_older_than(&mut self, oldest: SegmentId) -> Option<Segment> {
        let front = self.segments.front()?;
        (front.id < oldest).then(|| self.segments.pop_front())?
    }

    /// Returns the sequence number of the oldest remaining batch, or of the next batch if none remains.
    pub(crate) fn first_sequence(&self) -> u64 {
        let oldest = self.segments.front().expect("a segment is active");
        oldest.first_sequence
    }

    /// Replaces the file handle through which the active segment is written.
    pub(crate) fn reopen_active(&mut self, file: Arc<dyn DiskFile>) {
        let active = self.segments.back_mut().expect("a segment is active");
        active.handles = RefCell::new(OpenSegment::new(file));
    }

    /// Returns the file of the active segment.
    pub(crate) fn active_file(&self) -> Arc<dyn DiskFile> {
        let handles = self.active().handles.borrow();
        let file = handles.file().map(Arc::clone);
        file.expect("the active segment is open")
    }

    pub(crate) fn active(&self) -> &Segment {
        self.segments.back().expect("a segment is active")
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter()
    }

    /// Returns the total length of all segment files, and the total of all live bytes.
    pub(crate) fn used_and_live_bytes(&self) -> (u64, u64) {
        let used = self.segments.iter().map(|s| s.file_bytes).sum();
        let live: u64 = self.segments.iter().map(|s| s.live_bytes).sum();
        let unwritten = self.unwritten.values().map(|batch| batch.live_bytes);
        (used, live + unwritten.sum::<u64>())
    }
}
