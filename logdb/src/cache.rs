//! A cache of the most recently written batches, so that reads of recent entries do not touch the disk.
//!
//! A *batch* is one disk write of the log, and holds blocks of entries of many groups. Batches have consecutive sequence numbers.
//!
//! While a batch is being filled, reads use its [`crate::batch::PendingBatch`]. The batch then enters the cache before it is written,
//! and stays at least until it is durable. An entry is therefore readable at all times.
//!
//! The size limit counts the batches' lengths, not their buffers' capacities. To bound the memory anyway, a buffer's capacity is at
//! most [`MAX_SLACK`] times its batch's length. The large buffers of a write burst are therefore freed, and not reused for small batches.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::buffer::PageBuffer;
use crate::index::Position;

/// The maximum capacity of a cached buffer, as a multiple of its length.
const MAX_SLACK: usize = 4;
/// The size in bytes to which the cache of an idle log shrinks.
const IDLE_BYTES: u64 = 128 << 10;

/// The most recent batches, in their on-disk form.
#[derive(Debug, Default)]
pub(crate) struct BatchCache {
    /// Consecutive batches, oldest first.
    batches: VecDeque<Arc<PageBuffer>>,
    /// The sequence number of the oldest cached batch.
    first: u64,
    /// The total length of the cached batches.
    bytes: u64,
    /// The length of the newest batch, as an estimate for the next one.
    newest_bytes: usize,
    /// The buffer of an evicted batch, kept for reuse.
    spare: PageBuffer,
}

/// A byte range of a batch, with a reference that keeps the batch alive.
struct Part {
    batch: Arc<PageBuffer>,
    range: Range<usize>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.batch[self.range.clone()]
    }
}

impl BatchCache {
    /// Returns a buffer for a new batch. It has room for a batch of the same size as the last one, because growing would copy it.
    pub(crate) fn take_buffer(&mut self) -> PageBuffer {
        if has_suitable_capacity(&self.spare, self.newest_bytes) {
            return std::mem::take(&mut self.spare);
        }
        PageBuffer::with_capacity(self.newest_bytes)
    }

    /// Adds the next batch, and returns a reference through which the caller writes it to disk.
    pub(crate) fn push(&mut self, sequence: u64, mut batch: PageBuffer) -> Arc<PageBuffer> {
        if self.batches.is_empty() {
            self.first = sequence;
        }
        let next = self.first + self.batches.len() as u64;
        assert!(sequence == next, "batch {sequence} does not follow {next}");
        // Copy the batch out of an oversized buffer.
        if !has_suitable_capacity(&batch, batch.len()) {
            let oversized = std::mem::take(&mut batch);
            batch.extend_from_slice(&oversized);
        }
        self.newest_bytes = batch.len();
        self.bytes += batch.len() as u64;
        let batch = Arc::new(batch);
        self.batches.push_back(Arc::clone(&batch));
        batch
    }

    /// Returns the bytes of a block without copying them, or `None` if its batch is not cached.
    pub(crate) fn get(&self, at: Position) -> Option<Bytes> {
        let nth = usize::try_from(at.sequence.checked_sub(self.first)?).ok()?;
        let batch = Arc::clone(self.batches.get(nth)?);
        let start = at.offset as usize;
        let range = start..start + at.bytes as usize;
        Some(Bytes::from_owner(Part { batch, range }))
    }

    /// Evicts the oldest batches until the rest fits into `max_bytes`. `durable` is the sequence number of the last durable batch.
    /// Later batches are never evicted.
    pub(crate) fn shrink(&mut self, max_bytes: u64, durable: u64) {
        while self.bytes > max_bytes && self.first <= durable {
            let Some(batch) = self.batches.pop_front() else {
                break;
            };
            self.first += 1;
            self.bytes -= batch.len() as u64;
            if let Some(free) =
                Arc::into_inner(batch).filter(|b| has_suitable_capacity(b, self.newest_bytes))
            {
                self.spare = free;
            }
        }
    }

    /// Shrinks the cache of an idle log, and frees the spare buffer.
    pub(crate) fn release(&mut self, durable: u64) {
        self.shrink(IDLE_BYTES, durable);
        self.spare = PageBuffer::default();
    }
}

/// Returns whether a buffer's capacity is at least `bytes`, and at most [`MAX_SLACK`] times `bytes`.
fn has_suitable_capacity(buffer: &PageBuffer, bytes: usize) -> bool {
    (bytes..=MAX_SLACK * bytes).contains(&buffer.capacity())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 4096;

    fn batch(byte: u8) -> PageBuffer {
        let mut buffer = PageBuffer::default();
        buffer.extend_from_slice(&[byte; PAGE]);
        buffer
    }

    fn at(sequence: u64) -> Position {
        Position {
            sequence,
            offset: 90,
            bytes: 10,
            uncompressed_bytes: 10,
            checksum: 0,
        }
    }

    #[test]
    fn a_burst_does_not_reduce_capacity_and_an_idle_cache_shrinks() {
        const MAX_BYTES: usize = 256 * PAGE;
        let (mut cache, mut sequence) = (BatchCache::default(), 0);
        for bytes in [PAGE, 100 * PAGE, PAGE] {
            for _ in 0..256 {
                sequence += 1;
                let mut buffer = cache.take_buffer();
                buffer.resize(bytes);
                let cached = cache.push(sequence, buffer);
                assert!(cached.capacity() <= MAX_SLACK * bytes);
                cache.shrink(MAX_BYTES as u64, sequence);
            }
            assert_eq!(cache.batches.len(), MAX_BYTES / bytes);
        }
        cache.release(sequence);
        assert_eq!((cache.bytes, cache.spare.capacity()), (IDLE_BYTES, 0));
    }

    #[test]
    fn eviction_removes_the_oldest_batches_but_only_durable_ones() {
        let mut cache = BatchCache::default();
        for sequence in 5..=8 {
            cache.push(sequence, batch(u8::try_from(sequence).expect("small")));
        }
        let read = cache.get(at(5)).expect("it is here");
        cache.shrink(u64::MAX, 8);
        assert!(cache.take_buffer().is_empty());
        assert!(cache.get(at(4)).is_none() && cache.get(at(9)).is_none());
        cache.shrink(0, 6);
        // The buffer of evicted batch 6 is reused. That of batch 5 is not, because `read` still refers to it.
        assert_eq!(cache.take_buffer()[..], [6; PAGE], "nobody reads batch 6");
        assert_eq!(read, [5; 10][..], "who reads keeps it");
        assert!(cache.get(at(6)).is_none());
        assert_eq!(cache.get(at(7)).expect("not durable yet"), [7; 10][..]);
        cache.shrink(0, 8);
        assert_eq!(cache.take_buffer()[..], [8; PAGE]);
        cache.push(9, batch(9));
        assert_eq!(cache.get(at(9)).expect("it is here"), [9; 10][..]);
    }
}
