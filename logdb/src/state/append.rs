//! The append path, which adds the groups' writes to the *pending batches*. A *batch* is one write to the log's file. It is pending
//! while it waits for the *writer*, which writes and syncs it.
//!
//! A write is converted to *items*, each of which describes one change to a group. Appended entries come in *blocks*, which are encoded
//! runs of consecutive entries. Each item also updates the in-memory index at once.

use bytes::Bytes;
use multiraft_engine::traits::{GroupWrite, WriteBatch};
use multiraft_engine::types::{GroupId, Index as LogIndex};

use super::State;
use crate::batch::PendingBatch;
use crate::format::{BlockItem, Item, NO_GROUP, NodeItem};
use crate::index::Group;
use crate::pack::Packed;

impl State {
    /// Adds the writes of a shard (an engine thread) to the pending batches and the index. When the writes are durable, the engine
    /// is notified with `request.ticket`, the shard's sequence number for these writes.
    ///
    /// `packed` holds the stored form of all blocks of the writes if compression is on, and is empty otherwise. `batch_bytes` is the
    /// size limit of a batch.
    pub(crate) fn append(&mut self, request: &WriteBatch, packed: Vec<Packed>, batch_bytes: u64) {
        self.append_writes(&request.writes, packed, batch_bytes);
        if let Some(record) = &request.node_record {
            self.push_node_record(record.clone(), batch_bytes);
        }
        self.open_batch().queue_ack(request.shard, request.ticket);
    }

    /// Adds the item that replaces the node record.
    pub(crate) fn push_node_record(&mut self, record: Bytes, batch_bytes: u64) {
        self.make_pending(record.len() as u64, batch_bytes);
        self.push(NO_GROUP, &Item::Node(NodeItem::Record(record)), None);
    }

    /// Starts a batch with the flags of a cut tail, and makes them a part of what recovery has found.
    pub(crate) fn append_flags(&mut self, flags: &[(GroupId, Item)]) {
        self.open_batch();
        for (group, item) in flags {
            self.push(*group, item, None);
        }
        self.stored = self.index.stored_groups();
        self.stored_node = self.index.node.state.clone();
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
            let first = stored.map_or(LogIndex(1), |g| g.compacted_index().next());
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
        let term = stored.map_or_default(|g| g.term_of(index));
        if stored.is_none_or(|g| g.compacted_index() < index) {
            self.push(group, &Item::CompactTo { index, term }, None);
        }
    }

    /// Adds the item that appends a block. The block may overwrite entries, but must not leave a gap or start at a compacted entry.
    fn push_block(&mut self, group: GroupId, item: BlockItem, bytes: &Bytes) {
        let stored = self.index.group(group);
        let last = stored.map_or_default(Group::last);
        let compacted = stored.map_or_default(Group::compacted_index);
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
}
