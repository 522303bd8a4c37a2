//! Starts a **save**, which makes a replica's state durable. A replica runs one save at a time. The two kinds are:
//!
//! - A **snapshot** writes the state to a file.
//! - A **flush** makes a state machine that has its own storage write its state to disk.
//!
//! A save is a task for the **apply stage**, the worker that runs the state machine. It covers all entries that were submitted to
//! that worker before it. `log.applying()` is the index of the last such entry.
//!
//! `self.snapshots` is the replica's record of its saves. `self.snapshots.index()` is the index of its newest snapshot.

use crate::raft::effects::Snapshot;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::shard::{ApplyTask, Shard};
use crate::snapshot::SnapshotTask;
use crate::types::{GroupId, Index};

impl<P, R> Replica<P, R> {
    /// Returns the index up to which the state can be saved now. Returns `None` in these cases:
    /// - A save is running, or saves are paused after a failure.
    /// - The replica has no state, because it is a witness (a voter without data) or waits for a snapshot.
    /// - A membership change is in progress.
    pub(super) fn savable_index(&self, turn: &Turn<P, R>) -> Option<Index> {
        let can_start = !self.snapshots.is_save_running && !self.snapshots.is_paused(turn.ticks);
        let has_state = !self.is_witness && !self.awaits_state();
        let has_current_membership = self.has_applied_current_membership();
        (can_start && has_state && has_current_membership).then(|| self.raft.log().applying())
    }

    /// Whether the replica's Raft logic and the apply stage have reached the same membership.
    ///
    /// The Raft logic adopts a new membership before the entry of that change is submitted to the apply stage. No save may start in
    /// between, because a snapshot must have the membership as of its last entry.
    pub(in crate::shard) fn has_applied_current_membership(&self) -> bool {
        // `transitions` tracks the membership changes in progress, and the apply tasks that are held back for such a change.
        !self.has_transition(|transitions| {
            transitions.held_apply_tasks.is_some() || transitions.is_reconfiguring()
        })
    }

    /// Starts a snapshot of all entries that were submitted to the apply stage. Does nothing if the newest snapshot covers them,
    /// or if none can start now.
    fn start_snapshot(&mut self, turn: &mut Turn<P, R>) {
        let Some(index) = self.savable_index(turn) else {
            return;
        };
        if index <= self.snapshots.index() {
            return;
        }
        let Some(term) = self.raft.log().term(index) else {
            return;
        };
        // While the state machine replays the log, as after a restart, the membership may come from an entry after `index`. No snapshot
        // may start then. Otherwise:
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

    /// Starts a snapshot for which disk space is reserved. Releases that space if the snapshot does not start.
    pub(super) fn start_reserved_snapshot(&mut self, turn: &mut Turn<P, R>) {
        self.start_snapshot(turn);
        if !self.snapshots.is_save_running {
            self.reservation.on_save_ended();
        }
    }

    /// Starts a snapshot at an operator's request. If the newest file is up to date, the operator gets that file instead of a new one.
    /// The newest file is therefore marked as used, which postpones its deletion.
    pub(in crate::shard) fn snapshot_on_request(&mut self, turn: &mut Turn<P, R>) {
        self.retention.on_file_used(self.snapshots.index());
        self.start_snapshot(turn);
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

    /// Starts a flush of all entries that were submitted to the apply stage, unless no save can start now. The snapshot files before
    /// `keep_files_from` are no longer offered to peers, and are deleted after the flush.
    pub(in crate::shard) fn start_flush(&mut self, turn: &mut Turn<P, R>, keep_files_from: Index) {
        if let Some(index) = self.savable_index(turn) {
            self.snapshots.bytes_since_save = 0;
            self.submit_flush(turn, index, keep_files_from);
        }
    }

    /// Deletes the snapshot files that are obsolete after a restore: those up to the restored snapshot's index, `restored`.
    ///
    /// A flush task does the deletion. The restored state is already durable, so the task gets index zero, which means "flush nothing".
    pub(in crate::shard) fn delete_restored_files(
        &mut self,
        turn: &mut Turn<P, R>,
        restored: Index,
    ) {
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
        // A peer's request for a snapshot is recorded in `min_index_for_peer`, as the lowest index that the peer can use. A request that
        // the newest snapshot has satisfied is cleared here. It would otherwise cause a needless snapshot once `newest` is dropped below.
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

    /// Returns the lowest index at which a snapshot is useful. A snapshot is useful only if the log has all entries after it, so the
    /// result is normally the last compacted index.
    ///
    /// If a request to shorten the log is pending (`requested_log_length`), the result is the last index that this request will compact.
    /// For example, a request to keep 10 of 100 entries gives 90, or less if a peer still needs earlier entries.
    pub(super) fn oldest_useful_snapshot_index(&self) -> Index {
        let (log, retained_entries) = (self.raft.log(), self.snapshots.requested_log_length);
        // Without a request, `requested_end` is zero and has no effect.
        let requested_end = Index(retained_entries.map_or(0, |retained_entries| {
            log.applying().0.saturating_sub(retained_entries)
        }));
        let allowed_end = requested_end.min(self.compaction_limit_for_peers());
        let last_compacted = log.first().prev();
        last_compacted.max(allowed_end)
    }
}

impl<P, R> Shard<P, R> {
    /// Handles a snapshot thread's request for a group's current state. The request is step 2 in the writing of a snapshot:
    /// 1. `start_snapshot` queues the snapshot for the threads that write snapshot files.
    /// 2. One of those threads becomes free, and asks for the current state.
    /// 3. The thread gets a snapshot of the current state, or the task `Postpone` if none can start now.
    /// 4. The thread reports its outcome, which ends the save.
    pub(in crate::shard) fn on_begin_snapshot(&mut self, group: GroupId) {
        let turn = &mut self.turn;
        let replica = self.groups.get_mut(&group);
        if !replica.is_some_and(|replica| replica.restart_snapshot(turn)) {
            let postpone = SnapshotTask::Postpone(group);
            turn.out.snapshot_tasks.push(postpone);
        }
    }
}
