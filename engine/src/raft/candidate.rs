//! Elections: campaigning, voting, counting (Raft §5.2, §5.4.1; pre-vote thesis §9.6).

use std::collections::{BTreeMap, BTreeSet};

use super::lifecycle::Leads;
use super::message::VoteRequest;
use super::quorum::{VoteResult, joint_vote};
use super::rpc::Rpc;
use super::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// The votes heard in a campaign, or in the question before it.
#[derive(Debug, Default)]
pub struct Candidate {
    pub(super) votes: BTreeMap<NodeId, bool>,
    /// Our own vote is tied to a write. Like any other it counts when it is durable; in a pre-vote
    /// when everything before it is.
    pub(super) is_own_vote_queued: bool,
    /// An operator says that these are all who are left: each of their votes is needed, and no other one counts.
    pub(super) survivors: Option<BTreeSet<NodeId>>,
}

impl Candidate {
    /// One that goes on with only these.
    pub(super) fn without_quorum(survivors: BTreeSet<NodeId>) -> Self {
        Self {
            survivors: Some(survivors),
            ..Self::default()
        }
    }
}

/// Our vote for ourselves in a campaign of this term, or in the question before one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnVote {
    /// The question.
    Pre(Term),
    /// The campaign.
    Real(Term),
}

impl Group {
    /// Starts an election, or with pre-vote asks whether one could be won, if this replica may.
    pub(super) fn campaign(&mut self) {
        if !self.may_campaign() {
            return;
        }
        if self.limits.pre_vote {
            self.become_pre_candidate();
        } else {
            self.become_candidate(false);
        }
    }

    /// Not a learner, a witness or a stranger; not while a snapshot is on its way in, nor while the disk
    /// hangs; and not with a committed configuration change that is not in force: see
    /// [`super::conf_change`].
    pub(super) fn may_campaign(&self) -> bool {
        self.may_lead()
            && !matches!(self.role, Role::Leader(_))
            && !self.is_amnesiac()
            && !self.defers_to_rivals()
            && !self.has_stuck_disk()
            && !self.log.has_waiting_conf_change(self.applied_change)
            && self.hard_state.term < Term(u64::MAX)
    }

    /// Whether this replica waits for the votes of the survivors.
    pub(super) fn begins_recovery(&self) -> bool {
        self.survivors().is_some() && !matches!(self.role, Role::Leader(_))
    }

    /// Whether this replica could be a leader by its role and data.
    pub(super) fn may_lead(&self) -> bool {
        let is_allowed = match self.phase().rights().leads {
            Leads::Never => false,
            Leads::AsLastResort => self.may_stand_in(),
            Leads::Yes => true,
        };
        is_allowed && self.configuration.may_lead(self.node)
    }

    fn become_pre_candidate(&mut self) {
        self.role = Role::PreCandidate(Candidate::default());
        if self.leader.is_some() {
            self.set_leader(None);
        }
        self.ask_for_votes(false);
    }

    /// A new term, and the first vote is our own: it counts once it is durable.
    pub(super) fn become_candidate(&mut self, transfer: bool) {
        self.hard_state.term = self.hard_state.term.next();
        self.hard_state.vote = Some(self.node);
        self.role = Role::Candidate(Candidate::default());
        self.set_leader(None);
        self.reset_election_timer();
        self.ask_for_votes(transfer);
    }

    pub(super) fn vote_request(&self, transfer: bool) -> VoteRequest {
        VoteRequest {
            last_index: self.log.last(),
            last_term: self.log.last_term(),
            transfer,
            configuration: self.membership.index,
        }
    }

    fn ask_for_votes(&mut self, transfer: bool) {
        let request = self.vote_request(transfer);
        let ask_only = matches!(self.role, Role::PreCandidate(_));
        for peer in self.configuration.all() {
            if peer == self.node || !self.configuration.votes(peer) {
                continue;
            }
            if ask_only {
                self.send_in_term(peer, self.hard_state.term.next(), Rpc::PreVote(request));
            } else {
                // Before our own disk is done: the answer names what it was for.
                self.send(peer, Rpc::RequestVote(request));
            }
        }
    }

    /// Would we vote for a candidate of `term` with this log? Grants change nothing here.
    pub(super) fn on_pre_vote(&mut self, from: NodeId, term: Term, request: VoteRequest) {
        let open = term > self.hard_state.term || self.may_vote_for(from);
        let granted = open && self.accepts(from, request);
        // A grant names the campaign that it is for.
        let response_term = if granted { term } else { self.hard_state.term };
        self.send_in_term(from, response_term, Rpc::PreVoteResponse { granted });
        if !granted {
            self.on_vote_refused(from, request);
        }
        if self.election.is_leader_down
            && self.configuration.voters.len() <= 3
            && !self.knows_enough(request)
        {
            self.campaign(); // the only other candidate lacks entries
        }
    }

    /// One vote a term, for a log at least as complete as ours (Raft §5.2, §5.4.1).
    pub(super) fn on_request_vote(&mut self, from: NodeId, request: VoteRequest) {
        let granted = self.may_vote_for(from) && self.accepts(from, request);
        let granted = granted && (request.transfer || !self.may_back_lease());
        if granted {
            self.hard_state.vote = Some(from);
            self.reset_election_timer();
        }
        let VoteRequest {
            last_index,
            last_term,
            ..
        } = request;
        let response = Rpc::RequestVoteResponse {
            granted,
            last_index,
            last_term,
        };
        self.promise(from, response);
        if !granted {
            self.on_vote_refused(from, request);
        }
        // A candidate without pre-vote that cannot win would otherwise interrupt most of this replica's slower campaigns.
        let is_hopeless = self.configuration.needs(self.node) && !self.knows_enough(request);
        if is_hopeless
            && self.limits.pre_vote
            && self.leader.is_none()
            && !self.begins_recovery()
            && !request.transfer
        {
            self.campaign();
        }
    }

    fn accepts(&self, candidate: NodeId, request: VoteRequest) -> bool {
        self.has_vote_for(request)
            && self.votes_in(candidate, request.configuration)
            && self.knows_enough(request)
    }

    /// Whether a candidate's log is at least as complete as this replica's (Raft §5.4.1). That of a joining replica counts as
    /// ending with its barrier, whose index a quorum recovery may have used twice.
    fn knows_enough(&self, request: VoteRequest) -> bool {
        let own = (self.log.last_term(), self.log.last());
        (request.last_term, request.last_index) >= self.barrier().unwrap_or(own)
    }

    /// A refused candidate may be all that a joining replica hears of its group. It may also lack a commit index.
    fn on_vote_refused(&mut self, candidate: NodeId, request: VoteRequest) {
        if self.is_joining() {
            self.ask_for_barrier([candidate]);
        }
        self.tell_commit(candidate, request.configuration);
    }

    fn may_vote_for(&self, candidate: NodeId) -> bool {
        match self.hard_state.vote {
            Some(vote) => vote == candidate,
            None => self.leader.is_none(),
        }
    }

    /// A grant carries the term of the campaign it is for: one above ours.
    pub(super) fn on_pre_vote_response_ahead(&mut self, from: NodeId, term: Term) {
        if term == self.hard_state.term.next() {
            self.on_pre_vote_response(from, true);
        }
    }

    /// An answer to our question.
    pub(super) fn on_pre_vote_response(&mut self, from: NodeId, granted: bool) {
        if matches!(self.role, Role::PreCandidate(_)) {
            self.count_vote(from, granted);
        }
    }

    /// A vote, or its refusal; for the log with which we campaign, and not for one that we lost in
    /// a crash since.
    pub(super) fn on_vote_response(
        &mut self,
        from: NodeId,
        granted: bool,
        (last_index, last_term): (Index, Term),
    ) {
        let is_ours = (last_index, last_term) == (self.log.last(), self.log.last_term());
        if matches!(self.role, Role::Candidate(_)) && (is_ours || !granted) {
            self.count_vote(from, granted);
        }
    }

    /// Our own vote of this campaign is durable.
    pub(super) fn on_own_vote_durable(&mut self, own: OwnVote) {
        let term = self.hard_state.term;
        let is_this_campaign = match (&self.role, own) {
            (Role::PreCandidate(_), OwnVote::Pre(asked))
            | (Role::Candidate(_), OwnVote::Real(asked)) => asked == term,
            (Role::Follower | Role::Leader(_), _)
            | (Role::PreCandidate(_), OwnVote::Real(_))
            | (Role::Candidate(_), OwnVote::Pre(_)) => false, // it ended meanwhile
        };
        if is_this_campaign {
            self.count_vote(self.node, true);
        }
    }

    /// The own vote of a campaign that is not tied to a write yet, for the write of this turn.
    pub(super) fn take_own_vote(&mut self) -> Option<OwnVote> {
        let term = self.hard_state.term;
        let (candidate, own) = match &mut self.role {
            Role::PreCandidate(candidate) => (candidate, OwnVote::Pre(term)),
            Role::Candidate(candidate) => (candidate, OwnVote::Real(term)),
            Role::Follower | Role::Leader(_) => return None,
        };
        let is_queued = std::mem::replace(&mut candidate.is_own_vote_queued, true);
        (!is_queued).then_some(own)
    }

    fn count_vote(&mut self, from: NodeId, granted: bool) {
        if self.begins_recovery() {
            return self.count_survivor(from, granted);
        }
        if let Role::PreCandidate(candidate) | Role::Candidate(candidate) = &mut self.role {
            candidate.votes.entry(from).or_insert(granted);
            self.count_votes();
        }
    }

    fn count_votes(&mut self) {
        let (Role::PreCandidate(candidate) | Role::Candidate(candidate)) = &self.role else {
            return;
        };
        let result = joint_vote(self.configuration.halves(), |id| {
            candidate.votes.get(&id).copied()
        });
        // Others may make a quorum without us, but nobody leads in a term that its own disk could
        // forget. Else: 1. we win term 1, and append entry 1, which one peer gets; 2. we crash, and
        // come back in term 0; 3. the others grant us term 1 again, and we append another entry 1 in
        // it: the logs differ, and no rule would ever notice.
        let has_own = candidate.votes.contains_key(&self.node);
        match (result, &self.role) {
            (VoteResult::Lost, _) => self.become_follower(self.hard_state.term, None),
            (VoteResult::Won, Role::PreCandidate(_)) => self.become_candidate(false),
            (VoteResult::Won, _) if has_own => self.become_leader(),
            (VoteResult::Won | VoteResult::Pending, _) => {} // counted again with the next vote
        }
    }
}
