//! Keeps the log entries that live peers still need, within the node's budget.
//!
//! A replica no longer needs an entry once its *state* (the group's data in the state machine) is durable up to that entry. A
//! leader still delays compaction while a *live* peer, one that has responded recently, needs the entry. Otherwise:
//! 1. A peer receives a large snapshot, which takes minutes.
//! 2. The log is compacted beyond that snapshot meanwhile.
//! 3. The peer needs another snapshot, and the cycle repeats.
//!
//! The entries that are kept only for peers are the group's **backlog**. [`PeerBudget`] limits the backlogs of the whole node.
//!
//! A **shard** is an event loop that runs many replicas, and `turn` is the state that they share. The shard periodically **sweeps**
//! the replicas that retain data, which compacts their backlogs as the peers catch up.

use std::sync::Arc;

use super::LIVE_PEER_ELECTION_TIMEOUTS;
use crate::shard::Shard;
use crate::shard::peer_budget::{Backlog, PeerBudget};
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::types::Index;

/// The number of election timeouts for which a silent peer still counts as live, from the start of a snapshot transfer until its
/// receiver has caught up. It exceeds the usual [`LIVE_PEER_ELECTION_TIMEOUTS`], because the transfer delays the peer's responses.
pub(super) const TRANSFER_ELECTION_TIMEOUTS: u32 = 10;

impl<P, R> Replica<P, R> {
    /// Compacts the log up to `end`, but keeps the entries that live peers need. Later sweeps compact those.
    pub(in crate::shard) fn compact_as_peers_allow(&mut self, turn: &mut Turn<P, R>, end: Index) {
        self.retention.deferred_compaction_end = self.retention.deferred_compaction_end.max(end);
        self.compact_backlog_up_to(turn, self.compaction_limit_for_peers());
    }

    /// Returns the highest index up to which the log can be compacted without losing an entry that a live peer needs. The result is
    /// the maximum index if no peer sets a limit.
    pub(in crate::shard) fn compaction_limit_for_peers(&self) -> Index {
        self.peer_resume_indexes().min().unwrap_or(Index(u64::MAX))
    }

    /// Returns the *resume index* of each live peer: the peer needs the entries after that index.
    ///
    /// - If the log has the entries after the peer's own position, the peer resumes there.
    /// - Otherwise, if the log has the entries after the newest snapshot, the peer resumes at that snapshot's index.
    /// - Otherwise the peer is omitted: it needs a snapshot that does not exist yet.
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

    /// Returns the backlog's last index. It is the highest `end` that was passed to `compact_as_peers_allow`, but at most the index up to
    /// which the state is durable.
    fn backlog_end(&self) -> Index {
        self.retention
            .deferred_compaction_end
            .min(self.snapshots.durable_index())
    }

    /// Whether the log has entries that only peers need. A replica that waits for its state to be restored has no backlog.
    pub(super) fn has_backlog(&self) -> bool {
        self.backlog_end() >= self.raft.log().first() && !self.awaits_state()
    }

    /// Compacts the backlog, but keeps the entries after `limit`. Returns whether the log became shorter.
    pub(super) fn compact_backlog_up_to(&mut self, turn: &mut Turn<P, R>, limit: Index) -> bool {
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
            // The estimate is used if the log cannot report the size. A snapshot is due after `snapshot_entries` entries or
            // `snapshot_bytes` bytes, so their ratio serves as the size of one entry.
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

    /// Compacts the entries that only the slowest peer needs. That peer must then get a snapshot. Returns whether the log became shorter.
    fn compact_past_slowest(&mut self, turn: &mut Turn<P, R>) -> bool {
        let first = self.raft.log().first();
        // The slowest peer holds back the compaction, so its resume index is just before `first`. The filter skips that peer.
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
}

impl<P, R> Shard<P, R> {
    /// Shares one budget with the node's other shards.
    #[must_use]
    pub fn with_peer_budget(mut self, budget: Arc<PeerBudget>) -> Self {
        self.turn.peer_budget = budget;
        self
    }

    /// Reports this shard's backlogs, and shortens those that exceed the budget. Returns whether it shortened any.
    pub(super) fn enforce_budget(&mut self) -> bool {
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
