//! Decides when a replica deletes its snapshot files, and the log entries that only its peers still need.
//!
//! About once a second, each shard (an event loop that runs many groups) does a **sweep**: it visits its replicas that retain data,
//! and deletes what is no longer needed. `Shard::maybe_sweep` is the entry point. A sweep does not wake idle groups.
//!
//! # Log entries
//!
//! A replica no longer needs an entry once its *state* (the group's data in the state machine) is durable up to that entry. A
//! leader still delays compaction while a live peer needs the entry. Otherwise:
//! 1. A peer receives a large snapshot, which takes minutes.
//! 2. The log is compacted beyond that snapshot meanwhile.
//! 3. The peer needs another snapshot, and the cycle repeats.
//!
//! The entries that are kept only for peers are the group's **backlog**. [`PeerBudget`] limits the backlogs of the whole node.
//!
//! # Snapshot files
//!
//! A replica keeps a snapshot file for one of two reasons:
//!
//! - A peer needs the file. It is deleted some time after its last use.
//! - The file is the replica's **fallback**, from which it can rebuild its own state.
//!
//! A replica needs no fallback if its state survives a restart, and another voter can replace that state. Such a replica flushes its
//! state to disk instead of writing a file (`saves_by_flush`).
//!
//! The disk space of a new file is a **loan** from the node's [account of free disk space](crate::space). A loan can end in two ways:
//!
//! - The account takes the space back when the disk runs low (`is_recalled`). The file must then be deleted.
//! - The replica keeps the space for good (`end_loans`), which protects its fallback from such a recall.
//!
//! `docs/internals/state.md#lifetime-of-a-file` says when each kind of snapshot file is deleted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Shard;
use super::peer_budget::{Backlog, PeerBudget};
use super::replica::Replica;
use super::turn::Turn;
use crate::traits::Room;
use crate::types::{GroupId, Index};

const SWEEP_PERIOD: Duration = Duration::from_secs(1);
/// An unused snapshot file stays this long, for another peer or an export.
const FILE_GRACE: Duration = Duration::from_secs(15);
/// Replaces [`FILE_GRACE`] while disk space is low.
const SHORT_FILE_GRACE: Duration = Duration::from_secs(2);
/// A peer counts as dead after this many election timeouts of silence.
pub(super) const LIVE_PEER_ELECTION_TIMEOUTS: u32 = 1;
/// Replaces [`LIVE_PEER_ELECTION_TIMEOUTS`] after a snapshot was sent, because the transfer delays the peer's responses.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 10;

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
    /// Whether a peer was sent a snapshot, and has not caught up yet. [`TRANSFER_ELECTION_TIMEOUTS`] then applies to all peers.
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
    /// Compacts the log up to `end`, but keeps the entries that live peers need. Later sweeps compact those.
    pub(super) fn compact_as_peers_allow(&mut self, turn: &mut Turn<P, R>, end: Index) {
        self.retention.deferred_compaction_end = self.retention.deferred_compaction_end.max(end);
        self.compact_backlog_up_to(turn, self.compaction_limit_for_peers());
    }

    /// Returns the highest index up to which the log can be compacted without losing an entry that a live peer needs. The result is
    /// the maximum index if no peer sets a limit.
    pub(super) fn compaction_limit_for_peers(&self) -> Index {
        self.peer_resume_indexes().min().unwrap_or(Index(u64::MAX))
    }

    /// Whether the next sweep must visit this replica.
    pub(super) fn needs_sweep(&self, turn: &Turn<P, R>) -> bool {
        self.has_backlog()
            || self.retention.was_snapshot_sent
            || self.retention.may_have_loan
            // `reservation` holds the disk space and the transfer slot for the next snapshot file.
            || self.reservation.needs_sweep()
            || self.has_unneeded_file(turn)
    }

    /// Returns the *resume index* of each live peer: the peer needs the entries after that index.
    ///
    /// - A peer that can catch up from the log resumes at its own position.
    /// - Any other peer needs a snapshot first, and resumes at the index of the newest snapshot.
    /// - Such a peer is omitted if there is no snapshot, or if the log lacks the entries that follow the snapshot.
    fn peer_resume_indexes(&self) -> impl Iterator<Item = Index> {
        let election_timeouts = if self.retention.was_snapshot_sent {
            TRANSFER_ELECTION_TIMEOUTS
        } else {
            LIVE_PEER_ELECTION_TIMEOUTS
        };
        // The entries after this index are in the log, and readable.
        let min_resume_index = self.raft.log().state_floor();
        let snapshot_index = self.snapshots.newest().map(|snapshot| snapshot.index);
        self.raft
            .live_peers(election_timeouts)
            .filter_map(move |peer| {
                let peer_position = peer.needed(); // `None` if the peer waits for a snapshot that is not being sent yet
                let mut candidates = peer_position.into_iter().chain(snapshot_index);
                candidates.find(|&index| index >= min_resume_index)
            })
    }

    /// Returns the backlog's last index: the end of the deferred compaction, but at most the index up to which the state is durable.
    fn backlog_end(&self) -> Index {
        self.retention
            .deferred_compaction_end
            .min(self.snapshots.durable_index())
    }

    /// Whether the log has entries that only peers need. A replica that waits for its state to be restored has no backlog.
    fn has_backlog(&self) -> bool {
        self.backlog_end() >= self.raft.log().first() && !self.awaits_state()
    }

    /// Compacts the backlog, but keeps the entries after `limit`. Returns whether the log became shorter.
    fn compact_backlog_up_to(&mut self, turn: &mut Turn<P, R>, limit: Index) -> bool {
        let first = self.raft.log().first();
        if self.has_backlog() && limit >= first {
            self.compact(turn, self.backlog_end().min(limit));
        }
        self.raft.log().first() > first
    }

    /// Returns the backlog's size for the [`PeerBudget`], or `None` if there is no backlog.
    fn backlog(&self, turn: &Turn<P, R>) -> Option<Backlog> {
        self.has_backlog().then(|| {
            let (first, last) = (self.raft.log().first(), self.backlog_end());
            let entries = last.0 - first.0 + 1;
            // If the log cannot report the total, an entry's size is estimated from the two settings that trigger a snapshot:
            // the log's size in bytes, divided by its length in entries.
            let estimated_entry_bytes =
                (turn.config.snapshot_bytes).div_ceil(turn.config.snapshot_entries);
            let bytes = turn.log.stored_bytes(self.group, first, last);
            Backlog {
                entries,
                bytes: bytes.unwrap_or(entries.saturating_mul(estimated_entry_bytes)),
                state_bytes: (turn.estimate_snapshot_bytes)(self.group),
                was_snapshot_sent: self.retention.was_snapshot_sent,
            }
        })
    }

    /// Compacts the entries that only the slowest peer needs, so that this peer needs a snapshot. Returns whether the log became shorter.
    fn compact_past_slowest(&mut self, turn: &mut Turn<P, R>) -> bool {
        let first = self.raft.log().first();
        // The slowest peer still needs the log's first entry, so its resume index is before `first`. The filter skips that peer.
        let next_slowest = self
            .peer_resume_indexes()
            .filter(|&resume_index| resume_index >= first)
            .min();
        let has_compacted =
            self.compact_backlog_up_to(turn, next_slowest.unwrap_or(Index(u64::MAX)));
        if has_compacted {
            tracing::info!(group = %self.group, "the entries for lagging peers exceed the node's budget: the slowest peer gets a snapshot");
            // The flag is cleared if the whole backlog is gone, because no entries remain to keep for the receiver of a snapshot.
            self.retention.was_snapshot_sent &= self.has_backlog();
        }
        has_compacted
    }

    /// Whether the newest file was received from a leader, but not *installed*: the state was not restored from it. Such a file is newer
    /// than the replica's current snapshot.
    fn has_uninstalled_file(&self) -> bool {
        self.retention.newest_file_index > self.snapshots.index()
    }

    /// Whether the replica has a snapshot file that is not its fallback.
    fn has_unneeded_file(&self, turn: &Turn<P, R>) -> bool {
        let has_file = self.retention.newest_file_index > Index::ZERO;
        self.has_uninstalled_file() || (has_file && self.saves_by_flush(turn))
    }

    /// Whether another voter is known to have the state up to `index`. A voter that is merely listed in the membership does not
    /// count. Otherwise:
    /// 1. A group that was imported from a snapshot file gets a second voter, which fails before it receives that snapshot.
    /// 2. This replica deletes the file.
    /// 3. Damage to this replica's state can no longer be repaired.
    fn other_voter_has_state(&self, index: Index) -> bool {
        let raft = &self.raft;
        let has_remote_leader = raft.leader().is_some_and(|leader| leader != raft.node());
        let max_lag = 0;
        // On a follower, the leader has the state. A leader looks for a voter that stores data (`may_lead`) and has reached `index`.
        has_remote_leader
            || raft.progress().any(|(id, peer)| {
                raft.configuration().may_lead(id) && peer.is_within_lag(index, max_lag)
            })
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

    /// Deletes the replica's snapshot files if they are no longer needed, or if their disk space is needed for something else.
    fn expire_files(&mut self, turn: &mut Turn<P, R>, sweep: Sweep) {
        let (log, file_index) = (self.raft.log(), self.retention.newest_file_index);
        // Nothing is deleted in two cases:
        // - The file is ahead of the state, and may still be installed.
        // - A write of the replica's metadata (its description) is pending, so the file may hold the only durable copy of the membership.
        if file_index > log.applied()
            || self.has_transition(|transitions| transitions.pending_description_writes > 0)
        {
            return;
        }
        let unused_time = sweep
            .period
            .saturating_mul(self.retention.sweeps_since_file_use);
        let is_in_use = unused_time.is_zero();
        let is_grace_over = unused_time >= sweep.grace;
        // A file is obsolete if the log has been compacted beyond it, so that no replica can continue from it.
        let is_obsolete = file_index < log.first().prev();
        let account = &turn.peer_budget.account;
        let should_delete = if account.is_recalled(self.group) {
            true // the account needs the file's space back
        } else if self.saves_by_flush(turn) {
            // The replica needs no fallback, so the file serves only peers.
            is_obsolete || (is_grace_over && self.other_voter_has_state(file_index))
        } else if self.has_uninstalled_file() {
            // A new fallback is written. Its completion deletes the uninstalled file and the old fallback, so nothing is deleted here.
            self.start_fallback_snapshot(turn);
            false
        } else if self.retention.may_have_loan && !is_in_use {
            // The file is the fallback, so the replica tries to keep its space for good. If the disk is too full for that, the file is
            // deleted after the grace period.
            let has_ended_loans = account.end_loans(self.group);
            self.retention.may_have_loan = !has_ended_loans;
            !has_ended_loans && is_grace_over
        } else {
            // The fallback is deleted only if it is obsolete, and the replica lacks the space for a new file.
            is_obsolete && self.reservation.lacks_space
        };
        // If the state machine loses its state at a restart, the file is the only durable copy, and must stay.
        if !should_delete || !turn.is_state_persistent {
            return;
        }
        // The state must be durable before the files are deleted. It needs a flush, unless it was restored from this file and has not
        // failed since.
        let is_restored_and_intact =
            file_index == self.retention.restored_index && self.failure().is_none();
        if is_restored_and_intact {
            self.delete_restored_files(turn, file_index);
        } else {
            let keep_files_from = file_index.next(); // beyond the newest file, so all files are deleted after the flush
            self.start_flush(turn, keep_files_from);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Shares one budget with the node's other shards.
    #[doc(hidden)]
    #[must_use]
    pub fn with_peer_budget(mut self, budget: Arc<PeerBudget>) -> Self {
        self.turn.peer_budget = budget;
        self
    }

    /// Makes these groups refuse new entries, as if the disk were full. The set replaces the previous one.
    #[doc(hidden)]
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
        // Each call gives up only the slowest peer of a group, so several calls may be needed to meet the budget.
        while self.enforce_budget() {}
    }

    /// Reports this shard's backlogs, and shortens those that exceed the budget. Returns whether it shortened any.
    fn enforce_budget(&mut self) -> bool {
        let turn = &self.turn;
        let backlog = |&group| Some((group, self.groups.get(&group)?.backlog(turn)?));
        let backlogs = turn.groups_to_sweep.iter().filter_map(backlog).collect();
        turn.peer_budget.report_backlogs(self.id, backlogs);
        let groups_over_budget =
            (turn.peer_budget).groups_over_budget(turn.config.snapshot_bytes, turn.log_space);
        let mut has_compacted = false;
        for group in groups_over_budget {
            self.with_replica(group, |replica, turn| {
                has_compacted |= replica.compact_past_slowest(turn);
            });
        }
        has_compacted
    }
}
