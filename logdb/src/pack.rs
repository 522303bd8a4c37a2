//! Optional compression of the blocks of entries in the log.
//!
//! A *block* is a run of consecutive entries of one group, as the group's leader encoded them. It is stored unchanged, unless
//! compression is enabled and makes it shorter. The log also stores a metadata record for each block ([`BlockItem`]), with the
//! stored and the uncompressed length. Equal lengths mean that the block is not compressed.
//!
//! The checksum covers the uncompressed block, so a read verifies it after decompression.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::Bytes;
use multiraft_engine::block::{Block, BlockError, MAX_BLOCK_BYTES};
use multiraft_engine::traits::GroupWrite;

use crate::format::BlockItem;

/// The maximum ratio of uncompressed to compressed size in LZ4.
const MAX_RATIO: usize = 255;

/// How the blocks of entries are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Compression {
    /// Blocks are stored uncompressed, so they can be read from a memory-mapped log file without a copy.
    #[default]
    None,
    /// Each block is compressed separately with LZ4, which costs time at each append and each read.
    Lz4,
}

/// A block in its stored form, and its metadata record.
pub(crate) struct Packed {
    pub(crate) item: BlockItem,
    pub(crate) bytes: Bytes,
}

impl Packed {
    /// Compresses `block` if compression is enabled and makes it shorter.
    #[expect(clippy::expect_used, reason = "it encodes this node's own data")]
    pub(crate) fn new(block: &Block, compression: Compression) -> Self {
        let mut packed = Self {
            item: BlockItem::of(block),
            bytes: block.bytes().clone(),
        };
        if compression == Compression::Lz4 {
            let compressed = lz4_flex::block::compress(block.bytes());
            if compressed.len() < block.bytes().len() {
                packed.item.bytes = u32::try_from(compressed.len()).expect("shorter than a block");
                packed.bytes = compressed.into();
            }
        }
        packed
    }
}

/// Returns the stored form of all blocks of these writes, in order. The result is empty if compression is off, because the caller
/// then stores the blocks unchanged.
pub(crate) fn pack(writes: &[GroupWrite], compression: Compression) -> Vec<Packed> {
    match compression {
        Compression::None => Vec::new(),
        Compression::Lz4 => {
            let blocks = writes.iter().flat_map(|write| &write.blocks);
            blocks.map(|b| Packed::new(b, compression)).collect()
        }
    }
}

/// Decompresses a stored block if necessary, and verifies it. `uncompressed_bytes` is the declared uncompressed length. That length is
/// checked before memory is allocated, and it limits the decompression.
pub(crate) fn unpack(stored: Bytes, uncompressed_bytes: u32) -> Result<Block, BlockError> {
    if stored.len() == uncompressed_bytes as usize {
        return Block::decode(stored);
    }
    if uncompressed_bytes as usize > MAX_BLOCK_BYTES.min(stored.len().saturating_mul(MAX_RATIO)) {
        return Err(BlockError::Malformed);
    }
    let block = lz4_flex::block::decompress(&stored, uncompressed_bytes as usize);
    Block::decode(block.map_err(|_| BlockError::Malformed)?.into())
}
