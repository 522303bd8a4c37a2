//! The file operations that the log and the snapshot store need, as traits, and their implementation on a real file system.
//!
//! The log makes these assumptions about a disk, and the simulated disk follows them:
//! - A write is volatile until a sync of its file returns `Ok`. A crash may keep any part of it, in any order, and may tear the
//!   4 KiB pages that were being written. Other pages are unaffected.
//! - A growing file's length is volatile too. A crash leaves any length between the synced one and the written one, and lost
//!   bytes within that length read as zeros.
//! - Creating, renaming or deleting a file is volatile until [`Disk::sync_dir`].
//! - An open file stays usable after it is deleted or replaced.
//! - After a failed sync, the file's state is unknown: the kernel may have marked the lost pages clean (fsyncgate). A failed sync
//!   is therefore never retried.
//!
//! The log writes its records in *batches*, one at a time. The real disk writes a batch with direct I/O where it can. A durable write
//! then takes one system call and no copy into the page cache. For 4 KiB, that was measured to be faster than a write and a sync.
//! `io_uring` is not used: many systems forbid it, and it was measured to be slower with only one write in flight.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use multiraft_engine::space::Volume;
use prometheus_client::metrics::counter::Counter;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;

use crate::buffer::PageBuffer;
use crate::map::Map;

/// A directory of files.
#[expect(
    clippy::missing_errors_doc,
    reason = "as the operating system reports them"
)]
pub trait Disk: Send + Sync + 'static {
    /// Returns the names of all files.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates a file and fills it with `bytes` zeros, which are synced. A later `sync_data` then has no metadata to write.
    /// Replaces any file of that name, and does not sync the directory. An error leaves no file behind.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>>;
    /// Like [`Disk::create`], but lets the caller throttle the writes. An implementation that writes in pieces calls `pause` before
    /// each piece, with the number of bytes written so far.
    fn create_slowly(
        &self,
        name: &str,
        bytes: u64,
        _pause: &dyn Fn(u64),
    ) -> io::Result<Arc<dyn DiskFile>> {
        self.create(name, bytes)
    }
    /// Like [`Disk::create`], but may reserve the space without writing the zeros. The file still reads as zeros.
    fn allocate(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.create(name, bytes)
    }
    /// Durably replaces all bytes of a file by zeros. The file keeps its length and its space, which may then be only
    /// [reserved](Disk::allocate). After an error or a crash, the contents are unknown.
    fn erase(&self, name: &str) -> io::Result<()>;
    /// Creates an empty file that grows by writes at its end. The name must be unused. Neither the name nor the length is durable
    /// yet. [`DiskFile::sync_data`] makes the length durable together with the data.
    fn create_growing(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file of fixed length, in the mode in which [`DiskFile::write_durable_at`] is fastest.
    fn open_durable(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open(name)
    }
    /// Renames a file, and replaces any file with the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Deletes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the directory, which makes all earlier creations, renames and deletions durable.
    fn sync_dir(&self) -> io::Result<()>;
    /// Returns the counter of all syncs of this directory and its files. A durable write counts as one.
    fn sync_counter(&self) -> Counter {
        Counter::default()
    }
    /// Returns the free space of the file system, in bytes.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Returns the free space and the total size of the file system. The default does not know the size, and assumes a large one.
    fn volume(&self) -> io::Result<Volume> {
        self.free_bytes().map(Volume::large)
    }
}

/// An open file, which either has a fixed length or grows by writes at its end.
#[expect(
    clippy::missing_errors_doc,
    reason = "as the operating system reports them"
)]
#[expect(
    clippy::len_without_is_empty,
    reason = "nobody asks whether a file is empty"
)]
pub trait DiskFile: Send + Sync + 'static {
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns the length of the file's initial part that has been written. The rest is only [reserved](Disk::allocate). A wrong
    /// result can cost performance, but not correctness.
    fn written_bytes(&self) -> u64 {
        self.len().unwrap_or(0)
    }
    /// Fills `buffer` from `offset` on.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes `bytes` at `offset`. A write may extend a growing file, but must not start beyond its end. After an error, any part
    /// of the bytes may have been written, and the file may be longer.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes earlier writes and the file's length durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Writes whole pages at `offset`. They are durable when the call returns `Ok`, but earlier writes may not be. The address of
    /// `bytes` and `offset` must be page-aligned.
    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)?;
        self.sync_data()
    }
    /// Drops the file from the page cache, so that later reads come from the device. A failed sync of an earlier process may have
    /// left cached pages that are marked clean and were never written. Call `sync_data` first, because dirty pages are not dropped.
    fn drop_cache(&self) -> io::Result<()>;
    /// Maps the whole file into memory, or returns `None` if the disk cannot. The file must not be written while the map exists.
    fn map(&self) -> io::Result<Option<Map>> {
        Ok(None)
    }
}

/// A directory of the real file system.
#[derive(Debug)]
pub struct FsDisk {
    dir: PathBuf,
    access: Access,
    writes: Writes,
    syncs: Counter,
}

/// How the log makes a batch durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Writes {
    /// A synchronous write that bypasses the page cache (`O_DIRECT`, `O_DSYNC`). It takes one system call, no copy, and on most
    /// disks one command instead of a write and a flush. A file system without direct I/O falls back to [`Self::Buffered`].
    #[default]
    Direct,
    /// A write through the page cache, followed by `fdatasync`.
    Buffered,
}

/// Whether files may be changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// For the inspection of a stopped node's log.
    ReadOnly,
    /// For a running node.
    ReadWrite,
}

impl FsDisk {
    /// Returns a disk for the files in `dir`, which must exist.
    pub fn new(dir: &Path, access: Access) -> Self {
        Self {
            dir: dir.to_owned(),
            access,
            writes: Writes::default(),
            syncs: Counter::default(),
        }
    }

    /// Sets how durable writes are made.
    #[must_use]
    pub fn with_writes(self, writes: Writes) -> Self {
        Self { writes, ..self }
    }

    /// Creates a file of `bytes` bytes, and syncs it. Before the sync, it calls `prepare(file, is_reserved)`. `is_reserved` is false
    /// if the file system cannot reserve space without writing it.
    fn create_with(
        &self,
        name: &str,
        bytes: u64,
        prepare: impl FnOnce(&File, bool) -> io::Result<()>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.dir.join(name);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        options.mode(0o600).custom_flags(libc::O_NOFOLLOW);
        let file = options.open(&path)?;
        // `fallocate` detects a full disk before anything is written, and makes the extents contiguous.
        let prepared =
            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
                Ok(()) => prepare(&file, /* is_reserved */ true),
                Err(Errno::OPNOTSUPP) => prepare(&file, /* is_reserved */ false),
                Err(errno) => Err(errno.into()),
            };
        if let Err(error) = prepared.and_then(|()| file.sync_all()) {
            std::fs::remove_file(&path)?;
            return Err(error);
        }
        self.syncs.inc();
        Ok(self.wrap_file(file, None))
    }

    /// Wraps an open file. `direct` is an optional second descriptor of it, for synchronous direct writes.
    fn wrap_file(&self, file: File, direct: Option<File>) -> Arc<dyn DiskFile> {
        let syncs = self.syncs.clone();
        Arc::new(FsFile {
            file,
            direct,
            syncs,
        })
    }

    /// Fills the file with zeros, with direct I/O if possible. Only direct writes are throttled by `pause`.
    fn write_zeros(&self, file: &File, bytes: u64, pause: &dyn Fn(u64)) -> io::Result<()> {
        let write_buffered = || Self::write_pieces(file, bytes, &no_pause);
        if self.writes == Writes::Buffered {
            return write_buffered();
        }
        // Direct I/O is preferred. Buffered zeros would all reach the disk at once, at the sync, and the log's batches would
        // wait behind them.
        let flags = fcntl_getfl(file)?;
        let enabled = fcntl_setfl(file, flags | OFlags::DIRECT).map_err(io::Error::from);
        let written = enabled.and_then(|()| Self::write_pieces(file, bytes, pause));
        fcntl_setfl(file, flags)?;
        match written {
            Err(error) if is_unsupported(&error) => write_buffered(),
            written => written,
        }
    }

    /// Writes `bytes` zeros in pieces, and calls `pause` with the offset before each piece.
    fn write_pieces(file: &File, bytes: u64, pause: &dyn Fn(u64)) -> io::Result<()> {
        const PIECE_BYTES: usize = 256 << 10;
        let zeros = PageBuffer::zeroed(PIECE_BYTES);
        (0..bytes).step_by(PIECE_BYTES).try_for_each(|at| {
            let count =
                usize::try_from(bytes - at).map_or(PIECE_BYTES, |left| left.min(PIECE_BYTES));
            pause(at);
            file.write_all_at(&zeros[..count], at)
        })
    }
}

impl Disk for FsDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = std::fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.file_name()));
        let names: io::Result<Vec<_>> = names.collect();
        // A name that is not UTF-8 cannot belong to the log.
        Ok(names?
            .into_iter()
            .filter_map(|n| n.into_string().ok())
            .collect())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.create_slowly(name, bytes, &no_pause)
    }

    fn create_slowly(
        &self,
        name: &str,
        bytes: u64,
        pause: &dyn Fn(u64),
    ) -> io::Result<Arc<dyn DiskFile>> {
        self.create_with(name, bytes, |file, _| self.write_zeros(file, bytes, pause))
    }

    fn allocate(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.create_with(name, bytes, |file, is_reserved| {
            if is_reserved {
                Ok(())
            } else {
                self.write_zeros(file, bytes, &no_pause)
            }
        })
    }

    fn erase(&self, name: &str) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).custom_flags(libc::O_NOFOLLOW);
        let file = options.open(self.dir.join(name))?;
        let bytes = file.metadata()?.len();
        // `ZERO_RANGE` marks the extents as unwritten, and writes no data. A full file system may lack the space even for that change.
        match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::ZERO_RANGE, 0, bytes) {
            Ok(()) => {}
            Err(Errno::OPNOTSUPP | Errno::INVAL | Errno::NOSPC | Errno::DQUOT) => {
                self.write_zeros(&file, bytes, &no_pause)?;
            }
            Err(errno) => return Err(errno.into()),
        }
        self.syncs.inc();
        file.sync_all()
    }

    fn create_growing(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        // `create_new` never follows a symbolic link, and never opens an existing file.
        let options = options.read(true).write(true).create_new(true).mode(0o600);
        Ok(self.wrap_file(options.open(self.dir.join(name))?, None))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let write = self.access == Access::ReadWrite;
        let mut options = OpenOptions::new();
        let file = options.read(true).write(write).open(self.dir.join(name))?;
        Ok(self.wrap_file(file, None))
    }

    fn open_durable(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        if self.writes == Writes::Buffered {
            return self.open(name);
        }
        let path = self.dir.join(name);
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        let mut options = OpenOptions::new();
        options.write(true).custom_flags(SYNC_DIRECT_FLAGS);
        let direct = match options.open(&path) {
            Ok(direct) => Some(direct),
            Err(error) if is_unsupported(&error) => None,
            Err(error) => return Err(error),
        };
        Ok(self.wrap_file(file, direct))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.syncs.inc();
        File::open(&self.dir)?.sync_all()
    }

    fn sync_counter(&self) -> Counter {
        self.syncs.clone()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.volume()?.free_bytes)
    }

    fn volume(&self) -> io::Result<Volume> {
        let stat = rustix::fs::statvfs(&self.dir)?;
        Ok(Volume::of_blocks(
            stat.f_blocks,
            stat.f_bavail,
            stat.f_frsize,
        ))
    }
}

/// The open flags for synchronous direct writes. Such a write makes its data durable, and only the metadata needed to read it.
/// The constants come from libc because rustix's `DSYNC` is `O_SYNC` on Linux. `O_SYNC` also syncs each write's timestamp, which
/// costs a journal commit for every batch.
const SYNC_DIRECT_FLAGS: i32 = libc::O_DIRECT | libc::O_DSYNC;

/// A `pause` callback for writes that are not throttled.
fn no_pause(_written_bytes: u64) {}

/// Returns whether the file system rejected direct I/O, in general or for this alignment.
fn is_unsupported(error: &io::Error) -> bool {
    let unsupported = [Errno::INVAL, Errno::OPNOTSUPP].map(Errno::raw_os_error);
    error
        .raw_os_error()
        .is_some_and(|code| unsupported.contains(&code))
}

struct FsFile {
    file: File,
    /// A second descriptor of the file, opened with [`SYNC_DIRECT_FLAGS`].
    direct: Option<File>,
    syncs: Counter,
}

impl DiskFile for FsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn written_bytes(&self) -> u64 {
        // `SEEK_HOLE` regards reserved, unwritten space as a hole, but only if its pages are not in the page cache.
        self.drop_cache().ok();
        rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Hole(0)).unwrap_or(0)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.syncs.inc();
        self.file.sync_data()
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.syncs.inc();
        if let Some(direct) = &self.direct {
            match direct.write_all_at(bytes, offset) {
                // Direct I/O was rejected, possibly after a short write that ended within a page. The buffered write below repeats
                // all bytes.
                Err(error) if is_unsupported(&error) => {}
                written => return written,
            }
        }
        self.file.write_all_at(bytes, offset)?;
        self.file.sync_data()
    }

    fn drop_cache(&self) -> io::Result<()> {
        Ok(rustix::fs::fadvise(
            &self.file,
            0,
            None,
            rustix::fs::Advice::DontNeed,
        )?)
    }

    fn map(&self) -> io::Result<Option<Map>> {
        Map::new(&self.file)
    }
}
