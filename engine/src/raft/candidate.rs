//! Leader election (Raft §5.2): campaigning, voting, and counting the votes.
//!
//! ```text
//! follower ── timeout ──▶ pre-candidate ── quorum of pre-votes ──▶ candidate ── quorum of votes ──▶ leader
//! ```
//!
//! A replica votes at most once in a term, so a term has at most one leader. It votes only for a log that is at least as up to
//! date as its own, so the leader has all committed entries (Raft §5.4.1).
//!
//! A pre-vote tests whether an election could be won, without raising any term (Raft thesis §9.6). A replica that returns from a
//! partition therefore cannot depose a working leader.
//!
//! `campaign` starts a campaign. A voter responds in `on_pre_vote` and `on_request_vote`, and `tally_votes` decides the outcome.
//!
//! These additions to the Raft paper appear below:
//!
//! - The vote of a replica [in doubt](super::extensions::doubt) counts only together with those of all other voters.
//! - A *quorum recovery* lets an operator restart a group that has lost its quorum, with only the members that remain (the
//!   *survivors*).
//! - With lease reads, each response to the leader is a *promise*: the follower grants no vote during the next election timeout.

use std::collections::{BTreeMap, BTreeSet};

use super::lifecycle::Leads;
use super::message::{DoubtMark, Message, VoteRequest};
use super::quorum::{VoteResult, joint_vote};
use super::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// The state of an election or a pre-vote.
#[derive(Debug, Default)]
pub struct Candidate {
    /// Whether each voter that has responded has granted its vote.
    pub(super) votes: BTreeMap<NodeId, bool>,
    /// The voters that have responded [in doubt](super::extensions::doubt).
    pub(super) doubts: BTreeMap<NodeId, DoubtMark>,
    /// Whether the candidate's own vote has been attached to a disk write. The vote counts only when that write is durable.
    ///
    /// In an election, the write stores the vote. In a pre-vote, the vote is not stored, but it still waits for all earlier writes.
    pub(super) is_own_vote_queued: bool,
    /// The members that an operator has named for a quorum recovery. All their votes are needed, and no other vote counts.
    pub(super) survivors: Option<BTreeSet<NodeId>>,
}

impl Candidate {
    /// Creates the candidate of a quorum recovery ([`super::extensions::recovery`]).
    pub(super) fn for_recovery(survivors: BTreeSet<NodeId>) -> Self {
        Self {
            survivors: Some(survivors),
            ..Self::default()
        }
    }
}

/// A candidate's vote for itself, with the term in which it was cast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnVote {
    /// The vote in a pre-vote. The term is the current one, not that of the planned election.
    Pre(Term),
    /// The vote in an election.
    Real(Term),
}

impl Group {
    /// Starts a pre-vote, or an election if pre-vote is disabled. Does nothing if this replica may not campaign.
    ///
    /// A candidate votes for itself, so it must not campaign while its promise to a leader holds.
    pub(super) fn campaign(&mut self) {
        if !self.may_campaign() || self.has_lease_promise() {
            return;
        }
        if self.limits.pre_vote {
            self.become_pre_candidate();
        } else {
            self.become_candidate(/* transfer */ false);
        }
    }

    /// Whether this replica may start an election now.
    ///
    /// Learners, witnesses (voters without data) and non-members never campaign. A voter waits while it installs a snapshot, and
    /// while its disk hangs. It must also apply all committed configuration changes first, as [`super::conf_change`] explains.
    /// An election raises the term, so none can start from the highest possible term.
    pub(super) fn may_campaign(&self) -> bool {
        self.may_lead()
            && !matches!(self.role, Role::Leader(_))
            && !self.group_has_other_incarnation() // this node's disk was wiped or replaced since it became a member
            && !self.yields_to_other_history() // the peers' logs have diverged from this one, and theirs take precedence
            && !self.has_stuck_disk()
            && !self.is_listening()
            && !self.log.has_waiting_conf_change(self.applied_conf_index)
            && self.hard_state.term < Term(u64::MAX)
            && self.inquiry_allows_campaign() // a replica in doubt first learns the terms of all voters
    }

    /// Whether this replica is campaigning for a quorum recovery. The role is checked too, because `survivors()` stays set after the
    /// replica has won.
    pub(super) fn is_recovery_candidate(&self) -> bool {
        self.survivors().is_some() && !matches!(self.role, Role::Leader(_))
    }

    /// Whether this replica is a voter with data, and its phase allows it to lead. A phase is a stage in a replica's life, such as
    /// joining or waiting for a snapshot.
    pub(super) fn may_lead(&self) -> bool {
        // A replica whose state machine has lost its data or has halted campaigns only after the other members have had time to win.
        let is_allowed = match self.phase().rights().leads {
            Leads::Never => false,
            Leads::AsLastResort => self.may_campaign_without_state(),
            Leads::Yes => true,
        };
        is_allowed && self.configuration.may_lead(self.node)
    }

    fn become_pre_candidate(&mut self) {
        self.role = Role::PreCandidate(Box::default());
        if self.leader.is_some() {
            self.set_leader(None);
        }
        self.request_votes(/* transfer */ false);
    }

    /// Starts an election in the next term (Raft §5.2). The replica votes for itself, and counts that vote once it is durable.
    /// `transfer` is true if the leader has asked for this election.
    pub(super) fn become_candidate(&mut self, transfer: bool) {
        assert!(
            !matches!(self.role, Role::Leader(_)),
            "a leader steps down before it campaigns"
        );
        assert!(
            !self.must_join(),
            "a replica without its log never campaigns"
        );
        assert!(
            self.hard_state.term < self.hard_state.term.next(),
            "each election has a new term"
        );
        self.hard_state.term = self.hard_state.term.next();
        self.hard_state.vote = Some(self.node);
        self.role = Role::Candidate(Box::default());
        self.set_leader(None);
        self.reset_election_timer();
        self.request_votes(transfer);
    }

    /// Returns the body of a vote request. Its `configuration` is the index of the last membership change that this replica has
    /// applied.
    pub(super) fn vote_request(&self, transfer: bool) -> VoteRequest {
        VoteRequest {
            last_index: self.log.last(),
            last_term: self.log.last_term(),
            transfer,
            configuration: self.membership.index,
        }
    }

    /// Sends a pre-vote or vote request to every other voter.
    fn request_votes(&mut self, transfer: bool) {
        for peer in self.configuration.all() {
            if peer != self.node && self.configuration.votes(peer) {
                self.request_vote(peer, transfer);
            }
        }
    }

    /// Sends the request of the running pre-vote or election to one voter.
    pub(super) fn request_vote(&mut self, peer: NodeId, transfer: bool) {
        let request = self.vote_request(transfer);
        if matches!(self.role, Role::PreCandidate(_)) {
            self.send_in_term(peer, self.hard_state.term.next(), Message::PreVote(request));
        } else {
            // The request may be sent before the candidate's log is durable, and a crash may then shorten that log. The response
            // therefore repeats the request's last index and term, and `on_vote_response` ignores a grant for another log.
            self.send(peer, Message::RequestVote(request));
        }
    }

    /// Responds whether this replica would vote for the candidate in `term`. A grant changes no state (thesis §9.6).
    pub(super) fn on_pre_vote(&mut self, from: NodeId, term: Term, request: VoteRequest) {
        let is_vote_available = term > self.hard_state.term || self.is_term_vote_available_to(from);
        let granted = is_vote_available && self.is_eligible_candidate(request);
        // A grant carries the term of the planned election. A refusal carries this replica's term.
        let response_term = if granted { term } else { self.hard_state.term };
        self.send_in_term(from, response_term, Message::PreVoteResponse { granted });
        if !granted {
            self.maybe_send_commit_notice(from, request.configuration);
        }
        // If the leader is down and there are at most three voters, the next leader can only be the sender or this replica.
        let has_no_other_successor =
            self.election.is_leader_down && self.configuration.voters.len() <= 3;
        if has_no_other_successor && !self.is_candidate_up_to_date(request) {
            self.campaign(); // the sender lacks entries and cannot win, so this replica does not wait for its timeout
        }
    }

    /// Grants at most one vote per term, and only to a log that is at least as up to date as this one (Raft §5.2, §5.4.1).
    pub(super) fn on_request_vote(&mut self, from: NodeId, request: VoteRequest) {
        let may_vote = self.is_term_vote_available_to(from) && self.is_eligible_candidate(request);
        // A promise to a leader forbids the vote, unless that leader has asked for the election (`transfer`).
        let granted = may_vote && (request.transfer || !self.has_lease_promise());
        if granted {
            self.hard_state.vote = Some(from);
            self.reset_election_timer();
        }
        let VoteRequest {
            last_index,
            last_term,
            ..
        } = request;
        let response = Message::RequestVoteResponse {
            granted,
            last_index,
            last_term,
        };
        self.send_when_durable(from, response);
        if !granted {
            self.maybe_send_commit_notice(from, request.configuration);
        }
        // A candidate cannot win if it lacks entries and needs this replica's vote. This replica then campaigns at once, instead of
        // waiting for its timeout. Otherwise:
        // 1. A candidate that uses no pre-vote raises the term at each of its timeouts.
        // 2. Each new term interrupts this replica's own campaign, so the group stays without a leader for a long time.
        let candidate_cannot_win = self.configuration.is_in_every_quorum(self.node)
            && !self.is_candidate_up_to_date(request);
        // The other conditions keep that campaign harmless: it starts with a pre-vote, and disturbs no leader, recovery or transfer.
        if candidate_cannot_win
            && self.limits.pre_vote
            && self.leader.is_none()
            && !self.is_recovery_candidate()
            && !request.transfer
        {
            self.campaign();
        }
    }

    /// Whether this replica may vote for the candidate, apart from the rule of one vote per term.
    ///
    /// A replica that knows of another [incarnation](super::extensions::incarnation) of its node votes only in a newer configuration.
    /// A quarantined replica takes no snapshot before a commit, so a leader that needs its vote could never commit.
    fn is_eligible_candidate(&self, request: VoteRequest) -> bool {
        !self.is_quarantined()
            && self.own_incarnation_may_vote(request)
            && self.is_candidate_up_to_date(request)
    }

    /// Whether a candidate's log is at least as up to date as this replica's: by last term, then by length (Raft §5.4.1).
    fn is_candidate_up_to_date(&self, request: VoteRequest) -> bool {
        (request.last_term, request.last_index) >= (self.log.last_term(), self.log.last())
    }

    /// Whether this replica may still vote for the candidate in the current term: it has voted for that candidate, or it has neither
    /// voted nor learned of a leader.
    fn is_term_vote_available_to(&self, candidate: NodeId) -> bool {
        match self.hard_state.vote {
            Some(vote) => vote == candidate,
            None => self.leader.is_none(),
        }
    }

    /// Counts a granted pre-vote, which has the term of the planned election: one above the current term.
    pub(super) fn on_pre_vote_granted(&mut self, from: NodeId, term: Term) {
        if term == self.hard_state.term.next() {
            self.on_pre_vote_response(from, /* granted */ true);
        }
    }

    /// Counts a pre-vote response, unless the pre-vote has ended.
    pub(super) fn on_pre_vote_response(&mut self, from: NodeId, granted: bool) {
        if matches!(self.role, Role::PreCandidate(_)) {
            self.count_vote(from, granted);
        }
    }

    /// Counts a vote response. `last_index` and `last_term` are repeated from the request, and identify the log that the voter judged.
    /// A grant counts only if that is still the candidate's log, which a crash may have shortened since. A refusal always counts.
    pub(super) fn on_vote_response(
        &mut self,
        from: NodeId,
        granted: bool,
        (last_index, last_term): (Index, Term),
    ) {
        let is_for_current_log = (last_index, last_term) == (self.log.last(), self.log.last_term());
        if matches!(self.role, Role::Candidate(_)) && (is_for_current_log || !granted) {
            self.count_vote(from, granted);
        }
    }

    /// Counts the candidate's own vote, which has become durable, if its campaign is still running.
    pub(super) fn on_own_vote_durable(&mut self, own: OwnVote) {
        let term = self.hard_state.term;
        let is_this_campaign = match (&self.role, own) {
            (Role::PreCandidate(_), OwnVote::Pre(vote_term))
            | (Role::Candidate(_), OwnVote::Real(vote_term)) => vote_term == term,
            (Role::Follower | Role::Leader(_), _)
            | (Role::PreCandidate(_), OwnVote::Real(_))
            | (Role::Candidate(_), OwnVote::Pre(_)) => false, // that campaign has ended
        };
        if is_this_campaign {
            self.count_vote(self.node, true);
        }
    }

    /// Returns the candidate's own vote once per campaign, so that the caller can attach it to the next write.
    pub(super) fn take_own_vote(&mut self) -> Option<OwnVote> {
        let term = self.hard_state.term;
        let (candidate, own) = match &mut self.role {
            Role::PreCandidate(candidate) => (candidate, OwnVote::Pre(term)),
            Role::Candidate(candidate) => (candidate, OwnVote::Real(term)),
            Role::Follower | Role::Leader(_) => return None,
        };
        let was_queued = std::mem::replace(&mut candidate.is_own_vote_queued, true);
        (!was_queued).then_some(own)
    }

    fn count_vote(&mut self, from: NodeId, granted: bool) {
        if self.is_recovery_candidate() {
            return self.count_survivor_vote(from, granted);
        }
        if let Role::PreCandidate(candidate) | Role::Candidate(candidate) = &mut self.role {
            candidate.votes.entry(from).or_insert(granted);
            self.tally_votes();
        }
    }

    /// Ends the pre-vote or the election if the votes so far decide it.
    fn tally_votes(&mut self) {
        let (Role::PreCandidate(candidate) | Role::Candidate(candidate)) = &self.role else {
            return;
        };
        // A joint configuration needs a majority in both of its `halves`, the new voters and the old ones.
        let result = joint_vote(self.configuration.halves(), |id| {
            candidate.votes.get(&id).copied()
        });
        // The peers' votes may be a quorum by themselves, but a replica leads only once its own vote is counted, which shows that its
        // term is durable. Otherwise:
        // 1. It wins term 1 and appends entry 1, which one peer receives.
        // 2. It crashes, and restarts in term 0.
        // 3. It wins term 1 again, and appends a different entry 1. The logs differ, and no consistency check can detect that.
        let has_own_vote = candidate.votes.contains_key(&self.node);
        let result = self.discount_votes_in_doubt(result);
        match (result, &self.role) {
            (VoteResult::Lost, _) => self.become_follower(self.hard_state.term, None),
            (VoteResult::Won, Role::PreCandidate(_)) => {
                self.become_candidate(/* transfer */ false);
            }
            (VoteResult::Won, _) if has_own_vote => self.become_leader(),
            (VoteResult::Won | VoteResult::Pending, _) => {} // undecided, or the own vote is not durable yet
        }
    }
}
