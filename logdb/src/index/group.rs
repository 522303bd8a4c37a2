//! The in-memory index of one group: the locations on disk of its entries and of its small state.
//!
//! A group's *small state* is its metadata, its hard state, and its compaction point (the index and term of the last compacted entry).
//!
//! The log's files, called *segments*, hold *batches* with rising sequence numbers. A batch is a list of *items*. An item appends a
//! *block* (a run of entries), or sets a part of the small state. A *checkpoint* item sets all three parts at once.
//!
//! An item is *live* until a later item supersedes it, and is then *dead*. A parameter `superseded_by` is the sequence number of the later
//! item's batch. The [`SegmentTable`] counts the live bytes of each segment, so that a segment without any can be freed.
//!
//! Invariants:
//! - A group's [`Span`]s (ranges of entries) are in order and without gaps, starting after the last compacted entry.
//!   [`Index::check_gapless`](super::Index::check_gapless) checks this after recovery.
//! - Each live item is counted exactly once in the live bytes of its segment.
//!
//! During recovery, the spans may have temporary gaps. Old entries are copied forward before their segment is reused, so they can
//! appear later in the log than newer entries.

use std::collections::VecDeque;
use std::num::NonZeroU64;

use multiraft_engine::types::{Index as LogIndex, Term};

use crate::format::{BlockItem, Checkpoint, Item};
use crate::segment::SegmentTable;

/// The bytes that each item adds to the live bytes, in addition to its payload.
pub(super) const ITEM_BYTES: u64 = 32;
/// Up to this length, the capacity of a span list grows by one instead of doubling. That saves memory, because most groups are idle
/// and have few spans.
const FEW_SPANS: usize = 4;

/// Where a block is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    /// The sequence number of the batch.
    pub(crate) sequence: u64,
    /// The offset from the start of the batch.
    pub(crate) offset: u32,
    /// The length on disk, which may be compressed.
    pub(crate) bytes: u32,
    /// The uncompressed length.
    pub(crate) uncompressed_bytes: u32,
    /// The checksum from the block's item, which detects a different but valid block at this position.
    pub(crate) checksum: u32,
}

/// The live entries of one stored block. The block may hold further entries that were truncated or compacted since.
#[derive(Debug, Clone)]
pub(crate) struct Span {
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
    pub(crate) term: Term,
    pub(crate) at: Position,
}

/// The batch that holds the live item for one part of a group's small state, or for the node record.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LiveItem {
    /// The batch's sequence number plus one, so that the option fits into a word. `None` if that part was never set.
    sequence_plus_one: Option<NonZeroU64>,
}

impl LiveItem {
    pub(super) fn sequence(self) -> Option<u64> {
        self.sequence_plus_one.map(|value| value.get() - 1)
    }

    /// Marks the item as dead, and subtracts its `bytes` from its segment's live bytes.
    pub(super) fn release(&mut self, bytes: u64, superseded_by: u64, table: &mut SegmentTable) {
        if let Some(sequence) = std::mem::take(self).sequence() {
            table.remove_live(sequence, bytes, superseded_by);
        }
    }

    /// Releases the current item, if any, and counts a new one in batch `sequence`. Both must have the size `bytes`.
    pub(super) fn replace(&mut self, bytes: u64, sequence: u64, table: &mut SegmentTable) {
        self.release(bytes, sequence, table);
        table.add_live(sequence, bytes);
        self.sequence_plus_one = NonZeroU64::new(sequence + 1);
    }
}

/// The index of one group.
#[derive(Debug, Default)]
pub(crate) struct Group {
    /// The current small state.
    pub(crate) state: Checkpoint,
    /// Whether the log may have lost durable writes of the group. The item that sets this flag is not counted as live. The group's
    /// metadata is older, so it is copied with the flag before that item's segment can be freed.
    pub(crate) may_have_forgotten: bool,
    // The locations of the three parts of the small state.
    meta_at: LiveItem,
    hard_state_at: LiveItem,
    compacted_at: LiveItem,
    pub(super) spans: VecDeque<Span>,
    /// The total live bytes of the spans.
    entry_bytes: u64,
    /// The newest batch that holds a dead block of the group, or 0 if there is none.
    pub(super) newest_dead_batch: u64,
    /// The last compacted entry whose whole block is dead. For example, with the blocks 1..=5 and 6..=9, a compaction up to entry 7
    /// sets this field to 5. The entries up to this one take no disk space once the segment of `newest_dead_batch` is freed.
    pub(super) last_dead_entry: LogIndex,
}

impl Group {
    /// Returns the index of the last compacted entry.
    pub(crate) fn compacted_index(&self) -> LogIndex {
        let (index, _term) = self.state.compacted;
        index
    }

    /// Returns the index of the last entry, or of the last compacted one if no entry is stored.
    pub(crate) fn last(&self) -> LogIndex {
        self.spans.back().map_or(self.compacted_index(), |s| s.last)
    }

    pub(crate) fn entry_bytes(&self) -> u64 {
        self.entry_bytes
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = &Span> {
        self.spans.iter()
    }

    /// Returns the spans, starting with the one that holds `index`.
    pub(crate) fn spans_from(&self, index: LogIndex) -> impl Iterator<Item = &Span> {
        let start = self.spans.partition_point(|s| s.last < index);
        self.spans.iter().skip(start)
    }

    /// Returns the live bytes of the spans that end within `first..=last`.
    pub(crate) fn bytes_between(&self, first: LogIndex, last: LogIndex) -> u64 {
        let start = self.spans.partition_point(|s| s.last < first);
        let end = self.spans.partition_point(|s| s.last <= last).max(start);
        if end - start <= self.spans.len() / 2 {
            return self.spans.range(start..end).map(span_bytes).sum();
        }
        // Most spans are in the range, so it is faster to subtract the others from the total.
        let others = self.spans.range(..start).chain(self.spans.range(end..));
        self.entry_bytes - others.map(span_bytes).sum::<u64>()
    }

    /// Returns the term of a stored entry or of the last compacted one, and zero for any other index.
    pub(crate) fn term_of(&self, index: LogIndex) -> Term {
        let (compacted_index, compacted_term) = self.state.compacted;
        match self.spans_from(index).next() {
            Some(span) if span.first <= index => span.term,
            _ if index == compacted_index => compacted_term,
            _ => Term::ZERO,
        }
    }

    /// Returns whether part of the small state is in batch `sequence` or earlier. That part must be copied before its batch is freed.
    pub(crate) fn has_small_state_through(&self, sequence: u64) -> bool {
        let items = [self.meta_at, self.hard_state_at, self.compacted_at];
        items
            .into_iter()
            .filter_map(LiveItem::sequence)
            .any(|at| at <= sequence)
    }

    /// Returns whether all of the group's live items were written after batch `sequence`, so that none depends on that batch.
    /// The result is false if the group has no metadata or no hard state.
    pub(crate) fn is_newer_than(&self, sequence: u64) -> bool {
        let is_newer = |item: LiveItem| item.sequence().is_some_and(|at| at > sequence);
        // Unlike the other two parts, the compaction point may be absent.
        let is_compaction_point_newer =
            self.compacted_at.sequence().is_none() || is_newer(self.compacted_at);
        is_newer(self.meta_at)
            && is_newer(self.hard_state_at)
            && is_compaction_point_newer
            && self.spans.iter().all(|span| span.at.sequence > sequence)
    }

    /// Returns the first entry that is missing between the stored ones.
    pub(crate) fn gap(&self) -> Option<LogIndex> {
        let mut next = self.compacted_index().next();
        for span in &self.spans {
            if span.first != next {
                return Some(next);
            }
            next = span.last.next();
        }
        None
    }

    /// Returns the batch sequence number and the size in bytes of each live item.
    pub(crate) fn live_items(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let small = [
            (self.meta_at, self.meta_bytes()),
            (self.hard_state_at, ITEM_BYTES),
            (self.compacted_at, ITEM_BYTES),
        ];
        let small = small
            .into_iter()
            .filter_map(|(item, bytes)| Some((item.sequence()?, bytes)));
        let spans = self.spans.iter().map(|s| (s.at.sequence, span_bytes(s)));
        small.chain(spans)
    }

    /// Returns two figures for the disk usage report: the live bytes of all the group's entries, and the bytes of its live items
    /// in the batches up to `last_old_batch`. The second figure is 0 if `last_old_batch` is `None`.
    pub(crate) fn needed_bytes(&self, last_old_batch: Option<u64>) -> (u64, u64) {
        let is_old = |sequence: u64| last_old_batch.is_some_and(|last| sequence <= last);
        let old = self.live_items().filter(|(sequence, _)| is_old(*sequence));
        (self.entry_bytes, old.map(|(_, bytes)| bytes).sum())
    }

    /// Applies one item of batch `sequence`, other than the group's removal. `offset` is the position of its block, if any, in the batch.
    #[inline]
    pub(super) fn apply(
        &mut self,
        item: &Item,
        sequence: u64,
        offset: u32,
        table: &mut SegmentTable,
    ) {
        match item {
            Item::Remove | Item::Node(_) => unreachable!("handled by `Index::apply`"),
            Item::Forgotten => self.may_have_forgotten = true,
            Item::Meta(meta) => {
                self.set_meta(meta, sequence, table);
                self.may_have_forgotten = false;
            }
            Item::CompactTo { index, term } => {
                self.compact_to(*index, *term, sequence, table);
                self.compacted_at.replace(ITEM_BYTES, sequence, table);
            }
            Item::TruncateFrom(index) => self.truncate_from(*index, sequence, table),
            Item::Append(stored) => {
                self.truncate_from(stored.first, sequence, table);
                self.insert(span(*stored, sequence, offset), sequence, table);
            }
            // An old block that was copied forward. Unlike an append, it keeps the later entries.
            Item::Moved(stored) => {
                self.insert(span(*stored, sequence, offset), sequence, table);
            }
            Item::HardState(state) => {
                self.state.hard_state = *state;
                self.hard_state_at.replace(ITEM_BYTES, sequence, table);
            }
            Item::Checkpoint(checkpoint) => {
                let (index, term) = checkpoint.compacted;
                self.compact_to(index, term, sequence, table);
                self.state.compacted = checkpoint.compacted;
                self.state.hard_state = checkpoint.hard_state;
                self.set_meta(&checkpoint.meta, sequence, table);
                self.hard_state_at.replace(ITEM_BYTES, sequence, table);
                self.compacted_at.replace(ITEM_BYTES, sequence, table);
            }
        }
    }

    fn meta_bytes(&self) -> u64 {
        ITEM_BYTES + self.state.meta.len() as u64
    }

    fn set_meta(&mut self, meta: &[u8], sequence: u64, table: &mut SegmentTable) {
        // The size may change, so the old item is released separately.
        self.meta_at.release(self.meta_bytes(), sequence, table);
        self.state.meta = meta.into();
        self.meta_at.replace(self.meta_bytes(), sequence, table);
    }

    /// Removes the entries up to and including `index`.
    fn compact_to(
        &mut self,
        index: LogIndex,
        term: Term,
        superseded_by: u64,
        table: &mut SegmentTable,
    ) {
        if index > self.compacted_index() {
            self.state.compacted = (index, term);
        }
        while self.spans.front().is_some_and(|s| s.last <= index) {
            let span = self.spans.pop_front().expect("there is a front");
            self.release_span(&span, superseded_by, table);
            self.last_dead_entry = span.last;
        }
        if self.spans.len() < self.spans.capacity() / 4 {
            self.spans.shrink_to_fit();
        }
        match self.spans.front_mut() {
            // A partly compacted block stays on disk as a whole, so `last_dead_entry` does not advance.
            Some(front) => front.first = front.first.max(index.next()),
            // No live entry remains, so all compacted entries are dead.
            None => self.last_dead_entry = self.compacted_index(),
        }
    }

    /// Accounts for a span that has been removed from the list, and is now dead.
    fn release_span(&mut self, span: &Span, superseded_by: u64, table: &mut SegmentTable) {
        self.newest_dead_batch = self.newest_dead_batch.max(span.at.sequence);
        self.entry_bytes -= span_bytes(span);
        table.remove_live(span.at.sequence, span_bytes(span), superseded_by);
    }

    fn truncate_from(&mut self, index: LogIndex, superseded_by: u64, table: &mut SegmentTable) {
        while self.spans.back().is_some_and(|s| s.first >= index) {
            let span = self.spans.pop_back().expect("there is a back");
            self.release_span(&span, superseded_by, table);
        }
        if let Some(back) = self.spans.back_mut() {
            back.last = back.last.min(index.prev());
        }
    }

    /// Inserts a span in index order, and removes the spans that it overlaps.
    fn insert(&mut self, span: Span, superseded_by: u64, table: &mut SegmentTable) {
        self.entry_bytes += span_bytes(&span);
        if self.last() < span.first {
            table.add_live(span.at.sequence, span_bytes(&span));
            if self.spans.len() < FEW_SPANS {
                self.spans.reserve_exact(1);
            }
            return self.spans.push_back(span); // the common case
        }
        let start = self.spans.partition_point(|s| s.last < span.first);
        while self.spans.get(start).is_some_and(|s| s.first <= span.last) {
            let old = self.spans.remove(start).expect("it is there");
            self.release_span(&old, superseded_by, table);
        }
        table.add_live(span.at.sequence, span_bytes(&span));
        self.spans.insert(start, span);
    }

    /// Marks all of the group's items as dead.
    pub(super) fn release_all(&mut self, superseded_by: u64, table: &mut SegmentTable) {
        self.truncate_from(LogIndex::ZERO, superseded_by, table);
        self.meta_at
            .release(self.meta_bytes(), superseded_by, table);
        self.hard_state_at.release(ITEM_BYTES, superseded_by, table);
        self.compacted_at.release(ITEM_BYTES, superseded_by, table);
    }
}

/// Returns the live bytes that a span accounts for: its item and its whole block.
fn span_bytes(span: &Span) -> u64 {
    ITEM_BYTES + u64::from(span.at.bytes)
}

fn span(stored: BlockItem, sequence: u64, offset: u32) -> Span {
    Span {
        first: stored.first,
        last: stored.last,
        term: stored.term,
        at: Position {
            sequence,
            offset,
            bytes: stored.bytes,
            uncompressed_bytes: stored.uncompressed_bytes,
            checksum: stored.checksum,
        },
    }
}
