//! A write-ahead log that all Raft groups of a node share. Many appends become durable with one write and one sync.
//!
//! ```text
//! shard 0 ─ append ─▶ ┌ pending batch ┐ writer: one write, one sync   ┌ 0…07.seg ┐ oldest
//! shard 1 ─ append ─▶ │ items, blocks │ ─────────────────────────────▶ │ 0…08.seg │
//!        ◀─ durable ─ └───────────────┘  then notifies the shards      │ 0…09.seg │ active
//!           read ◀─── index: group ─▶ spans ─▶ memory or segment       │ 0…0a.seg │ prepared
//!                                                                      └ spare-3  ┘
//! ```
//! 1. A *shard* (an engine thread that runs some of the groups) appends to the pending *batch*. Each change of a group becomes an
//!    *item* of that batch, and new entries are stored beside the items, in *blocks*.
//! 2. The writer writes the batch to the *active segment*, the current one of the log's preallocated files, and notifies the shards.
//! 3. A read finds its entries through the in-memory *index*. That index lists each group's *spans*: the parts of blocks that are
//!    neither truncated nor compacted.
//! 4. A full segment is *sealed*, and gets an *index file*, which recovery reads instead of the segment. The writer continues in the
//!    *prepared* segment. A *spare* is an unused file for a later segment.
//!
//! Read the modules in this order:
//!
//! | Module | Subject |
//! |---|---|
//! | `format`, `disk` | The bytes of a segment, and the assumptions about the disk |
//! | `state`, `writer` | Appends and reads, and group commit |
//! | `recover`, `index_file` | Recovery after a crash, and the index files that it reads instead of full segments |
//! | `compact`, `reserve`, `background` | Freeing old segments, the pool of files for new ones, and the thread for both |
//! | `directory` | The directory's lock and identity |
//! | `inspect`, `dump` | Reading the log of a stopped node |
//! | `damage`, `repair`, `repair_file` | Finding corruption, and discarding the entries of the groups that it affects |
//! | `snapshots` | The snapshot files, which have a directory of their own |
//!
//! Batches are written by the log's thread, or by a caller of [`LogDb::append_durable`] that finds the writer idle. By default a
//! write bypasses the page cache, and is durable when it returns ([`Writes`]).
//!
//! Invariants:
//! - A batch is reported as durable only after its sync has returned `Ok`. A failed sync *fences* the log: it refuses all
//!   further appends.
//! - A [`GroupWrite`](multiraft_engine::traits::GroupWrite) survives a crash completely or not at all. If it survives, so do
//!   all writes that were appended before it.
//! - Recovery truncates a torn tail. It never truncates a corrupt batch that is known to have been durable: it reports the
//!   location, and refuses to open the log.
//!
//! The log has no manifest file. Segment ids order the files, and each batch header names the oldest segment that is
//! still needed.
//!
//! Full segments are read through memory maps (`map`, the only module with `unsafe`), and the active segment with positional
//! reads. Either way, each block is verified against its checksum.

mod background;
mod batch;
mod buffer;
mod cache;
mod compact;
mod damage;
mod directory;
mod disk;
mod dump;
mod error;
mod format;
mod handoff;
mod index;
mod index_file;
mod inspect;
mod map;
mod metrics;
mod open_segments;
mod options;
mod pack;
mod reclaim;
mod recover;
mod repair;
mod repair_file;
mod reserve;
mod scrub;
mod segment;
mod segment_reader;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
mod snapshots;
mod space;
mod state;
mod sync;
#[cfg(test)]
mod tests;
mod waiting;
mod writer;
mod zeroing;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use multiraft_engine::block::Block;
use multiraft_engine::space::Priority;
use multiraft_engine::traits::{
    GroupWrite, Log, LogError, LogObserver, Room, StoredGroup, WriteBatch,
};
use multiraft_engine::types::{GroupId, Index};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

pub use compact::{SPACE_FACTOR, SPACE_SEGMENTS};
pub use directory::{create_private_dir, stored_identity};
pub use disk::{Access, Disk, DiskFile, FsDisk, Writes};
pub use dump::StoppedLog;
pub use error::Error;
pub use format::{FORMAT_VERSION, PAGE_BYTES};
pub use handoff::Turn;
pub use inspect::{
    GroupReport, Pin, Problem, Report, SegmentReport, VerifyReport, inspect, verify,
};
pub use map::Map;
pub use metrics::Metrics;
pub use open_segments::raise_open_files;
pub use options::{DEFAULT_SPARES, Identity, MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES, Options};
pub use pack::Compression;
pub use repair::{Describe, RepairPlan, plan_repair, repair};
pub use segment::SegmentId;
pub use snapshots::{
    SNAPSHOT_FORMAT_VERSION, SNAPSHOT_RESERVE_BYTES, SnapshotDir, SnapshotMetrics, SnapshotReport,
    inspect_snapshots,
};
pub use space::LogSpace;
pub use writer::Writer;

use background::Background;
use directory::{DirectoryLock, IncarnationOrigin};
use handoff::Handoff;
use index_file::{Ending, IndexFile};
use recover::{IndexFileUse, IndexedSegment, Scan, Scanner};
use reserve::{ExistingFiles, Prepared, Reserve, Reuse};
use segment::Segment;
use state::State;
use waiting::Fenced;
use writer::Shared;

/// The log of a node. Dropping it has the effect of [`LogDb::close`].
pub struct LogDb {
    /// The state that appends, reads and the log's threads share.
    shared: Arc<Shared>,
    /// Lets a caller of [`LogDb::append_durable`] write its own batch. `None` after [`LogDb::open_on`], whose caller
    /// owns the writer.
    writer: Option<Arc<Mutex<Writer>>>,
    background: Arc<Mutex<Background>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// The directory's lock, which [`LogDb::close`] releases after the last write. Each live memory map holds it too.
    lock: Mutex<Option<Arc<DirectoryLock>>>,
    /// The segments that recovery skipped after a crash, because they have index files. The thread `log-scrub` verifies them.
    unverified: Vec<SegmentId>,
}

impl LogDb {
    /// Opens or creates the log in a directory, and recovers it. Starts the writer thread and the thread for background work.
    ///
    /// # Errors
    /// Each variant of [`Error`] describes its cause or remedy. After [`Error::Corrupt`], the directory is unchanged.
    pub fn open(options: Options) -> Result<Arc<Self>, Error> {
        let disk = FsDisk::new(&options.dir, Access::ReadWrite).with_writes(options.writes);
        let disk = Arc::new(disk);
        Self::open_with(disk, options)
    }

    /// Opens the log as [`LogDb::open`] does, but keeps the segments on `disk`. The lock and identity files stay in
    /// `options.dir`.
    ///
    /// # Errors
    /// As [`LogDb::open`].
    pub fn open_with(disk: Arc<dyn Disk>, options: Options) -> Result<Arc<Self>, Error> {
        options.validate()?;
        let (lock, incarnation, origin) = directory::open(&options.dir, options.identity)?;
        let (dir, identity) = (options.dir.clone(), options.identity);
        // The incarnation is a random id by which peers recognize this directory. If the directory has a stored id but its log is
        // empty, the log may have lost votes that were cast under that id. The directory then gets a new id.
        let incarnation_if_empty = |incarnation| match origin {
            IncarnationOrigin::Generated => Ok(incarnation),
            IncarnationOrigin::Stored => directory::renew(&dir, identity),
        };
        let (mut log, writer) = Self::recover(disk, incarnation, incarnation_if_empty, options)?;
        let lock = Arc::new(lock);
        log.shared
            .state
            .lock()
            .table
            .set_dir_lock(Arc::<DirectoryLock>::clone(&lock));
        *log.lock.lock() = Some(lock);
        let shared = Arc::clone(&log.shared);
        let writer = Arc::new(Mutex::new(writer));
        log.writer = Some(Arc::clone(&writer));
        let spawn = |name: &str, work: Box<dyn FnOnce() + Send>| {
            let thread = std::thread::Builder::new().name(name.to_owned());
            thread.spawn(work).map_err(Error::io("starting a thread"))
        };
        let writer_thread = {
            let shared = Arc::clone(&shared);
            spawn("log-writer", Box::new(move || shared.state.run(&writer)))?
        };
        log.threads.lock().push(writer_thread);
        let background_thread = {
            let background = Arc::clone(&log.background);
            spawn("log-background", Box::new(move || background.lock().run()))?
        };
        log.threads.lock().push(background_thread);
        let unverified = std::mem::take(&mut log.unverified);
        if !unverified.is_empty() {
            let work = Box::new(move || scrub::run(&shared, &unverified));
            log.threads.lock().push(spawn("log-scrub", work)?);
        }
        Ok(Arc::new(log))
    }

    /// Recovers a log without a lock file, an identity file or threads. The caller drives the returned [`Writer`], as a simulator
    /// does. `incarnation` is the value for [`LogDb::incarnation`]. `options.dir` is not used.
    ///
    /// # Errors
    /// As [`LogDb::open`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        incarnation: u64,
        options: Options,
    ) -> Result<(Arc<Self>, Writer), Error> {
        let (log, writer) = Self::recover(disk, incarnation, Ok, options)?;
        Ok((Arc::new(log), writer))
    }

    /// Recovers the log on `disk`. `incarnation` is the directory's random id. An empty log uses `incarnation_if_empty(incarnation)`.
    fn recover(
        disk: Arc<dyn Disk>,
        incarnation: u64,
        incarnation_if_empty: impl FnOnce(u64) -> Result<u64, Error>,
        mut options: Options,
    ) -> Result<(Self, Writer), Error> {
        options.validate()?;
        if let Ok(volume) = disk.volume() {
            options.fit_to(volume); // a small volume gets smaller segments
        }
        let scanner = Scanner {
            disk: &*disk,
            incarnation,
            access: Access::ReadWrite,
            index_files: IndexFileUse::Used,
        };
        let scan = scanner.scan()?;
        // A log that an operator has repaired does not count as empty, even if it has no batch.
        let is_empty = scan.last_sequence == 0 && scan.repairs.list.is_empty();
        let incarnation = if is_empty {
            incarnation_if_empty(incarnation)?
        } else {
            incarnation
        };
        let Recovered {
            state,
            reserve,
            index_file,
            unverified,
        } = make_writable(scan, disk, incarnation, &options)?;
        let durable = state.durable;
        let shared = Arc::new(Shared {
            state: Handoff::new(state, durable),
            observer: Mutex::new(None),
            reserve,
            options,
            incarnation,
            metrics: Metrics::default(),
            entries: Counter::default(),
            large_batch_micros: Counter::default(),
            is_behind: AtomicBool::new(false),
        });
        shared.reserve.refresh_space();
        let log = Self {
            shared: Arc::clone(&shared),
            writer: None,
            background: Arc::new(Mutex::new(Background::new(Arc::clone(&shared)))),
            threads: Mutex::new(Vec::new()),
            lock: Mutex::new(None),
            unverified,
        };
        Ok((log, Writer::new(shared, index_file)))
    }

    /// Appends `writes`, and waits until they and all earlier appends are durable. A group may occur at most once in `writes`.
    ///
    /// Concurrent callers share one disk write. A caller that finds the writer idle performs that write itself, which saves two
    /// thread switches.
    ///
    /// # Errors
    /// [`LogError::Fenced`] if the log has failed or is closed. The writes are not acknowledged, but a restart may
    /// still find them.
    pub fn append_durable(&self, writes: &[GroupWrite]) -> Result<(), LogError> {
        let Options {
            compression,
            batch_bytes,
            ..
        } = self.shared.options;
        let packed = pack::pack(writes, compression);
        let handoff = &self.shared.state;
        // `put_durable` runs the closure, which adds the writes to the pending batch, and then waits until that batch is durable.
        // The `?` returns the closure's error, and `outcome` is the result of the wait.
        let outcome = handoff.put_durable(self.writer.as_deref(), |state| {
            state.check_open()?;
            Ok::<_, LogError>(state.append_waiting(writes, packed, batch_bytes))
        })?;
        outcome.map_err(|Fenced| handoff.lock().closed_error())
    }

    /// Returns the incarnation: the random id that the directory got at its creation. A wiped node that returns under its old
    /// node id has a new incarnation, from which its peers see that it has lost its votes.
    pub fn incarnation(&self) -> u64 {
        self.shared.incarnation
    }

    /// Returns the ids of the stored groups, in ascending order.
    pub fn groups(&self) -> Vec<GroupId> {
        let state = self.shared.state.lock();
        let groups = state.index.groups_from(GroupId(0));
        groups.map(|(id, _)| id).collect()
    }

    /// Returns each group's id, its number of entries, and their stored size in bytes.
    pub fn sizes(&self) -> Vec<(GroupId, u64, u64)> {
        let state = self.shared.state.lock();
        let groups = state.index.groups_from(GroupId(0));
        let entry_count =
            |group: &index::Group| group.last().0.saturating_sub(group.compacted_index().0);
        groups
            .map(|(id, group)| (id, entry_count(group), group.entry_bytes()))
            .collect()
    }

    /// Returns the metadata that the engine had stored for each group when the log was opened. The result is empty once the engine
    /// has called [`Log::take_stored_groups`].
    pub fn descriptions(&self) -> Vec<(GroupId, bytes::Bytes)> {
        let state = self.shared.state.lock();
        let stored = state.stored.iter();
        stored
            .map(|group| (group.group, group.meta.clone()))
            .collect()
    }

    /// Returns the log's metrics.
    pub fn metrics(&self) -> Metrics {
        self.shared.metrics.clone()
    }

    /// Returns the counter of appended entries that have become durable since the log was opened.
    #[doc(hidden)]
    pub fn durable_entries(&self) -> Counter {
        self.shared.entries.clone()
    }

    /// Returns the counter of microseconds spent writing large batches.
    #[doc(hidden)]
    pub fn large_batch_micros(&self) -> Counter {
        self.shared.large_batch_micros.clone()
    }

    /// Runs one round of background work, which frees old segments and prepares new ones. Only a log from
    /// [`LogDb::open_on`] needs this call. Any other log has a thread for that work.
    ///
    /// # Errors
    /// The disk's error. The log continues with its existing files.
    pub fn prepare(&self) -> std::io::Result<()> {
        match self.background.try_lock() {
            Some(mut background) => background.turn().map(drop),
            None => Ok(()),
        }
    }

    /// Writes the pending batches, stops the threads and unlocks the directory. Blocks that were read from full segments refer to
    /// memory maps, and keep the directory locked until they are dropped. Later appends are refused, but reads still work. The call is
    /// idempotent.
    pub fn close(&self) {
        self.shared.state.close(|state| state.closing = true);
        self.shared.reserve.stop();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a thread of the log panicked");
            }
        }
        self.shared.state.lock().table.release_maps();
        self.lock.lock().take();
    }
}

impl Drop for LogDb {
    fn drop(&mut self) {
        self.close();
    }
}

/// The parts of a recovered log that is ready for writes.
struct Recovered {
    state: State,
    /// The pool of files for future segments.
    reserve: Reserve,
    /// The index file of the active segment, so far only in memory. It may be `None` in a repaired log, whose scan builds none.
    index_file: Option<IndexFile>,
    /// The segments whose blocks have not been verified since the crash.
    unverified: Vec<SegmentId>,
}

/// Prepares a scanned directory for writes. `scan.table` lists the segments that the log needs, and the last one is the active one.
///
/// 1. Deletes leftover files, and finds the spares.
/// 2. Zeroes the torn tail of the active segment, and reopens that segment for writes. A new log gets its first segment instead.
/// 3. Schedules the missing index files, and lists the segments that still need verification.
/// 4. Passes the segments that the log no longer needs to the pool of files.
fn make_writable(
    mut scan: Scan,
    disk: Arc<dyn Disk>,
    incarnation: u64,
    options: &Options,
) -> Result<Recovered, Error> {
    let spares = clean_up_and_find_spares(&disk, options)?;
    // The segments that the log no longer needs, with their lengths. The length decides whether a file can be reused as a spare.
    let mut dead = Vec::new();
    for id in scan.dead {
        let file = disk.open(&id.file_name()).and_then(|file| file.len());
        dead.push((id, file.map_err(Error::io("opening a segment"))?));
    }
    scan.table.set_disk(Arc::clone(&disk));
    let active = scan.table.iter().last();
    let is_new_log = active.is_none();
    let is_active_empty = active.is_none_or(|active| active.batches() == 0);
    let next_id = active.map_or(scan.oldest, |active| active.id.next());
    let mut existing = ExistingFiles {
        spares,
        prepared: None,
        indexed: prune_index_files(&scan.indexed_segments, &*disk)?,
    };
    // Deletes the record of earlier repairs, if they are all obsolete.
    scan.repairs.delete_if_obsolete(&*disk, scan.oldest)?;
    if let Some(active) = active {
        // Only a crash can leave a torn tail.
        if !scan.is_clean_shutdown {
            let file = scan.table.active_file();
            recover::zero_range(file.as_ref(), active.end, active.file_bytes)?;
        }
        let file = disk.open_durable(&active.id.file_name());
        let file = file.map_err(Error::io("opening a segment"))?;
        scan.table.reopen_active(file);
        existing.prepared = reopen_prepared(&scan.empty, &disk)?;
        // The sync makes the file names of an earlier process durable before this one relies on them. It also makes the deletion
        // of the active segment's index file durable before that segment is written.
        disk.sync_dir()
            .map_err(Error::io("syncing the log directory"))?;
    }
    let reserve = Reserve::new(disk, incarnation, options, existing, next_id);
    // `indexed_segments` has an element for each segment, and the active one comes last. `is_on_disk` is true if recovery has read the
    // segment's index file instead of the segment, whose blocks are therefore unverified.
    //
    // After a crash, the active segment has an index file only in this case:
    // 1. The segment became full, and its index file was written.
    // 2. The node crashed before the next segment had a valid batch.
    // 3. Recovery has made the full segment active again.
    let active_indexed = scan.indexed_segments.pop();
    let is_active_unverified = active_indexed
        .as_ref()
        .is_some_and(|indexed| indexed.is_on_disk)
        && !scan.is_clean_shutdown;
    let index_file = active_indexed.map(|indexed| indexed.index_file);
    let index_file = index_file.or(is_active_empty.then(IndexFile::default));
    if is_new_log {
        let first = reserve
            .take_next(0)
            .map_err(Error::io("creating a segment"))?;
        let segment = Segment::new(first.id, first.file, first.bytes, scan.last_sequence + 1);
        scan.table.push(segment);
    }
    // A sealed segment without an index file on disk gets one. After a crash, each other sealed segment is verified in the background.
    let mut unverified = Vec::new();
    for sealed in scan.indexed_segments {
        let file_bytes = scan.table.file_bytes(sealed.segment);
        match (sealed.is_on_disk, file_bytes) {
            (false, Some(bytes)) => {
                reserve.queue_index_file(sealed.segment, bytes, sealed.index_file, Ending::Sealed);
            }
            (true, _) if !scan.is_clean_shutdown => unverified.push(sealed.segment),
            _ => {}
        }
    }
    if is_active_unverified {
        unverified.extend(scan.table.iter().last().map(|active| active.id));
    }
    for (id, bytes) in dead {
        reserve.retire(id, bytes, Reuse::Allowed);
    }
    let mut state = State::new(scan.index, scan.table, scan.last_sequence, scan.oldest);
    // Only a later batch header proves that a batch was durable. If the last batch lacks that proof, an empty batch must follow it.
    state.is_tail_unproven = scan.is_tail_unproven;
    Ok(Recovered {
        state,
        reserve,
        index_file,
        unverified,
    })
}

/// Deletes the active segment's index file, and each index file that recovery did not use. Returns the segments that keep theirs.
/// Error texts call an index file an *outline*.
fn prune_index_files(
    segments: &[IndexedSegment],
    disk: &dyn Disk,
) -> Result<BTreeSet<SegmentId>, Error> {
    // The last of `segments` is the active one.
    let sealed = segments.iter().rev().skip(1);
    let kept: BTreeSet<_> = sealed.filter(|s| s.is_on_disk).map(|s| s.segment).collect();
    let names = disk.list().map_err(Error::io("listing segments"))?;
    for name in names {
        if index_file::segment_of(&name).is_some_and(|id| !kept.contains(&id)) {
            disk.remove(&name)
                .map_err(Error::io("removing an outline"))?;
        }
    }
    Ok(kept)
}

/// Deletes partly created files, and returns the names of the usable spares, which are preallocated files for future segments.
fn clean_up_and_find_spares(disk: &Arc<dyn Disk>, options: &Options) -> Result<Vec<String>, Error> {
    let names = disk.list().map_err(Error::io("listing segments"))?;
    for name in names.iter().filter(|name| reserve::is_half_made(name)) {
        disk.remove(name)
            .map_err(Error::io("removing a half-made segment"))?;
    }
    let spares = names
        .into_iter()
        .filter(|n| reserve::spare_number(n).is_some());
    usable_spares(spares.collect(), disk, options)
}

/// Reopens the next segment, if an earlier process has prepared one. Zeroes its first page, the only one that can hold the header
/// of a torn batch.
fn reopen_prepared(empty: &[SegmentId], disk: &Arc<dyn Disk>) -> Result<Option<Prepared>, Error> {
    let Some(id) = empty.first().copied() else {
        return Ok(None);
    };
    let file = disk
        .open_durable(&id.file_name())
        .map_err(Error::io("opening a segment"))?;
    let bytes = file.len().map_err(Error::io("opening a segment"))?;
    recover::zero_range(file.as_ref(), 0, PAGE_BYTES.min(bytes))?;
    Ok(Some(Prepared::new(id, file, bytes)))
}

/// Returns up to `max_spares` spare files of the configured segment size, and deletes the others.
fn usable_spares(
    spares: Vec<String>,
    disk: &Arc<dyn Disk>,
    options: &Options,
) -> Result<Vec<String>, Error> {
    let mut usable = Vec::new();
    for name in spares {
        let length = disk.open(&name).and_then(|file| file.len());
        let fits = length.map_err(Error::io("opening a spare"))? == options.segment_bytes;
        if fits && usable.len() < options.max_spares as usize {
            usable.push(name);
        } else {
            disk.remove(&name).map_err(Error::io("removing a spare"))?;
        }
    }
    Ok(usable)
}

impl Log for LogDb {
    fn append(&self, batch: WriteBatch) -> Result<(), LogError> {
        let Options {
            compression,
            batch_bytes,
            ..
        } = self.shared.options;
        let packed = pack::pack(&batch.writes, compression);
        self.shared.state.put(|state| {
            state.check_open()?;
            state.append(&batch, packed, batch_bytes);
            self.shared.update_is_behind(state); // `room` reports a busy log while too many bytes are pending
            Ok(())
        })
    }

    fn read(
        &self,
        group: GroupId,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError> {
        let found = self
            .shared
            .state
            .lock()
            .find(group, first, last, max_bytes)?;
        state::load_all(group, &found)
    }

    fn stored_bytes(&self, group: GroupId, first: Index, last: Index) -> Option<u64> {
        let state = self.shared.state.lock();
        Some(state.index.group(group)?.bytes_between(first, last))
    }

    fn take_stored_groups(&self) -> Vec<StoredGroup> {
        std::mem::take(&mut self.shared.state.lock().stored)
    }

    fn room(&self) -> Room {
        if !self.shared.reserve.has_space() {
            Room::Full
        } else if self.shared.is_behind.load(Ordering::Relaxed) {
            Room::Busy
        } else {
            Room::Free
        }
    }

    /// Whether a few small entries of the cluster's metadata group still fit, even if `room` reports a full disk.
    ///
    /// Such entries may use the disk space that ordinary entries must leave free, which is the "reserve" of the method's name.
    /// The field `shared.reserve` is something else: the pool of segment files, which also tracks the free space.
    fn has_reserve(&self) -> bool {
        self.shared.reserve.has_space_for(Priority::Control)
    }

    /// Whether this group's entries still fit, even if `room` reports a full disk. That exception applies only to a group that cannot
    /// commit without this node. Such a group must still be able to commit the deletions that free space.
    fn has_reserve_for(&self, group: GroupId) -> bool {
        self.account().is_needed_by(group) && self.shared.reserve.has_space_for(Priority::Freeing)
    }

    fn set_observer(&self, observer: Arc<dyn LogObserver>) {
        *self.shared.observer.lock() = Some(observer);
    }
}
