//! Persistence (thesis §3.8): the writes that a replica asks for, and their completion.
//!
//! The Raft core never waits for the disk. It numbers each write and hands it to its caller, the *driver*, which reports the last
//! durable number. A vote or an acknowledgement is sent only when the write that it depends on is durable. A leader sends entries to
//! its followers in parallel with writing them to its own disk (thesis §10.2.1).

use super::candidate::OwnVote;
use super::{Group, Role};
use crate::small_queue::SmallQueue;
use crate::traits::GroupWrite;
use crate::types::{HardState, Index};

/// The writes that a replica has handed to its driver.
#[derive(Debug)]
pub(super) struct Writes {
    /// The hard state (term, vote and commit index) that was last handed to the driver. Its term and commit index never exceed the
    /// current ones.
    pub hard_state: HardState,
    /// The number of the last write. The first write has number 1.
    pub last_number: u64,
    /// The writes that are not durable yet, in ascending order. Their `last` indexes never exceed the end of the log.
    pub pending: SmallQueue<PendingWrite>,
}

/// A write that is not durable yet.
#[derive(Debug)]
pub(super) struct PendingWrite {
    pub number: u64,
    /// The log's last index after this write. A truncation lowers it; see `Group::on_truncate`.
    pub last: Index,
    /// The candidate's own vote, which counts when this write is durable.
    pub own_vote: Option<OwnVote>,
    /// Ticks since the write was handed to the driver.
    pub age: u32,
}

impl Group {
    /// Collects all unwritten changes into one write. A new commit index alone causes no write, because Raft can recover it.
    pub(super) fn queue_write(&mut self) {
        // The commit index is copied from the last write, so that the comparison below sees only a new term or vote.
        let with_written_commit = HardState {
            commit: self.writes.hard_state.commit,
            ..self.hard_state
        };
        let own_vote = self.take_own_vote();
        let has_install = (self.effects.as_ref()).is_some_and(|effects| effects.install.is_some());
        // A candidate counts its own vote, and a snapshot's installation proceeds, only when a write completes. Both therefore need a
        // write even if it is empty.
        let needs_completion = own_vote.is_some() || has_install;
        let has_new_term_or_vote = with_written_commit != self.writes.hard_state;
        if !self.log.has_unwritten() && !has_new_term_or_vote && !needs_completion {
            return;
        }
        let mut write = GroupWrite::new(self.id);
        self.log.take_unwritten(&mut write);
        if self.hard_state != self.writes.hard_state {
            let (old, new) = (self.writes.hard_state, self.hard_state);
            let keeps_vote = old.vote.is_none() || old.vote == new.vote;
            assert!(old.term < new.term || keeps_vote, "one vote per term"); // Raft §5.2
            write.hard_state = Some(self.hard_state);
            self.writes.hard_state = self.hard_state;
        }
        self.writes.last_number += 1;
        self.writes.pending.push_back(PendingWrite {
            number: self.writes.last_number,
            last: self.log.last(),
            own_vote,
            age: 0,
        });
        self.effects().write = Some((self.writes.last_number, write));
    }

    /// Completes all writes up to `number`. This may count a candidate's own vote, or let a leader commit.
    pub(super) fn on_durable(&mut self, number: u64) {
        while self
            .writes
            .pending
            .front()
            .is_some_and(|write| write.number <= number)
        {
            let write = self.writes.pending.pop_front().expect("not empty");
            self.log.on_durable(write.last);
            if let Some(own) = write.own_vote {
                self.on_own_vote_durable(own);
            }
        }
        if let Role::Leader(leader) = &mut self.role {
            // Witnesses (voters without data) get an entry only after it is durable on the leader, so more may be sent now.
            leader.schedule_entries(&self.configuration.witnesses);
        }
        self.maybe_commit();
    }

    /// Whether any write is not durable yet.
    pub fn has_writes(&self) -> bool {
        !self.writes.pending.is_empty()
    }

    /// Returns the hard state that the driver writes at shutdown, or `None` if the written commit index is high enough already.
    ///
    /// Its commit index is that of the last entry that is both durable and queued for the state machine (`applying`). The next start
    /// can then apply the entries up to that index again, even without a quorum.
    pub(crate) fn unwritten_commit(&self) -> Option<HardState> {
        let commit = self.log.applying().min(self.log.durable());
        (commit > self.writes.hard_state.commit).then_some(HardState {
            commit,
            ..self.writes.hard_state
        })
    }

    /// Handles the truncation of the log from `first_truncated` on: the pending writes stop counting for those indexes. Otherwise:
    ///
    /// 1. Entry 5 of term 1 is being written.
    /// 2. Entry 5 of term 2 replaces it.
    /// 3. The completion of the first write marks the second entry as durable.
    pub(super) fn on_truncate(&mut self, first_truncated: Index) {
        for write in self.writes.pending.iter_mut() {
            write.last = write.last.min(first_truncated.prev());
        }
        // Replicas detect diverged logs by comparing their `history`, the list of the leaders that wrote each log. The current leader
        // replaces the truncated entries, so this replica must adopt that leader's list.
        self.history.on_tail_replaced();
    }

    /// Whether the oldest write has been pending for `stuck_disk_ticks`.
    ///
    /// Such a replica neither leads nor campaigns. As a candidate it would use up the votes of its peers, while its own vote would
    /// never become durable.
    pub(super) fn has_stuck_disk(&self) -> bool {
        let limit = self.limits.stuck_disk_ticks;
        self.writes
            .pending
            .front()
            .is_some_and(|write| write.age >= limit)
    }

    /// Whether the replica needs `on_durable` promptly, because that call would commit, apply or send something. If not, the driver
    /// may delay the call.
    pub(crate) fn awaits_disk(&self) -> bool {
        let (durable, configuration) = (self.log.durable(), &self.configuration);
        let is_commit_ahead_of_disk = durable < self.log.commit();
        is_commit_ahead_of_disk
            || match &self.role {
                // The driver holds a follower's votes and acknowledgements, and sends them itself when the write is durable.
                Role::Follower => false,
                Role::Leader(leader) => {
                    // The followers can normally commit an entry without the leader's copy. That copy matters in four cases:
                    // - The leader is the only voter.
                    // - Witnesses (voters without data) get an entry only after it is durable on the leader.
                    // - The group is recovering from a lost quorum, so a commit needs all remaining members (`survivors`).
                    // - A peer has already stored more than the leader, so the leader's copy may complete a quorum.
                    configuration.voters.len() < 2
                        || !configuration.witnesses.is_empty()
                        || leader.survivors.is_some()
                        || leader.peers.values().any(|peer| peer.matched > durable)
                }
                Role::PreCandidate(_) | Role::Candidate(_) => true, // its own vote may be pending
            }
    }
}
