//! A page-aligned buffer, as direct I/O requires.

use std::ops::{Deref, DerefMut};

use crate::format::PAGE_BYTES;

/// The alignment in bytes, which is at least the logical block size of any disk.
const ALIGN: usize = 4096;
const _: () = assert!(ALIGN as u64 == PAGE_BYTES);

/// A growable byte buffer whose content always starts at a page boundary in memory (see `O_DIRECT` in `open(2)`).
#[derive(Debug, Default)]
pub(crate) struct PageBuffer {
    /// The alignment padding, followed by the content. The vector must never reallocate itself, because that could break the
    /// alignment. [`Self::reserve`] replaces it with a larger one instead.
    memory: Vec<u8>,
    /// The offset of the content in `memory`.
    start: usize,
}

impl PageBuffer {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        let mut buffer = Self::default();
        buffer.reserve(bytes);
        buffer
    }

    /// Returns a buffer whose content is `bytes` zeros.
    pub(crate) fn zeroed(bytes: usize) -> Self {
        let mut memory = vec![0; bytes + ALIGN];
        let start = memory.as_ptr().align_offset(ALIGN);
        memory.truncate(start + bytes);
        Self { memory, start }
    }

    /// Removes the content, and keeps the allocation.
    pub(crate) fn clear(&mut self) {
        self.memory.truncate(self.start);
    }

    /// Returns how many bytes of content fit without a new allocation. [`Self::reserve`] allocates whole pages, so the content can
    /// be padded to a page boundary without another allocation.
    pub(crate) fn capacity(&self) -> usize {
        self.memory.capacity().saturating_sub(ALIGN)
    }

    pub(crate) fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        self.memory.extend_from_slice(bytes);
    }

    /// Sets the length to `bytes`, and fills any new part with zeros.
    pub(crate) fn resize(&mut self, bytes: usize) {
        self.reserve(bytes.saturating_sub(self.len()));
        self.memory.resize(self.start + bytes, 0);
    }

    /// Reserves capacity for `more` additional bytes.
    pub(crate) fn reserve(&mut self, more: usize) {
        let bytes = self.len() + more;
        if bytes <= self.capacity() {
            return;
        }
        let capacity = bytes.next_power_of_two().max(ALIGN);
        let mut memory: Vec<u8> = Vec::with_capacity(capacity + ALIGN);
        let start = memory.as_ptr().align_offset(ALIGN);
        assert!(start < ALIGN, "memory of bytes can be aligned");
        memory.resize(start, 0);
        memory.extend_from_slice(self);
        *self = Self { memory, start };
    }
}

impl Deref for PageBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..]
    }
}

impl DerefMut for PageBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_stays_page_aligned_as_the_buffer_grows() {
        let mut buffer = PageBuffer::default();
        let mut expected = Vec::new();
        for round in 0..2 {
            for step in 1..400_usize {
                let bytes = vec![u8::try_from(step % 251).expect("small"); 1 + step * 7 % 900];
                buffer.extend_from_slice(&bytes);
                expected.extend_from_slice(&bytes);
                assert!(buffer.as_ptr().addr().is_multiple_of(ALIGN));
            }
            let padded = expected.len().next_multiple_of(ALIGN);
            buffer.resize(padded);
            expected.resize(padded, 0);
            assert!(
                *buffer == *expected && buffer.capacity() >= padded,
                "{round}"
            );
            buffer.clear();
            expected.clear();
            assert!(buffer.is_empty());
        }
    }
}
