//! Optional compression of the blocks of entries in the log.
//!
//! A block is stored as its leader encoded it, unless compression is enabled and makes it shorter. Its item records both lengths.
//! The checksum covers the uncompressed block, so a read verifies it after decompression.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::Bytes;
use multiraft_engine::block::{Block, BlockError, MAX_BLOCK_BYTES};
use multiraft_engine::traits::GroupWrite;

use crate::format::BlockItem;

/// LZ4 cannot expand a byte to more than this many.
const MAX_RATIO: usize = 255;

/// How the blocks of entries are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Compression {
    /// Blocks are stored uncompressed, so reads of full segments need no copy.
    #[default]
    None,
    /// Each block is compressed separately with LZ4, which costs time at each append and each read.
    Lz4,
}

/// A block in its stored form, with the description for its item.
pub(crate) struct Packed {
    pub(crate) item: BlockItem,
    pub(crate) bytes: Bytes,
}

impl Packed {
    #[expect(clippy::expect_used, reason = "it encodes this node's own data")]
    pub(crate) fn new(block: &Block, compression: Compression) -> Self {
        let mut packed = Self {
            item: BlockItem::of(block),
            bytes: block.bytes().clone(),
        };
        if compression == Compression::Lz4 {
            let short = lz4_flex::block::compress(block.bytes());
            if short.len() < block.bytes().len() {
                packed.item.bytes = u32::try_from(short.len()).expect("shorter than a block");
                packed.bytes = short.into();
            }
        }
        packed
    }
}

/// Returns the stored form of all blocks of these writes, in order. The result is empty if compression is off.
pub(crate) fn pack(writes: &[GroupWrite], compression: Compression) -> Vec<Packed> {
    match compression {
        Compression::None => Vec::new(),
        Compression::Lz4 => {
            let blocks = writes.iter().flat_map(|write| &write.blocks);
            blocks.map(|b| Packed::new(b, compression)).collect()
        }
    }
}

/// Decompresses a stored block if necessary, and verifies it. The declared length is checked before it is allocated, and
/// decompression stops at that length.
pub(crate) fn unpack(stored: Bytes, block_bytes: u32) -> Result<Block, BlockError> {
    if stored.len() == block_bytes as usize {
        return Block::decode(stored);
    }
    if block_bytes as usize > MAX_BLOCK_BYTES.min(stored.len().saturating_mul(MAX_RATIO)) {
        return Err(BlockError::Malformed);
    }
    let block = lz4_flex::block::decompress(&stored, block_bytes as usize);
    Block::decode(block.map_err(|_| BlockError::Malformed)?.into())
}
