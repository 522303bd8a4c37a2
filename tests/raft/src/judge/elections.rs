//! Campaigns, votes and elections.

use multiraft_engine::description::Standing;
use multiraft_engine::raft::message::DoubtMark;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::types::{Index, Term};

use super::doubt::Support;
use super::leadership::Leadership;
use super::{Demand, End, Judge, Node, Nodes, Rule, Situation, Verdict, View, id_of, node_of};

/// A replica's vote in one term.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Vote {
    pub voter: Node,
    candidate: Node,
    term: Term,
    /// What the voter had to demand, at each request of this candidate.
    demands: Vec<Demand>,
    is_sent: bool,
    /// It was sent without a doubt.
    is_sure: bool,
    /// It was sent by a replica that is no newcomer.
    is_established: bool,
    /// The voter has lost its log since.
    pub is_forgotten: bool,
}

/// What a replica has promised with its newest echo, in a run with leases.
#[derive(Debug, Clone, Copy)]
pub(super) struct Promise {
    term: Term,
    until: u64,
}

impl Promise {
    pub const NONE: Self = Self {
        term: Term::ZERO,
        until: 0,
    };
}

impl Judge {
    pub(super) fn check_role(&mut self, node: Node, old: View, new: View, now: u64) -> Verdict {
        if let Some(vote) = new
            .vote
            .filter(|_| (new.term, new.vote) != (old.term, old.vote))
        {
            // An input can release several messages that waited for a history check, so the vote fell on either log.
            let demands = vec![self.demand(node, old), self.demand(node, new)];
            self.on_voted(node, node_of(vote), new.term, demands)?;
            // The heir of a recovery outwaits the lease instead.
            if !self.was_recovery_asked(node_of(vote), new.term) {
                self.check_promise(node, new.term, now)?;
            }
        }
        if (new.role, new.term) == (old.role, old.term) {
            return Ok(());
        }
        self.tally.count_if(
            new.term > old.term && self.is_bound(node, now),
            Situation::BoundTermRises,
        );
        match new.role {
            // The pre-votes may arrive at once, and the replica then votes for itself. The heir of a recovery outwaits the lease instead.
            RoleName::PreCandidate if !self.has_recovery() => {
                self.check_promise(node, new.term.next(), now)
            }
            RoleName::Follower | RoleName::PreCandidate => Ok(()),
            RoleName::Candidate => {
                self.on_term_taken(node, old.term, new.term);
                self.tally.count_if(
                    new.end != self.records[node].disk.end,
                    Situation::UnwrittenTail,
                );
                self.check_candidate(node, new)
            }
            RoleName::Leader => self.check_leader(node, old, new),
        }
    }

    fn check_candidate(&self, node: Node, view: View) -> Verdict {
        let due = self.configuration_at(view.commit);
        if due.index > view.membership {
            let index = due.index;
            return Rule::Campaign.broken(format!(
                "n{node} campaigns before it has applied change {index}"
            ));
        }
        let own = self.configuration_at(view.membership);
        let survivors = self.survivors_of(node, view.term);
        if view.standing != Standing::Member
            || self.is_disowned(node, view.membership)
            || !(own.may_lead(node) || survivors.is_some())
        {
            return Rule::Campaign
                .broken(format!("n{node} campaigns as {:?} of {own}", view.standing));
        }
        survivors.map_or(Ok(()), |survivors| Self::check_heir(node, survivors, own))
    }

    fn open_vote(&mut self, voter: Node, term: Term) -> Option<&mut Vote> {
        let mut all = self.votes.iter_mut();
        all.rfind(|it| (it.voter, it.term) == (voter, term) && !it.is_forgotten)
    }

    fn on_voted(
        &mut self,
        voter: Node,
        candidate: Node,
        term: Term,
        demands: Vec<Demand>,
    ) -> Verdict {
        if let Some(earlier) = self.open_vote(voter, term).map(|it| it.candidate) {
            if earlier == candidate {
                return Ok(());
            }
            return Rule::OneVote.broken(format!(
                "n{voter} votes for n{earlier} and n{candidate} in term {term}"
            ));
        }
        self.votes.push(Vote {
            voter,
            candidate,
            term,
            demands,
            is_sent: false,
            is_sure: false,
            is_established: false,
            is_forgotten: false,
        });
        Ok(())
    }

    /// A crash undoes the votes that the disk lacks.
    pub(super) fn undo_votes(&mut self, voter: Node) {
        let disk = self.records[voter].disk;
        let is_stored = |it: &Vote| {
            it.term < disk.term || (it.term, Some(id_of(it.candidate))) == (disk.term, disk.vote)
        };
        self.votes
            .retain(|it| it.voter != voter || it.is_sent || is_stored(it));
    }

    /// A candidate asks again, and the voter may demand less by now.
    pub(super) fn on_vote_requested(&mut self, voter: Node, candidate: Node, term: Term) {
        let demand = self.demand(voter, self.records[voter].memory);
        if let Some(vote) = self
            .open_vote(voter, term)
            .filter(|it| it.candidate == candidate)
        {
            vote.demands.push(demand);
        }
    }

    /// A vote for a candidate with this log leaves its voter.
    pub(super) fn check_vote(
        &mut self,
        voter: Node,
        candidate: Node,
        term: Term,
        end: End,
        mark: Option<DoubtMark>,
    ) -> Verdict {
        let disk = self.records[voter].disk;
        if disk.term <= term && (disk.term, disk.vote) != (term, Some(id_of(candidate))) {
            let vote = format!("its vote for n{candidate} in term {term}");
            return Rule::Durability
                .broken(format!("n{voter} sends {vote} before its disk has it"));
        }
        // A replica that has left that term within the same input has shown the judge neither its vote nor its log.
        let unseen = Demand::of_log(End::default());
        self.on_voted(voter, candidate, term, vec![unseen])?;
        let vote = self.open_vote(voter, term).expect("it is recorded now");
        vote.is_sent = true;
        vote.is_sure |= mark.is_none();
        vote.is_established |= mark.is_none_or(|it| !it.is_newcomer);
        let demands = vote.demands.clone();
        let campaigns = self
            .campaigns
            .iter()
            .filter(|it| (it.0, it.1) == (candidate, term));
        let configuration = campaigns.map(|it| it.2).max().unwrap_or_default();
        if demands.iter().all(|it| it.configuration > configuration) {
            return Rule::Amnesia.broken(format!("n{voter} votes for n{candidate} in configuration {configuration}, under which it may have lost a log"));
        }
        if demands.iter().any(|it| it.is_met(end, configuration)) {
            return Ok(());
        }
        let (theirs, own) = (end, demands[0].end);
        Rule::Election.broken(format!("n{voter}, whose log ended with {}@{}, votes for n{candidate}, whose log ends with {}@{}", own.1, own.0, theirs.1, theirs.0))
    }

    fn check_leader(&mut self, node: Node, old: View, new: View) -> Verdict {
        let term = new.term;
        if let Some(first) = self.leaderships.get(term) {
            return Rule::ElectionSafety.broken(format!(
                "n{node} leads term {term}, which n{} has led",
                first.node
            ));
        }
        // What it commits on taking office was not known to the candidate.
        let commit = old.commit;
        self.check_candidate(node, View { commit, ..new })?;
        let disk = self.records[node].disk;
        if (disk.term, disk.vote) != (term, Some(id_of(node))) {
            return Rule::Durability.broken(format!(
                "n{node} leads term {term} before its disk has that term"
            ));
        }
        let survivors = self.survivors_of(node, term);
        self.check_votes(node, old, new, survivors)?;
        if let Some(survivors) = survivors {
            self.on_recovered(old.end, survivors - Nodes::of(node))?;
        }
        let mut earlier = (1..=self.commit().0).rev().map(Index);
        let due = earlier.find(|&index| self.committed_in(index) < term);
        if let Some(due) = due.map(|index| self.committed_at(index))
            && !self.leaderships.holds(old.end, due)
        {
            let (entry_term, index) = due;
            return Rule::LeaderCompleteness.broken(format!(
                "n{node} leads term {term} without the committed entry {index}@{entry_term}"
            ));
        }
        self.count_branches(node, old);
        self.record_leader(node, term, old.end, survivors);
        Ok(())
    }

    /// A recovery needs the votes of all survivors, and each other election a majority of sure voters, or all voters.
    fn check_votes(
        &mut self,
        node: Node,
        old: View,
        view: View,
        survivors: Option<Nodes>,
    ) -> Verdict {
        let end = old.end;
        let is_valid = |vote: &&Vote| {
            (vote.candidate, vote.term, vote.is_sent) == (node, view.term, true)
                && (vote.demands.iter()).any(|it| it.is_met(end, view.membership))
                && (vote.is_forgotten || self.counts(vote.voter))
        };
        let valid = self.votes.iter().filter(is_valid);
        let own = self.counts(node).then_some(node);
        let voters: Nodes = valid.clone().map(|it| it.voter).chain(own).collect();
        let established = valid
            .clone()
            .filter(|it| it.is_established)
            .map(|it| it.voter);
        let established: Nodes = established
            .chain(own.filter(|_| !old.is_newcomer()))
            .collect();
        let sure = valid.filter(|it| it.is_sure).map(|it| it.voter);
        let sure: Nodes = sure.chain(own.filter(|_| !old.is_in_doubt())).collect();
        let configuration = self.configuration_at(view.membership);
        if survivors.is_none() && configuration.is_quorum(sure) {
            return Ok(());
        }
        if survivors.is_some_and(|it| (it - voters).is_empty()) {
            return Ok(());
        }
        let support = Support {
            all: voters,
            established,
            sure,
        };
        let logged = self.logged_configurations(end, configuration);
        if survivors.is_none() && support.is_unanimous(logged.clone()) {
            let has_newcomer = logged
                .into_iter()
                .any(|it| !(it.voting() - established).is_empty());
            self.tally
                .count_if(!self.forgetful().is_empty(), Situation::ElectedByAll);
            self.tally
                .count_if(has_newcomer, Situation::ElectedWithNewcomer);
            return Ok(());
        }
        let term = view.term;
        Rule::Election.broken(format!("n{node} leads term {term} of {configuration}, but only the votes of {voters} are valid for its log, and only {sure} are sure"))
    }

    fn record_leader(&mut self, node: Node, term: Term, end: End, survivors: Option<Nodes>) {
        let inherited =
            (1..=end.1.0).filter_map(|index| self.leaderships.term_at(end, Index(index)));
        let leadership = Leadership {
            term,
            node,
            inherited: inherited.collect(),
            last: end.1,
            survivors,
            ..Leadership::default()
        };
        self.leaderships.push(leadership);
        let leaders = self
            .records
            .iter()
            .filter(|it| it.memory.role == RoleName::Leader);
        let is_in_change = self.leaderships.changes_after(end, self.commit()) > 0;
        self.tally.count(Situation::Election);
        self.tally
            .count_if(leaders.count() > 1, Situation::TwoLeaders);
        self.tally
            .count_if(is_in_change, Situation::ElectionInChange);
        self.tally
            .count_if(survivors.is_some(), Situation::Recovery);
    }

    /// An echo of a heartbeat leaves a follower.
    pub(super) fn check_echo(&mut self, node: Node, term: Term, round: u64) -> Verdict {
        let until = self
            .leaderships
            .get(term)
            .map_or(0, |it| it.lease_of(round));
        if until > 0 && self.records[node].disk.term == Term::ZERO {
            return Rule::Lease.broken(format!("n{node} echoes a heartbeat, but would restart as a new replica that has promised nothing"));
        }
        if self.counts(node) {
            let promise = &mut self.records[node].promise;
            if (term, until) > (promise.term, promise.until) {
                *promise = Promise { term, until };
            }
        }
        Ok(())
    }

    /// Whether a lease may rest on this replica. A hand-over releases it.
    pub(super) fn is_bound(&self, node: Node, now: u64) -> bool {
        let promise = self.records[node].promise;
        let mut since = self.leaderships.iter().filter(|it| it.term >= promise.term);
        now < promise.until && !since.any(|it| it.has_handed_over)
    }

    /// A replica that has forgotten its promise breaks it only if a candidate asks in time. The judge does not wait for one.
    pub(super) fn check_promise_known(&self, node: Node, raft: &Group, now: u64) -> Verdict {
        if self.is_bound(node, now) && !raft.keeps_lease_promise() {
            let ticks = self.records[node].promise.until - now;
            return Rule::Lease.broken(format!(
                "n{node} is free to vote {ticks} ticks before the end of its promise"
            ));
        }
        Ok(())
    }

    fn check_promise(&self, node: Node, term: Term, now: u64) -> Verdict {
        let promise = self.records[node].promise;
        if let Some(leadership) = self.leaderships.get(promise.term)
            && self.is_bound(node, now)
            && term > promise.term
        {
            let (leader, ticks) = (leadership.node, promise.until - now);
            return Rule::Lease.broken(format!("n{node} votes or campaigns in term {term}, {ticks} ticks before the end of its promise to n{leader}"));
        }
        Ok(())
    }
}
