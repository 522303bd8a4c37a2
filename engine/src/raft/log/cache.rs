//! The in-memory cache of a group's newest log entries. It lets a replica replicate and apply them without reading the disk.

use crate::block::{Block, lists};
use crate::small_queue::SmallQueue;
use crate::types::Index;

/// A sequence of blocks without gaps. A block is an encoded run of consecutive entries.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// Two blocks are inline, because a follower keeps each block until the next append brings its commit.
    blocks: SmallQueue<Block, 2>,
    bytes: usize,
}

impl Cache {
    /// Returns the first cached index.
    pub fn first(&self) -> Option<Index> {
        self.blocks.front().map(Block::first)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn block_count(&self) -> usize {
        self.blocks.len()
    }

    pub fn shrink_to_fit(&mut self) {
        self.blocks.shrink_to_fit();
    }

    pub fn push(&mut self, block: Block) {
        self.bytes += block.bytes().len();
        self.blocks.push_back(block);
    }

    /// Drops the entries from `from` on.
    pub fn truncate(&mut self, from: Index) {
        self.blocks = blocks_before(self.blocks.iter(), from)
            .into_iter()
            .collect();
        self.bytes = self.blocks.iter().map(|block| block.bytes().len()).sum();
    }

    /// Drops the first block if it ends at or before `up_to`. Returns whether a block was dropped.
    pub fn drop_first(&mut self, up_to: Index) -> bool {
        if self.blocks.front().is_none_or(|block| block.last() > up_to) {
            return false;
        }
        let dropped = self.blocks.pop_front();
        self.bytes -= dropped.map_or(0, |block| block.bytes().len());
        true
    }

    /// Returns the entries from `first` to `last`, inclusive, as far as they fit into `max_bytes`. One block is returned even if
    /// it is larger.
    pub fn read(&self, first: Index, last: Index, max_bytes: usize) -> Vec<Block> {
        let start = self.blocks.partition_point(|block| block.last() < first);
        cut(self.blocks.iter().skip(start), first, last, max_bytes)
    }
}

/// Returns the parts of `blocks` that hold the entries from `first` to `last`, inclusive. The blocks must be consecutive, and none of
/// them may end before `first`.
///
/// The result always has the first part, even if it exceeds `max_bytes`. More are added while the total fits into `max_bytes`.
pub fn cut<'a>(
    blocks: impl IntoIterator<Item = &'a Block>,
    first: Index,
    last: Index,
    max_bytes: usize,
) -> Vec<Block> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    for block in blocks.into_iter().take_while(|block| block.first() <= last) {
        let part = block.slice(block.first().max(first), block.last().min(last));
        bytes += part.bytes().len();
        if bytes > max_bytes && !parts.is_empty() {
            break;
        }
        lists::push(&mut parts, part);
    }
    parts
}

/// Returns the parts of `blocks` that hold the entries before `end`.
pub(super) fn blocks_before<'a>(
    blocks: impl IntoIterator<Item = &'a Block>,
    end: Index,
) -> Vec<Block> {
    cut(blocks, Index::ZERO, end.prev(), usize::MAX)
}
