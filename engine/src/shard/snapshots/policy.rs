//! Decides when a replica saves its state, and how. `maybe_save` is the entry point.
//!
//! A **save** makes the state machine's state durable, so that the log can be compacted. There are two kinds:
//!
//! - A **snapshot** writes a copy of the whole state to a file.
//! - A **flush** makes the state durable in the state machine's own storage. It is possible only if that state survives a restart.
//!
//! Once the log is compacted, a corrupt state can be rebuilt only from a snapshot. That snapshot comes from another voter, or from a file
//! that the replica keeps itself, called its **fallback**. The kind of save therefore depends on the group's membership too:
//!
//! | Another voter stores the data | The state survives a restart | Kind of save |
//! |---|---|---|
//! | Yes | Yes | A flush. The replica keeps no fallback. |
//! | Yes | No | A snapshot, which becomes the fallback. |
//! | No | Either | A snapshot, which becomes the fallback. |
//!
//! Only a replica in the last row depends on its fallback. Such a replica replaces a missing fallback even if no compaction is due.
//!
//! A leader also writes a snapshot when a lagging peer needs one.
//!
//! An entry is **submitted** once it is queued for the state machine, and `log.applying()` is the last such index. A new save covers all
//! submitted entries. `turn` holds the data that all replicas of one event loop share, such as the settings.

use crate::shard::Shard;
use crate::shard::replica::Replica;
use crate::shard::retention::LIVE_PEER_ELECTION_TIMEOUTS;
use crate::shard::turn::Turn;
use crate::snapshot::is_worth_saving;
use crate::space::{Priority, Purpose};
use crate::types::{GroupId, Index};

impl<P, R> Replica<P, R> {
    /// Starts a save if a compaction is due, if a peer needs a snapshot, or if the replica depends on a fallback that is missing.
    pub(in crate::shard) fn maybe_save(&mut self, turn: &mut Turn<P, R>) {
        let is_compaction_due = self.is_compaction_due(turn);
        let submitted_index = self.raft.log().applying();
        // The lowest index that a snapshot must cover to help a waiting peer, or zero if no peer waits.
        let min_index_for_peer = self.snapshots.min_index_for_peer;
        // A snapshot for that peer is due if the newest snapshot (`snapshots.index()`) is too old, and a new one would be recent enough.
        let is_peer_snapshot_due =
            self.snapshots.index() < min_index_for_peer && min_index_for_peer <= submitted_index;
        let is_save_due = is_compaction_due || is_peer_snapshot_due || self.lacks_fallback();
        // `savable_index` is `None` while no save can start, for example because another one is running.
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
            // The reservation has failed. The request is kept only for a peer that has responded recently.
            if !self.live_peer_needs_snapshot(LIVE_PEER_ELECTION_TIMEOUTS) {
                self.snapshots.min_index_for_peer = Index::ZERO; // Raft repeats the request when the peer responds again
            }
        }
        // No snapshot for a peer has started, so the replica saves for its own needs: by a flush, or by writing a fallback.
        if is_flush_due {
            // The flush also deletes the snapshot files before the given index.
            self.start_flush(turn, self.oldest_useful_snapshot_index());
        } else if is_compaction_due || self.lacks_fallback() {
            let has_started = self.start_fallback_snapshot(turn);
            if is_compaction_due && !has_started {
                self.maybe_flush_without_fallback(turn);
            }
        }
    }

    /// Whether the replica depends on a fallback, because no other voter stores the data, but has no usable one.
    ///
    /// A snapshot is usable only while the log still has all entries after it.
    fn lacks_fallback(&self) -> bool {
        self.snapshots.index() < self.raft.log().first().prev() && !self.has_other_data_voter()
    }

    /// Starts to write a fallback. Returns false if there is no disk space, or if no snapshot can start now.
    pub(in crate::shard) fn start_fallback_snapshot(&mut self, turn: &mut Turn<P, R>) -> bool {
        // The purpose determines how much disk space must be free for the file:
        // - `NewFallback`: no usable fallback exists. The log is already compacted, so the file frees nothing, and needs ample space.
        // - `Fallback`: the file lets the replica compact its log and delete the previous file, so less free space suffices.
        let purpose = if self.lacks_fallback() {
            Purpose::NewFallback
        } else {
            Purpose::Fallback
        };
        let is_reserved =
            self.savable_index(turn).is_some() && self.reserve_disk_space(turn, purpose);
        if is_reserved {
            self.start_reserved_snapshot(turn);
        }
        is_reserved
    }

    /// Flushes a persistent state as a last resort, when a compaction is due but no fallback can be written. Without this flush:
    ///
    /// 1. The disk has no space for another copy of the state.
    /// 2. The log grows until the disk is full.
    /// 3. Deleting data does not help, because the log still cannot be compacted.
    ///
    /// The compaction after the flush makes the old fallback useless. A replica that still has a usable fallback therefore flushes only
    /// when the disk is almost full.
    fn maybe_flush_without_fallback(&mut self, turn: &mut Turn<P, R>) {
        let account = &turn.peer_budget.account;
        // The disk counts as almost full if `margin` more bytes of client writes (`Puts`) would not fit.
        //
        // `account` tracks the node's free disk space, and a `floor` is the space that one kind of work must leave free. The floors are
        // usually 576 MiB for `Spare` and 320 MiB for `Puts`, so `margin` is 256 MiB.
        let margin = account.floor(Priority::Spare) - account.floor(Priority::Puts);
        let is_disk_almost_full = || !account.fits(Priority::Puts, margin);
        if turn.is_state_persistent && (self.lacks_fallback() || is_disk_almost_full()) {
            self.start_flush(turn, self.oldest_useful_snapshot_index());
        }
    }

    /// Counts bytes that were submitted to the state machine, and starts a save if one is now due.
    pub(in crate::shard) fn on_bytes_submitted(&mut self, turn: &mut Turn<P, R>, bytes: usize) {
        self.snapshots.bytes_since_save += bytes as u64;
        self.maybe_save(turn);
    }

    /// Whether the log should be compacted: on request, because it is long, or to get rid of an unreadable entry.
    fn is_compaction_due(&self, turn: &Turn<P, R>) -> bool {
        let submitted_index = self.raft.log().applying();
        let durable_index = self.snapshots.durable_index(); // the last index that a save covers
        let bytes_since_save = self.snapshots.bytes_since_save;
        let entries_since_save = submitted_index.0.saturating_sub(durable_index.0);
        let is_log_long = entries_since_save >= turn.config.snapshot_entries
            || bytes_since_save >= turn.config.snapshot_bytes;
        // A snapshot writes the whole state, so the log must be longer for a larger state. This condition does not apply to a flush.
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

    /// Whether another voter stores the data too. A replica without such a peer depends on its fallback.
    pub(in crate::shard) fn has_other_data_voter(&self) -> bool {
        let configuration = self.raft.configuration();
        // The halves are the two voter sets of a joint configuration. `may_lead` is true for each voter that stores data.
        let mut others = configuration.halves().into_iter().flatten();
        others.any(|&id| id != self.raft.node() && configuration.may_lead(id))
    }

    /// Whether the replica saves by flushes, and keeps no fallback: its state survives a restart, and a peer can replace that state.
    pub(in crate::shard) fn saves_by_flush(&self, turn: &Turn<P, R>) -> bool {
        turn.is_state_persistent && self.has_other_data_voter()
    }
}

impl<P, R> Shard<P, R> {
    /// Sets the estimate of a group's snapshot size. A log's compaction thresholds grow with that size.
    #[must_use]
    pub fn with_snapshot_bytes(
        mut self,
        estimate: impl Fn(GroupId) -> u64 + Send + Sync + 'static,
    ) -> Self {
        self.turn.estimate_snapshot_bytes = Box::new(estimate);
        self
    }
}
