//! Full segments that are open: those that were read last, and no more than the process has descriptors for.
//!
//! A log of many gigabytes has more segments than a process may have open files. So a full segment is closed when the
//! next one begins, opened when something in it is read, and closed again when many others were read since. All this
//! happens under the state's lock, as does the question whether somebody still reads a segment that is given back.

use std::io;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Weak};

use rustix::process::{Resource, getrlimit, setrlimit};

use crate::disk::DiskFile;
use crate::map::Map;

/// Segments that may be open at a time, whatever the process is allowed.
const MAX_OPEN: u64 = 512;
/// One descriptor in so many is for segments that are read; connections and the store need the others.
const DESCRIPTOR_DIVISOR: u64 = 8;
/// What a process may open where nobody says.
const DEFAULT_FILE_LIMIT: u64 = 1024;

/// How many full segments are kept open.
pub(crate) fn max_open() -> usize {
    let files = getrlimit(Resource::Nofile)
        .current
        .unwrap_or(DEFAULT_FILE_LIMIT);
    usize::try_from((files / DESCRIPTOR_DIVISOR).clamp(2, MAX_OPEN)).expect("a small number")
}

/// Lets this process open as many files as it is allowed to ask for; returns how many that are. A node has one for
/// each connection, for each segment that is read, and for each table of its store.
///
/// # Errors
/// As the operating system reports them; the limit is what it was.
pub fn raise_open_files() -> io::Result<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit)?;
    }
    Ok(limit.current.unwrap_or(u64::MAX))
}

/// What one segment is read through.
#[derive(Default)]
pub(crate) struct OpenSegment {
    file: Option<Arc<dyn DiskFile>>,
    map: Option<Map>,
    /// It was closed while somebody read it.
    closed_files: Vec<Weak<dyn DiskFile>>,
    /// When it was read last, in reads.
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

    /// The file, opened if need be.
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

    /// Its bytes, if the disk can: nobody writes to it any more.
    pub(crate) fn map(&mut self, guard: Option<&Arc<dyn Send + Sync>>) -> io::Result<Option<Map>> {
        if self.map.is_none()
            && let Some(file) = &self.file
        {
            let map = file.map()?;
            self.map = map.map(|map| map.guarded(guard.cloned()));
        }
        Ok(self.map.clone())
    }

    /// Gives up its descriptors; readers keep theirs for as long as they read. A map of which somebody holds bytes
    /// stays: it has none.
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

    /// The segment is not used again, so nobody has to know who has bytes of it.
    pub(crate) fn release_map(&mut self) {
        self.map = None;
    }

    /// Whether somebody reads it, or holds bytes of it. Called under the lock under which files are handed out.
    pub(crate) fn has_readers(&self) -> bool {
        let is_closed_file_in_use = self.closed_files.iter().any(|file| file.strong_count() > 0);
        let is_shared = self.file.as_ref().is_some_and(|f| Arc::strong_count(f) > 1);
        let has_readers =
            is_closed_file_in_use || is_shared || self.map.as_ref().is_some_and(Map::is_held);
        fence(Ordering::Acquire); // what the last reader read, it read before
        has_readers
    }
}
