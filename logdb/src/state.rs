//! The in-memory state of the log, which appends, reads and the writer share. One lock protects it, and is not held during I/O on
//! entries.
//!
//! An append consists of *items*, each of which describes one change to a group. Appended entries come in *blocks*, which are
//! encoded runs of consecutive entries. The items and blocks go into a *pending batch*. The *writer* stores each batch in a
//! *segment* (one file of the log) with one write and one sync. Batches have consecutive sequence numbers.
//!
//! Each item also updates the in-memory *index* at once. The index maps a group's entries to *spans*: a span is the part of one
//! block that is neither truncated nor compacted.
//!
//! Recovery discards a corrupt last batch, because a crash may have interrupted its write. Each batch's header records which earlier
//! batches were synced, and so *proves* them durable. Recovery reports the corruption of a proven batch instead of discarding it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::block::Block;
use multiraft_engine::traits::{GroupWrite, LogError, StoredGroup, WriteBatch};
use multiraft_engine::types::{GroupId, Index as LogIndex};

use crate::batch::{PendingBatch, SpareVectors};
use crate::cache::BatchCache;
use crate::disk::DiskFile;
use crate::format::{BlockItem, Item};
use crate::handoff::WriteQueue;
use crate::index::{Group, Index, Position, Span};
use crate::pack::{self, Packed};
use crate::segment::{self, SegmentId, SegmentTable};

/// Where a read finds a span's block.
pub(crate) enum Source {
    Memory(Bytes),
    Segment {
        contents: segment::Contents,
        offset: u64,
    },
}

/// One part of a read: the entries `first..=last` of a block, and where to get that block.
pub(crate) struct BlockRead {
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
    /// The block's position in the log, with its lengths and its checksum.
    pub(crate) at: Position,
    pub(crate) source: Source,
}

/// The log's index, its segments, and its pending and cached batches.
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a fact of its own, and all combinations occur"
)]
pub(crate) struct State {
    pub(crate) index: Index,
    pub(crate) table: SegmentTable,
    /// The batches that wait for the writer, oldest first. Appends go into the last one.
    pub(crate) pending: VecDeque<PendingBatch>,
    /// The sequence number for the next new batch.
    pub(crate) next_sequence: u64,
    /// The sequence number up to which all batches are on stable storage.
    pub(crate) durable: u64,
    /// The oldest segment that the log still needs, as the header of the newest durable batch names it.
    pub(crate) oldest_published: SegmentId,
    /// The same value from the header of the batch before that. Only segments older than this one may be freed, because recovery may
    /// discard the newest batch. If the last two headers name segments 3 and 5, for example, segments 3 and 4 must stay.
    pub(crate) oldest_confirmed: SegmentId,
    /// Whether the last batch on disk still needs a later header as proof of its durability. A batch without items needs none.
    pub(crate) is_tail_unproven: bool,
    /// The write error that has fenced (permanently stopped) the log.
    pub(crate) fenced: Option<Arc<io::Error>>,
    /// Whether a thread is acting as the writer. That is either the log's own thread, or a caller that waits for its append.
    pub(crate) is_writer_claimed: bool,
    /// Whether the log's thread sleeps with a timeout, after which it writes a header that proves the newest batch durable.
    pub(crate) is_idle_timer_armed: bool,
    /// Whether the background work that frees old segments may have something to do.
    pub(crate) is_compaction_due: bool,
    pub(crate) closing: bool,
    /// The groups that recovery has found, until the engine takes them.
    pub(crate) stored: Vec<StoredGroup>,
    /// The batch that is being written, and the most recently written ones.
    pub(crate) cache: BatchCache,
    /// The emptied vectors of a written batch, whose allocations the next batch reuses.
    pub(crate) spare_vectors: SpareVectors,
}

impl State {
    /// Creates the state after a recovery. `durable` is the last recovered batch, and `oldest` is the oldest needed segment.
    pub(crate) fn new(index: Index, table: SegmentTable, durable: u64, oldest: SegmentId) -> Self {
        Self {
            stored: index.stored_groups(),
            index,
            table,
            pending: VecDeque::new(),
            next_sequence: durable + 1,
            durable,
            oldest_published: oldest,
            oldest_confirmed: oldest,
            is_tail_unproven: false,
            fenced: None,
            is_writer_claimed: false,
            is_idle_timer_armed: false,
            is_compaction_due: false,
            closing: false,
            cache: BatchCache::default(),
            spare_vectors: SpareVectors::default(),
        }
    }

    /// Fails if the log is closing, or is fenced after a failed write.
    pub(crate) fn check_open(&self) -> Result<(), LogError> {
        if self.fenced.is_some() || self.closing {
            return Err(self.closed_error());
        }
        Ok(())
    }

    /// Returns the error for appends to a fenced or closed log.
    pub(crate) fn closed_error(&self) -> LogError {
        let closed = || io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed");
        let fenced = self.fenced.as_ref().map(Arc::clone);
        LogError::Fenced(fenced.unwrap_or_else(|| Arc::new(closed())))
    }

    /// Adds the writes of a shard (an engine thread) to the pending batches and the index. When the writes are durable, the engine
    /// is notified with `request.ticket`, the shard's number for them.
    ///
    /// `packed` holds the stored form of all blocks of the writes if compression is on, and is empty otherwise. `batch_bytes` is the
    /// size limit of a batch.
    pub(crate) fn append(&mut self, request: &WriteBatch, packed: Vec<Packed>, batch_bytes: u64) {
        self.append_writes(&request.writes, packed, batch_bytes);
        self.open_batch().queue_ack(request.shard, request.ticket);
    }

    /// Adds the writes of a caller that waits for them. Returns the sequence number of the batch that makes all of them durable.
    pub(crate) fn append_waiting(
        &mut self,
        writes: &[GroupWrite],
        packed: Vec<Packed>,
        batch_bytes: u64,
    ) -> u64 {
        self.append_writes(writes, packed, batch_bytes);
        let pending = self.open_batch();
        pending.appends += 1;
        pending.sequence
    }

    /// Adds writes to the pending batches and the index. The parameters are those of `append`.
    fn append_writes(&mut self, writes: &[GroupWrite], packed: Vec<Packed>, batch_bytes: u64) {
        let mut packed = packed.into_iter();
        for (nth, write) in writes.iter().enumerate() {
            self.index.prefetch(writes, nth); // loads the CPU cache for the following writes
            // With compression, this write's blocks are the next ones in `packed`.
            let stored_bytes = match packed.as_slice().get(..write.blocks.len()) {
                Some(packed) => packed.iter().map(|p| p.bytes.len()).sum::<usize>(),
                None => write.blocks.iter().map(|b| b.bytes().len()).sum(),
            };
            self.make_pending(stored_bytes as u64, batch_bytes);
            self.push_write(write, &mut packed);
        }
    }

    /// Returns the last pending batch, whatever its size. Starts a new batch if there is none, or if the writer has closed the last one.
    pub(crate) fn open_batch(&mut self) -> &mut PendingBatch {
        self.make_pending(/* added_bytes */ 0, /* batch_bytes */ u64::MAX)
    }

    /// Returns the pending batch that takes the next `added_bytes`. Starts a new batch if the last one is closed, or has items and
    /// would grow beyond `batch_bytes`. `added_bytes` must cover a group's whole write, which is atomic only within one batch.
    pub(crate) fn make_pending(&mut self, added_bytes: u64, batch_bytes: u64) -> &mut PendingBatch {
        let has_room = |p: &PendingBatch| !p.has_items() || p.bytes() + added_bytes <= batch_bytes;
        let fits = |p: &PendingBatch| !p.is_closed && has_room(p);
        if !self.pending.back().is_some_and(fits) {
            let buffer = self.cache.take_buffer();
            let batch = PendingBatch::new(
                self.next_sequence,
                buffer,
                std::mem::take(&mut self.spare_vectors),
            );
            self.pending.push_back(batch);
            self.next_sequence += 1;
        }
        self.pending.back_mut().expect("just made sure")
    }

    /// Converts one group's write to items, and adds them to the last pending batch.
    fn push_write(&mut self, write: &GroupWrite, packed: &mut impl Iterator<Item = Packed>) {
        let group = write.group;
        if write.remove {
            self.push(group, &Item::Remove, None);
        }
        if let Some(meta) = &write.meta {
            self.push(group, &Item::Meta(meta.clone()), None);
        }
        if let Some((index, term)) = write.restart_after {
            // A snapshot replaces the log: all entries are removed, and the log continues after `index`.
            let stored = self.index.group(group);
            let first = stored.map_or(LogIndex(1), |g| last_compacted(g).next());
            self.push(group, &Item::TruncateFrom(first), None);
            self.push(group, &Item::CompactTo { index, term }, None);
        }
        if let Some(index) = write.compact_to {
            self.push_compact(group, index);
        }
        if let Some(index) = write.truncate_from {
            self.push(group, &Item::TruncateFrom(index), None);
        }
        for block in &write.blocks {
            match packed.next() {
                Some(packed) => self.push_block(group, packed.item, &packed.bytes),
                None => self.push_block(group, BlockItem::of(block), block.bytes()),
            }
        }
        if let Some(state) = write.hard_state {
            self.push(group, &Item::HardState(state), None);
        }
    }

    /// Adds the item that compacts a group's log up to `index`, unless the log is compacted that far already.
    fn push_compact(&mut self, group: GroupId, index: LogIndex) {
        let stored = self.index.group(group);
        let term = stored.map(|g| g.term_of(index)).unwrap_or_default();
        if stored.is_none_or(|g| last_compacted(g) < index) {
            self.push(group, &Item::CompactTo { index, term }, None);
        }
    }

    /// Adds the item that appends a block. The block may overwrite entries, but must not leave a gap or start at a compacted entry.
    fn push_block(&mut self, group: GroupId, item: BlockItem, bytes: &Bytes) {
        let stored = self.index.group(group);
        let last = stored.map(Group::last).unwrap_or_default();
        let compacted = stored.map(last_compacted).unwrap_or_default();
        let first = item.first;
        assert!(
            compacted < first && first <= last.next(),
            "group {group}: a block from {first} does not join entries {compacted}..={last}"
        );
        self.push(group, &Item::Append(item), Some(bytes));
    }

    /// Adds one item to the last pending batch and the index. The background work that frees an old segment also calls this method,
    /// to store that segment's remaining items again.
    pub(crate) fn push(&mut self, group: GroupId, item: &Item, block: Option<&Bytes>) {
        let pending = self.pending.back_mut().expect("make_pending was called");
        let sequence = pending.sequence;
        let offset = pending.push(group, item, block);
        let position = (sequence, offset);
        self.index.apply(group, item, position, &mut self.table);
    }

    /// Locates the blocks of the entries `first..=last`. The result stops at `max_bytes`, but has at least one block.
    pub(crate) fn find(
        &self,
        group: GroupId,
        first: LogIndex,
        last: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<BlockRead>, LogError> {
        let not_found = |index| LogError::NotFound { group, index };
        let stored = self.index.group(group).ok_or(not_found(first))?;
        if first <= last_compacted(stored) {
            let kept = last_compacted(stored).next();
            return Err(LogError::Compacted {
                group,
                index: first,
                first: kept,
            });
        }
        if last > stored.last() {
            return Err(not_found(first.max(stored.last().next())));
        }
        if last < first {
            return Err(not_found(last));
        }
        let mut found = Vec::new();
        let mut bytes = 0;
        for span in stored.spans_from(first).take_while(|s| s.first <= last) {
            bytes += span.at.uncompressed_bytes as usize;
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push(self.block_read(span, span.first.max(first), span.last.min(last)));
        }
        Ok(found)
    }

    /// Returns a copy of the block at this position, if its batch is still pending.
    fn pending_block(&self, at: Position) -> Option<Bytes> {
        let first = self.pending.front()?.sequence;
        let nth = usize::try_from(at.sequence.checked_sub(first)?).ok()?;
        Some(self.pending.get(nth)?.get(at))
    }

    /// Locates the block of a span, for a read of the entries `first..=last`.
    pub(crate) fn block_read(&self, span: &Span, first: LogIndex, last: LogIndex) -> BlockRead {
        let in_memory = || {
            self.cache
                .get(span.at)
                .or_else(|| self.pending_block(span.at))
        };
        let source = if let Some(bytes) = in_memory() {
            Source::Memory(bytes)
        } else {
            let location = self.table.locate(span.at.sequence);
            let (contents, batch_offset) =
                location.expect("a block that is not in memory was written");
            Source::Segment {
                contents,
                offset: batch_offset + u64::from(span.at.offset),
            }
        };
        BlockRead {
            first,
            last,
            at: span.at,
            source,
        }
    }
}

impl WriteQueue for State {
    fn writer_claimed(&mut self) -> &mut bool {
        &mut self.is_writer_claimed
    }

    fn has_work(&self) -> bool {
        !self.pending.is_empty()
    }

    fn is_closing(&self) -> bool {
        self.closing
    }

    fn is_durable(&self, sequence: u64) -> bool {
        sequence <= self.durable
    }

    fn unproven(&self) -> Option<u64> {
        let is_open = self.fenced.is_none();
        (is_open && self.is_tail_unproven).then_some(self.durable)
    }

    fn idle_timer_armed(&mut self) -> &mut bool {
        &mut self.is_idle_timer_armed
    }
}

impl BlockRead {
    /// Reads and verifies the block, and trims it to the requested entries. The caller does not hold the state's lock.
    pub(crate) fn load(&self, group: GroupId) -> Result<Block, LogError> {
        self.decode(group, self.fetch()?)
    }

    /// Returns the block's stored bytes, without verifying them.
    fn fetch(&self) -> Result<Bytes, LogError> {
        Ok(match &self.source {
            Source::Memory(bytes) => bytes.clone(),
            Source::Segment { contents, offset } => {
                let count = self.at.bytes as usize;
                let read = match contents {
                    segment::Contents::Mapped(map, file) => match map.get(*offset, count) {
                        Ok(Some(bytes)) => Ok(bytes),
                        Ok(None) => read_bytes(file.as_ref(), *offset, count), // the kernel cannot map the range now
                        Err(error) => Err(error),
                    },
                    segment::Contents::InFile(file) => read_bytes(file.as_ref(), *offset, count),
                    segment::Contents::OpenFailed(error) => {
                        return Err(LogError::Io(Arc::clone(error)));
                    }
                };
                read.map_err(|e| LogError::Io(Arc::new(e)))?
            }
        })
    }

    /// Decompresses the block, verifies it against the index, and trims it to the requested entries.
    fn decode(&self, group: GroupId, bytes: Bytes) -> Result<Block, LogError> {
        let damaged = LogError::Damaged {
            group,
            index: self.first,
        };
        let block = pack::unpack(bytes, self.at.uncompressed_bytes).map_err(|_| damaged)?;
        let has_other_checksum = block.checksum() != self.at.checksum;
        if has_other_checksum || block.first() > self.first || block.last() < self.last {
            let index = self.first;
            return Err(LogError::Damaged { group, index });
        }
        Ok(block.slice(self.first, self.last))
    }
}

/// Returns the index of a group's last compacted entry.
fn last_compacted(group: &Group) -> LogIndex {
    let (index, _term) = group.state.compacted;
    index
}

/// Reads `count` bytes at `offset` into a new buffer.
fn read_bytes(file: &dyn DiskFile, offset: u64, count: usize) -> io::Result<Bytes> {
    let mut read = vec![0; count];
    file.read_exact_at(&mut read, offset)?;
    Ok(read.into())
}

/// Reads, verifies and trims all located blocks.
pub(crate) fn load_all(group: GroupId, found: &[BlockRead]) -> Result<Vec<Block>, LogError> {
    let fetched: Result<Vec<Bytes>, _> = found.iter().map(BlockRead::fetch).collect();
    let mut fetched = fetched?.into_iter();
    let mut blocks = Vec::with_capacity(found.len());
    for part in found {
        let bytes = fetched.next().expect("as many as were found");
        // A group's blocks are far apart in memory. Touching the next one makes the CPU load it while this one is verified.
        if let Some(next) = fetched.as_slice().first() {
            std::hint::black_box(next.first().copied());
        }
        blocks.push(part.decode(group, bytes)?);
    }
    Ok(blocks)
}
