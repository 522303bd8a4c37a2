//! The segments in use, oldest first: where each batch lies, and how many bytes are alive.
//!
//! Invariant: segment ids are gapless and batch sequences are gapless over them, so a batch is
//! found by its sequence alone, at four bytes of memory a batch.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};
use crate::format::PAGE_BYTES;
use crate::map::Map;
use crate::open_segments::{self, OpenSegment};

/// The id of one use of one segment file, from 1; rises with each use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub struct SegmentId(pub u64);

impl SegmentId {
    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The name of its file.
    pub fn file_name(self) -> String {
        format!("{self}.seg")
    }

    /// The id that a file name tells; `None` for other files.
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
    opened: RefCell<OpenSegment>,
    pub(crate) file_bytes: u64,
    /// Sequence of its first batch.
    first_sequence: u64,
    /// Page number of each batch.
    pages: Vec<u32>,
    /// Where the next batch goes.
    pub(crate) end: u64,
    /// Bytes of items that still count.
    pub(crate) live_bytes: u64,
    /// Sequence of the batch whose items killed the last bytes here.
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
            opened: RefCell::new(OpenSegment::new(file)),
            file_bytes,
            first_sequence,
            pages: Vec::new(),
            end: 0,
            live_bytes: 0,
            last_superseded_by: 0,
        }
    }

    /// Sequence of the last batch; below the first when there is none.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.first_sequence + self.pages.len() as u64 - 1
    }

    /// Whether somebody reads it, or holds bytes of it.
    pub(crate) fn has_readers(&self) -> bool {
        self.opened.borrow().has_readers()
    }

    pub(crate) fn batches(&self) -> usize {
        self.pages.len()
    }

    /// Nothing here counts any more, and a crash now would not change that.
    fn is_dead(&self, durable: u64) -> bool {
        self.live_bytes == 0 && self.last_superseded_by <= durable
    }
}

/// What a segment is read from.
pub(crate) enum Contents {
    /// Bytes that cannot be mapped at the moment are read from the file.
    Mapped(Map, Arc<dyn DiskFile>),
    InFile(Arc<dyn DiskFile>),
    /// The segment cannot be opened.
    Closed(Arc<io::Error>),
}

/// All segments in use and the batches on their way to one.
#[derive(Default)]
pub(crate) struct SegmentTable {
    segments: VecDeque<Segment>,
    /// What counts in batches that have no place yet.
    unwritten: BTreeMap<u64, Unwritten>,
    /// A segment has nothing alive since the batch of this sequence, which may be on its way; or as much as it holds has
    /// died in several.
    died_at: Option<u64>,
    /// What has died since.
    superseded_bytes: u64,
    /// Where full segments are opened; there is none while a log is recovered, and nothing is read.
    disk: Option<Arc<dyn Disk>>,
    max_open: usize,
    /// Full segments that are open.
    open: RefCell<Vec<SegmentId>>,
    /// Reads of full segments so far.
    reads: Cell<u64>,
    /// What maps keep: the directory's lock.
    guard: Option<Arc<dyn Send + Sync>>,
    /// No maps are made any more: reads are copied.
    is_closed: bool,
}

/// A batch on its way to a segment.
#[derive(Default)]
struct Unwritten {
    live_bytes: u64,
    /// As in the segment that it will lie in: it may be killed before it is written, by a batch that
    /// becomes durable after it.
    last_superseded_by: u64,
}

impl SegmentTable {
    pub(crate) fn push(&mut self, segment: Segment) {
        if let Some(last) = self.segments.back() {
            assert!(last.id.next() == segment.id, "segment ids are gapless");
            last.opened.borrow_mut().close();
        }
        self.segments.push_back(segment);
    }

    /// Gives the next batch its place at the end of the active segment.
    pub(crate) fn place(&mut self, sequence: u64, padded_bytes: u64) {
        let batch = self.unwritten.remove(&sequence).unwrap_or_default();
        let active = self.segments.back_mut().expect("a segment is active");
        assert!(
            active.first_sequence + active.pages.len() as u64 == sequence,
            "batches lie in order of sequence"
        );
        let page = u32::try_from(active.end / PAGE_BYTES).expect("a file of less than 16 TiB");
        active.pages.push(page);
        active.end += padded_bytes;
        active.live_bytes += batch.live_bytes;
        active.last_superseded_by = active.last_superseded_by.max(batch.last_superseded_by);
    }

    /// The active segment tells nothing up to `end`, where these batches would have been.
    pub(crate) fn skip(&mut self, sequences: std::ops::Range<u64>, end: u64) {
        for sequence in sequences {
            self.place(sequence, 0); // nothing that counts is in it, so nobody looks there
        }
        let active = self.segments.back_mut().expect("a segment is active");
        assert!(active.end <= end, "a hole that ends before it begins");
        active.end = end;
    }

    /// Full segments are read from this disk from now on.
    pub(crate) fn read_from(&mut self, disk: Arc<dyn Disk>) {
        self.disk = Some(disk);
        self.max_open = open_segments::max_open();
    }

    /// Maps keep this from now on.
    pub(crate) fn guard_maps(&mut self, guard: Arc<dyn Send + Sync>) {
        self.guard = Some(guard);
    }

    /// Gives up all maps, and makes none any more: reads are copied. Who has bytes of one keeps it.
    pub(crate) fn release_maps(&mut self) {
        self.guard = None;
        self.is_closed = true;
        for segment in &self.segments {
            segment.opened.borrow_mut().release_map();
        }
    }

    /// The file of a segment, to be read.
    pub(crate) fn open(&self, segment: &Segment) -> io::Result<Arc<dyn DiskFile>> {
        if segment.id == self.active().id {
            return Ok(self.active_file());
        }
        let mut opened = segment.opened.borrow_mut();
        self.reads.set(self.reads.get() + 1);
        opened.last_read = self.reads.get();
        let is_new = opened.file().is_none();
        let file = opened.open(|| {
            let disk = self
                .disk
                .as_ref()
                .expect("nothing is read while a log is recovered");
            disk.open(&segment.id.file_name())
        })?;
        drop(opened);
        if is_new {
            self.close_one();
            self.open.borrow_mut().push(segment.id);
        }
        Ok(file)
    }

    /// Closes the segment that was not read for longest, if too many are open.
    fn close_one(&self) {
        let mut open = self.open.borrow_mut();
        open.retain(|id| self.segment(*id).is_some());
        if open.len() < self.max_open {
            return;
        }
        let last_read = |id: &SegmentId| self.segment(*id).map(|s| s.opened.borrow().last_read);
        let ids = open.iter().enumerate();
        let Some((at, _)) = ids.min_by_key(|(_, id)| last_read(id)) else {
            return;
        };
        let id = open.swap_remove(at);
        if let Some(segment) = self.segment(id) {
            segment.opened.borrow_mut().close();
        }
    }

    /// What a full segment is read from.
    fn contents(&self, segment: &Segment) -> Contents {
        let file = match self.open(segment) {
            Ok(file) => file,
            Err(error) => return Contents::Closed(Arc::new(error)),
        };
        if self.is_closed || segment.id == self.active().id {
            return Contents::InFile(file);
        }
        match segment.opened.borrow_mut().map(self.guard.as_ref()) {
            Ok(Some(map)) => Contents::Mapped(map, file),
            Ok(None) => Contents::InFile(file),
            Err(error) => {
                tracing::debug!(segment = %segment.id, %error, "a log segment cannot be mapped: the read is copied");
                Contents::InFile(file)
            }
        }
    }

    fn position(&self, sequence: u64) -> Option<usize> {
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

    /// Where a written batch is to be read, and its offset there.
    pub(crate) fn locate(&self, sequence: u64) -> Option<(Contents, u64)> {
        let position = self.position(sequence)?;
        let segment = &self.segments[position];
        let nth = usize::try_from(sequence - segment.first_sequence).expect("in memory");
        let contents = self.contents(segment);
        Some((contents, u64::from(segment.pages[nth]) * PAGE_BYTES))
    }

    /// The length of a segment's file, while it is in use.
    pub(crate) fn file_bytes(&self, id: SegmentId) -> Option<u64> {
        self.segment(id).map(|segment| segment.file_bytes)
    }

    /// A segment in use.
    pub(crate) fn segment(&self, id: SegmentId) -> Option<&Segment> {
        let first = self.segments.front()?.id.0;
        let nth = usize::try_from(id.0.checked_sub(first)?).ok()?;
        self.segments.get(nth)
    }

    /// An item of batch `sequence` begins to count.
    pub(crate) fn add_live(&mut self, sequence: u64, bytes: u64) {
        match self.position(sequence) {
            Some(at) => self.segments[at].live_bytes += bytes,
            None => self.unwritten.entry(sequence).or_default().live_bytes += bytes,
        }
    }

    /// An item of batch `sequence` no longer counts, because of an item of batch `killer`.
    pub(crate) fn remove_live(&mut self, sequence: u64, bytes: u64, superseded_by: u64) {
        if let Some(at) = self.position(sequence) {
            let segment = &mut self.segments[at];
            segment.live_bytes -= bytes;
            segment.last_superseded_by = segment.last_superseded_by.max(superseded_by);
            self.superseded_bytes += bytes;
            if segment.live_bytes == 0 || self.superseded_bytes >= segment.file_bytes {
                self.superseded_bytes = 0;
                self.died_at = self.died_at.max(Some(superseded_by));
            }
        } else {
            let batch = self.unwritten.get_mut(&sequence).expect("it was added");
            batch.live_bytes -= bytes;
            batch.last_superseded_by = batch.last_superseded_by.max(superseded_by);
        }
    }

    /// The oldest segment that a recovery after a crash now would need.
    pub(crate) fn oldest_needed(&self, durable: u64) -> SegmentId {
        let active = self.active().id;
        let mut old = self.segments.iter().take_while(|s| s.id < active);
        old.find(|s| !s.is_dead(durable)).map_or(active, |s| s.id)
    }

    /// Whether a segment has died, or can be taken out, since the last call that said so.
    pub(crate) fn take_compaction_hint(
        &mut self,
        durable: u64,
        oldest_published: SegmentId,
    ) -> bool {
        let has_died = self
            .died_at
            .is_some_and(|superseded_by| superseded_by <= durable);
        if has_died {
            self.died_at = None;
        }
        has_died
            || self
                .segments
                .front()
                .is_some_and(|s| s.id < oldest_published)
    }

    /// Takes out the oldest segment if it is older than `oldest`. Somebody may read it still.
    pub(crate) fn pop_older_than(&mut self, oldest: SegmentId) -> Option<Segment> {
        let front = self.segments.front()?;
        (front.id < oldest).then(|| self.segments.pop_front())?
    }

    /// Sequence of the oldest batch that is left, or of the next one.
    pub(crate) fn first_sequence(&self) -> u64 {
        let oldest = self.segments.front().expect("a segment is active");
        oldest.first_sequence
    }

    /// The active segment is written through this file from now on.
    pub(crate) fn reopen_active(&mut self, file: Arc<dyn DiskFile>) {
        let active = self.segments.back_mut().expect("a segment is active");
        active.opened = RefCell::new(OpenSegment::new(file));
    }

    /// The file that batches are written to.
    pub(crate) fn active_file(&self) -> Arc<dyn DiskFile> {
        let opened = self.active().opened.borrow();
        let file = opened.file().map(Arc::clone);
        file.expect("the active segment is open")
    }

    pub(crate) fn active(&self) -> &Segment {
        self.segments.back().expect("a segment is active")
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter()
    }

    /// Sum of all file lengths, and of all live bytes.
    pub(crate) fn used_and_live_bytes(&self) -> (u64, u64) {
        let used = self.segments.iter().map(|s| s.file_bytes).sum();
        let live: u64 = self.segments.iter().map(|s| s.live_bytes).sum();
        let unwritten = self.unwritten.values().map(|batch| batch.live_bytes);
        (used, live + unwritten.sum::<u64>())
    }
}
