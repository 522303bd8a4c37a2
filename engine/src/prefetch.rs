//! Hints that load memory into the CPU cache before it is used. They change no result.
//!
//! With thousands of busy groups, a group's memory leaves the cache before the group is processed again. Each pointer that is
//! followed then costs a cache miss. A loop over groups knows which groups come next, so it can overlap their misses.

use crate::block::Block;
use crate::raft::message::Message;

/// The size of a cache line.
const LINE_BYTES: usize = 64;
/// The prefetch distance: a loop handles about this many items in the time of one cache miss.
const PREFETCH_DISTANCE: usize = 4;

/// Prefetches a value, but not the memory that it points to.
#[inline]
pub fn value<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    let offset_in_line = start.addr() % LINE_BYTES;
    let line_count = (offset_in_line + size_of_val(value)).div_ceil(LINE_BYTES);
    for line in 0..line_count {
        // The argument 0 selects the L1 cache.
        branches::prefetch_read_data::<_, 0>(start.wrapping_add(line * LINE_BYTES));
    }
}

/// Prefetches the memory into which a vector's next few items will be pushed.
///
/// A store that misses the cache delays the next atomic operation, such as the clone of a block, until that store has completed.
#[inline]
pub(crate) fn next_pushes<T>(items: &[T]) {
    let end = items.as_ptr_range().end.cast::<u8>();
    // Earlier calls have loaded the first two lines. A caller pushes about two items between its calls.
    for line in 2..=2 + 2 * size_of::<T>() / LINE_BYTES {
        branches::prefetch_write_data::<_, 0>(end.wrapping_add(line * LINE_BYTES));
    }
}

/// Prefetches for a loop whose items hold blocks (encoded runs of log entries). Call it once in each iteration.
///
/// `ahead(n)` returns the blocks of the item that is `n` positions ahead of the loop. Only an item's first block is prefetched,
/// in two steps: first the `Block` value, which holds the pointer to the bytes, and some iterations later the start of the bytes.
#[inline]
pub fn blocks<'a>(ahead: impl Fn(usize) -> Option<&'a [Block]>) {
    if let Some([block, ..]) = ahead(2 * PREFETCH_DISTANCE) {
        value(block);
    }
    if let Some([block, ..]) = ahead(PREFETCH_DISTANCE) {
        value(&block.bytes()[..block.bytes().len().min(LINE_BYTES)]);
    }
}

/// Like [`blocks`], for a loop over messages.
#[inline]
pub fn messages<'a>(ahead: impl Fn(usize) -> Option<&'a Message>) {
    blocks(|distance| match ahead(distance)? {
        Message::AppendEntries { blocks, .. } => Some(blocks),
        _ => None,
    });
}
