//! The follower's side of log replication (Raft §5.3): appends (`AppendEntries` messages) and heartbeats from the leader.
//!
//! An append names the index and term of the entry that precedes it. The follower accepts it only if its own log has that entry.
//! By induction, the two logs are then identical up to the end of the append (the Log Matching Property). After a rejection,
//! the leader retries from an earlier index.
//!
//! The entries of an append come in *blocks*, which are runs of consecutive entries of one term. The replica's *state* is the data
//! of its state machine. A *joining* replica is new to the group: it has no log yet, and must start from a snapshot.

use super::message::{AppendResponse, Message};
use super::read_index::ReadMode;
use super::{Group, Role};
use crate::block::{Block, EntryKind};
use crate::traits::Room;
use crate::types::{Index, NodeId, Term};

/// An append that has matched the follower's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct MatchedAppend {
    /// The term of the leader that has sent it.
    term: Term,
    /// The index up to which the two logs match.
    last: Index,
}

impl Group {
    /// Handles an append from the leader of the current term (Raft Figure 2, `AppendEntries`).
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev_index: Index,
        prev_term: Term,
        commit: Index,
        blocks: &[Block],
    ) {
        if !self.follow(from) || !self.is_well_formed(prev_index, prev_term, blocks) {
            return;
        }
        if self.must_join() {
            // A joining replica takes no entries, but notes the leader's commit index. A peer may later claim that this replica is not a
            // member. The replica ignores that claim if the peer has applied less than this index, and so may not know that the replica
            // was added.
            self.lifecycle.record_leader_index_if_joining(commit);
            self.request_snapshot(from);
            return;
        }
        if self.log.is_contradicted((prev_index, prev_term), blocks) {
            self.on_diverged_log(from); // the append contradicts a committed entry, so the group has split into two histories
            return;
        }
        if prev_index < self.log.commit() {
            let last = self.log.commit(); // a stale append: committed entries always match (Raft §5.4)
            self.acknowledge_up_to(from, last);
            return;
        }
        if self.log.term(prev_index) != Some(prev_term) {
            self.reject_append(from, prev_index, prev_term);
            return;
        }
        // A replica with a full disk refuses an append that has client commands, but still takes its commit index. A replica that is
        // only overloaded (`Room::Busy`) accepts the entries, because the leader would just send them again.
        let has_space = self.driver.log_space != Room::Full || has_only_control_entries(blocks);
        let blocks = if has_space { blocks } else { &[] };
        match self.log.accept(blocks) {
            Ok(None) => {} // no entry was truncated
            Ok(Some(first_truncated)) => self.on_truncate(first_truncated),
            Err(conflict) => {
                tracing::error!(group = %self.id, %from, ?conflict, "append ignored");
                return;
            }
        }
        // This log now matches the leader's up to `last`. Any later entries may be stale, so they are not committed or acknowledged.
        let last = blocks.last().map_or(prev_index, Block::last);
        let term = self.hard_state.term;
        let is_same_match = self.latest_match == MatchedAppend { term, last };
        self.latest_match = MatchedAppend { term, last };
        let has_new_commit = self.log.commit_to(commit.min(last));
        if has_new_commit && has_space && blocks.is_empty() && is_same_match {
            // Only the commit index is new: the previous append has matched up to the same index, so no response is needed. If the
            // acknowledgement of that append was lost, the leader probes again.
            return;
        }
        // A replica that has lost its state needs a snapshot from a voter that still has the state. The replica therefore does not
        // acknowledge a configuration change that removes the last such voter.
        if self.would_remove_last_voter_with_state(last, commit) {
            return; // the replica requests a snapshot at the next heartbeat
        }
        if has_space {
            self.acknowledge_up_to(from, last);
        } else {
            let response = AppendResponse::NoRoom { last };
            self.send_when_durable(from, Message::AppendEntriesResponse(response));
        }
    }

    /// Rejects an append with a hint at where the logs may match. The leader can then skip whole terms (Raft §5.3).
    fn reject_append(&mut self, from: NodeId, prev_index: Index, prev_term: Term) {
        let hint_index = self.log.find_conflict_by_term(prev_index, prev_term);
        let hint_term = self.log.term(hint_index).unwrap_or_default(); // zero if the term is unknown
        let last = self.log.last();
        let response = AppendResponse::Rejected {
            prev: prev_index,
            hint_index,
            hint_term,
            last,
        };
        self.send_when_durable(from, Message::AppendEntriesResponse(response));
    }

    /// Whether the blocks follow `prev_index` without a gap, in terms that never decrease and do not exceed the current term.
    fn is_well_formed(&self, prev_index: Index, prev_term: Term, blocks: &[Block]) -> bool {
        let (mut last_index, mut last_term) = (prev_index, prev_term);
        // The bound on `prev_index` keeps the index arithmetic from overflowing.
        let is_contiguous = prev_index.0 < u64::MAX / 2
            && blocks.iter().all(|block| {
                let is_next = block.first() == last_index.next() && block.term() >= last_term;
                (last_index, last_term) = (block.last(), block.term());
                is_next
            });
        if !is_contiguous || last_term > self.hard_state.term {
            tracing::warn!(group = %self.id, %prev_index, "ignored an append with a gap or a future term");
            return false;
        }
        true
    }

    /// Returns the highest index that a heartbeat may commit.
    ///
    /// The commit index in a heartbeat never exceeds the leader's match index for this follower. That match index is wrong if this
    /// node's disk was wiped. The group detects a wipe by the id of the node's data directory, its *incarnation*:
    ///
    /// - If the membership records this incarnation and the replica is not in doubt, the match index can be trusted, and the limit is the end of the log.
    /// - Otherwise, the limit is the end of the latest append of this leader that has matched this log.
    pub(super) fn heartbeat_commit_limit(&self) -> Index {
        let MatchedAppend { term, last } = self.latest_match;
        if self.trusts_match_index() {
            self.log.last()
        } else if term == self.hard_state.term {
            last.min(self.log.last())
        } else {
            Index::ZERO // no append of this leader has matched yet
        }
    }

    fn trusts_match_index(&self) -> bool {
        self.is_own_incarnation_recorded() && self.doubt.is_none()
    }

    /// Handles a heartbeat: resets the election timer, advances the commit index, and responds.
    ///
    /// `read_round` numbers the leader's rounds of heartbeats, and the response repeats it. The responses of a quorum confirm the
    /// leadership for the reads that wait for that round.
    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, read_round: u64) {
        if !self.follow(from) {
            return;
        }
        // A joining replica notes that a leader has made contact. Passing zero leaves the index that `on_append` has noted unchanged.
        self.lifecycle.record_leader_index_if_joining(Index::ZERO);
        let commit_limit = self.heartbeat_commit_limit();
        self.log.commit_to(commit.min(commit_limit));
        // If the limit has held the commit index back, the replica needs an append to raise the limit. It therefore acknowledges only its
        // own commit index. That is less than the leader's match index for it, so the leader responds with an append.
        if commit > commit_limit && !self.trusts_match_index() {
            let last = self.log.commit();
            self.acknowledge_up_to(from, last);
        }
        if commit > self.log.last() && !self.must_join() {
            // The leader believes that this log is longer, so the disk may have been restored from an older copy. A delayed
            // heartbeat looks the same, so the replica asks the leader for a fresh summary of its log.
            self.request_history(from);
        }
        // The response need not wait for a write, because it only states that this replica knows no newer term. Reads stay safe:
        // a newer leader commits only after a quorum has stored its term, and that quorum overlaps the quorum that confirms a read.
        self.respond_to_heartbeat(from, read_round);
        // A replica that has lost its state requests a snapshot, unless its state machine has halted at an entry that it cannot apply.
        if self.log.needs_snapshot() && !self.log.is_halted() {
            self.request_snapshot(from);
        }
    }

    /// Responds to a heartbeat.
    ///
    /// With read leases, the response is also a promise to grant no vote during the next election timeout. The promise is not stored.
    /// Instead, a restarted replica assumes that it has made a promise if its stored term is above zero. A term must therefore be on disk
    /// before the response is sent. That is certain if the log has a durable entry. Otherwise, the response waits for the pending writes.
    fn respond_to_heartbeat(&mut self, leader: NodeId, read_round: u64) {
        let response = Message::HeartbeatResponse { read_round };
        let uses_leases = self.limits.reads != ReadMode::Index;
        if uses_leases {
            self.election.promise_elapsed = 0;
            if self.log.durable() == Index::ZERO {
                return self.send_when_durable(leader, response);
            }
        }
        self.send(leader, response);
    }

    /// Accepts `from` as the leader of the current term, and resets the election timer.
    /// Returns false if the term has another leader.
    pub(super) fn follow(&mut self, from: NodeId) -> bool {
        if matches!(self.role, Role::Leader(_)) || self.leader.is_some_and(|leader| leader != from)
        {
            tracing::error!(group = %self.id, %from, "a second leader in one term: ignored");
            return false;
        }
        if self.leader != Some(from) || !matches!(self.role, Role::Follower) {
            self.become_follower(self.hard_state.term, Some(from));
        }
        if self.election.is_leader_down {
            self.reset_election_timer(); // a report that the leader was down has shortened the timeout, so a normal one is drawn
        }
        self.election.is_leader_down = false;
        self.election.elapsed = 0;
        self.election.leaderless_ticks = 0;
        self.quiescence.leader = None; // the leader has resumed its messages, if it had paused them for an idle group
        // The replica copies the leader's *lineage*: the list of leaders that have written its log, which serves to detect diverged logs.
        self.adopt_leader_lineage(from);
        true
    }
}

/// Whether the blocks have entries, but no client commands. A replica with a full disk still accepts such entries. Otherwise:
///
/// 1. Two of three disks are full, and the leader fails.
/// 2. The next leader cannot commit the first entry of its term.
/// 3. The group cannot serve reads, although they need no disk space.
fn has_only_control_entries(blocks: &[Block]) -> bool {
    let mut entries = blocks.iter().flat_map(Block::entries);
    !blocks.is_empty() && entries.all(|entry| entry.kind != EntryKind::Normal)
}
