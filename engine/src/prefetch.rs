//! Hints that load memory into the CPU cache before it is used. They change no result.
//!
//! With thousands of busy groups, a group's memory has left the cache between two visits. Each pointer then costs a miss, one after
//! the other. A loop over groups knows which come next, so it can overlap their misses.

use crate::block::Block;
use crate::raft::message::Message;

const LINE_BYTES: usize = 64;
/// A loop takes about as long for this many items as for one miss.
const STAGE_ITEMS: usize = 4;

/// Loads a value, without what it points to.
#[inline]
pub fn value<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    for line in 0..(start.addr() % LINE_BYTES + size_of_val(value)).div_ceil(LINE_BYTES) {
        branches::prefetch_read_data::<_, 0>(start.wrapping_add(line * LINE_BYTES));
    }
}

/// Loads the first block of later items, in two stages: the block, and then the start of its bytes.
///
/// `ahead` gives the blocks of the item at a distance from the loop's present one.
#[inline]
pub fn blocks<'a>(ahead: impl Fn(usize) -> Option<&'a [Block]>) {
    if let Some([block, ..]) = ahead(2 * STAGE_ITEMS) {
        value(block);
    }
    if let Some([block, ..]) = ahead(STAGE_ITEMS) {
        value(&block.bytes()[..block.bytes().len().min(LINE_BYTES)]);
    }
}

/// As [`blocks`], in a loop over messages.
#[inline]
pub fn messages<'a>(ahead: impl Fn(usize) -> Option<&'a Message>) {
    blocks(|distance| match ahead(distance)? {
        Message::AppendEntries { blocks, .. } => Some(blocks),
        _ => None,
    });
}
