//! Keeps unused files ready for the log to grow into. These files are the log's *reserve*.
//!
//! The log is a sequence of files, called *segments*. The writer thread appends batches of records to the last one, the *active*
//! segment. Before that segment is full, a background thread provides two unused files:
//!
//! - The *prepared segment* is the next one. It has its final name `<id>.seg`, and the directory is synced. Switching to it
//!   costs the writer no I/O.
//! - A *spare*, named `spare-N.seg`, becomes the segment after that.
//!
//! The code is divided as follows:
//!
//! | Module | Subject |
//! |---|---|
//! | This one | The shared state, the background thread's round of work ([`Reserve::turn`]), and the signals to that thread |
//! | [`admission`] | Whether the files and the free space suffice for new entries |
//! | [`prepare`] | Creating the prepared segment and the spares, and handing the next segment to the writer |
//! | [`recycle`] | Reusing or deleting the files of *retired* segments, which the log no longer needs |
//! | [`index_files`] | Writing the *index file* of each full segment, which recovery reads instead of that segment |
//! | [`pool`] | The list of spares, and the names of the files |

mod admission;
mod index_files;
mod pool;
mod prepare;
mod recycle;

pub(crate) use pool::{is_half_made, spare_number};
pub(crate) use recycle::Reuse;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use multiraft_engine::space::Account;
use parking_lot::{Condvar, Mutex};

use crate::disk::{Disk, DiskFile};
use crate::seeds::Seeds;
use crate::segment::SegmentId;
use index_files::QueuedIndexFile;
use pool::FilePool;
use recycle::RetiredSegment;

/// A file that has its segment's name, and holds only zeroes.
pub(crate) struct Prepared {
    pub(crate) id: SegmentId,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) bytes: u64,
    /// The offset from which the file's space is allocated but has never been written ([`DiskFile::written_bytes`]).
    pub(crate) written: u64,
}

impl Prepared {
    pub(crate) fn new(id: SegmentId, file: Arc<dyn DiskFile>, bytes: u64) -> Self {
        let written = file.written_bytes();
        Self {
            id,
            file,
            bytes,
            written,
        }
    }
}

/// The state of the prepared segment and the spares after a round of background work ([`Reserve::turn`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PoolStatus {
    /// The prepared segment and one spare exist, and no more spares are configured. No periodic check is needed.
    Complete,
    /// The required files exist. Optional spares exist or may be created later, so the free space must be checked periodically.
    Optional,
    /// A spare was made, and the next round may make another.
    Growing,
    /// The volume has no space for the prepared segment or the spares.
    NoSpace,
}

/// The state that the writer shares with the background thread. Its lock is never held during I/O.
struct WorkQueue {
    /// The prepared next segment.
    prepared: Option<Prepared>,
    /// The id to prepare next.
    next_id: SegmentId,
    retired: Vec<RetiredSegment>,
    index_files: Vec<QueuedIndexFile>,
    /// The number of spares in the [`FilePool`]. This copy can be read while that pool is locked for I/O.
    spare_count: usize,
    /// Whether work has arrived since the background thread last checked.
    has_work: bool,
    stopping: bool,
}

/// The files that recovery finds besides the segments in use.
pub(crate) struct ExistingFiles {
    pub(crate) spares: Vec<String>,
    /// The next segment, if an earlier process has prepared it.
    pub(crate) prepared: Option<Prepared>,
    /// The full segments that have an index file.
    pub(crate) indexed: BTreeSet<SegmentId>,
}

/// The files that are kept ready for the writer: the prepared segment and the spares.
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    seeds: Seeds,
    segment_bytes: u64,
    /// A retired segment is kept as a spare only while there are fewer spares than this. Otherwise it is deleted.
    max_spares: usize,
    /// The number of spares to create in advance.
    preallocated: usize,
    /// Tracks the free space of the volume.
    pub(crate) account: Arc<Account>,
    queue: Mutex<WorkQueue>,
    pool: Mutex<FilePool>,
    /// Wakes the background thread.
    work_signal: Condvar,
    /// Whether the log had space for new entries at the last call of [`Self::refresh_space`].
    had_space: AtomicBool,
    /// Whether the last round failed to prepare a file, although `account` showed enough free space.
    creation_failed: AtomicBool,
}

impl Reserve {
    /// Creates the reserve from the files that recovery has found. `next_id` is the id after the active segment's.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        seeds: Seeds,
        options: &crate::Options,
        existing: ExistingFiles,
        next_id: SegmentId,
    ) -> Self {
        let ExistingFiles {
            spares,
            prepared,
            indexed,
        } = existing;
        let numbers = spares.iter().filter_map(|name| spare_number(name));
        let next_spare = numbers.max().map_or(0, |n| n + 1);
        let measured_disk = Arc::clone(&disk);
        Self {
            disk,
            seeds,
            segment_bytes: options.segment_bytes,
            max_spares: (options.max_spares as usize).max(1),
            preallocated: (options.preallocated as usize).max(1),
            account: Account::new(options.min_free_bytes, move || measured_disk.volume()),
            queue: Mutex::new(WorkQueue {
                prepared,
                next_id,
                retired: Vec::new(),
                index_files: Vec::new(),
                spare_count: spares.len(),
                has_work: false,
                stopping: false,
            }),
            pool: Mutex::new(FilePool {
                spares,
                next_spare,
                refusals: 0,
                indexed,
            }),
            work_signal: Condvar::new(),
            had_space: AtomicBool::new(true),
            creation_failed: AtomicBool::new(false),
        }
    }

    /// Runs one round of background work: recycles retired segments, prepares the next files, and writes index files.
    ///
    /// After an error the log may lack a prepared segment, and then refuses new entries until a later round succeeds.
    pub(crate) fn turn(&self) -> io::Result<PoolStatus> {
        let mut pool = self.pool.lock();
        let status = self.make_files(&mut pool);
        self.queue.lock().spare_count = pool.spares.len();
        drop(pool);
        self.creation_failed
            .store(status.is_err(), Ordering::Relaxed);
        self.refresh_space();
        self.store_index_files();
        status
    }

    /// Returns whether background work may pause: the next segment is prepared, the disk has space, and the log is not closing.
    pub(crate) fn may_pause(&self) -> bool {
        let queue = self.queue.lock();
        queue.prepared.is_some() && !queue.stopping && self.had_space.load(Ordering::Relaxed)
    }

    /// Notifies the background thread that it has work.
    pub(crate) fn wake(&self) {
        self.queue.lock().has_work = true;
        self.work_signal.notify_one();
    }

    /// Blocks the background thread until it has work, the log closes, or `timeout` expires.
    pub(crate) fn wait(&self, timeout: Option<Duration>) {
        let mut queue = self.queue.lock();
        while !queue.stopping && !std::mem::take(&mut queue.has_work) {
            match timeout {
                Some(timeout) => {
                    self.work_signal.wait_for(&mut queue, timeout);
                    return;
                }
                None => self.work_signal.wait(&mut queue),
            }
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.queue.lock().stopping
    }

    pub(crate) fn stop(&self) {
        self.queue.lock().stopping = true;
        self.work_signal.notify_all();
    }
}
