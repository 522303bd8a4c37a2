//! Lets the workloads of `multiraft bench log` run on `LogDb`, the write-ahead log that all Raft groups of a node share.
//!
//! Each writer thread encodes its own entries, appends them, and waits until they are durable. A "round" is the set of appends that a
//! thread submits together.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::traits::{GroupWrite, Log, LogError, WriteBatch};
use multiraft_engine::types::{GroupId, HardState, Index, NodeId, Term};
use multiraft_logdb::{Access, Disk, FsDisk, Identity, LogDb, Options, Writes};

use super::payload::payload;
use super::store::{Append, Store, Writer};
use super::work_dir::check_free_space;
use super::{BenchError, Stop};

/// The term of all entries.
const TERM: Term = Term(1);
/// [`LogStore::load`] waits for the disk each time it has appended this many bytes of payload.
const LOAD_WINDOW_BYTES: u64 = 16 << 20;

/// An open log in a benchmark's directory.
pub(super) struct LogStore {
    pub(super) log: Arc<LogDb>,
    options: Options,
    disk: Arc<FsDisk>,
    payload_bytes: u32,
    pub(super) stop: Stop,
}

impl LogStore {
    /// Opens or creates the log in `dir`.
    pub(super) fn open(
        dir: &Path,
        writes: Writes,
        payload_bytes: u32,
        stop: &Stop,
    ) -> Result<Self, BenchError> {
        let identity = Identity {
            cluster_id: 1,
            node: NodeId::new(1).expect("one is an id"),
        };
        let options = Options {
            writes,
            ..Options::new(dir, identity)
        };
        let disk = Arc::new(FsDisk::new(dir, Access::ReadWrite).with_writes(writes));
        let log = LogDb::open_with(disk.clone(), options.clone())?;
        Ok(Self {
            log,
            options,
            disk,
            payload_bytes,
            stop: stop.clone(),
        })
    }

    /// Whether the log's files exceed its size limit. The limit is a multiple of the live (not compacted) bytes, plus a few segment
    /// files.
    pub(super) fn is_too_large(&self) -> bool {
        let space = self.log.space();
        let allowance = multiraft_logdb::SPACE_SEGMENTS * self.options.segment_bytes;
        space.file_bytes > space.live_bytes * multiraft_logdb::SPACE_FACTOR + allowance
    }

    /// Returns the first and last index of each group, as found when the log was opened.
    pub(super) fn stored_bounds(&self) -> BTreeMap<u32, (u64, u64)> {
        let groups = self.log.take_stored_groups();
        let bounds = groups.iter().filter_map(|group| {
            // `terms` has the first and last index of each term's entries.
            let (first, last) = (group.terms.first()?.0, group.terms.last()?.1);
            Some((group.group.0, (first.0, last.0)))
        });
        bounds.collect()
    }

    /// Whether `first` and `last` are currently the first and last index of the group.
    pub(super) fn has_bounds(&self, group: u32, first: u64, last: u64) -> bool {
        let read = |first, last| self.log.read(GroupId(group), Index(first), Index(last), 1);
        // The range must be readable, the entry before it must be compacted, and the entry after it must not exist.
        read(first, last).is_ok()
            && matches!(
                read(first - 1, last),
                Err(LogError::Compacted { first: kept, .. }) if kept.0 == first
            )
            && matches!(read(last + 1, last + 1), Err(LogError::NotFound { .. }))
    }

    /// Reads the entries from `first` to `last`, about `max_bytes` at a time. Returns the number of entries that differ from
    /// what was written.
    pub(super) fn read_checked(
        &self,
        group: u32,
        (first, last): (u64, u64),
        max_bytes: usize,
    ) -> Result<u64, BenchError> {
        let (mut next, mut wrong) = (first, 0);
        while next <= last {
            let blocks = self
                .log
                .read(GroupId(group), Index(next), Index(last), max_bytes)?;
            for entry in blocks.iter().flat_map(Block::entries) {
                let expected = payload(group, next, self.payload_bytes);
                wrong += u64::from(entry.index.0 != next || entry.payload != expected);
                next += 1;
            }
        }
        Ok(wrong)
    }

    /// Fills the log with rounds of appends, without waiting for each one. All of them are durable when the call returns.
    ///
    /// `on_entries` receives the number of entries in each round.
    pub(super) fn load(
        &self,
        rounds: impl Iterator<Item = Vec<Append>>,
        mut on_entries: impl FnMut(u64),
    ) -> Result<(), BenchError> {
        // A ticket is the sequence number of a batch.
        let (mut ticket, mut unsynced_bytes) = (0, 0);
        for round in rounds {
            let writes = self.encode(&round);
            let count: u64 = round.iter().map(|append| append.count).sum();
            unsynced_bytes += count * u64::from(self.payload_bytes);
            if unsynced_bytes >= LOAD_WINDOW_BYTES {
                self.log.append_durable(&writes)?;
                unsynced_bytes = 0;
            } else {
                ticket += 1;
                self.log.append(WriteBatch {
                    // The id of the submitting thread. The load has only one.
                    shard: 0,
                    ticket,
                    writes,
                    node_record: None,
                })?;
            }
            on_entries(count);
            self.stop.check()?;
        }
        // This empty write waits until all earlier batches are durable.
        Ok(self.log.append_durable(&[])?)
    }

    /// Compacts the log for each `(group, index)` pair, up to that index. The compaction is durable when the call returns.
    pub(super) fn compact(&self, compact_to: &[(u32, u64)]) -> Result<(), BenchError> {
        let writes = compact_to.iter().map(|(group, index)| GroupWrite {
            compact_to: Some(Index(*index)),
            ..GroupWrite::new(GroupId(*group))
        });
        let writes: Vec<_> = writes.collect();
        Ok(self.log.append_durable(&writes)?)
    }

    /// Flushes the pending writes, and releases the log's directory.
    pub(super) fn close(&self) {
        self.log.close();
    }

    /// Converts a round into writes for the log.
    pub(super) fn encode(&self, round: &[Append]) -> Vec<GroupWrite> {
        let writes = round.iter().map(|append| {
            let entries = (append.first..=append.last()).map(|index| {
                let payload = payload(append.group, index, self.payload_bytes);
                (EntryKind::Normal, payload)
            });
            let entries: Vec<(EntryKind, Bytes)> = entries.collect();
            GroupWrite {
                compact_to: append.compact_to.map(Index),
                blocks: vec![Block::encode(Index(append.first), TERM, &entries)],
                hard_state: Some(HardState {
                    term: TERM,
                    vote: NodeId::new(1),
                    commit: Index(append.commit()),
                }),
                ..GroupWrite::new(GroupId(append.group))
            }
        });
        writes.collect()
    }
}

impl Store for LogStore {
    fn writer(&self, _: u32) -> impl Writer {
        self
    }

    fn syncs(&self) -> u64 {
        self.disk.sync_counter().get()
    }

    fn written_bytes(&self) -> u64 {
        self.log.metrics().written_bytes.get()
    }

    fn check(&self) -> Result<(), BenchError> {
        // `has_room` is false if the log's disk is full. `check_free_space` then returns an error with the free and the needed space.
        if !self.log.has_room() {
            let needed = self.options.min_free_bytes + self.options.segment_bytes;
            check_free_space(&self.options.dir, needed)?;
        }
        Ok(())
    }
}

impl Writer for &LogStore {
    fn append(&mut self, round: &[Append]) -> Result<(), BenchError> {
        let writes = self.encode(round);
        Ok(self.log.append_durable(&writes)?)
    }
}
