//! A write-ahead log that all Raft groups of a node share. Many appends become durable with one write and one sync.
//!
//! This crate is internal, and promises no stable API.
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
//! | `open`, `recover`, `index_file` | Startup, recovery after a crash, and the index files that it reads instead of full segments |
//! | `compact`, `reserve`, `background` | Freeing old segments, the pool of files for new ones, and the thread for both |
//! | `directory`, `seeds`, `migrate` | The directory's lock and identity, the secret in the checksums, and the earlier format |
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
//! - A [`GroupWrite`] survives a crash completely or not at all. If it survives, so do
//!   all writes that were appended before it.
//! - Recovery cuts a torn tail, and flags the groups that [may have forgotten](StoredGroup::may_have_forgotten) writes in it. It never
//!   cuts a corrupt batch that is known to have been durable: it reports the location, and refuses to open the log.
//!
//! The log has no manifest file. Segment ids order the files, and each batch header names the oldest segment that is
//! still needed.
//!
//! Full segments are read through memory maps (`map`, the only module with `unsafe`), and the active segment with positional
//! reads. Either way, each block is verified against its checksum.

#[cfg(not(target_os = "linux"))]
compile_error!("multiraft builds only on Linux: use a Linux container or virtual machine");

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
mod migrate;
mod open;
mod open_segments;
mod options;
mod pack;
mod reclaim;
mod recover;
mod repair;
mod repair_file;
mod reserve;
mod scrub;
mod seeds;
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

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use multiraft_engine::block::{Block, lists};
use multiraft_engine::space::Priority;
use multiraft_engine::traits::{
    GroupWrite, Log, LogError, LogObserver, Room, StoredGroup, StoredNode, WriteBatch,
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
use directory::DirectoryLock;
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
        self.shared.seeds.incarnation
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
        })?;
        for write in batch.writes {
            lists::recycle(write.blocks);
        }
        Ok(())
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

    fn stored_node(&self) -> StoredNode {
        self.shared.state.lock().stored_node.clone()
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

    fn measure_room(&self) {
        self.shared.reserve.refresh_space();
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
