//! A pending batch, which collects the appends of many groups for one write and one sync.

use bytes::Bytes;
use multiraft_engine::types::GroupId;

use crate::buffer::PageBuffer;
use crate::format::{self, Generation, HEADER_BYTES, Header, Item};
use crate::index::Position;
use crate::segment::SegmentId;

/// A batch that waits for the writer thread.
///
/// A batch consists of *items*, each of which describes one change of a group, such as new entries or a new hard state. The
/// entries are stored apart from the items, in *blocks*. The batch is written to a *segment*, which is one file of the log. Its
/// layout there is: header, blocks, items, padding.
#[derive(Debug)]
pub(crate) struct PendingBatch {
    /// The batch's number. The batches of a log are numbered consecutively.
    pub(crate) sequence: u64,
    /// Space for the header, followed by the blocks.
    buffer: PageBuffer,
    /// The encoded items.
    items: Vec<u8>,
    item_count: u32,
    /// The bytes of blocks that were copied here from an old segment, so that the old segment can be freed.
    moved_bytes: u64,
    /// The acknowledgements to send once the batch is durable, as `(shard, ticket)`. A shard is an engine worker that appends to
    /// the log, and a ticket is the number of one of its appends. Only the newest ticket of each shard is kept.
    pub(crate) acks: Vec<(u32, u64)>,
    /// The number of the shards' appends in the batch. Each of them can change many groups.
    pub(crate) appends: u32,
    /// The number of entries in those appends.
    pub(crate) entries: u64,
    /// Whether the batch accepts no more items. The writer closes it before it checks that the batch fits into the segment.
    pub(crate) is_closed: bool,
}

/// The emptied vectors of a written batch. The next batch reuses their allocations.
#[derive(Debug, Default)]
pub(crate) struct SpareVectors {
    items: Vec<u8>,
    acks: Vec<(u32, u64)>,
}

impl PendingBatch {
    /// Creates an empty batch that reuses the allocations of `buffer` and `vectors`.
    pub(crate) fn new(sequence: u64, mut buffer: PageBuffer, vectors: SpareVectors) -> Self {
        buffer.clear();
        buffer.resize(HEADER_BYTES);
        Self {
            sequence,
            buffer,
            items: vectors.items,
            item_count: 0,
            moved_bytes: 0,
            acks: vectors.acks,
            appends: 0,
            entries: 0,
            is_closed: false,
        }
    }

    /// Consumes the batch, and returns its emptied vectors for reuse.
    pub(crate) fn into_spare_vectors(mut self) -> SpareVectors {
        self.items.clear();
        self.acks.clear();
        SpareVectors {
            items: self.items,
            acks: self.acks,
        }
    }

    /// Returns the current size in bytes, without padding.
    pub(crate) fn bytes(&self) -> u64 {
        (self.buffer.len() + self.items.len()) as u64
    }

    /// Returns the size in bytes without the blocks that were copied here from an old segment.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.bytes() - self.moved_bytes
    }

    pub(crate) fn has_items(&self) -> bool {
        self.item_count > 0
    }

    /// Adds an item. `block` holds the bytes to store for it, if the item has entries. Returns the block's offset in the batch.
    pub(crate) fn push(&mut self, group: GroupId, item: &Item, block: Option<&Bytes>) -> u32 {
        let offset = u32::try_from(self.buffer.len()).expect("a batch of less than 4 GiB");
        if let Some(block) = block {
            self.buffer.extend_from_slice(block);
            if matches!(item, Item::Moved(_)) {
                self.moved_bytes += block.len() as u64;
            }
        }
        if let Item::Append(appended) = item {
            self.entries += appended.last.0 - appended.first.0 + 1;
        }
        item.encode(group, &mut self.items);
        // `seal` will copy the items into the buffer. Callers wait for the write at that point, so the space is allocated now.
        self.buffer.reserve(self.items.len());
        self.item_count += 1;
        offset
    }

    /// Returns a copy of the block at this position.
    pub(crate) fn get(&self, at: Position) -> Bytes {
        let start = at.offset as usize;
        Bytes::copy_from_slice(&self.buffer[start..start + at.bytes as usize])
    }

    /// Counts the append `ticket` of `shard`, and queues its acknowledgement, which is sent once the batch is durable.
    pub(crate) fn queue_ack(&mut self, shard: u32, ticket: u64) {
        self.appends += 1;
        match self.acks.iter_mut().find(|(id, _)| *id == shard) {
            Some((_, newest_ticket)) => *newest_ticket = ticket,
            None => self.acks.push((shard, ticket)),
        }
    }

    /// Returns the size on disk in bytes, including the padding.
    pub(crate) fn padded_bytes(&self) -> u64 {
        // The size does not depend on the arguments of `header`, so they are placeholders.
        self.header(0, SegmentId(0), 0).padded_bytes()
    }

    /// Returns the batch's header. `synced_through` is the last durable batch, `oldest` is the oldest segment that the log still
    /// needs, and `file_bytes` is the length of the segment file.
    pub(crate) fn header(&self, synced_through: u64, oldest: SegmentId, file_bytes: u64) -> Header {
        let bytes = |n: usize| u32::try_from(n).expect("a batch of less than 4 GiB");
        Header {
            sequence: self.sequence,
            synced_through,
            oldest,
            item_count: self.item_count,
            bodies_bytes: bytes(self.buffer.len() - HEADER_BYTES), // the size of the blocks
            items_bytes: bytes(self.items.len()),
            file_bytes,
        }
    }

    /// Returns the encoded items.
    pub(crate) fn items(&self) -> &[u8] {
        &self.items
    }

    /// Completes the batch with its header, items and padding, and returns the bytes to write. `generation` seeds the checksums.
    pub(crate) fn seal(&mut self, header: &Header, generation: Generation) -> PageBuffer {
        let mut buffer = std::mem::take(&mut self.buffer);
        format::seal(&mut buffer, &self.items, header, generation);
        buffer
    }
}
