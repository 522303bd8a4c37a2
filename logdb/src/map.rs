//! Read-only memory maps of the log's *segments* (its files). Only a full segment is mapped, because it receives no more writes.
//! This is the crate's only module with `unsafe` code.
//!
//! A read through a map returns bytes from the page cache, without a system call or a copy. The log never writes through a map,
//! because a write to a full disk would then kill the process (SIGBUS), and write errors would go unreported.
//!
//! Touching a page that the device cannot read raises SIGBUS too. A map is therefore divided into chunks, and each chunk is
//! loaded with `MADV_POPULATE_READ` before its first access. That call returns the error `EFAULT` for an unreadable page. Kernels
//! before Linux 5.14 lack the call, and the log uses no maps there.
//!
//! SIGBUS remains possible if a page is evicted and cannot be read again, or if another process truncates the file. The signal
//! handler in [`fault`] then prints the segment's name, and aborts the process.

#![allow(unsafe_code)]

mod fault;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use memmap2::{Advice, Mmap, MmapMut};

/// The bytes that the kernel is asked to load at a time: sixteen pages.
const CHUNK_BYTES: usize = 64 << 10;

/// A read-only memory map of a whole file. Clones share the map.
#[derive(Clone)]
pub struct Map(Arc<Inner>);

struct Inner {
    /// Lets the SIGBUS handler find the file for an address. It is declared first so that it is dropped before `memory`, because
    /// another map may reuse the addresses afterwards.
    _registration: fault::Registration,
    memory: Mmap,
    /// Holds the lock on the log's directory, which keeps other processes from writing to the file.
    guard: Option<Arc<dyn Send + Sync>>,
    /// One bit for each chunk, set once the kernel has loaded it.
    loaded_chunks: Vec<AtomicU64>,
}

/// A byte range of a map, with a reference that keeps the map alive.
struct Part {
    map: Map,
    range: Range<usize>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.map.0.memory[self.range.clone()]
    }
}

impl Map {
    /// Maps a file, which must not be written while the map exists. Returns `None` if the kernel lacks `MADV_POPULATE_READ`.
    ///
    /// # Errors
    /// The operating system cannot map the file.
    pub(crate) fn new(file: &File) -> io::Result<Option<Self>> {
        if !can_populate() {
            return Ok(None);
        }
        // SAFETY: the bytes must not change while they are borrowed.
        // - The caller maps only full segments, which the log does not write again.
        // - The log reuses the file for a new segment only if the map has no readers (`Map::is_held`). Otherwise it unlinks the
        //   file, which keeps the mapped bytes. It never truncates the file.
        // - The map holds the directory's lock (`Map::guarded`), so no other process opens the log while mapped bytes are in use.
        let memory = unsafe { Mmap::map(file)? };
        let chunks = memory.len().div_ceil(CHUNK_BYTES);
        let words = chunks.div_ceil(64);
        let loaded_chunks = (0..words).map(|_| AtomicU64::new(0)).collect();
        Ok(Some(Self(Arc::new(Inner {
            _registration: fault::Registration::new(&memory, file),
            memory,
            guard: None,
            loaded_chunks,
        }))))
    }

    /// Attaches the directory's lock, which then stays held as long as the map or any bytes from it exist. The map must not be
    /// shared yet.
    #[must_use]
    pub(crate) fn guarded(mut self, guard: Option<Arc<dyn Send + Sync>>) -> Self {
        let inner = Arc::get_mut(&mut self.0).expect("nobody has it yet");
        inner.guard = guard;
        self
    }

    /// Returns whether a clone of the map, or any bytes from it, still exist. The file must not be reused while that is so.
    pub fn is_held(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns the part of the file that starts at `offset` and has the length `bytes`, without copying it. The result keeps the
    /// map alive.
    ///
    /// Returns `None` if the kernel cannot load the pages at the moment. The caller must then read from the file instead.
    ///
    /// # Errors
    /// The device cannot read the bytes, or the range exceeds the file.
    pub fn get(&self, offset: u64, bytes: usize) -> io::Result<Option<Bytes>> {
        let start = usize::try_from(offset).ok();
        let end = start.and_then(|start| start.checked_add(bytes));
        let range = match (start, end) {
            (Some(start), Some(end)) if end <= self.0.memory.len() => start..end,
            _ => return Err(io::ErrorKind::UnexpectedEof.into()),
        };
        match self.load_chunks(&range) {
            Ok(()) => {
                let map = self.clone();
                Ok(Some(Bytes::from_owner(Part { map, range })))
            }
            Err(error) if error.raw_os_error() == Some(libc::EFAULT) => {
                Err(io::Error::other("the device cannot read it"))
            }
            Err(_) => Ok(None),
        }
    }

    /// Makes the kernel load those chunks of `range` that it has not loaded before.
    fn load_chunks(&self, range: &Range<usize>) -> io::Result<()> {
        let (memory, loaded_chunks) = (&self.0.memory, &self.0.loaded_chunks);
        for chunk in range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES) {
            let (word, bit) = (&loaded_chunks[chunk / 64], 1 << (chunk % 64));
            if word.load(Ordering::Relaxed) & bit != 0 {
                continue;
            }
            let start = chunk * CHUNK_BYTES;
            let bytes = CHUNK_BYTES.min(memory.len() - start);
            if memory
                .advise_range(Advice::PopulateRead, start, bytes)
                .is_ok()
            {
                word.fetch_or(bit, Ordering::Relaxed);
                continue;
            }
            // Part of the chunk may be unreadable. Load only the requested part, and do not mark the chunk as loaded.
            let wanted = range.start.max(start)..range.end.min(start + bytes);
            memory.advise_range(Advice::PopulateRead, wanted.start, wanted.len())?;
        }
        Ok(())
    }
}

/// Returns whether the kernel supports `MADV_POPULATE_READ`.
fn can_populate() -> bool {
    static IS_SUPPORTED: OnceLock<bool> = OnceLock::new();
    *IS_SUPPORTED.get_or_init(|| {
        let page = MmapMut::map_anon(1);
        page.is_ok_and(|page| page.advise(Advice::PopulateRead).is_ok())
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn mapped_bytes_match_the_file_and_stay_valid_after_it_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let content: Vec<u8> = (0..200_001_u32).map(|n| n.to_le_bytes()[1]).collect();
        File::create(&path).unwrap().write_all(&content).unwrap();
        let map = Map::new(&File::open(&path).unwrap()).unwrap().unwrap();
        assert!(!map.is_held());
        let part = map.get(65_000, 100_000).unwrap().unwrap();
        assert_eq!(part, content[65_000..165_000]);
        assert_eq!(map.get(200_000, 1).unwrap().unwrap(), content[200_000..]);
        assert_eq!(map.get(200_001, 0).unwrap().unwrap().len(), 0);
        for (offset, bytes) in [(200_000, 2), (u64::MAX, 1), (1, usize::MAX)] {
            let end = map.get(offset, bytes).map_err(|e| e.kind());
            assert_eq!(end, Err(io::ErrorKind::UnexpectedEof));
        }
        assert!(map.is_held());
        std::fs::remove_file(&path).unwrap();
        let slice = part.slice(7..9);
        drop(part);
        assert!(map.is_held());
        assert_eq!(slice, content[65_007..65_009]);
        drop(slice);
        assert!(!map.is_held());
    }
}
