//! Decides how long a replica keeps data that only its peers need: snapshot files, and entries that its durable state covers.
//!
//! A leader delays compaction while a live peer needs the entries, up to the node's limit for them ([`PeerBudget`]). Otherwise:
//! 1. A peer receives a large snapshot, which takes minutes.
//! 2. The log is compacted beyond that snapshot meanwhile.
//! 3. The peer needs another snapshot, and the cycle repeats.
//!
//! The entries that are kept only for peers are the group's **backlog**. A **sweep** visits the replicas that retain data, about
//! once a second, and deletes what is no longer needed. It does not wake idle groups.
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
/// A peer that was sent a snapshot counts as dead after this many election timeouts of silence. A transfer delays its responses.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 10;

/// The parameters of one sweep, which are the same for all replicas.
#[derive(Clone, Copy)]
struct Sweep {
    period: Duration,
    /// How long an unused file stays.
    grace: Duration,
    /// Whether any group's snapshot waits for disk space.
    any_snapshot_lacks_space: bool,
}

/// The entries and files that one replica retains.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// The log is compacted up to this entry once no peer needs it. The state is durable up to it.
    compaction_target: Index,
    /// The highest index of a local snapshot file, including received files that were not installed. Zero if there is no file.
    newest_file_index: Index,
    /// The index of the snapshot that the state machine has last restored.
    restored: Index,
    /// Sweeps since a file was last used.
    idle_sweeps: u32,
    /// Whether a peer was sent a snapshot, and has not caught up yet.
    was_snapshot_sent: bool,
    /// Whether a file may still be a **loan** from the node's [account of free disk space](crate::space). A new snapshot file
    /// starts as a loan: the account treats its bytes as free, and demands its deletion when it needs them.
    may_be_loan: bool,
}

impl Retention {
    /// Records that a snapshot file was found, written, received or requested.
    pub fn on_file_used(&mut self, index: Index) {
        self.newest_file_index = self.newest_file_index.max(index);
        self.may_be_loan = self.newest_file_index > Index::ZERO;
        self.idle_sweeps = 0;
    }

    /// Records that the files before this index were deleted.
    pub fn on_files_deleted(&mut self, first_kept: Index) {
        if self.newest_file_index < first_kept {
            self.newest_file_index = Index::ZERO;
            self.may_be_loan = false;
        }
    }

    /// Records that a snapshot transfer to a peer has started.
    pub fn on_transfer(&mut self) {
        self.was_snapshot_sent = true;
        self.idle_sweeps = 0;
    }

    /// Records that a snapshot has replaced the state. The compaction target is reset, because the snapshot may be older.
    pub fn on_restore(&mut self, index: Index) {
        self.restored = index;
        self.compaction_target = Index::ZERO;
    }
}

impl<P, R> Replica<P, R> {
    /// Compacts the log up to `end`, or as far as the peers allow. The sweeps do the rest.
    pub(super) fn compact_when_unneeded(&mut self, turn: &mut Turn<P, R>, end: Index) {
        self.retention.compaction_target = self.retention.compaction_target.max(end);
        self.compact_backlog_up_to(turn, self.compaction_limit_for_peers());
    }

    /// Returns the highest index up to which the log can be compacted without losing an entry that a live peer needs.
    pub(super) fn compaction_limit_for_peers(&self) -> Index {
        self.needed_indexes().min().unwrap_or(Index(u64::MAX))
    }

    /// Whether the next sweep must visit this replica.
    pub(super) fn needs_sweep(&self, turn: &Turn<P, R>) -> bool {
        self.has_backlog()
            || self.retention.was_snapshot_sent
            || self.retention.may_be_loan
            // `reservation` holds the disk space and the transfer slot for the next snapshot file.
            || self.reservation.needs_sweep()
            || self.has_unneeded_file(turn)
    }

    /// For each live peer, the index after which it needs the log. A peer that awaits a snapshot continues from the newest one.
    fn needed_indexes(&self) -> impl Iterator<Item = Index> {
        let election_timeouts = if self.retention.was_snapshot_sent {
            TRANSFER_ELECTION_TIMEOUTS
        } else {
            LIVE_PEER_ELECTION_TIMEOUTS
        };
        // The log can continue only from a snapshot at this index or later.
        let min_snapshot_index = self.raft.log().state_floor();
        let newest = self.snapshots.newest().map(|snapshot| snapshot.index);
        self.raft
            .live_peers(election_timeouts)
            .filter_map(move |peer| {
                let mut starts = peer.needed().into_iter().chain(newest);
                starts.find(|&index| index >= min_snapshot_index)
            })
    }

    /// Returns the index up to which the log would be compacted if no peer needed it.
    fn compaction_target(&self) -> Index {
        self.retention
            .compaction_target
            .min(self.snapshots.durable_index())
    }

    fn has_backlog(&self) -> bool {
        self.compaction_target() >= self.raft.log().first() && !self.awaits_state()
    }

    /// Compacts the backlog, but not beyond `needed_index`. Returns whether the log became shorter.
    fn compact_backlog_up_to(&mut self, turn: &mut Turn<P, R>, needed_index: Index) -> bool {
        let first = self.raft.log().first();
        if self.has_backlog() && needed_index >= first {
            self.compact(turn, self.compaction_target().min(needed_index));
        }
        self.raft.log().first() > first
    }

    fn backlog(&self, turn: &Turn<P, R>) -> Option<Backlog> {
        self.has_backlog().then(|| {
            let (first, last) = (self.raft.log().first(), self.compaction_target());
            let entries = last.0 - first.0 + 1;
            // An estimate of one entry's size, in case the log cannot report the total.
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

    /// Compacts the entries that only the slowest peer needs. Returns whether the log became shorter.
    fn compact_past_slowest(&mut self, turn: &mut Turn<P, R>) -> bool {
        let first = self.raft.log().first();
        let next = self
            .needed_indexes()
            .filter(|&needed_index| needed_index >= first)
            .min();
        let has_compacted = self.compact_backlog_up_to(turn, next.unwrap_or(Index(u64::MAX)));
        if has_compacted {
            tracing::info!(group = %self.group, "the entries for lagging peers exceed the node's budget: the slowest peer gets a snapshot");
            self.retention.was_snapshot_sent &= self.has_backlog();
        }
        has_compacted
    }

    /// Whether the replica has a snapshot file that its own state does not depend on.
    fn has_unneeded_file(&self, turn: &Turn<P, R>) -> bool {
        let last = self.retention.newest_file_index;
        last > self.snapshots.index() || (last > Index::ZERO && self.saves_by_flush(turn))
    }

    /// Whether another voter is known to have the state up to `index`. Checking only the membership would be unsafe:
    /// 1. An imported group gets a second voter, which fails before its snapshot arrives.
    /// 2. The file is deleted.
    /// 3. Damage to this replica's state can no longer be repaired.
    fn other_voter_has_state(&self, index: Index) -> bool {
        let raft = &self.raft;
        let has_remote_leader = raft.leader().is_some_and(|leader| leader != raft.node());
        let max_lag = 0;
        // On a follower, the leader has the state. A leader looks for a voter with data that has reached `index`.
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
        // A file that its peer keeps refusing does not count as in use while another snapshot waits for disk space.
        let must_free_space = sweep.any_snapshot_lacks_space && self.has_stalled_transfer();
        let is_file_in_use = (self.live_peer_needs_snapshot(LIVE_PEER_ELECTION_TIMEOUTS)
            && !must_free_space)
            || self.awaits_state();
        let is_peer_behind =
            self.live_peer_needs_snapshot(TRANSFER_ELECTION_TIMEOUTS) || self.has_backlog();
        let retention = &mut self.retention;
        retention.was_snapshot_sent &= is_peer_behind;
        retention.idle_sweeps = if is_file_in_use {
            0
        } else {
            retention.idle_sweeps.saturating_add(1)
        };
        if retention.newest_file_index > Index::ZERO {
            self.expire_files(turn, sweep);
        }
    }

    /// Deletes the replica's snapshot files if they are no longer needed, or if their disk space is needed for something else.
    fn expire_files(&mut self, turn: &mut Turn<P, R>, sweep: Sweep) {
        let (log, file_index) = (self.raft.log(), self.retention.newest_file_index);
        // A file that is ahead of the state may still be installed. During a write of the replica's metadata (its description), a
        // file may hold the only durable copy of the membership.
        if file_index > log.applied()
            || self.has_transition(|transitions| transitions.pending_description_writes > 0)
        {
            return;
        }
        let idle = sweep.period.saturating_mul(self.retention.idle_sweeps);
        let is_obsolete = file_index < log.first().prev();
        let account = &turn.peer_budget.account;
        let should_delete = if account.is_recalled(self.group) {
            true // the account needs the file's space back
        } else if self.saves_by_flush(turn) {
            // The state is durable without a file, and a peer can replace it. The file therefore serves only peers.
            is_obsolete || (idle >= sweep.grace && self.other_voter_has_state(file_index))
        } else if self.has_unneeded_file(turn) {
            self.save_fallback(turn); // writes a new file, which replaces both the uninstalled file and the replica's own
            false
        } else if self.retention.may_be_loan && !idle.is_zero() {
            // The replica needs the file to repair its own state, so the file should stop being a loan. If the disk has too little
            // space for that, the file is deleted after the grace period.
            self.retention.may_be_loan = !account.end_loans(self.group);
            self.retention.may_be_loan && idle >= sweep.grace
        } else {
            // An outdated file is deleted only to make space for a new one.
            is_obsolete && self.reservation.lacks_space
        };
        if !should_delete || !turn.is_state_persistent {
            return;
        }
        if file_index == self.retention.restored && self.failure().is_none() {
            self.delete_restored_files(turn, file_index);
        } else {
            self.flush(turn, file_index.next()); // deletes the files once the state is durable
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

    /// Makes exactly these groups behave as if the disk were full.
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
        let mut waiting = Vec::new();
        for group in std::mem::take(&mut self.turn.groups_to_sweep) {
            self.with_replica(group, |replica, turn| {
                replica.sweep(turn, sweep);
                if replica.reservation.lacks_space {
                    waiting.push(group);
                }
                if replica.needs_sweep(turn) {
                    turn.groups_to_sweep.insert(group);
                }
            });
        }
        self.turn
            .peer_budget
            .report_waiting_for_space(self.id, waiting);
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
