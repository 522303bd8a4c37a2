//! Hints that load memory into the CPU cache before it is used. They change no result.
//!
//! With thousands of busy groups, a group's memory has left the cache between two visits. Each pointer then costs a miss, one after
//! the other. A loop over groups knows which come next, so it can overlap their misses.

const LINE_BYTES: usize = 64;

/// Loads a value, without what it points to.
#[inline]
pub fn value<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    for line in 0..(start.addr() % LINE_BYTES + size_of_val(value)).div_ceil(LINE_BYTES) {
        branches::prefetch_read_data::<_, 0>(start.wrapping_add(line * LINE_BYTES));
    }
}
