//! Compacts a replica's log: after a save, or on request.
//!
//! The **state** is the group's data in the state machine. A **save** makes it durable: it writes a snapshot file, or flushes a state
//! machine that keeps its data on disk. The log is compacted only as far as the state is durable.
//!
//! A **witness** is a voter without state. Its log is compacted without a save.
//!
//! The parameter `turn` holds the settings and the output that all replicas of a shard (an event loop) share.

use crate::events::SnapshotEvent;
use crate::raft::effects::Input;
use crate::shard::Shard;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::types::{GroupId, Index};

impl<P, R> Replica<P, R> {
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
                // The newest snapshot covers all entries that were passed to the state machine, so the compaction needs no further save.
                self.compact_after_save(turn, self.snapshots.index());
            } else {
                self.maybe_save(turn);
            }
        }
    }

    /// Compacts a witness's log when it is long. A witness has no state, so it needs no snapshot first.
    pub(in crate::shard) fn compact_witness(&mut self, turn: &mut Turn<P, R>) {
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
    pub(in crate::shard) fn compact_within_durable_state(
        &mut self,
        turn: &mut Turn<P, R>,
        index: Index,
    ) {
        let end = if self.is_witness {
            index
        } else {
            index.min(self.snapshots.durable_index())
        };
        self.compact(turn, end);
    }

    /// Compacts the log up to `index`, and emits an event if it became shorter.
    pub(in crate::shard) fn compact(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let old_first = self.raft.log().first();
        self.step(turn, Input::Compact(index));
        let new_first = self.raft.log().first();
        if new_first > old_first {
            turn.emit_snapshot_event(self.group, new_first.prev(), SnapshotEvent::LogCompacted);
        }
    }

    /// Compacts the log after the state has become durable up to `index`. Keeps the requested or configured number of entries before
    /// `index`, and those that lagging peers still need.
    pub(super) fn compact_after_save(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let requested_log_length = self.snapshots.requested_log_length.take();
        let retained_entries = requested_log_length.unwrap_or(turn.config.retain_entries);
        let end = Index(index.0.saturating_sub(retained_entries));
        self.compact_as_peers_allow(turn, end);
        self.mark_dirty(turn); // the shard must collect this replica's effects
        self.compact_unreadable(turn); // discards entries that the disk cannot read, if the durable state covers them
    }
}

impl<P, R> Shard<P, R> {
    /// Makes a group's state durable, and compacts its log down to `retained_entries` applied entries. Entries that a live peer
    /// still needs are kept, up to the node's limit for such entries. The shard's next loop iteration returns the effects.
    pub fn shorten_log(&mut self, group: GroupId, retained_entries: u64) {
        self.with_replica(group, |replica, turn| {
            replica.shorten_log(turn, retained_entries);
        });
    }
}
