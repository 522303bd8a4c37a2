//! Decides when a replica creates a snapshot and compacts its log, and installs the snapshots that a leader sends.
//!
//! The log can be compacted once the state machine's state is durable. A **save** makes it durable, and is one of two operations:
//! - A **snapshot** writes the state to a file.
//! - A **flush** makes a state machine that persists its own state write it to disk. No file is created.
//!
//! A state that becomes corrupt must be rebuilt from a snapshot. A replica that saves by flushes gets that snapshot from a peer. A
//! replica that has no such peer, or cannot flush, keeps a snapshot file of its own for this purpose. That file is its **fallback**.
//!
//! ```text
//! enough entries are applied ─▶ a snapshot file is written, or the state is flushed ─▶ the log is compacted
//! a peer needs compacted entries ─▶ a snapshot is created, unless one is recent enough ─▶ it is sent
//! a snapshot arrives ─▶ Raft accepts it ─▶ the log is durably reset to continue after it ─▶ the state is restored
//! ```
//! The entry points are `maybe_save`, which starts saves, `on_snapshot_done`, which handles their results, and `on_install`.
//!
//! - The **core** (`self.raft`) is the replica's Raft logic. `self.step` passes it an input.
//! - The **apply stage** is the worker that runs the state machine. `log.applying()` is the last index that was **submitted** to it.
//! - A [`Turn`] is the context of one iteration of the event loop (the [`Shard`]), and collects its output.
//! - A **witness** is a voter without state, whose entries have no payloads.
//!
//! A snapshot must have the membership as of its last entry. The core can apply a membership change before the state machine has
//! reached that entry, and no save starts in between.

use super::fetches::Fetches;
use super::membership::{AppendedChange, changed_nodes};
use super::replica::Replica;
use super::retention::LIVE_PEER_ELECTION_TIMEOUTS;
use super::turn::Turn;
use super::{ApplyTask, BatchInFlight, Shard};
use crate::block::Block;
use crate::description::Description;
use crate::events::{GroupEvent, SnapshotEvent};
use crate::raft::effects::{Input, Snapshot, SnapshotOutcome, Source};
use crate::raft::message::{Envelope, Message};
use crate::snapshot::{SnapshotDone, SnapshotSending, SnapshotTask, Travelling, is_worth_saving};
use crate::space::{Priority, Purpose};
use crate::traits::{GroupWrite, LogError};
use crate::types::{GroupId, Index};

/// The delay before a failed save is retried, in election timeouts.
const RETRY_ELECTION_TIMEOUTS: u64 = 10;

/// Tracks the saves and restores of one replica.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The newest durable snapshot on this node.
    newest: Option<Snapshot>,
    /// The index up to which the state machine has persisted its state.
    flushed_index: Index,
    /// Whether a save, which is either a snapshot or a flush, is in progress.
    is_save_running: bool,
    /// The first tick in which a save may start. A failed save sets it.
    paused_until: u64,
    /// The bytes submitted to the apply stage since the last save.
    bytes_since_save: u64,
    /// The index below which the most recently started flush deletes the snapshot files.
    keep_files_from: Index,
    /// The lowest index that a snapshot must cover to be useful to a waiting peer. Zero if no peer waits.
    min_index_for_peer: Index,
    /// The number of applied entries to keep, while a compaction that `shorten_log` has requested is pending.
    requested_log_length: Option<u64>,
    /// Whether the last save was a flush, successful or not. `maybe_save` uses it to alternate flushes and snapshots for peers.
    was_last_save_flush: bool,
    /// Whether the state machine is restoring a snapshot.
    is_restoring: bool,
    /// The snapshot that waits for the running restore. Two concurrent restores could finish in the wrong order, and leave the
    /// older state.
    restore_next: Option<Snapshot>,
}

impl Snapshots {
    /// `newest` is the newest stored snapshot. `compacted` is the log's last compacted index, up to which the state counts as durable.
    pub fn new(newest: Option<Snapshot>, compacted: Index) -> Self {
        Self {
            newest,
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
        self.newest.as_ref()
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

/// Supplies the core with stored entries and snapshots.
pub(super) struct ReplicaSource<'a> {
    pub group: GroupId,
    /// The log's count of truncations and snapshot installations. A background read that began at a lower count is stale.
    pub rewrites: u64,
    /// The reads of log entries that run in the background, and their results.
    pub fetches: &'a mut Fetches,
    pub snapshots: &'a mut Snapshots,
    /// Whether an entry without its payload counts as damaged. It does on every replica except a witness.
    pub needs_payloads: bool,
}

impl Source for ReplicaSource<'_> {
    fn blocks(
        &mut self,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError> {
        let (group, range) = (self.group, (first, last));
        let blocks = (self.fetches).blocks(group, range, max_bytes, self.rewrites)?;
        let lacks_payloads = |block: &&Block| self.needs_payloads && block.is_headers_only();
        match blocks.iter().rfind(lacks_payloads).map(Block::last) {
            Some(index) => Err(LogError::Damaged { group, index }),
            None => Ok(blocks),
        }
    }

    /// Returns the newest snapshot if it covers `from`. Otherwise records that a peer needs one, so that `maybe_save` creates it.
    fn snapshot(&mut self, from: Index) -> Option<Snapshot> {
        let newest = self.snapshots.newest.clone();
        let found = newest.filter(|snapshot| snapshot.index >= from);
        if found.is_none() {
            self.snapshots.min_index_for_peer = self.snapshots.min_index_for_peer.max(from);
        }
        found
    }
}

impl<P, R> Replica<P, R> {
    /// Copies `is_witness` from the core. Returns whether a witness has become a member with data.
    pub(super) fn update_witness_flag(&mut self) -> bool {
        let was_witness = std::mem::replace(&mut self.is_witness, self.raft.is_witness());
        was_witness && !self.is_witness
    }

    /// Returns the metadata that the log must store for this replica.
    pub(super) fn description(&self) -> Description {
        Description {
            standing: self.raft.standing(), // the stored part of the replica's lifecycle phase
            is_witness: self.is_witness,
            membership: self.raft.stored_membership(),
        }
    }

    /// Records a durable snapshot. It becomes the newest one if its index is higher.
    pub(super) fn record_snapshot(&mut self, snapshot: Snapshot) {
        self.retention.on_file_used(snapshot.index); // `retention` decides when an unused file is deleted
        if snapshot.index > self.snapshots.index() {
            self.snapshots.newest = Some(snapshot);
        }
    }

    /// Whether another voter stores the data too. A replica without such a peer always creates snapshot files, because they are
    /// the only way to repair its state.
    pub(super) fn has_other_data_voter(&self) -> bool {
        let configuration = self.raft.configuration();
        // The halves are the two voter sets of a joint configuration. `may_lead` is true for each voter except a witness.
        let mut others = configuration.halves().into_iter().flatten();
        others.any(|&id| id != self.raft.node() && configuration.may_lead(id))
    }

    /// Whether the state needs no snapshot file: it survives a restart, and a peer can replace it.
    pub(super) fn saves_by_flush(&self, turn: &Turn<P, R>) -> bool {
        turn.is_state_persistent && self.has_other_data_voter()
    }

    /// Whether the core and the state machine have reached the same membership.
    pub(super) fn has_applied_current_membership(&self) -> bool {
        // `transitions` tracks the membership changes in progress, and the apply tasks that are held back for such a change.
        !self.has_transition(|transitions| {
            transitions.held_apply_tasks.is_some() || transitions.is_reconfiguring()
        })
    }

    /// Counts bytes that were submitted to the apply stage, and starts a save if one is now due.
    pub(super) fn on_bytes_submitted(&mut self, turn: &mut Turn<P, R>, bytes: usize) {
        self.snapshots.bytes_since_save += bytes as u64;
        self.maybe_save(turn);
    }

    /// Whether the log should be compacted: on request, because it is long, or to get rid of an unreadable entry.
    fn is_compaction_due(&self, turn: &Turn<P, R>) -> bool {
        let submitted_index = self.raft.log().applying();
        let durable_index = self.snapshots.durable_index();
        let bytes_since_save = self.snapshots.bytes_since_save;
        let entries_since_save = submitted_index.0.saturating_sub(durable_index.0);
        let is_log_long = entries_since_save >= turn.config.snapshot_entries
            || bytes_since_save >= turn.config.snapshot_bytes;
        // A snapshot writes the whole state, so a larger state waits for a longer log. A flush never waits for that.
        let is_worth_cost = || {
            self.saves_by_flush(turn)
                || is_worth_saving(bytes_since_save, (turn.estimate_snapshot_bytes)(self.group))
        };
        // The last entry that cannot be read from disk, or zero.
        let unreadable = self.raft.log().unreadable();
        // A save helps only if no earlier save covers that entry, and a new one would.
        let would_cover_unreadable = durable_index < unreadable && unreadable <= submitted_index;
        self.snapshots.requested_log_length.is_some()
            || (is_log_long && is_worth_cost())
            || would_cover_unreadable
    }

    /// Starts a save if a compaction is due, if a peer needs a snapshot, or if the fallback is missing.
    pub(super) fn maybe_save(&mut self, turn: &mut Turn<P, R>) {
        let is_compaction_due = self.is_compaction_due(turn);
        let submitted_index = self.raft.log().applying();
        let min_index_for_peer = self.snapshots.min_index_for_peer;
        // A snapshot for a peer is due if the newest one is too old for that peer, and a new one would be recent enough.
        let is_peer_snapshot_due =
            self.snapshots.index() < min_index_for_peer && min_index_for_peer <= submitted_index;
        let is_save_due = is_compaction_due || is_peer_snapshot_due || self.lacks_fallback();
        if !is_save_due || self.savable_index(turn).is_none() {
            return;
        }
        let saves_by_flush = self.saves_by_flush(turn);
        let is_flush_due = is_compaction_due && saves_by_flush;
        // A flush and a snapshot for a peer alternate if both are due. A snapshot that cannot be written must not block compaction,
        // and the constant flushes of a busy group must not block the peer's snapshot.
        let should_flush_first = is_flush_due && !self.snapshots.was_last_save_flush;
        if is_peer_snapshot_due && !should_flush_first {
            // A snapshot for a peer needs disk space, and a slot in the bounded queue of files that wait for their transfer.
            if self.reserve_for_transfer(turn) {
                return self.start_reserved_snapshot(turn);
            }
            if !self.live_peer_needs_snapshot(LIVE_PEER_ELECTION_TIMEOUTS) {
                self.snapshots.min_index_for_peer = Index::ZERO; // the peer is silent; the core asks again when it responds
            }
        }
        // No snapshot for a peer has started, so the replica saves for its own needs: by a flush if it can, and else by a new fallback.
        if is_flush_due {
            self.start_flush(turn, self.oldest_useful_snapshot_index());
        } else if is_compaction_due || self.lacks_fallback() {
            let has_started = self.start_fallback_snapshot(turn);
            if is_compaction_due && !has_started {
                self.maybe_flush_without_fallback(turn);
            }
        }
    }

    /// Whether nothing could rebuild this replica's state: no other voter has data, and the log is compacted beyond the newest snapshot.
    fn lacks_fallback(&self) -> bool {
        self.snapshots.index() < self.raft.log().first().prev() && !self.has_other_data_voter()
    }

    /// Starts to write the file from which the replica can rebuild its state. Returns false if there is no disk space, or if no
    /// snapshot can start now.
    pub(super) fn start_fallback_snapshot(&mut self, turn: &mut Turn<P, R>) -> bool {
        let purpose = if self.lacks_fallback() {
            Purpose::NewFallback // the log is compacted already, so the file frees no space, and is written only if space is ample
        } else {
            Purpose::Fallback // the file lets the replica compact its log and delete the previous file
        };
        let is_reserved =
            self.savable_index(turn).is_some() && self.reserve_disk_space(turn, purpose);
        if is_reserved {
            self.start_reserved_snapshot(turn);
        }
        is_reserved
    }

    /// Flushes a persistent state as a last resort, when a compaction is due but no new fallback could be started. Without this flush:
    /// 1. The disk has no space for another copy of the state.
    /// 2. The log grows until the disk is full.
    /// 3. Deleting data does not help, because the log still cannot be compacted.
    ///
    /// The compaction after the flush makes the old fallback useless. A replica that still has a usable fallback therefore flushes only
    /// when the disk is almost full.
    fn maybe_flush_without_fallback(&mut self, turn: &mut Turn<P, R>) {
        let account = &turn.peer_budget.account;
        // `account` tracks the disk's free space. Each priority of work has a `floor`: the space that such work must leave free. The
        // usual floors are 576 MiB for spare files and 320 MiB for client writes (`Puts`). The disk then counts as almost full when
        // client writes have less than the difference, 256 MiB, left.
        let margin = account.floor(Priority::Spare) - account.floor(Priority::Puts);
        let is_disk_almost_full = || !account.fits(Priority::Puts, margin);
        if turn.is_state_persistent && (self.lacks_fallback() || is_disk_almost_full()) {
            self.start_flush(turn, self.oldest_useful_snapshot_index());
        }
    }

    /// Starts a snapshot for which disk space is reserved. Releases that space if the snapshot does not start.
    fn start_reserved_snapshot(&mut self, turn: &mut Turn<P, R>) {
        self.start_snapshot(turn);
        if !self.snapshots.is_save_running {
            self.reservation.on_save_ended();
        }
    }

    /// Compacts the log down to `retained_entries` applied entries, without waiting for the thresholds.
    fn shorten_log(&mut self, turn: &mut Turn<P, R>, retained_entries: u64) {
        let log = self.raft.log();
        let is_snapshot_current = self.snapshots.index() >= log.applying();
        if self.is_witness {
            self.compact(
                turn,
                Index(log.applied().0.saturating_sub(retained_entries)),
            );
        } else {
            self.snapshots.requested_log_length = Some(retained_entries);
            if is_snapshot_current && !self.saves_by_flush(turn) {
                // The newest snapshot covers all submitted entries, so the compaction needs no further save.
                self.compact_after_save(turn, self.snapshots.index());
            } else {
                self.maybe_save(turn);
            }
        }
    }

    /// Returns the index up to which the state can be saved now. Returns `None` while a save is running or paused, the replica
    /// has no state, or a membership change is pending.
    fn savable_index(&self, turn: &Turn<P, R>) -> Option<Index> {
        let can_start = !self.snapshots.is_save_running && !self.snapshots.is_paused(turn.ticks);
        let has_state = !self.is_witness && !self.awaits_state();
        let has_current_membership = self.has_applied_current_membership();
        (can_start && has_state && has_current_membership).then(|| self.raft.log().applying())
    }

    /// Returns the lowest index at which a snapshot is useful. A snapshot is useful only if the log has all entries after it, so the
    /// result is the last compacted index. If a `shorten_log` request is pending, the result is the index up to which it will compact.
    fn oldest_useful_snapshot_index(&self) -> Index {
        let (log, retained_entries) = (self.raft.log(), self.snapshots.requested_log_length);
        // Without a request, `requested_end` is zero and has no effect.
        let requested_end = Index(retained_entries.map_or(0, |retained_entries| {
            log.applying().0.saturating_sub(retained_entries)
        }));
        let allowed_end = requested_end.min(self.compaction_limit_for_peers());
        let last_compacted = log.first().prev();
        last_compacted.max(allowed_end)
    }

    /// Starts a flush of all entries that were submitted to the apply stage, unless no save can start now. The snapshot files before
    /// `keep_files_from` are no longer offered to peers, and are deleted after the flush.
    pub(super) fn start_flush(&mut self, turn: &mut Turn<P, R>, keep_files_from: Index) {
        if let Some(index) = self.savable_index(turn) {
            self.snapshots.bytes_since_save = 0;
            self.submit_flush(turn, index, keep_files_from);
        }
    }

    /// Deletes the snapshot files that are obsolete after a restore: those up to the restored snapshot's index, `restored`.
    ///
    /// A flush task does the deletion. The restored state is already durable, so the task gets index zero, which means "flush nothing".
    pub(super) fn delete_restored_files(&mut self, turn: &mut Turn<P, R>, restored: Index) {
        if self.savable_index(turn).is_some() {
            self.snapshots.flushed_index = self.snapshots.flushed_index.max(restored);
            self.submit_flush(turn, Index::ZERO, restored.next());
        }
    }

    /// Submits the task that flushes the state up to `index`, and then deletes the snapshot files before `keep_files_from`.
    fn submit_flush(&mut self, turn: &mut Turn<P, R>, index: Index, keep_files_from: Index) {
        let snapshots = &mut self.snapshots;
        snapshots.is_save_running = true;
        snapshots.was_last_save_flush = true;
        snapshots.keep_files_from = keep_files_from;
        // Clear a peer's request that is already satisfied. Otherwise, dropping `newest` below would trigger a needless new snapshot.
        if snapshots.min_index_for_peer <= snapshots.index() {
            snapshots.min_index_for_peer = Index::ZERO;
        }
        snapshots
            .newest
            .take_if(|newest| newest.index < keep_files_from);
        // The variant `Keep` means: flush the state, and keep only the files from `keep_files_from` on.
        let task = ApplyTask::Keep(self.group, index, keep_files_from);
        turn.out.apply.push(task);
    }

    /// Starts a snapshot at an operator's request. If the newest file is up to date, the operator gets that file instead of a new one.
    /// The newest file is therefore marked as used, which postpones its deletion.
    pub(super) fn snapshot_on_request(&mut self, turn: &mut Turn<P, R>) {
        self.retention.on_file_used(self.snapshots.index());
        self.start_snapshot(turn);
    }

    /// Starts a snapshot of all entries that were submitted to the apply stage. Does nothing if the newest snapshot covers them,
    /// or if none can start now.
    fn start_snapshot(&mut self, turn: &mut Turn<P, R>) {
        let Some(index) = self.savable_index(turn) else {
            return;
        };
        let is_new = index > self.snapshots.index();
        let Some(term) = self.raft.log().term(index).filter(|_| is_new) else {
            return;
        };
        // A state that still replays the log can be older than the stored membership. Such a state must not be saved. Otherwise:
        // 1. The snapshot has a membership from after its last entry.
        // 2. A peer installs it, and then votes and campaigns under a change that its log lacks.
        if index < self.raft.membership().index {
            return;
        }
        self.snapshots.is_save_running = true;
        self.snapshots.was_last_save_flush = false;
        self.snapshots.bytes_since_save = 0;
        let membership = self.raft.membership().clone();
        let snapshot = Snapshot {
            index,
            term,
            membership: Box::new(membership),
        };
        turn.out.apply.push(ApplyTask::Save(self.group, snapshot));
    }

    /// Replaces a queued snapshot with one of the current state, and returns whether that one has started.
    ///
    /// A snapshot waits in a queue until a thread is free to write it, and the state may advance meanwhile. `on_begin_snapshot` lists
    /// the steps.
    fn restart_snapshot(&mut self, turn: &mut Turn<P, R>) -> bool {
        self.snapshots.is_save_running = false; // otherwise `start_snapshot` would do nothing
        self.start_snapshot(turn);
        let has_started = self.snapshots.is_save_running;
        self.snapshots.is_save_running = true; // the save ends only with the thread's report, even if nothing has started
        has_started
    }

    /// Compacts a witness's log when it is long. A witness has no state, so it needs no snapshot first.
    pub(super) fn compact_witness(&mut self, turn: &mut Turn<P, R>) {
        if !self.is_witness {
            return;
        }
        let log = self.raft.log();
        let applied_entries = log.applied().0.saturating_sub(log.first().0);
        let limit = (turn.config.snapshot_entries).saturating_add(turn.config.retain_entries);
        if applied_entries >= limit {
            let end = log.applied().0 - turn.config.retain_entries;
            self.compact(turn, Index(end));
        }
    }

    /// Compacts the log up to `index`, but not beyond the durable state. A restart must replay the entries after that state.
    /// A witness has no state, and therefore no such limit.
    pub(super) fn compact_within_durable_state(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let end = if self.is_witness {
            index
        } else {
            index.min(self.snapshots.durable_index())
        };
        self.compact(turn, end);
    }

    /// Compacts the log up to `index`, and emits an event if it became shorter.
    pub(super) fn compact(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let old_first = self.raft.log().first();
        self.step(turn, Input::Compact(index));
        let new_first = self.raft.log().first();
        if new_first > old_first {
            turn.emit_snapshot_event(self.group, new_first.prev(), SnapshotEvent::LogCompacted);
        }
    }

    /// Compacts the log after the state has become durable up to `index`. Keeps the requested or configured number of entries before
    /// `index`, and those that lagging peers still need.
    fn compact_after_save(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let requested_log_length = self.snapshots.requested_log_length.take();
        let retained_entries = requested_log_length.unwrap_or(turn.config.retain_entries);
        let end = Index(index.0.saturating_sub(retained_entries));
        self.compact_as_peers_allow(turn, end);
        self.mark_dirty(turn); // the shard must collect this replica's effects
        self.compact_unreadable(turn);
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
            // The snapshot thread has written no file, for example because `on_begin_snapshot` could not start the snapshot.
            SnapshotDone::Postponed => self.snapshots.is_save_running = false,
            SnapshotDone::Saved { snapshot, removed } => {
                self.snapshots.is_save_running = false;
                let index = snapshot.index;
                if self.snapshots.min_index_for_peer <= index {
                    self.snapshots.min_index_for_peer = Index::ZERO; // the need is met; if the file is deleted, the peer asks again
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
                // Index zero normally marks the task of `delete_restored_files`, which flushes nothing and so allows no compaction.
                // A real flush has that index only if no entry was ever submitted.
                let has_flushed = index > Index::ZERO || self.raft.log().applying() == Index::ZERO;
                if has_flushed {
                    self.compact_after_save(turn, index);
                }
            }
            // The save has found the state corrupt.
            SnapshotDone::Unsound(error) => {
                self.snapshots.is_save_running = false;
                // The apply stage reports the failure after the group's pending tasks, so that none runs on the repaired state.
                turn.out.apply.push(ApplyTask::Stop(group, error));
            }
            // The state machine has failed to restore the snapshot, whose file may be intact.
            SnapshotDone::NotTaken(index, error) => {
                self.step(turn, Input::SnapshotLost(index)); // tells the core that it needs another snapshot
                self.on_state_failed(turn, index, error);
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
                self.compact_unreadable(turn);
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
            self.reservation.on_save_ended();
        }
        self.maybe_save(turn); // another save may have become due meanwhile
    }

    /// Moves the core's messages to the turn's output. `InstallSnapshot` messages go into a separate list, to be sent with their
    /// files. A witness stores no state, so it gets the message without a file.
    pub(super) fn queue_messages(&mut self, turn: &mut Turn<P, R>, envelopes: &mut Vec<Envelope>) {
        if envelopes.is_empty() {
            return;
        }
        let witnesses = &self.raft.configuration().witnesses;
        let has_file = |envelope: &mut Envelope| {
            matches!(envelope.message, Message::InstallSnapshot { .. })
                && !witnesses.contains(&envelope.to)
        };
        let with_files = envelopes.extract_if(.., has_file);
        turn.out.send_snapshots.extend(with_files);
        turn.out.send.append(envelopes);
    }

    /// Handles a peer's message that came without a snapshot file. An `InstallSnapshot` without its file would erase the replica's state,
    /// so only a witness accepts one.
    pub(super) fn on_message(&mut self, turn: &mut Turn<P, R>, envelope: Envelope) {
        if let Message::InstallSnapshot { snapshot } = &envelope.message {
            if self.is_witness || self.snapshot_makes_witness(snapshot) {
                self.on_snapshot_received(turn, envelope);
            } else {
                let group = self.group;
                tracing::warn!(%group, from = %envelope.from, "a snapshot without its file: ignored");
            }
        } else if let Message::Join(request) = &envelope.message {
            let joiner = (request.node, request.incarnation);
            self.on_join_request(turn, joiner, envelope);
        } else if !matches!(envelope.message, Message::Propose { .. }) {
            self.step(turn, Input::Message(envelope));
        } else if !self.maybe_refuse_forwarded(turn, &envelope) {
            // A follower has forwarded proposals. `propose_or_hold` passes them to the core, or delays them under load.
            let bytes = envelope.message.payload_bytes();
            self.propose_or_hold(turn, Input::Message(envelope), bytes);
        }
    }

    /// Whether the snapshot shows that the group has re-added this member as a witness. The leader then sends no file, so the
    /// replica must accept the snapshot without one.
    fn snapshot_makes_witness(&self, snapshot: &Snapshot) -> bool {
        let witnesses = snapshot.membership.configuration().witnesses;
        snapshot.membership.index > self.raft.membership().index
            && witnesses.contains(&self.raft.node())
    }

    /// Passes a leader's snapshot to the core, and emits an event if it changes the membership.
    fn on_snapshot_received(&mut self, turn: &mut Turn<P, R>, envelope: Envelope) {
        let old = self.raft.membership().clone();
        self.step(turn, Input::Message(envelope));
        let membership = self.raft.membership();
        if old != *membership {
            turn.emit(GroupEvent::MembershipChanged {
                group: self.group,
                membership: self.raft.shared_membership(),
                changed: changed_nodes(&old, membership),
            });
            self.on_membership_changed(turn);
            self.update_leadership_request(turn);
        }
    }

    /// Handles a snapshot that the core has accepted.
    ///
    /// - `write` resets the log. The snapshot's membership is added to it, so that the reset and the membership are stored atomically.
    /// - `batch` lists the work that waits until `write` is durable. The restore of the state is added to it.
    pub(super) fn on_install(
        &mut self,
        turn: &mut Turn<P, R>,
        snapshot: Snapshot,
        batch: &mut BatchInFlight,
        write: &mut GroupWrite,
    ) {
        self.update_witness_flag(); // the snapshot's membership may have changed this replica's role
        self.refuse_reads_as_witness(turn);
        // The snapshot supersedes all membership changes up to its index, so their callers get their responses now. It also supersedes
        // the apply tasks that were held back for a change.
        self.transitions().held_apply_tasks = None;
        self.transitions().committed_changes.clear();
        let later_changes = self
            .transitions()
            .appended_changes
            .split_off(&snapshot.index.next());
        let superseded = std::mem::replace(&mut self.transitions().appended_changes, later_changes)
            .into_values();
        turn.out
            .answers
            .extend(superseded.map(AppendedChange::into_response));
        // The write replaces all of the replica's stored metadata. `encoded_description` therefore has more than `description()` with
        // its membership: it also keeps the record of a pending rejoin of the group, or of a pending export of the data.
        write.meta = Some(self.encoded_description());
        self.transitions().pending_description_writes += 1;
        batch.descriptions.push(self.group);
        batch.installs.push((self.group, snapshot));
    }

    /// Starts to restore the state from a snapshot. The log must already be durably reset to continue after that snapshot.
    pub(super) fn restore_state(&mut self, turn: &mut Turn<P, R>, snapshot: Snapshot) {
        if self.snapshots.is_restoring {
            self.snapshots.restore_next = Some(snapshot); // even a witness waits for the running restore
        } else if self.is_witness {
            // `Pass` only advances the applied index, after the pending tasks for earlier entries.
            let task = ApplyTask::Pass(self.group, snapshot.index);
            turn.out.apply.push(task);
            self.announce_ready(turn);
        } else {
            self.snapshots.is_restoring = true;
            let task = ApplyTask::Restore(self.group, snapshot);
            turn.out.apply.push(task);
        }
    }

    /// Ends a restore, successful or not, and starts the next one if another snapshot has arrived meanwhile.
    fn finish_restore(&mut self, turn: &mut Turn<P, R>) {
        self.snapshots.is_restoring = false;
        if let Some(next) = self.snapshots.restore_next.take() {
            self.restore_state(turn, next);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Sets the estimate of a group's snapshot size. A log's compaction thresholds grow with that size.
    #[doc(hidden)]
    #[must_use]
    pub fn with_snapshot_bytes(
        mut self,
        estimate: impl Fn(GroupId) -> u64 + Send + Sync + 'static,
    ) -> Self {
        self.turn.estimate_snapshot_bytes = Box::new(estimate);
        self
    }

    /// Makes a group's state durable, and compacts its log down to `retained_entries` applied entries. Entries that a live peer
    /// still needs are kept, up to the node's limit for such entries. The next turn returns the effects.
    pub fn shorten_log(&mut self, group: GroupId, retained_entries: u64) {
        self.with_replica(group, |replica, turn| {
            replica.shorten_log(turn, retained_entries);
        });
    }

    /// Handles a snapshot thread's request for a group's current state. The request is step 2 in the writing of a snapshot:
    /// 1. `start_snapshot` queues the snapshot for the threads that write snapshot files.
    /// 2. One of those threads becomes free, and asks for the current state.
    /// 3. The thread gets a snapshot of the current state, or the task `Postpone` if none can start now.
    /// 4. The thread reports its outcome, which ends the save.
    pub(super) fn on_begin_snapshot(&mut self, group: GroupId) {
        let turn = &mut self.turn;
        let replica = self.groups.get_mut(&group);
        if !replica.is_some_and(|replica| replica.restart_snapshot(turn)) {
            let postpone = SnapshotTask::Postpone(group);
            turn.out.snapshot_tasks.push(postpone);
        }
    }

    pub(super) fn on_snapshot_done(&mut self, group: GroupId, done: SnapshotDone) {
        // `Forgotten` reports the deletion of orphans: snapshot files of a group that has no replica on this node.
        if done == SnapshotDone::Forgotten {
            self.on_orphan_deleted(group);
        } else if !self.on_snapshot_done_during_removal(group, &done) {
            self.with_replica(group, |replica, turn| replica.on_snapshot_done(turn, done));
        }
    }

    /// Handles an `InstallSnapshot` message whose file has arrived.
    pub(super) fn on_snapshot_received(&mut self, envelope: Envelope) {
        let Message::InstallSnapshot { snapshot } = &envelope.message else {
            return;
        };
        let (group, turn) = (envelope.group, &mut self.turn);
        let Some(replica) = self.groups.get_mut(&group) else {
            self.delete_orphan_snapshot(group);
            return;
        };
        let received = SnapshotEvent::Received(envelope.from);
        turn.emit_snapshot_event(group, snapshot.index, received);
        replica.retention.on_file_used(snapshot.index);
        replica.on_snapshot_received(turn, envelope);
    }

    /// Handles the start or the end of a snapshot transfer to a peer. `transfer` identifies it.
    pub(super) fn on_snapshot_sending(&mut self, transfer: Travelling, status: SnapshotSending) {
        let Travelling { group, to, index } = transfer;
        let turn = &mut self.turn;
        let (event, outcome) = match status {
            SnapshotSending::Started => {
                turn.running_transfers.insert(transfer);
                turn.emit_snapshot_event(group, index, SnapshotEvent::SendStarted(to));
                self.with_replica(group, |replica, _| replica.retention.on_transfer());
                return;
            }
            SnapshotSending::Completed => (SnapshotEvent::SendCompleted(to), SnapshotOutcome::Sent),
            SnapshotSending::Aborted | SnapshotSending::Postponed | SnapshotSending::Suspect => {
                (SnapshotEvent::SendAborted(to), SnapshotOutcome::Failed)
            }
        };
        if turn.running_transfers.remove(&transfer) {
            turn.emit_snapshot_event(group, index, event); // only a transfer with a start event gets an end event
        }
        let Some(replica) = self.groups.get_mut(&group) else {
            return;
        };
        if status == SnapshotSending::Completed {
            replica.reservation.on_transfer_completed();
        }
        // Verification reads the whole file, and most failed transfers are just refusals by a busy peer. A file is therefore verified
        // only if the failure suggests corruption (`Suspect`). A file other than the newest is not verified, because it will be deleted.
        if status == SnapshotSending::Suspect && replica.snapshots.index() == index {
            let verify = SnapshotTask::Verify(group, index);
            turn.out.snapshot_tasks.push(verify);
        }
        replica.step(turn, Input::SnapshotSent(to, outcome));
    }
}
