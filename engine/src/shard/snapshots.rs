//! Decides when a replica creates a snapshot and compacts its log, and installs the snapshots that a leader sends.
//!
//! The log can be compacted once the state machine's state is durable. A **save** makes it durable, and is one of two operations:
//! - A **snapshot** writes the state to a file.
//! - A **flush** makes a state machine that persists its own state write it to disk. No file is created.
//!
//! ```text
//! enough entries are applied ─▶ a snapshot file is written, or the state is flushed ─▶ the log is compacted
//! a peer needs compacted entries ─▶ a snapshot is created, unless one is recent enough ─▶ it is sent
//! a snapshot arrives ─▶ Raft accepts it ─▶ the log is durably reset to continue after it ─▶ the state is restored
//! ```
//!
//! This file tracks the running saves and restores, and handles their results in `on_snapshot_done`. The other parts are:
//!
//! - `policy` decides when a save is due, and of which kind.
//! - `saving` starts snapshots and flushes.
//! - `compaction` compacts the log.
//! - `source` supplies the replica's Raft logic with stored entries and snapshots.
//! - `sending` follows the transfers of snapshots to peers.
//! - `receiving` installs a leader's snapshot.
//!
//! The **apply stage** is the worker that runs the state machine, and `log.applying()` is the last index that was submitted to it.
//! A [`Shard`] is the event loop that runs many replicas, and its `turn` collects their output.

mod compaction;
mod policy;
mod receiving;
mod saving;
mod sending;
mod source;

pub(super) use self::source::ReplicaSource;
use super::replica::Replica;
use super::turn::Turn;
use super::{ApplyTask, Shard};
use crate::events::SnapshotEvent;
use crate::raft::effects::{Input, Snapshot};
use crate::snapshot::SnapshotDone;
use crate::types::{GroupId, Index};

/// The delay before a failed save is retried, in election timeouts.
const RETRY_ELECTION_TIMEOUTS: u64 = 10;

/// Tracks the saves and restores of one replica.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The newest durable snapshot on this node.
    newest: Option<Box<Snapshot>>,
    /// The index up to which the state machine has persisted its state.
    flushed_index: Index,
    /// Whether a save, which is either a snapshot or a flush, is in progress.
    is_save_running: bool,
    /// The first tick in which a save may start. A failed save sets it.
    paused_until: u64,
    /// The bytes submitted to the apply stage since the last save.
    bytes_since_save: u64,
    /// A flush also deletes old snapshot files. The most recently started flush keeps those with this index or a higher one.
    keep_files_from: Index,
    /// The lowest index that a snapshot must cover to be useful to a waiting peer. Zero if no peer waits.
    min_index_for_peer: Index,
    /// Set while a compaction that `Host::shorten_log` has requested is pending. Holds the number of applied entries to keep.
    requested_log_length: Option<u64>,
    /// Whether the last save was a flush, successful or not. If a flush and a snapshot for a peer are both due, they take turns.
    was_last_save_flush: bool,
    /// Whether the state machine is restoring a snapshot.
    is_restoring: bool,
    /// The snapshot that waits for the running restore. Two concurrent restores could finish in the wrong order, and leave the
    /// older state.
    restore_next: Option<Box<Snapshot>>,
}

impl Snapshots {
    /// `newest` is the newest stored snapshot. `compacted` is the log's last compacted index, up to which the state counts as durable.
    pub fn new(newest: Option<Snapshot>, compacted: Index) -> Self {
        Self {
            newest: newest.map(Box::new),
            flushed_index: compacted,
            ..Self::default()
        }
    }

    /// Returns the number of running saves and restores.
    pub fn running_tasks(&self) -> u32 {
        u32::from(self.is_save_running) + u32::from(self.is_restoring)
    }

    /// Whether saves are paused at this tick, because the last attempt failed.
    pub fn is_paused(&self, tick: u64) -> bool {
        tick < self.paused_until
    }

    /// Gives access to the end of the pause, so that a move to another shard can convert it to that shard's ticks.
    pub fn paused_until_mut(&mut self) -> &mut u64 {
        &mut self.paused_until
    }

    /// Returns the newest durable snapshot on this node.
    pub fn newest(&self) -> Option<&Snapshot> {
        self.newest.as_deref()
    }

    /// Returns the last index that the newest snapshot covers, or zero.
    pub fn index(&self) -> Index {
        self.newest
            .as_ref()
            .map_or(Index::ZERO, |snapshot| snapshot.index)
    }

    /// Returns the index up to which a snapshot or a flush has made the state durable.
    pub fn durable_index(&self) -> Index {
        self.index().max(self.flushed_index)
    }
}

impl<P, R> Replica<P, R> {
    /// Records a durable snapshot. It becomes the newest one if its index is higher.
    pub(super) fn record_snapshot(&mut self, snapshot: Snapshot) {
        self.retention.on_file_used(snapshot.index); // `retention` decides when an unused file is deleted
        if snapshot.index > self.snapshots.index() {
            self.snapshots.newest = Some(Box::new(snapshot));
        }
    }

    /// Handles the result of a snapshot task.
    fn on_snapshot_done(&mut self, turn: &mut Turn<P, R>, done: SnapshotDone) {
        let group = self.group;
        match done {
            // A snapshot or a flush has failed.
            SnapshotDone::NotSaved => {
                let pause = RETRY_ELECTION_TIMEOUTS * u64::from(turn.config.limits.election_ticks);
                self.snapshots.is_save_running = false;
                self.snapshots.paused_until = turn.ticks + pause;
                self.mark_dirty(turn); // an idle replica gets no ticks, so it must wake for the pause to end
            }
            // The snapshot was skipped, because it could not start yet or had become unnecessary. This is no failure, so no pause follows.
            SnapshotDone::Postponed => self.snapshots.is_save_running = false,
            SnapshotDone::Saved { snapshot, removed } => {
                self.snapshots.is_save_running = false;
                let index = snapshot.index;
                if self.snapshots.min_index_for_peer <= index {
                    self.snapshots.min_index_for_peer = Index::ZERO; // if this file is deleted, the waiting peer asks again
                }
                self.record_snapshot(snapshot);
                self.raft.on_snapshot_saved();
                turn.emit_snapshot_event(group, index, SnapshotEvent::Created);
                turn.emit_snapshots_deleted(group, &removed);
                self.compact_after_save(turn, index);
            }
            // A flush has completed.
            SnapshotDone::Kept { index, removed } => {
                self.snapshots.is_save_running = false;
                self.snapshots.flushed_index = index.max(self.snapshots.flushed_index);
                let newest = &mut self.snapshots.newest;
                newest.take_if(|newest| removed.contains(&newest.index));
                self.retention
                    .on_files_deleted(self.snapshots.keep_files_from);
                turn.emit_snapshots_deleted(group, &removed);
                // Index zero has two meanings:
                // - No entry was ever submitted to the apply stage. This counts as a flush.
                // - The task has only deleted files (`delete_restored_files`). It has flushed nothing, so it allows no compaction.
                let has_flushed = index > Index::ZERO || self.raft.log().applying() == Index::ZERO;
                if has_flushed {
                    self.compact_after_save(turn, index);
                }
            }
            // The save has found the state corrupt.
            SnapshotDone::Unsound(error) => {
                self.snapshots.is_save_running = false;
                // The failure leads to a repair of the state. `Stop` reports it only after the group's pending tasks in the apply stage,
                // so that none of them runs on the repaired state.
                turn.out.apply.push(ApplyTask::Stop(group, error));
            }
            // The state machine has failed to restore the snapshot, whose file may be intact.
            SnapshotDone::NotTaken(index, error) => {
                self.step(turn, Input::SnapshotLost(index)); // tells Raft that the replica needs another snapshot
                self.on_restore_failed(turn, index, error);
                self.finish_restore(turn);
            }
            SnapshotDone::Restored { snapshot, removed } => {
                let index = snapshot.index;
                self.retention.on_restore(index);
                turn.peer_budget.account.on_installed(group); // releases the disk space that was reserved for the restore
                self.record_snapshot(snapshot);
                turn.emit_snapshot_event(group, index, SnapshotEvent::Recovered);
                turn.emit_snapshots_deleted(group, &removed);
                self.step(turn, Input::Applied(index));
                self.announce_ready(turn);
                self.compact_unreadable(turn); // discards unreadable log entries, if the snapshot covers them
                self.serve_reads(turn, index);
                self.finish_restore(turn);
            }
            // The file to restore is corrupt or unreadable.
            SnapshotDone::Lost(index) => {
                self.step(turn, Input::SnapshotLost(index));
                self.finish_restore(turn);
            }
            SnapshotDone::Verified
            | SnapshotDone::Forgotten
            | SnapshotDone::Removed(_)
            | SnapshotDone::NotRemoved => {} // these do not affect an existing replica
            // Verification has found the file missing or corrupt.
            SnapshotDone::Unusable(index) => {
                let newest = &mut self.snapshots.newest;
                newest.take_if(|newest| newest.index == index);
            }
        }
        if !self.snapshots.is_save_running {
            // `reservation` holds the resources that were set aside for the snapshot's file, such as disk space.
            self.reservation.on_save_ended();
        }
        self.maybe_save(turn); // another save may have become due meanwhile
    }
}

impl<P, R> Shard<P, R> {
    pub(super) fn on_snapshot_done(&mut self, group: GroupId, done: SnapshotDone) {
        // `Forgotten` reports the deletion of orphans: snapshot files of a group that has no replica on this node.
        if done == SnapshotDone::Forgotten {
            self.on_orphan_deleted(group);
        } else if !self.on_snapshot_done_during_removal(group, &done) {
            self.with_replica(group, |replica, turn| replica.on_snapshot_done(turn, done));
        }
    }
}
