//! The memory of blocks. Small blocks share an allocation, a *chunk*, so that a proposal needs no allocation of its own.
//!
//! Each thread fills one chunk at a time. A chunk is freed with the last of its blocks, so one small block can keep a whole chunk
//! alive. The budget for cached entries therefore charges each block [`OVERHEAD_BYTES`] in addition to its length.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};

/// The size of a chunk.
const CHUNK_BYTES: usize = 1 << 10;
/// The maximum size of a block in a chunk.
const MAX_SMALL_BYTES: usize = CHUNK_BYTES / 4;
/// The memory that a budget assumes for a block beyond its length. A block keeps at most four times its charge alive.
pub(crate) const OVERHEAD_BYTES: usize = CHUNK_BYTES / 4;

thread_local! {
    /// The unused rest of this thread's chunk.
    static CHUNK: RefCell<BytesMut> = RefCell::default();
}

/// Passes `write` an empty buffer with room for `length` bytes, and returns what it has written.
#[inline]
pub(super) fn fill(length: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
    if length > MAX_SMALL_BYTES {
        let mut buffer = BytesMut::with_capacity(length);
        write(&mut buffer);
        return buffer.freeze();
    }
    CHUNK.with_borrow_mut(|chunk| {
        if chunk.capacity() < length {
            *chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
        write(chunk);
        chunk.split().freeze()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_of_any_size_keep_their_bytes_across_chunks() {
        let contents = (1..=u8::MAX).map(|byte| vec![byte; 2 * usize::from(byte)]);
        let store = |content: Vec<u8>| {
            let stored = fill(content.len(), |buffer| buffer.extend_from_slice(&content));
            (stored, content)
        };
        for (stored, content) in contents.map(store).collect::<Vec<_>>() {
            assert_eq!(stored, content);
        }
    }
}
