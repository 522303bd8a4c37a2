//! Files ahead of need: the next segment exists, under its name, before the active one is full, and behind it
//! there is a spare file for one more.
//!
//! Invariant: **new entries are accepted only while both are there, or can be made without touching
//! [`Options::min_free_bytes`](crate::Options::min_free_bytes)**. So what was accepted before the disk was full has a
//! place, and a whole segment is left for hard states, truncations and compactions. Else: 1. entries fill the last
//! segment; 2. the compaction that would free ten others is queued behind them; 3. the log waits for space until
//! somebody deletes something by hand.
//!
//! Further spares are deleted as soon as the volume's [`Account`] wants their space.
//!
//! A recycled or new file gets its name in the background, and the name is durable before the
//! file is handed out; so rolling to the next segment costs the writer no operation at all.
//! Names: a used-up segment becomes `spare-N.seg`, a spare becomes `<id>.seg`. A file is made
//! under a name in `.tmp` and renamed when its length is synced. Outlines of full segments are written here
//! too, and deleted before their segment's file is used again.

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
/// Files ahead of need without which nothing new is accepted: the next segment, and the reserve.
const FILES_AHEAD: usize = 2;

/// A file that no batch lies in, under the name of its segment.
pub(crate) struct Prepared {
    pub(crate) id: SegmentId,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) bytes: u64,
    /// See [`DiskFile::written_bytes`].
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

/// An outline to be written.
struct QueuedIndexFile {
    segment: SegmentId,
    file_bytes: u64,
    index_file: IndexFile,
    ending: Ending,
}

/// Whether other batches may be written into a file that was given back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    Allowed,
    /// Somebody reads it.
    Forbidden,
}

/// The files ahead of need after a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PoolStatus {
    /// The next segment and one spare exist, and no more are wanted.
    Complete,
    /// Further spares exist or are wanted, so the free space must be watched.
    Optional,
    /// A spare was made, and the next round may make another.
    Growing,
    /// The volume has no room for the next segment or its spares.
    NoSpace,
}

/// What the writer and the background share; held for moments.
struct WorkQueue {
    ready: Option<Prepared>,
    /// The id to prepare next.
    wanted: SegmentId,
    /// Segments that were given back, and the lengths of their files.
    retired: Vec<(SegmentId, u64, Reuse)>,
    index_files: Vec<QueuedIndexFile>,
    /// How many spares are on the shelf.
    spares: usize,
    /// Something changed since the background looked.
    has_work: bool,
    stopping: bool,
}

/// The files on the shelf; held while the disk works.
struct FilePool {
    spares: Vec<String>,
    next_spare: u64,
    /// The account's refusals at the last round.
    refusals: u64,
    /// Segments that have an outline.
    indexed: BTreeSet<SegmentId>,
}

/// What a start finds beside the segments that count.
pub(crate) struct ExistingFiles {
    pub(crate) spares: Vec<String>,
    pub(crate) ready: Option<Prepared>,
    /// Full segments that have an outline.
    pub(crate) indexed: BTreeSet<SegmentId>,
}

/// The prepared segment and the spares.
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    incarnation: u64,
    segment_bytes: u64,
    max_spares: usize,
    preallocated: usize,
    pub(crate) account: Arc<Account>,
    queue: Mutex<WorkQueue>,
    pool: Mutex<FilePool>,
    wake: Condvar,
    has_space: AtomicBool,
    /// The disk has refused a file for which the account had room.
    creation_failed: AtomicBool,
}

impl Reserve {
    /// Starts with what is left in the directory; `wanted` is the id after the active one.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        incarnation: u64,
        options: &crate::Options,
        existing: ExistingFiles,
        wanted: SegmentId,
    ) -> Self {
        let ExistingFiles {
            spares,
            ready,
            indexed,
        } = existing;
        let numbers = spares.iter().filter_map(|name| spare_number(name));
        let next_spare = numbers.max().map_or(0, |n| n + 1);
        let gauge = Arc::clone(&disk);
        Self {
            disk,
            incarnation,
            segment_bytes: options.segment_bytes,
            max_spares: (options.max_spares as usize).max(1),
            preallocated: (options.preallocated as usize).max(1),
            account: Account::new(options.min_free_bytes, move || gauge.volume()),
            queue: Mutex::new(WorkQueue {
                ready,
                wanted,
                retired: Vec::new(),
                index_files: Vec::new(),
                spares: spares.len(),
                has_work: false,
                stopping: false,
            }),
            pool: Mutex::new(FilePool {
                spares,
                next_spare,
                refusals: 0,
                indexed,
            }),
            wake: Condvar::new(),
            has_space: AtomicBool::new(true),
            creation_failed: AtomicBool::new(false),
        }
    }

    /// Whether new entries may be accepted. Asks the disk again after a no.
    pub(crate) fn has_space(&self) -> bool {
        let had_space = self.has_space.load(Ordering::Relaxed);
        (had_space && self.account.admits(Priority::Entries)) || self.refresh_space()
    }

    /// Bytes that the file system has left; zero if it does not say.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes().unwrap_or(0)
    }

    /// Asks the disk. The writer does so whenever it begins a segment, and after each MiB.
    pub(crate) fn refresh_space(&self) -> bool {
        self.account.measure();
        let has_space = self.has_space_for(Priority::Entries);
        self.has_space.store(has_space, Ordering::Relaxed);
        has_space
    }

    /// Whether entries of this priority have room, by the last measurement.
    pub(crate) fn has_space_for(&self, priority: Priority) -> bool {
        let ahead = {
            let queue = self.queue.lock();
            usize::from(queue.ready.is_some()) + queue.spares
        };
        // Free space speaks for files that the background has not made yet.
        let missing = FILES_AHEAD.saturating_sub(ahead) as u64 * self.segment_bytes;
        // But where one could not be made the disk has less for us than it says: by a quota, or without inodes.
        let creation_failed = missing > 0 && self.creation_failed.load(Ordering::Relaxed);
        !creation_failed && self.account.fits(priority, missing)
    }

    /// Whether neither the writer, nor a full disk, nor the log's end waits for the background.
    pub(crate) fn may_pause(&self) -> bool {
        let queue = self.queue.lock();
        queue.ready.is_some() && !queue.stopping && self.has_space.load(Ordering::Relaxed)
    }

    /// Gives back a file whose segment is dead.
    pub(crate) fn retire(&self, id: SegmentId, bytes: u64, reuse: Reuse) {
        self.queue.lock().retired.push((id, bytes, reuse));
        self.wake();
    }

    /// An outline to be written, of a segment to which nobody writes any more.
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

    /// Writes the outlines that wait. One that cannot be written is given up: its segment is read instead.
    pub(crate) fn store_index_files(&self) {
        loop {
            let mut pool = self.pool.lock(); // for one outline: the writer may wait for it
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

    /// The segment after the active one, of at least `min_bytes`. Waits for the disk only if the
    /// background has not kept up or the size is out of the ordinary.
    pub(crate) fn take_next(&self, min_bytes: u64) -> io::Result<Prepared> {
        {
            let mut queue = self.queue.lock();
            if let Some(ready) = queue.ready.take_if(|ready| ready.bytes >= min_bytes) {
                queue.wanted = ready.id.next();
                drop(queue);
                self.wake();
                return Ok(ready);
            }
        }
        let mut pool = self.pool.lock();
        let (ready, id) = {
            let mut queue = self.queue.lock();
            (queue.ready.take(), queue.wanted)
        };
        let next = match ready {
            Some(ready) if ready.bytes >= min_bytes => Ok(ready),
            other => self.replace(&mut pool, other, id, min_bytes),
        };
        self.queue.lock().spares = pool.spares.len();
        let next = next?;
        self.queue.lock().wanted = next.id.next();
        self.wake();
        Ok(next)
    }

    /// Makes a segment at once, putting one that is too small back to the spares. For a batch that was accepted, and
    /// that all others wait for, it takes the last bytes of the disk.
    fn replace(
        &self,
        pool: &mut FilePool,
        small: Option<Prepared>,
        id: SegmentId,
        min_bytes: u64,
    ) -> io::Result<Prepared> {
        self.recycle_retired(pool)?;
        if let Some(small) = small {
            let name = small.id.file_name();
            if small.bytes == self.segment_bytes {
                let spare = pool.new_name();
                self.disk.rename(&name, &spare)?;
                pool.spares.push(spare);
            } else {
                self.disk.remove(&name)?; // of an earlier setting
            }
        }
        self.prepare(pool, id, min_bytes.max(self.segment_bytes))
    }

    /// A file for a segment, of the spares or new.
    fn prepare(&self, pool: &mut FilePool, id: SegmentId, bytes: u64) -> io::Result<Prepared> {
        let spare = match pool.spares.pop() {
            Some(spare) if bytes == self.segment_bytes => spare,
            kept => {
                pool.spares.extend(kept);
                self.create(bytes)?;
                TMP.to_owned()
            }
        };
        self.disk.rename(&spare, &id.file_name())?;
        let file = match self.disk.open_durable(&id.file_name()) {
            // Otherwise each further attempt would use up another spare.
            Err(error) if is_shortage(&error) && spare != TMP => {
                self.disk.rename(&id.file_name(), &spare)?;
                pool.spares.push(spare);
                return Err(error);
            }
            opened => opened?,
        };
        self.disk.sync_dir()?;
        Ok(Prepared::new(id, file, bytes))
    }

    fn create(&self, bytes: u64) -> io::Result<()> {
        let _claim = self.account.claim(Priority::Accepted, bytes)?;
        self.disk.allocate(TMP, bytes).map(drop)
    }

    fn recycle_retired(&self, pool: &mut FilePool) -> io::Result<()> {
        let mut retired = std::mem::take(&mut self.queue.lock().retired).into_iter();
        while let Some((id, bytes, reuse)) = retired.next() {
            if let Err(error) = self.recycle(pool, id, bytes, reuse) {
                let mut queue = self.queue.lock();
                queue.retired.push((id, bytes, reuse));
                queue.retired.extend(retired);
                return Err(error);
            }
        }
        Ok(())
    }

    fn recycle(
        &self,
        pool: &mut FilePool,
        id: SegmentId,
        bytes: u64,
        reuse: Reuse,
    ) -> io::Result<()> {
        let name = id.file_name();
        self.queue.lock().index_files.retain(|s| s.segment != id);
        if pool.indexed.contains(&id) {
            let removed = self.disk.remove(&index_file::file_name(id));
            removed.or_else(ignore_missing)?;
            pool.indexed.remove(&id);
        }
        let fits = bytes == self.segment_bytes && pool.spares.len() < self.max_spares;
        if fits && reuse == Reuse::Allowed {
            let spare = pool.new_name();
            let renamed = self.disk.rename(&name, &spare);
            if renamed.is_ok() {
                pool.spares.push(spare);
            }
            return renamed.or_else(ignore_missing);
        }
        self.disk.remove(&name).or_else(ignore_missing)
    }

    /// One round of the background's work: shelves what was given back, prepares what is next.
    ///
    /// An error leaves the log without a prepared segment, hence without
    /// room; it is tried again at the next round.
    pub(crate) fn turn(&self) -> io::Result<PoolStatus> {
        let mut pool = self.pool.lock();
        let made = self.make_files(&mut pool);
        self.queue.lock().spares = pool.spares.len();
        drop(pool);
        self.creation_failed.store(made.is_err(), Ordering::Relaxed);
        self.refresh_space();
        self.store_index_files();
        made
    }

    fn make_files(&self, pool: &mut FilePool) -> io::Result<PoolStatus> {
        self.recycle_retired(pool)?;
        self.account.measure();
        let wanted = {
            let queue = self.queue.lock();
            queue.ready.is_none().then_some(queue.wanted)
        };
        let fits = |priority| self.account.fits(priority, self.segment_bytes);
        if let Some(id) = wanted {
            if pool.spares.is_empty() && !fits(Priority::Entries) {
                return Ok(PoolStatus::NoSpace);
            }
            let next = self.prepare(pool, id, self.segment_bytes)?;
            self.queue.lock().ready = Some(next);
            self.account.measure();
        }
        let is_wanted_back = self.delete_extra_spares(pool)?;
        match pool.spares.len() {
            count if count < self.preallocated && !fits(Priority::Entries) => {
                return Ok(PoolStatus::NoSpace);
            }
            0 => {}
            1 if self.preallocated == 1 => return Ok(PoolStatus::Complete),
            count if count < self.preallocated && fits(Priority::Spare) && !is_wanted_back => {}
            _ => return Ok(PoolStatus::Optional),
        }
        self.create(self.segment_bytes)?;
        let spare = pool.new_name();
        self.disk.rename(TMP, &spare)?;
        pool.spares.push(spare);
        Ok(PoolStatus::Growing)
    }

    /// Deletes all spares but one if the account wants them, and returns whether it does.
    fn delete_extra_spares(&self, pool: &mut FilePool) -> io::Result<bool> {
        let is_wanted = self.account.wants_spares(&mut pool.refusals);
        while is_wanted && let [_, .., last] = &pool.spares[..] {
            self.disk.remove(last).or_else(ignore_missing)?;
            pool.spares.pop();
        }
        Ok(is_wanted)
    }

    /// There is something to do for the background.
    pub(crate) fn wake(&self) {
        self.queue.lock().has_work = true;
        self.wake.notify_one();
    }

    /// The background waits until there is something to do, for this time at most.
    pub(crate) fn wait(&self, timeout: Option<Duration>) {
        let mut queue = self.queue.lock();
        while !queue.stopping && !std::mem::take(&mut queue.has_work) {
            match timeout {
                Some(timeout) => {
                    self.wake.wait_for(&mut queue, timeout);
                    return;
                }
                None => self.wake.wait(&mut queue),
            }
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.queue.lock().stopping
    }

    pub(crate) fn stop(&self) {
        self.queue.lock().stopping = true;
        self.wake.notify_all();
    }
}

/// A file that is to go and is not there: somebody deleted it by hand.
fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound {
        return Ok(());
    }
    Err(error)
}

impl FilePool {
    fn new_name(&mut self) -> String {
        let name = format!("spare-{}.seg", self.next_spare);
        self.next_spare += 1;
        name
    }
}

/// The number of a spare's file name; `None` for other files.
pub(crate) fn spare_number(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?
        .strip_suffix(".seg")?
        .parse()
        .ok()
}

/// Whether a crash left a half-made file under this name.
pub(crate) fn is_half_made(name: &str) -> bool {
    name == TMP
}
