//! Decides when a replica deletes its snapshot files, and the log entries that only its peers still need.
//!
//! About once a second, each shard (an event loop that runs many groups) does a **sweep**: it visits its replicas that retain data,
//! and deletes what is no longer needed. `Shard::maybe_sweep` is the entry point. A sweep does not wake idle groups.
//!
//! - The module `backlog` compacts the **backlog**: the log entries that are kept only for peers.
//! - The module `files` deletes snapshot files. The disk space of a new file is a **loan**: the node's
//!   [account of free disk space](crate::space) may demand it back, until the replica makes it permanent with `end_loans`.

mod backlog;
mod files;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use self::backlog::TRANSFER_ELECTION_TIMEOUTS;
use super::Shard;
use super::replica::Replica;
use super::turn::Turn;
use crate::traits::Room;
use crate::types::{GroupId, Index};

const SWEEP_PERIOD: Duration = Duration::from_secs(1);
/// An unused snapshot file stays this long, in case another peer or an operator's export needs it.
const FILE_GRACE: Duration = Duration::from_secs(15);
/// Replaces [`FILE_GRACE`] while disk space is low.
const SHORT_FILE_GRACE: Duration = Duration::from_secs(2);
/// A peer counts as dead after this many election timeouts of silence.
pub(super) const LIVE_PEER_ELECTION_TIMEOUTS: u32 = 1;

/// The parameters of one sweep, which are the same for all replicas.
#[derive(Clone, Copy)]
struct Sweep {
    /// The time between two sweeps.
    period: Duration,
    /// How long an unused file stays.
    grace: Duration,
    /// Whether any group's snapshot waits for disk space.
    any_snapshot_lacks_space: bool,
}

/// The entries and files that one replica retains.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// The index up to which the log will be compacted once no peer needs the entries.
    deferred_compaction_end: Index,
    /// The highest index of any snapshot file that this replica has written or received. Zero if there is no file.
    newest_file_index: Index,
    /// The index of the snapshot that the state machine has last restored.
    restored_index: Index,
    /// The number of sweeps since one of the replica's files was last used.
    sweeps_since_file_use: u32,
    /// Whether a peer was sent a snapshot, and has not caught up yet. A transfer delays responses, so a silent peer then counts as dead
    /// only after the longer [`TRANSFER_ELECTION_TIMEOUTS`].
    was_snapshot_sent: bool,
    /// Whether the space of one of the replica's files may still be a loan. Each use of a file sets the flag. A successful `end_loans`
    /// or the deletion of all files clears it.
    may_have_loan: bool,
}

impl Retention {
    /// Records that a snapshot file was found, written, received or requested. `index` is zero if a requested file does not exist yet.
    pub fn on_file_used(&mut self, index: Index) {
        self.newest_file_index = self.newest_file_index.max(index);
        let has_file = self.newest_file_index > Index::ZERO;
        self.may_have_loan = has_file;
        self.sweeps_since_file_use = 0;
    }

    /// Records that the files before `first_kept` were deleted.
    pub fn on_files_deleted(&mut self, first_kept: Index) {
        if self.newest_file_index < first_kept {
            self.newest_file_index = Index::ZERO;
            self.may_have_loan = false;
        }
    }

    /// Records that a snapshot transfer to a peer has started.
    pub fn on_transfer(&mut self) {
        self.was_snapshot_sent = true;
        self.sweeps_since_file_use = 0;
    }

    /// Records that a snapshot has replaced the state. The deferred compaction is cancelled, because the snapshot may end
    /// before `deferred_compaction_end`.
    pub fn on_restore(&mut self, index: Index) {
        self.restored_index = index;
        self.deferred_compaction_end = Index::ZERO;
    }
}

impl<P, R> Replica<P, R> {
    /// Whether the next sweep must visit this replica.
    pub(super) fn needs_sweep(&self, turn: &Turn<P, R>) -> bool {
        self.has_backlog()
            || self.retention.was_snapshot_sent
            || self.retention.may_have_loan
            // `reservation` holds the disk space for the next snapshot file, and one of a limited number of slots for transfers.
            || self.reservation.needs_sweep()
            || self.has_unneeded_file(turn)
    }

    /// Compacts the backlog as far as the peers allow, and deletes the snapshot files that have expired.
    fn sweep(&mut self, turn: &mut Turn<P, R>, sweep: Sweep) {
        // An idle replica receives no ticks, so its clock must catch up first.
        self.pass_skipped_ticks(turn.ticks);
        self.compact_backlog_up_to(turn, self.compaction_limit_for_peers());
        self.sweep_reservation(turn);
        // A file is in use while a peer needs a snapshot, or while this replica waits for its own state to be restored. The exception is
        // a peer that keeps refusing the file (a stalled transfer): the file is not kept for it if another snapshot needs disk space.
        let should_give_up_file = sweep.any_snapshot_lacks_space && self.has_stalled_transfer();
        let is_file_kept_for_peer =
            self.live_peer_needs_snapshot(LIVE_PEER_ELECTION_TIMEOUTS) && !should_give_up_file;
        let is_file_in_use = is_file_kept_for_peer || self.awaits_state();
        // `was_snapshot_sent` is cleared once no peer needs a snapshot or the backlog.
        let is_peer_behind =
            self.live_peer_needs_snapshot(TRANSFER_ELECTION_TIMEOUTS) || self.has_backlog();
        let retention = &mut self.retention;
        retention.was_snapshot_sent &= is_peer_behind;
        retention.sweeps_since_file_use = if is_file_in_use {
            0
        } else {
            retention.sweeps_since_file_use.saturating_add(1)
        };
        let has_file = retention.newest_file_index > Index::ZERO;
        if has_file {
            self.expire_files(turn, sweep);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Makes these groups refuse new entries, as if the disk were full. The set replaces the previous one.
    pub fn decline_entries(&mut self, groups: Arc<BTreeSet<GroupId>>) {
        self.turn.groups_treated_as_full = groups;
    }

    /// Runs a sweep if one is due. Called at each tick.
    pub(super) fn maybe_sweep(&mut self) {
        let tick = self.turn.config.tick;
        let period_ticks = SWEEP_PERIOD.as_nanos().div_ceil(tick.as_nanos().max(1));
        let period_ticks = u32::try_from(period_ticks).unwrap_or(u32::MAX);
        if !self.turn.ticks.is_multiple_of(period_ticks.into()) {
            return;
        }
        let turn = &mut self.turn;
        // Space counts as low if little is free, or if a request for space was refused since the previous sweep.
        let is_space_low = turn
            .peer_budget
            .account
            .should_free_space(&mut turn.space_refusals_seen);
        let sweep = Sweep {
            period: tick * period_ticks,
            grace: if is_space_low || turn.log_space == Room::Full {
                SHORT_FILE_GRACE
            } else {
                FILE_GRACE
            },
            any_snapshot_lacks_space: !turn.peer_budget.groups_waiting_for_space().is_empty(),
        };
        let mut waiting_for_space = Vec::new();
        for group in std::mem::take(&mut self.turn.groups_to_sweep) {
            self.with_replica(group, |replica, turn| {
                replica.sweep(turn, sweep);
                if replica.reservation.lacks_space {
                    waiting_for_space.push(group);
                }
                if replica.needs_sweep(turn) {
                    turn.groups_to_sweep.insert(group);
                }
            });
        }
        self.turn
            .peer_budget
            .report_waiting_for_space(self.id, waiting_for_space);
        // The backlogs of all groups share a size limit, the budget. Each call drops only the entries that a group keeps for its slowest
        // peer, so several calls may be needed to meet the budget.
        while self.enforce_budget() {}
    }
}
