//! The on-disk format of a segment. No other module encodes or decodes it.
//!
//! All Raft groups of a node share one log. A *segment* is one file of that log, and a *batch* is one write to a segment. A batch
//! has a [`Header`], then the *bodies*, and then the *items*. A body is the stored form of a [`Block`], a run of Raft entries with its
//! own checksum. Each [`Item`] is one change of one group. The nth item that has a block describes the nth body.
//!
//! ```text
//! segment: | batch | batch | … | zeros, or leftovers from an earlier use of the file |
//! batch:   | header | bodies | items | zeros up to the next 4 KiB page boundary |
//! item:    | u8 kind | u32 group | fields of the kind |
//!
//! header:  offset  field
//!               0  u32 magic
//!               4  u32 header checksum  covers the header from offset 8 on
//!               8  u32 batch checksum   covers the header from offset 12 on, and the items
//!              12  u32 item_count
//!              16  u64 sequence         the batch's number in the log
//!              24  u64 segment id
//!              32  u64 synced_through   the newest batch that was durable before this one was written
//!              40  u64 oldest           the oldest segment that the log still needs
//!              48  u32 bodies_bytes
//!              52  u32 items_bytes
//!              56  u64 file_bytes       the length of the segment's file
//! ```
//! - All integers are little endian.
//! - Both checksums are seeded with a `Generation`: the log's random id (its *incarnation*) and the segment's id. Each reuse of a
//!   file gets a higher id, so batches from an earlier use never verify. Clients do not know the incarnation, so no payload can
//!   imitate a batch.
//! - The header has a checksum of its own. Its lengths are therefore verified before use, and `synced_through` is reliable even if
//!   the rest of its batch is corrupt.
//! - Each header records the length of its segment file. The first header thus reveals a truncated file, even if the truncation
//!   has removed all other evidence of the lost batches.
//! - A block's item repeats the block's own checksum. The batch checksum covers that item, and so protects the body indirectly.
//!   The body's bytes are thus checksummed only once.
//! - The bodies precede the items, so a block's offset is known while the batch still grows.
//! - Each batch starts on a page boundary. No write touches a page with acknowledged data, so a torn write cannot damage any.
//!   The padding costs disk bandwidth when batches are small (`docs/benchmarks/service.md#written-bytes`).
//! - A block is normally stored as its leader encoded it. With LZ4 enabled, it is stored compressed if that is shorter. Its item
//!   then has both the stored and the original length, and the block's checksum still covers the uncompressed bytes.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{BufMut, Bytes};
use crc32fast::Hasher;
use multiraft_engine::block::{Block, HEADER_BYTES as BLOCK_HEADER_BYTES, MAX_BLOCK_BYTES};
use multiraft_engine::types::{GroupId, HardState, Index, NodeId, Term};

use crate::buffer::PageBuffer;
use crate::pack;
use crate::segment::SegmentId;

/// The version of this format. It is stored in the log directory's `IDENTITY` file.
pub const FORMAT_VERSION: u32 = 1;
/// The page size in bytes. Each batch starts at a multiple of it.
pub const PAGE_BYTES: u64 = 4096;
/// The length of a batch header.
pub(crate) const HEADER_BYTES: usize = 64;
/// The offset of the segment id in a header.
const SEGMENT_AT: usize = 24;
const MAGIC: u32 = 0x4c52_4d31;

/// Identifies one use of one segment file, and seeds the checksums of that use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Generation {
    pub(crate) incarnation: u64,
    pub(crate) segment: SegmentId,
}

impl Generation {
    fn hasher(self) -> Hasher {
        let mut hasher = Hasher::new();
        hasher.update(&self.incarnation.to_le_bytes());
        hasher.update(&self.segment.0.to_le_bytes());
        hasher
    }

    /// Returns the seeded checksum of bytes that are stored outside the segment, such as its index file.
    pub(crate) fn sum(self, bytes: &[u8]) -> u32 {
        let mut hasher = self.hasher();
        hasher.update(bytes);
        hasher.finalize()
    }
}

/// A batch header, which describes its batch and the state of the log before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    /// The batch's sequence number. It starts at 1, and rises by one with each batch across all segments.
    pub(crate) sequence: u64,
    /// All batches up to this sequence were durable before this one was written.
    pub(crate) synced_through: u64,
    /// The oldest segment that the log still needs. Older segments may have been freed.
    pub(crate) oldest: SegmentId,
    pub(crate) item_count: u32,
    pub(crate) bodies_bytes: u32,
    pub(crate) items_bytes: u32,
    /// The length of the segment's file.
    pub(crate) file_bytes: u64,
}

impl Header {
    /// Returns the batch's length including its padding, which is the distance to the next batch.
    pub(crate) fn padded_bytes(&self) -> u64 {
        self.unpadded_bytes().next_multiple_of(PAGE_BYTES)
    }

    /// Returns the batch's length without its padding.
    pub(crate) fn unpadded_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.bodies_bytes) + u64::from(self.items_bytes)
    }

    /// Decodes a *misplaced* header at the start of `bytes`: one that is valid for this log, but names a segment other than
    /// `generation.segment`. Such a header is left from an earlier use of the file, or the disk has written it to the wrong place.
    pub(crate) fn decode_misplaced(bytes: &[u8], generation: Generation) -> Option<Self> {
        let segment = SegmentId(Fields(bytes.get(SEGMENT_AT..HEADER_BYTES)?).u64()?);
        let claimed = Generation {
            segment,
            ..generation
        };
        let is_misplaced = segment != generation.segment;
        is_misplaced.then(|| Self::decode(bytes, claimed)).flatten()
    }

    /// Decodes and verifies the header at the start of `bytes`. Returns `None` unless it is a valid header of this generation.
    pub(crate) fn decode(bytes: &[u8], generation: Generation) -> Option<Self> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let mut fields = Fields(bytes);
        if fields.u32()? != MAGIC || fields.u32()? != header_crc(bytes, generation) {
            return None;
        }
        fields.u32()?; // the batch's checksum
        let item_count = fields.u32()?;
        let sequence = fields.u64()?;
        if fields.u64()? != generation.segment.0 {
            return None;
        }
        Some(Self {
            sequence,
            synced_through: fields.u64()?,
            oldest: SegmentId(fields.u64()?),
            item_count,
            bodies_bytes: fields.u32()?,
            items_bytes: fields.u32()?,
            file_bytes: fields.u64()?,
        })
    }
}

#[expect(clippy::indexing_slicing, reason = "the caller has a whole header")]
fn header_crc(header: &[u8], generation: Generation) -> u32 {
    let mut hasher = generation.hasher();
    hasher.update(&header[8..HEADER_BYTES]);
    hasher.finalize()
}

#[expect(clippy::indexing_slicing, reason = "the caller has a whole header")]
fn batch_crc(header: &[u8], items: &[u8], generation: Generation) -> u32 {
    let mut hasher = generation.hasher();
    hasher.update(&header[12..HEADER_BYTES]);
    hasher.update(items);
    hasher.finalize()
}

/// Completes a batch. `buffer` holds space for the header, followed by the bodies. This adds the header, items and padding.
#[expect(
    clippy::indexing_slicing,
    clippy::expect_used,
    reason = "it encodes this node's own data"
)]
pub(crate) fn seal(buffer: &mut PageBuffer, items: &[u8], header: &Header, generation: Generation) {
    assert!(
        (buffer.len() + items.len()) as u64 == header.unpadded_bytes(),
        "the header tells the lengths"
    );
    let mut head = [0; HEADER_BYTES];
    let mut fields = head.as_mut_slice();
    fields.put_u32_le(MAGIC);
    fields.put_u64_le(0); // the two checksums
    fields.put_u32_le(header.item_count);
    fields.put_u64_le(header.sequence);
    fields.put_u64_le(generation.segment.0);
    fields.put_u64_le(header.synced_through);
    fields.put_u64_le(header.oldest.0);
    fields.put_u32_le(header.bodies_bytes);
    fields.put_u32_le(header.items_bytes);
    fields.put_u64_le(header.file_bytes);
    let crc = batch_crc(&head, items, generation);
    head[8..12].copy_from_slice(&crc.to_le_bytes());
    let crc = header_crc(&head, generation);
    head[4..8].copy_from_slice(&crc.to_le_bytes());
    buffer[..HEADER_BYTES].copy_from_slice(&head);
    buffer.extend_from_slice(items);
    let padded = usize::try_from(header.padded_bytes()).expect("it is in memory");
    buffer.resize(padded);
}

/// The fields that an item stores about its block. The block itself is among the batch's bodies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockItem {
    pub(crate) first: Index,
    pub(crate) last: Index,
    pub(crate) term: Term,
    /// The length of the body on disk, which may be compressed.
    pub(crate) bytes: u32,
    /// The uncompressed length, which equals `bytes` unless the block is compressed.
    pub(crate) uncompressed_bytes: u32,
    pub(crate) checksum: u32,
}

impl BlockItem {
    /// Describes a block that is stored uncompressed.
    #[expect(clippy::expect_used, reason = "it encodes this node's own data")]
    pub(crate) fn of(block: &Block) -> Self {
        let bytes = u32::try_from(block.bytes().len()).expect("a block is at most 64 MiB");
        Self {
            first: block.first(),
            last: block.last(),
            term: block.term(),
            bytes,
            uncompressed_bytes: bytes,
            checksum: block.checksum(),
        }
    }

    /// Returns whether the block is stored compressed.
    fn is_compressed(&self) -> bool {
        self.bytes < self.uncompressed_bytes
    }
}

/// One change of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Item {
    /// Removes the group and all its data.
    Remove,
    /// Sets the group's metadata. The Raft engine supplies these bytes, and the log does not interpret them.
    Meta(Bytes),
    /// Discards the entries up to `index`. `term` is the term of that entry, or zero if it is unknown.
    CompactTo { index: Index, term: Term },
    /// Discards the entries from this index on.
    TruncateFrom(Index),
    /// Appends a block, after discarding any stored entries from its first index on.
    Append(BlockItem),
    /// Sets the group's hard state.
    HardState(HardState),
    /// Stores all of the group's state except its entries again, so that the old segment that held that state can be reused.
    Checkpoint(Checkpoint),
    /// Stores a block again, so that the old segment that held it can be reused. Unlike `Append`, it keeps the later entries.
    Moved(BlockItem),
}

/// All of a group's state except its entries.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Checkpoint {
    pub(crate) meta: Box<[u8]>,
    pub(crate) hard_state: HardState,
    /// The index and term of the last compacted entry.
    pub(crate) compacted: (Index, Term),
}

impl Item {
    /// Returns the byte that identifies the item's kind on disk.
    fn kind(&self) -> u8 {
        match self {
            Self::Remove => 1,
            Self::Meta(_) => 2,
            Self::CompactTo { .. } => 3,
            Self::TruncateFrom(_) => 4,
            Self::Append(block) if block.is_compressed() => 9,
            Self::Append(_) => 5,
            Self::HardState(_) => 6,
            Self::Checkpoint(_) => 7,
            Self::Moved(block) if block.is_compressed() => 10,
            Self::Moved(_) => 8,
        }
    }

    /// Returns the fields of the item's block, if it has one.
    pub(crate) fn block(&self) -> Option<BlockItem> {
        match self {
            Self::Append(block) | Self::Moved(block) => Some(*block),
            Self::Remove
            | Self::Meta(_)
            | Self::CompactTo { .. }
            | Self::TruncateFrom(_)
            | Self::HardState(_)
            | Self::Checkpoint(_) => None,
        }
    }

    /// Appends the encoded item to `out`.
    pub(crate) fn encode(&self, group: GroupId, out: &mut Vec<u8>) {
        out.push(self.kind());
        put_u32(out, group.0);
        match self {
            Self::Remove => {}
            Self::Meta(meta) => put_bytes(out, meta),
            Self::CompactTo { index, term } => {
                put_u64(out, index.0);
                put_u64(out, term.0);
            }
            Self::TruncateFrom(index) => put_u64(out, index.0),
            Self::Append(block) | Self::Moved(block) => {
                put_u64(out, block.first.0);
                put_u64(out, block.last.0);
                put_u64(out, block.term.0);
                put_u32(out, block.bytes);
                put_u32(out, block.checksum);
                if block.is_compressed() {
                    put_u32(out, block.uncompressed_bytes);
                }
            }
            Self::HardState(state) => put_hard_state(out, *state),
            Self::Checkpoint(checkpoint) => {
                put_hard_state(out, checkpoint.hard_state);
                let (index, term) = checkpoint.compacted;
                put_u64(out, index.0);
                put_u64(out, term.0);
                put_bytes(out, &checkpoint.meta);
            }
        }
    }

    fn decode(fields: &mut Fields<'_>) -> Option<(GroupId, Self)> {
        let kind = fields.u8()?;
        let group = GroupId(fields.u32()?);
        let item = match kind {
            1 => Self::Remove,
            2 => Self::Meta(fields.bytes()?),
            3 => Self::CompactTo {
                index: Index(fields.u64()?),
                term: Term(fields.u64()?),
            },
            4 => Self::TruncateFrom(Index(fields.u64()?)),
            5 => Self::Append(fields.block()?),
            6 => Self::HardState(fields.hard_state()?),
            7 => Self::Checkpoint(Checkpoint {
                hard_state: fields.hard_state()?,
                compacted: (Index(fields.u64()?), Term(fields.u64()?)),
                meta: fields.bytes()?[..].into(),
            }),
            8 => Self::Moved(fields.block()?),
            9 => Self::Append(fields.compressed_block()?),
            10 => Self::Moved(fields.compressed_block()?),
            _ => return None,
        };
        Some((group, item))
    }
}

fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_u32(
        out,
        u32::try_from(bytes.len()).expect("a group's description is small"),
    );
    out.extend_from_slice(bytes);
}

fn put_hard_state(out: &mut Vec<u8>, state: HardState) {
    put_u64(out, state.term.0);
    put_u32(out, state.vote.map_or(0, NodeId::get));
    put_u64(out, state.commit.0);
}

/// A bounds-checked cursor that decodes fields from the front of a byte slice. Its field holds the bytes that remain.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl Fields<'_> {
    pub(crate) fn take(&mut self, count: usize) -> Option<&[u8]> {
        let (head, tail) = self.0.split_at_checked(count)?;
        self.0 = tail;
        Some(head)
    }

    fn u8(&mut self) -> Option<u8> {
        self.take(1)?.first().copied()
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        let bytes = self.take(4)?.try_into().ok()?;
        Some(u32::from_le_bytes(bytes))
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        let bytes = self.take(8)?.try_into().ok()?;
        Some(u64::from_le_bytes(bytes))
    }

    fn bytes(&mut self) -> Option<Bytes> {
        let count = self.u32()? as usize;
        self.take(count).map(Bytes::copy_from_slice) // the length is checked before the allocation
    }

    fn hard_state(&mut self) -> Option<HardState> {
        Some(HardState {
            term: Term(self.u64()?),
            vote: NodeId::new(self.u32()?),
            commit: Index(self.u64()?),
        })
    }

    /// Decodes the item of an uncompressed block.
    fn block(&mut self) -> Option<BlockItem> {
        let block = self.common_block_fields()?;
        (block.bytes as usize > BLOCK_HEADER_BYTES).then_some(block)
    }

    fn compressed_block(&mut self) -> Option<BlockItem> {
        let mut block = self.common_block_fields()?;
        block.uncompressed_bytes = self.u32()?;
        let has_valid_length = (BLOCK_HEADER_BYTES + 1..=MAX_BLOCK_BYTES)
            .contains(&(block.uncompressed_bytes as usize));
        (has_valid_length && block.is_compressed()).then_some(block)
    }

    /// Decodes the fields that the items of compressed and uncompressed blocks share.
    fn common_block_fields(&mut self) -> Option<BlockItem> {
        let (first, last, term) = (Index(self.u64()?), Index(self.u64()?), Term(self.u64()?));
        let bytes = self.u32()?;
        let block = BlockItem {
            first,
            last,
            term,
            bytes,
            uncompressed_bytes: bytes,
            checksum: self.u32()?,
        };
        let ordered = Index::ZERO < block.first && block.first <= block.last;
        (ordered && block.last.0 < u64::MAX).then_some(block)
    }
}

/// A decoded item, with its group and the position of its block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) group: GroupId,
    pub(crate) item: Item,
    /// The block's offset from the start of the batch, or 0 for an item without a block.
    pub(crate) offset: u32,
}

/// A decoded batch whose checksums are valid. They cover every byte except the padding.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) header: Header,
    /// The decoded items.
    pub(crate) records: Vec<Record>,
    /// The same items, still encoded.
    pub(crate) items: Bytes,
}

/// The reason why some bytes are not a valid batch of this generation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Damage {
    /// A human-readable description.
    pub(crate) what: &'static str,
    /// The affected groups, as far as the corrupt bytes identify them.
    pub(crate) groups: Vec<GroupId>,
    /// The offsets of the corrupt blocks. Empty unless the header and the items are valid.
    pub(crate) blocks: Vec<u32>,
}

impl Damage {
    pub(crate) fn new(what: &'static str) -> Self {
        Self {
            what,
            groups: Vec::new(),
            blocks: Vec::new(),
        }
    }
}

impl Batch {
    /// Decodes the batch at the start of `bytes`, and verifies its two checksums and that of every block.
    pub(crate) fn decode(bytes: &Bytes, generation: Generation) -> Result<Self, Damage> {
        Self::decode_without(bytes, generation, &[])
    }

    /// Decodes a batch as [`Self::decode`] does, but without verifying the blocks at `skipped_offsets`. The caller passes the blocks
    /// that a repair of the log has already recorded as lost.
    pub(crate) fn decode_without(
        bytes: &Bytes,
        generation: Generation,
        skipped_offsets: &[u32],
    ) -> Result<Self, Damage> {
        let header = Header::decode(bytes, generation).ok_or(Damage::new("no batch header"))?;
        let length = usize::try_from(header.unpadded_bytes()).ok();
        let Some(content) = length.and_then(|n| bytes.get(..n)) else {
            return Err(Damage::new("batch longer than its segment"));
        };
        let items = content.get(HEADER_BYTES + header.bodies_bytes as usize..);
        let items = items.ok_or(Damage::new("items malformed"))?;
        let records = decode_records(items, &header);
        let stored_crc = content.get(8..).and_then(|rest| Fields(rest).u32());
        if stored_crc != Some(batch_crc(content, items, generation)) {
            return Err(Damage {
                groups: groups_of(records.unwrap_or_default().iter()),
                ..Damage::new("batch checksum mismatch")
            });
        }
        let records = records.ok_or(Damage::new("items malformed"))?;
        let is_damaged =
            |r: &&Record| !skipped_offsets.contains(&r.offset) && !is_body_intact(r, bytes);
        let damaged: Vec<&Record> = records.iter().filter(is_damaged).collect();
        if !damaged.is_empty() {
            return Err(Damage {
                what: "block checksum mismatch",
                groups: groups_of(damaged.iter().copied()),
                blocks: damaged.iter().map(|r| r.offset).collect(),
            });
        }
        let items = bytes.slice_ref(items);
        Ok(Self {
            header,
            records,
            items,
        })
    }
}

fn groups_of<'a>(records: impl Iterator<Item = &'a Record>) -> Vec<GroupId> {
    let mut groups: Vec<_> = records.map(|r| r.group).collect();
    groups.sort_unstable();
    groups.dedup();
    groups
}

/// Decodes a batch's items, and computes the offset of each block. Returns `None` if they do not match the header's lengths.
pub(crate) fn decode_records(items: &[u8], header: &Header) -> Option<Vec<Record>> {
    let mut fields = Fields(items);
    let mut records = Vec::new(); // not preallocated, because the count is untrusted
    let mut body_end = 0u32;
    for _ in 0..header.item_count {
        let (group, item) = Item::decode(&mut fields)?;
        let mut offset = 0;
        if let Some(block) = item.block() {
            offset = body_end.checked_add(u32::try_from(HEADER_BYTES).ok()?)?;
            body_end = body_end.checked_add(block.bytes)?;
            if body_end > header.bodies_bytes {
                return None;
            }
        }
        records.push(Record {
            group,
            item,
            offset,
        });
    }
    (fields.0.is_empty() && body_end == header.bodies_bytes).then_some(records)
}

/// Whether the record's block, if it has one, has a valid checksum and matches its item.
fn is_body_intact(record: &Record, batch: &Bytes) -> bool {
    let Some(item) = record.item.block() else {
        return true;
    };
    let start = record.offset as usize;
    let body = batch.slice(start..start + item.bytes as usize);
    pack::unpack(body, item.uncompressed_bytes).is_ok_and(|block| {
        // The block yields every field of its item, except for the length on disk.
        let found = BlockItem {
            bytes: item.bytes,
            ..BlockItem::of(&block)
        };
        found == item
    })
}
