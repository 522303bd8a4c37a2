//! The items of a batch, and their encoding.
//!
//! An *item* is one change of one group, or of the node. It is stored as a `u8` kind, a `u32` group id, and the fields of that kind. An item that stores a
//! block of entries only describes that block. The block's bytes are elsewhere in the batch, and are called its *body*.

use bytes::Bytes;
use multiraft_engine::block::{Block, HEADER_BYTES as BLOCK_HEADER_BYTES, MAX_BLOCK_BYTES};
use multiraft_engine::types::{GroupId, HardState, Index, NodeId, Term};

use super::fields::{Fields, put_bytes, put_u32, put_u64};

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

/// The value of the group field in an item of the node. It is ignored, and the kind alone tells such an item from those of group 0.
pub(crate) const NO_GROUP: GroupId = GroupId(0);

/// One change of one group, or of the node.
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
    /// Flags the group, if it exists: the log may have lost durable writes of it. `Meta` clears the flag, and `Checkpoint` leaves it.
    Forgotten,
    /// A change that belongs to no group.
    Node(NodeItem),
}

/// A change of the node as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeItem {
    /// Sets the node record, and clears the node's flag. The Raft engine supplies these bytes, and the log does not interpret them.
    Record(Bytes),
    /// Flags the node: the log may have lost a later record, or all writes of a group.
    Forgotten,
    /// Flags the node and each existing group.
    AllForgotten,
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
            Self::Forgotten => 11,
            Self::Node(NodeItem::Record(_)) => 12,
            Self::Node(NodeItem::Forgotten) => 13,
            Self::Node(NodeItem::AllForgotten) => 14,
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
            | Self::Checkpoint(_)
            | Self::Forgotten
            | Self::Node(_) => None,
        }
    }

    /// Appends the encoded item to `out`.
    pub(crate) fn encode(&self, group: GroupId, out: &mut Vec<u8>) {
        out.push(self.kind());
        put_u32(out, group.0);
        match self {
            Self::Remove
            | Self::Forgotten
            | Self::Node(NodeItem::Forgotten | NodeItem::AllForgotten) => {}
            Self::Meta(bytes) | Self::Node(NodeItem::Record(bytes)) => put_bytes(out, bytes),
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

    pub(super) fn decode(fields: &mut Fields<'_>) -> Option<(GroupId, Self)> {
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
            11 => Self::Forgotten,
            12 => Self::Node(NodeItem::Record(fields.bytes()?)),
            13 => Self::Node(NodeItem::Forgotten),
            14 => Self::Node(NodeItem::AllForgotten),
            _ => return None,
        };
        Some((group, item))
    }
}

fn put_hard_state(out: &mut Vec<u8>, state: HardState) {
    put_u64(out, state.term.0);
    put_u32(out, state.vote.map_or(0, NodeId::get));
    put_u64(out, state.commit.0);
}

impl Fields<'_> {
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
