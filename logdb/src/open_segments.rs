//! The file descriptors and memory maps of the log's segment files, and the limit on how many of these files are open.
//!
//! The log appends to one segment at a time. All earlier segments are *full*, and are only read. A large log has more segments than
//! a process may have open files, so a segment is closed when it becomes full. A read reopens it, and closes the least recently read
//! segment if too many are open.
//!
//! The log reuses the file of a segment that it no longer needs, but only after the last reader has finished. This module therefore
//! also tracks the readers. The caller must hold the log's state lock while it opens or closes a segment, or checks for readers.

use std::io;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Weak};

use rustix::process::{Resource, getrlimit, setrlimit};

use crate::disk::DiskFile;
use crate::map::Map;

/// The upper bound for open full segments, whatever the process's limit is.
const MAX_OPEN: u64 = 512;
/// The process's descriptor limit, divided by this number, bounds the open full segments. Connections and the key-value store need
/// the other descriptors.
const DESCRIPTOR_DIVISOR: u64 = 8;
/// The descriptor limit that is assumed if the process has none.
const DEFAULT_FILE_LIMIT: u64 = 1024;

/// Returns the maximum number of full segments that are kept open.
pub(crate) fn max_open() -> usize {
    let files = getrlimit(Resource::Nofile)
        .current
        .unwrap_or(DEFAULT_FILE_LIMIT);
    usize::try_from((files / DESCRIPTOR_DIVISOR).clamp(2, MAX_OPEN)).expect("a small number")
}

/// Raises the process's soft limit on open files to its hard limit, and returns that limit. A node needs a descriptor for each
/// connection, each segment that is being read, and each table file of its key-value store.
///
/// # Errors
/// The operating system's error. The limit is then unchanged.
pub fn raise_open_files() -> io::Result<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit)?;
    }
    Ok(limit.current.unwrap_or(u64::MAX))
}

/// The file handle and the memory map through which one segment is read.
#[derive(Default)]
pub(crate) struct OpenSegment {
    file: Option<Arc<dyn DiskFile>>,
    map: Option<Map>,
    /// The handles that readers still held when the segment was closed. They show whether those readers have finished.
    closed_files: Vec<Weak<dyn DiskFile>>,
    /// The value of the log's read counter at the last read of this segment. The lowest value marks the least recently read segment.
    pub(crate) last_read: u64,
}

impl OpenSegment {
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self {
            file: Some(file),
            ..Self::default()
        }
    }

    pub(crate) fn file(&self) -> Option<&Arc<dyn DiskFile>> {
        self.file.as_ref()
    }

    /// Returns the file, and opens it with `open` if it is closed.
    pub(crate) fn open(
        &mut self,
        open: impl FnOnce() -> io::Result<Arc<dyn DiskFile>>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = match self.file.take() {
            Some(file) => file,
            None => open()?,
        };
        self.file = Some(Arc::clone(&file));
        Ok(file)
    }

    /// Returns the segment's memory map. Returns `None` if the disk supports no maps, or if the segment is closed and has no map.
    /// The segment must be full, so that its bytes cannot change.
    ///
    /// `guard` is the lock file that keeps other processes out of the log's directory. A new map holds a reference to it, so that
    /// the directory stays locked while any mapped bytes are in use.
    pub(crate) fn map(&mut self, guard: Option<&Arc<dyn Send + Sync>>) -> io::Result<Option<Map>> {
        if self.map.is_none()
            && let Some(file) = &self.file
        {
            let map = file.map()?;
            self.map = map.map(|map| map.guarded(guard.cloned()));
        }
        Ok(self.map.clone())
    }

    /// Drops the file handle. Readers keep their own handles until they finish. A map that is in use is kept, since it needs no
    /// descriptor.
    pub(crate) fn close(&mut self) {
        self.closed_files.retain(|file| file.strong_count() > 0);
        if let Some(file) = self.file.take() {
            let weak = Arc::downgrade(&file);
            drop(file);
            if weak.strong_count() > 0 {
                self.closed_files.push(weak);
            }
        }
        self.map = self.map.take().filter(Map::is_held);
    }

    /// Drops the map, even if it has readers. Those readers are not tracked afterwards, so the segment's file must never be reused.
    pub(crate) fn release_map(&mut self) {
        self.map = None;
    }

    /// Returns whether a reader holds the file or mapped bytes. The caller must hold the log's state lock, so that no reader is added.
    pub(crate) fn has_readers(&self) -> bool {
        let is_closed_file_in_use = self.closed_files.iter().any(|file| file.strong_count() > 0);
        let is_shared = self.file.as_ref().is_some_and(|f| Arc::strong_count(f) > 1);
        let has_readers =
            is_closed_file_in_use || is_shared || self.map.as_ref().is_some_and(Map::is_held);
        fence(Ordering::Acquire); // orders the last reader's accesses before any reuse of the file
        has_readers
    }
}
