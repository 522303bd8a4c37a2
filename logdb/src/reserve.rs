//! Keeps unused files ready for the log to grow into. These files are the log's *reserve*.
//!
//! The log is a sequence of files, called *segments*. The writer thread appends batches of records to the last one, the *active*
//! segment. Before that segment is full, a background thread provides two unused files:
//!
//! - The *prepared segment* is the next one. It has its final name `<id>.seg`, and the directory is synced. Switching to it
//!   costs the writer no I/O.
//! - A *spare*, named `spare-N.seg`, becomes the segment after that.
//!
//! Invariant: **new entries are accepted only while both files exist, or can be created while
//! [`Options::min_free_bytes`](crate::Options::min_free_bytes) stay free**. If the disk fills up, the entries that were already
//! accepted fit into one of the two files. The other file remains for hard states, truncations and compactions. Without that file:
//!
//! 1. Entries fill the last segment.
//! 2. A compaction that would free ten segments is queued behind them.
//! 3. The log waits for space until an operator deletes something.
//!
//! A segment that the log no longer needs is *retired*: it waits in a queue until it is *recycled*, which renames it to a spare or
//! deletes it. If recycling yields too few spares, a new file is created as `new.tmp`, and renamed once its length is synced. Spares
//! beyond the first are optional, and are deleted as soon as other work needs their space.
//!
//! The [`Account`] tracks the volume's free space. As the volume fills up, it refuses work of the lowest [`Priority`] first.
//!
//! This module also writes the *index file* of each full segment, which recovery reads instead of that segment. It deletes the
//! index file before the segment's file is reused.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use multiraft_engine::shortage::is_shortage;
use multiraft_engine::space::{Account, Priority};
use parking_lot::{Condvar, Mutex};

use crate::disk::{Disk, DiskFile};
use crate::format::Generation;
use crate::index_file::{self, Ending, IndexFile};
use crate::segment::SegmentId;

const TMP: &str = "new.tmp";
/// The number of unused files that the log needs to accept new entries: the prepared segment and one spare.
const FILES_AHEAD: usize = 2;

/// A file that has its segment's name, and holds no batch of that segment yet.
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

/// An index file that waits to be written.
struct QueuedIndexFile {
    segment: SegmentId,
    file_bytes: u64,
    index_file: IndexFile,
    /// Why the segment gets no more batches: it is full, or the log was shut down.
    ending: Ending,
}

/// A segment that the log no longer needs, and that waits to be recycled.
#[derive(Clone, Copy)]
struct RetiredSegment {
    id: SegmentId,
    file_bytes: u64,
    reuse: Reuse,
}

/// Whether the file of a retired segment may be reused for new batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    Allowed,
    /// The file still has readers, and must be deleted instead.
    Forbidden,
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

/// The spare files and index files on disk. Its lock is held during I/O.
struct FilePool {
    spares: Vec<String>,
    /// The number in the name of the next new spare.
    next_spare: u64,
    /// The account's count of refused requests for space, as of the last round of background work. An increase means that other work
    /// needs the space of the optional spares.
    refusals: u64,
    /// The segments that have an index file.
    indexed: BTreeSet<SegmentId>,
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
    /// The random id of the log's directory.
    incarnation: u64,
    segment_bytes: u64,
    /// The number of spares above which a retired segment is deleted instead of kept.
    max_spares: usize,
    /// The number of spares to create in advance.
    preallocated: usize,
    pub(crate) account: Arc<Account>,
    queue: Mutex<WorkQueue>,
    pool: Mutex<FilePool>,
    /// Wakes the background thread.
    work_signal: Condvar,
    /// The last result of [`Self::refresh_space`].
    had_space: AtomicBool,
    /// Whether the last round failed to prepare a file, although the account had space for it.
    creation_failed: AtomicBool,
}

impl Reserve {
    /// Creates the reserve from the files that recovery has found. `next_id` is the id after the active segment's.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        incarnation: u64,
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
            incarnation,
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

    /// Returns whether ordinary entries may be accepted. A positive answer may come from the last measurement of the free space, but a
    /// negative one always comes from a new measurement.
    pub(crate) fn has_space(&self) -> bool {
        let had_space = self.had_space.load(Ordering::Relaxed);
        (had_space && self.account.admits(Priority::Entries)) || self.refresh_space()
    }

    /// Returns the free bytes of the file system, or zero if they are unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes().unwrap_or(0)
    }

    /// Measures the free space, and returns whether ordinary entries may be accepted. The writer calls it at each new
    /// segment, and after each MiB that it has written.
    pub(crate) fn refresh_space(&self) -> bool {
        self.account.measure();
        let has_space = self.has_space_for(Priority::Entries);
        self.had_space.store(has_space, Ordering::Relaxed);
        has_space
    }

    /// Returns whether there is space for entries of this priority, according to the last measurement.
    pub(crate) fn has_space_for(&self, priority: Priority) -> bool {
        let existing_files = {
            let queue = self.queue.lock();
            usize::from(queue.prepared.is_some()) + queue.spare_count
        };
        // A missing file is acceptable if there is enough free space to create it.
        let missing_bytes = FILES_AHEAD.saturating_sub(existing_files) as u64 * self.segment_bytes;
        // After a failed creation, free space is no guarantee: a quota or a lack of inodes can make it unusable.
        let creation_failed = missing_bytes > 0 && self.creation_failed.load(Ordering::Relaxed);
        !creation_failed && self.account.fits(priority, missing_bytes)
    }

    /// Returns whether background work may pause: the next segment is prepared, the disk has space, and the log is not closing.
    pub(crate) fn may_pause(&self) -> bool {
        let queue = self.queue.lock();
        queue.prepared.is_some() && !queue.stopping && self.had_space.load(Ordering::Relaxed)
    }

    /// Queues the file of a segment that the log no longer needs, for reuse or deletion.
    pub(crate) fn retire(&self, id: SegmentId, file_bytes: u64, reuse: Reuse) {
        let segment = RetiredSegment {
            id,
            file_bytes,
            reuse,
        };
        self.queue.lock().retired.push(segment);
        self.wake();
    }

    /// Queues the index file of a segment that will get no more batches.
    pub(crate) fn queue_index_file(
        &self,
        segment: SegmentId,
        file_bytes: u64,
        index_file: IndexFile,
        ending: Ending,
    ) {
        if index_file.is_empty() {
            return;
        }
        self.queue.lock().index_files.push(QueuedIndexFile {
            segment,
            file_bytes,
            index_file,
            ending,
        });
        self.wake();
    }

    /// Writes the queued index files. A failed write is not retried: the next start scans that segment instead.
    pub(crate) fn store_index_files(&self) {
        loop {
            let mut pool = self.pool.lock(); // held for one file only: the writer may need it
            let Some(queued) = self.queue.lock().index_files.pop() else {
                return;
            };
            let QueuedIndexFile {
                segment,
                file_bytes,
                index_file,
                ending,
            } = queued;
            let generation = Generation {
                incarnation: self.incarnation,
                segment,
            };
            match index_file.store(&*self.disk, generation, file_bytes, ending) {
                Ok(()) => {
                    pool.indexed.insert(segment);
                }
                Err(error) => {
                    tracing::warn!(%segment, %error, "no outline of a log segment: the next start reads it");
                }
            }
        }
    }

    /// Returns the segment after the active one, with a size of at least `min_bytes`. Blocks on I/O only if the background thread
    /// has fallen behind, or the prepared file is too small.
    pub(crate) fn take_next(&self, min_bytes: u64) -> io::Result<Prepared> {
        {
            let mut queue = self.queue.lock();
            if let Some(next) = queue.prepared.take_if(|next| next.bytes >= min_bytes) {
                queue.next_id = next.id.next();
                drop(queue);
                self.wake();
                return Ok(next);
            }
        }
        // The background thread may prepare the segment while this thread waits for the pool's lock, so the check is repeated.
        let mut pool = self.pool.lock();
        let (prepared, id) = {
            let mut queue = self.queue.lock();
            (queue.prepared.take(), queue.next_id)
        };
        let next = match prepared {
            Some(next) if next.bytes >= min_bytes => Ok(next),
            too_small => self.prepare_for_writer(&mut pool, too_small, id, min_bytes),
        };
        self.queue.lock().spare_count = pool.spares.len();
        let next = next?;
        self.queue.lock().next_id = next.id.next();
        self.wake();
        Ok(next)
    }

    /// Prepares segment `id` on the writer's thread, because no suitable file is ready. `too_small` is the prepared file, if any, which
    /// becomes a spare or is deleted. The new file may use the last free bytes of the disk, because the batch that waits for it
    /// was already accepted and blocks all later ones.
    fn prepare_for_writer(
        &self,
        pool: &mut FilePool,
        too_small: Option<Prepared>,
        id: SegmentId,
        min_bytes: u64,
    ) -> io::Result<Prepared> {
        self.recycle_retired(pool)?;
        if let Some(small) = too_small {
            let name = small.id.file_name();
            if small.bytes == self.segment_bytes {
                let spare = pool.new_name();
                self.disk.rename(&name, &spare)?;
                pool.spares.push(spare);
            } else {
                self.disk.remove(&name)?; // its size is from an earlier configuration
            }
        }
        self.prepare(pool, id, min_bytes.max(self.segment_bytes))
    }

    /// Prepares the file of segment `id`, from a spare if possible.
    fn prepare(&self, pool: &mut FilePool, id: SegmentId, bytes: u64) -> io::Result<Prepared> {
        let old_name = match pool.spares.pop() {
            Some(spare) if bytes == self.segment_bytes => spare,
            unsuitable => {
                pool.spares.extend(unsuitable); // a spare, if any, is too small for `bytes`, and goes back into the pool
                self.create_tmp(bytes)?;
                TMP.to_owned()
            }
        };
        self.disk.rename(&old_name, &id.file_name())?;
        let file = match self.disk.open_durable(&id.file_name()) {
            // The process is out of file descriptors or memory. The rename is undone, or each retry would use up another spare.
            Err(error) if is_shortage(&error) && old_name != TMP => {
                self.disk.rename(&id.file_name(), &old_name)?;
                pool.spares.push(old_name);
                return Err(error);
            }
            opened => opened?,
        };
        self.disk.sync_dir()?;
        Ok(Prepared::new(id, file, bytes))
    }

    /// Allocates a file of `bytes` under the name [`TMP`]. The account sets that space aside meanwhile.
    fn create_tmp(&self, bytes: u64) -> io::Result<()> {
        let _claim = self.account.claim(Priority::Accepted, bytes)?; // this priority may use all free space
        self.disk.allocate(TMP, bytes).map(drop)
    }

    /// Recycles all retired segments. After an error, the remaining ones stay queued.
    fn recycle_retired(&self, pool: &mut FilePool) -> io::Result<()> {
        let mut retired = std::mem::take(&mut self.queue.lock().retired).into_iter();
        while let Some(segment) = retired.next() {
            if let Err(error) = self.recycle(pool, segment) {
                let mut queue = self.queue.lock();
                queue.retired.push(segment);
                queue.retired.extend(retired);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Deletes a retired segment's index file. Then renames the segment to a spare, or deletes it if it is unsuitable or not needed.
    fn recycle(&self, pool: &mut FilePool, segment: RetiredSegment) -> io::Result<()> {
        let id = segment.id;
        let name = id.file_name();
        self.queue.lock().index_files.retain(|s| s.segment != id);
        if pool.indexed.contains(&id) {
            let removed = self.disk.remove(&index_file::file_name(id));
            removed.or_else(ignore_missing)?;
            pool.indexed.remove(&id);
        }
        let fits_pool =
            segment.file_bytes == self.segment_bytes && pool.spares.len() < self.max_spares;
        if fits_pool && segment.reuse == Reuse::Allowed {
            let spare = pool.new_name();
            let renamed = self.disk.rename(&name, &spare);
            if renamed.is_ok() {
                pool.spares.push(spare);
            }
            return renamed.or_else(ignore_missing);
        }
        self.disk.remove(&name).or_else(ignore_missing)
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

    /// Recycles the retired segments, prepares the next segment if it is missing, and creates at most one spare.
    fn make_files(&self, pool: &mut FilePool) -> io::Result<PoolStatus> {
        self.recycle_retired(pool)?;
        self.account.measure();
        let id_to_prepare = {
            let queue = self.queue.lock();
            queue.prepared.is_none().then_some(queue.next_id)
        };
        let fits = |priority| self.account.fits(priority, self.segment_bytes);
        if let Some(id) = id_to_prepare {
            if pool.spares.is_empty() && !fits(Priority::Entries) {
                return Ok(PoolStatus::NoSpace);
            }
            let next = self.prepare(pool, id, self.segment_bytes)?;
            self.queue.lock().prepared = Some(next);
            self.account.measure();
        }
        let is_space_needed = self.delete_extra_spares(pool)?;
        // An arm with an empty body goes on to create one spare. `preallocated` is at least 1.
        match pool.spares.len() {
            count if count < self.preallocated && !fits(Priority::Entries) => {
                return Ok(PoolStatus::NoSpace);
            }
            0 => {} // the first spare is required
            1 if self.preallocated == 1 => return Ok(PoolStatus::Complete),
            // A further spare is optional, and is created only while space is plentiful.
            count if count < self.preallocated && fits(Priority::Spare) && !is_space_needed => {}
            _ => return Ok(PoolStatus::Optional),
        }
        self.create_tmp(self.segment_bytes)?;
        let spare = pool.new_name();
        self.disk.rename(TMP, &spare)?;
        pool.spares.push(spare);
        Ok(PoolStatus::Growing)
    }

    /// Deletes all spares but one if other work needs disk space. Returns whether other work needs it.
    fn delete_extra_spares(&self, pool: &mut FilePool) -> io::Result<bool> {
        // `should_free_space` returns true if free space is low, or if a request for space was refused since the last round.
        let is_space_needed = self.account.should_free_space(&mut pool.refusals);
        // The pattern matches while at least two spares remain.
        while is_space_needed && let [_, .., last] = &pool.spares[..] {
            self.disk.remove(last).or_else(ignore_missing)?;
            pool.spares.pop();
        }
        Ok(is_space_needed)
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

/// Treats "not found" as success when a file is removed or recycled. An operator may have deleted it.
fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound {
        return Ok(());
    }
    Err(error)
}

impl FilePool {
    /// Returns an unused file name for a spare.
    fn new_name(&mut self) -> String {
        let name = format!("spare-{}.seg", self.next_spare);
        self.next_spare += 1;
        name
    }
}

/// Returns the number in a spare's file name, or `None` for any other file.
pub(crate) fn spare_number(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?
        .strip_suffix(".seg")?
        .parse()
        .ok()
}

/// Returns whether this is the name of a file whose creation a crash has interrupted.
pub(crate) fn is_half_made(name: &str) -> bool {
    name == TMP
}
