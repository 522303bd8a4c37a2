//! Hints that load memory into the CPU cache before it is used. They change no result.
//!
//! With thousands of busy groups, a group's memory has left the cache between two visits. Each pointer then costs a miss, one after
//! the other. A loop over groups knows which come next, so it can overlap their misses.

use std::collections::VecDeque;

const LINE_BYTES: usize = 64;
/// A queue's first allocation has room for this many items.
const FEW_ITEMS: usize = 4;

#[inline]
fn lines(start: *const u8, bytes: usize) {
    for line in 0..(start.addr() % LINE_BYTES + bytes).div_ceil(LINE_BYTES) {
        branches::prefetch_read_data::<_, 0>(start.wrapping_add(line * LINE_BYTES));
    }
}

/// Loads a value, without what it points to.
#[inline]
pub fn value<T: ?Sized>(value: &T) {
    lines(std::ptr::from_ref(value).cast(), size_of_val(value));
}

/// Loads the first items of a queue, or the room for them.
#[inline]
pub(crate) fn queue<T>(queue: &VecDeque<T>) {
    let count = if queue.is_empty() {
        queue.capacity()
    } else {
        queue.len()
    };
    if count > 0 {
        lines(
            queue.as_slices().0.as_ptr().cast(),
            count.min(FEW_ITEMS) * size_of::<T>(),
        );
    }
}
