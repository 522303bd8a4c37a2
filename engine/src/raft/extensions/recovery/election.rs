//! The election of a quorum recovery, in which an operator shrinks a group that has lost its quorum to the remaining members, the
//! **survivors**.
//!
//! The election runs on the replica that the operator has chosen:
//!
//! 1. The replica asks all survivors for a pre-vote (`on_recover`).
//! 2. When all have granted it, the replica raises its term by `TERM_LEAP`, and asks for their votes (`enter_recovery_term`). The leap
//!    is so large that no lost member can have reached the new term.
//! 3. When all have voted for it, the replica leads (`count_survivor_vote`).
//!
//! The replica gives up when a survivor refuses, or does not respond within `SURVIVOR_TIMEOUTS` election timeouts.

use std::collections::BTreeSet;

use super::{SURVIVOR_TIMEOUTS, TERM_LEAP};
use crate::raft::candidate::Candidate;
use crate::raft::message::{Message, Scope};
use crate::raft::{Group, Role};
use crate::types::{NodeId, Term};

impl Group {
    /// Begins a recovery with these survivors, unless [`Group::check_recovery`] refuses it.
    ///
    /// The operator's request is based on the replica's membership and last entry, the *basis*. The caller must already have checked
    /// that the basis is unchanged. This method passes the current basis, and so repeats only the other checks.
    pub(in crate::raft) fn on_recover(&mut self, survivors: BTreeSet<NodeId>) {
        if let Err(reason) = self.check_recovery(&survivors, self.recovery_basis()) {
            tracing::error!(group = %self.id, %reason, "no recovery");
            return;
        }
        tracing::warn!(group = %self.id, ?survivors, "starting the quorum recovery that an operator has requested");
        let mut candidate = Candidate::for_recovery(survivors);
        candidate.is_own_vote_queued = true; // This replica's pre-vote is counted below, instead of after a disk write.
        self.role = Role::PreCandidate(Box::new(candidate));
        self.reset_election_timer();
        self.request_survivor_votes();
        self.count_survivor_vote(self.node, /* granted */ true);
    }

    /// Returns the term in which this replica would lead a recovery.
    fn recovery_term(&self) -> Term {
        Term(self.hard_state.term.0 + TERM_LEAP)
    }

    /// Handles a message during the pre-vote of a recovery, and returns whether it has consumed the message.
    pub(in crate::raft) fn intercept_in_recovery_pre_vote(
        &mut self,
        from: NodeId,
        term: Term,
        message: &Message,
    ) -> bool {
        if !(self.is_recovery_candidate() && matches!(self.role, Role::PreCandidate(_))) {
            return false;
        }
        match *message {
            // A granted pre-vote carries the term that was requested. A refusal carries the survivor's own term.
            Message::PreVoteResponse { granted: true } if term == self.recovery_term() => {
                self.count_survivor_vote(from, /* granted */ true);
            }
            Message::PreVoteResponse { granted: false } => {
                self.count_survivor_vote(from, /* granted */ false);
                if term > self.term() {
                    self.follow_term(term, None); // The next attempt starts from this term.
                }
            }
            // The caller handles the messages that are valid in any term. All others are dropped, so that a survivor's own campaign
            // does not end this pre-vote.
            _ => return message.scope() != Scope::AnyTerm,
        }
        true
    }

    /// Enters the recovery's term and requests the votes, after all survivors have granted the pre-vote.
    ///
    /// This replica's own vote is counted later, when it is durable.
    ///
    /// Each recovery adds `TERM_LEAP` to the term, so a term shows the number of recoveries. When two diverged copies of a group meet,
    /// only the copy with more recoveries continues. A failed recovery must therefore not raise the term. The pre-vote ensures
    /// that. Without it:
    ///
    /// 1. A recovery on replica A fails, but A keeps the high term.
    /// 2. A second recovery, on replica B, succeeds and excludes A.
    /// 3. A returns, and other excluded members elect it. Two copies of the group now exist.
    /// 4. The copies meet. Both terms show one recovery, so neither copy prevails, and both stop serving.
    fn enter_recovery_term(&mut self, survivors: BTreeSet<NodeId>) {
        self.hard_state.term = self.recovery_term();
        self.hard_state.vote = Some(self.node);
        self.role = Role::Candidate(Box::new(Candidate::for_recovery(survivors)));
        self.set_leader(None);
        self.reset_election_timer();
        self.request_survivor_votes();
    }

    /// Sends the pre-vote or the vote request to all survivors.
    ///
    /// The request is flagged as a leadership transfer, so a survivor responds even if it has a leader. A survivor that has already
    /// voted gets the request too. Granting the vote again resets its election timer, which keeps it from campaigning.
    fn request_survivor_votes(&mut self) {
        let request = self.vote_request(/* transfer */ true);
        let (term, message) = match self.role {
            Role::PreCandidate(_) => (self.recovery_term(), Message::PreVote(request)),
            _ => (self.term(), Message::RequestVote(request)),
        };
        for survivor in self.survivors().cloned().unwrap_or_default() {
            if survivor != self.node {
                self.send_in_term(survivor, term, message.clone());
            }
        }
    }

    /// Repeats the requests for the survivors' votes, or ends the recovery after its timeout.
    pub(in crate::raft) fn tick_recovery(&mut self) {
        self.election.elapsed += 1;
        if self.election.elapsed < SURVIVOR_TIMEOUTS * self.limits.election_ticks {
            return self.request_survivor_votes();
        }
        let nodes = self.survivors_yet_to_vote();
        tracing::error!(group = %self.id, ?nodes, "the recovery ends, because these survivors do not respond");
        self.become_follower(self.term(), None);
    }

    /// Returns the ids of the survivors that have not voted yet.
    fn survivors_yet_to_vote(&self) -> Vec<u32> {
        let (Role::PreCandidate(candidate) | Role::Candidate(candidate)) = &self.role else {
            return Vec::new();
        };
        let survivors = candidate.survivors.iter().flatten();
        let missing = survivors.filter(|id| !candidate.votes.contains_key(id));
        missing.map(|id| id.get()).collect()
    }

    /// Counts a survivor's pre-vote or vote, and takes the next step once all survivors have granted it. Any refusal ends the recovery.
    ///
    /// The refusal of a witness (a voter without data) counts too, because it may know a committed entry that this replica would replace.
    pub(in crate::raft) fn count_survivor_vote(&mut self, from: NodeId, granted: bool) {
        if !granted {
            tracing::error!(group = %self.id, node = %from, "the recovery ends, because a survivor refuses its vote: it has a more complete log, or waits for the group's state");
            return self.become_follower(self.term(), None);
        }
        if let Role::PreCandidate(candidate) | Role::Candidate(candidate) = &mut self.role {
            candidate.votes.insert(from, true);
        }
        if let Some(survivors) = self.survivors().cloned()
            && self.survivors_yet_to_vote().is_empty()
        {
            match self.role {
                Role::PreCandidate(_) => self.enter_recovery_term(survivors),
                _ => self.lead_survivors(survivors),
            }
        }
    }
}
