//! What a follower does with a leader's messages.

use super::message::AppendResponse;
use super::read_index::ReadMode;
use super::rpc::Rpc;
use super::{Group, Role};
use crate::block::{Block, EntryKind};
use crate::traits::Room;
use crate::types::{Index, NodeId, Term};

impl Group {
    /// Entries, or only news of the commit index, from the leader of our term (Raft §5.3).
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
        if self.is_joining() {
            self.lifecycle.on_told(commit);
            self.ask_for_state(from);
            return;
        }
        if self.log.is_contradicted((prev_index, prev_term), blocks) {
            self.on_contradiction(from);
            return;
        }
        if prev_index < self.log.commit() {
            let last = self.log.commit(); // stale: committed entries agree (Raft §5.4)
            self.accept_up_to(from, last);
            return;
        }
        if self.log.term(prev_index) != Some(prev_term) {
            self.reject_append(from, prev_index, prev_term);
            return;
        }
        // A busy log takes what is sent: leaders send a window, and would send it again.
        let has_room = self.driver.log_space != Room::Full || is_without_data(blocks);
        let blocks = if has_room { blocks } else { &[] };
        match self.log.accept(blocks) {
            Ok(None) => {}
            Ok(Some(cut)) => self.on_cut(cut),
            Err(conflict) => {
                tracing::error!(group = %self.id, %from, ?conflict, "append ignored");
                return;
            }
        }
        let last = blocks.last().map_or(prev_index, Block::last);
        let agreed = std::mem::replace(&mut self.matched, (self.hard_state.term, last));
        let is_news = self.log.commit_to(commit.min(last));
        if is_news && has_room && blocks.is_empty() && agreed == self.matched {
            return; // only the commit index is new, and the leader knows the rest; or it asks again
        }
        if self.would_lose_source(last) {
            return; // it asks for the state at the next heartbeat
        }
        if has_room {
            self.accept_up_to(from, last);
        } else {
            let response = AppendResponse::NoRoom { last };
            self.promise(from, Rpc::AppendEntriesResponse(response));
        }
    }

    /// Where our log may agree, so that the leader skips whole terms and not single entries.
    fn reject_append(&mut self, from: NodeId, prev_index: Index, prev_term: Term) {
        let hint_index = self.log.find_conflict_by_term(prev_index, prev_term);
        let hint_term = self.log.term(hint_index).unwrap_or_default();
        let last = self.log.last();
        let response = AppendResponse::Rejected {
            prev: prev_index,
            hint_index,
            hint_term,
            last,
        };
        self.promise(from, Rpc::AppendEntriesResponse(response));
    }

    /// Blocks from a peer must follow `prev` without a gap, in terms that rise up to ours.
    fn is_well_formed(&self, prev_index: Index, prev_term: Term, blocks: &[Block]) -> bool {
        let mut end = (prev_index, prev_term);
        let ok = prev_index.0 < u64::MAX / 2
            && blocks.iter().all(|block| {
                let follows = block.first() == end.0.next() && block.term() >= end.1;
                end = (block.last(), block.term());
                follows
            });
        if !ok || end.1 > self.hard_state.term {
            tracing::warn!(group = %self.id, %prev_index, "append with a gap or a future term");
            return false;
        }
        true
    }

    /// Up to where a heartbeat's commit index speaks of our log. A leader names no more than we hold;
    /// but if our data may have a former life, it may mean what that life held: then only what this
    /// leader's appends were checked against.
    pub(super) fn trusted_end(&self) -> Index {
        let (term, last) = self.matched;
        if self.is_confirmed() {
            self.log.last()
        } else if term == self.hard_state.term {
            last.min(self.log.last())
        } else {
            Index::ZERO
        }
    }

    /// The leader lives, and tells what is committed.
    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, read_round: u64) {
        if !self.follow(from) {
            return;
        }
        self.lifecycle.on_told(Index::ZERO);
        let end = self.trusted_end();
        self.log.commit_to(commit.min(end));
        if commit > end && !self.is_confirmed() {
            let last = self.log.commit();
            self.accept_up_to(from, last); // less than it thinks: it sends an append
        }
        if commit > self.log.last() && !self.is_joining() {
            self.ask_for_account(from); // a heartbeat may be late, so it is no proof of a rollback
        }
        // An echo says only that we knew no newer term just now: no disk is needed for that. Who
        // commits in a newer term has durable acknowledgements of a quorum, and one of that quorum
        // is asked in every round.
        self.echo(from, read_round);
        if self.log.is_state_missing() && !self.log.is_halted() {
            self.ask_for_state(from);
        }
    }

    /// With leases an echo is also a promise not to vote. A restarted replica keeps it only if its disk has a term, so the echo
    /// of a replica without durable entries waits for its writes.
    fn echo(&mut self, leader: NodeId, read_round: u64) {
        if self.awaits_barrier() {
            return;
        }
        let echo = Rpc::HeartbeatResponse { read_round };
        if self.limits.reads != ReadMode::Index {
            self.election.promise_elapsed = 0;
            if self.log.durable() == Index::ZERO {
                return self.promise(leader, echo);
            }
        }
        self.send(leader, echo);
    }

    /// Word from the leader of our term. False from anybody else.
    pub(super) fn follow(&mut self, from: NodeId) -> bool {
        if matches!(self.role, Role::Leader(_)) || self.leader.is_some_and(|l| l != from) {
            tracing::error!(group = %self.id, %from, "a second leader in one term: ignored");
            return false;
        }
        if self.leader != Some(from) || !matches!(self.role, Role::Follower) {
            self.become_follower(self.hard_state.term, Some(from));
        }
        if self.election.is_leader_down {
            self.reset_election_timer(); // it was shortened
        }
        self.election.is_leader_down = false;
        self.election.elapsed = 0;
        self.election.leaderless_ticks = 0;
        self.quiescence.leader = None;
        self.adopt_history(from);
        true
    }
}

/// Whether there are entries, and none of them is a client's: a full disk takes them all the same. Else: 1. two of three
/// disks are full; 2. the leader fails; 3. its successor cannot commit the first entry of its term, and the group,
/// which could still be read, is not.
fn is_without_data(blocks: &[Block]) -> bool {
    let mut entries = blocks.iter().flat_map(Block::entries);
    !blocks.is_empty() && entries.all(|entry| entry.kind != EntryKind::Normal)
}
