//! A quorum recovery, which sets some of Raft's rules aside.

use multiraft_engine::description::Standing;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::message::{Envelope, Scope};
use multiraft_engine::raft::recovery::TERM_LEAP;
use multiraft_engine::types::{Index, Term};

use super::elections::Promise;
use super::{Configuration, End, Judge, Node, Nodes, Rule, Situation, Verdict};
use crate::model::{Flag, Replica};

/// The number of recoveries before a term.
pub fn epoch(term: Term) -> u64 {
    term.0 / TERM_LEAP
}

/// An operator's request for a recovery.
#[derive(Debug, Clone, Copy)]
pub(super) struct Recovery {
    heir: Node,
    survivors: Nodes,
    /// The term in which the heir asks for the survivors' votes.
    term: Term,
    /// The time until which a lease from before this recovery can hold.
    lease_end: u64,
    /// It has ended before its term was durable, and its heir has reached that term by an ordinary campaign.
    is_superseded: bool,
}

impl Judge {
    /// The outcasts are gone for good. Raft's rules hold until the heir has the votes of the survivors.
    pub fn on_cast_out(&mut self, outcasts: Nodes, now: u64) {
        for node in outcasts.iter() {
            self.records[node].is_dead = true;
        }
        if self.setup.has(Flag::Leases) {
            self.former_lease_end = now + u64::from(self.setup.election_ticks());
        }
    }

    /// A core in this term is about to be asked for a recovery.
    pub fn on_recovery_asked(&mut self, heir: Node, term: Term, survivors: Nodes) {
        let term = Term(term.0 + TERM_LEAP);
        self.recoveries.push(Recovery {
            heir,
            survivors,
            term,
            lease_end: self.former_lease_end,
            is_superseded: false,
        });
        let membership = |node: Node| self.known_configuration(self.records[node].memory).index;
        let differs = survivors
            .iter()
            .any(|it| membership(it) != membership(heir));
        self.tally.count_if(differs, Situation::UnequalSurvivors);
    }

    /// A replica has become a candidate, and has left its former term for this one.
    pub(super) fn on_term_taken(&mut self, node: Node, former: Term, term: Term) {
        let asked = self.recoveries.iter_mut();
        for recovery in asked.filter(|it| (it.heir, it.term) == (node, term)) {
            recovery.is_superseded = former.0 + TERM_LEAP != term.0;
        }
    }

    /// Whether a vote may have been requested for a recovery. Such a request can outlive it.
    pub(super) fn was_recovery_asked(&self, heir: Node, term: Term) -> bool {
        let mut asked = self.recoveries.iter();
        asked.any(|it| (it.heir, it.term) == (heir, term))
    }

    /// Whether an operator has asked for a recovery.
    pub fn has_recovery(&self) -> bool {
        !self.recoveries.is_empty()
    }

    /// An heir with this log has the votes of the other survivors. The committed entries that it lacks are lost.
    pub(super) fn on_recovered(&mut self, end: End, others: Nodes) -> Verdict {
        let kept = self.committed_entries_in(end);
        let has_more = |node: &Node| {
            let disk = self.records[*node].disk;
            disk.standing == Standing::Member
                && epoch(disk.term) == 0
                && self.committed_entries_in(disk.end) > kept
        };
        let outcasts = self
            .setup
            .all()
            .iter()
            .filter(|&it| self.records[it].is_dead);
        self.losers = outcasts.filter(has_more).collect();
        let knows_more = |node: &Node| self.records[*node].memory.commit.0 > kept as u64;
        if let Some(node) = others.iter().find(knows_more) {
            return Rule::Recovery.broken(format!(
                "the recovery loses the entries after {kept}, although the survivor n{node} has committed more"
            ));
        }
        self.committed.truncate(kept);
        self.failed.clear();
        self.configurations.retain(|it| it.index.0 <= kept as u64);
        self.incarnations.truncate(self.configurations.len());
        self.forgive_reads();
        for record in &mut self.records {
            record.promise = Promise::NONE;
        }
        Ok(())
    }

    /// A replica commits or hands over. An heir cannot know that the former leader has restarted, and must outwait its lease.
    pub(super) fn check_former_lease(&self, node: Node, action: &str, now: u64) -> Verdict {
        let term = self.records[node].memory.term;
        if self
            .recovery_of(node, term)
            .is_some_and(|it| now < it.lease_end)
        {
            return Rule::Lease.broken(format!(
                "n{node} {action} in a recovery, while a former leader's lease can hold"
            ));
        }
        Ok(())
    }

    /// The outcasts of a first recovery that have committed entries which the survivors lack.
    pub fn holders_of_lost_entries(&self) -> Nodes {
        self.losers
    }

    fn committed_entries_in(&self, log: End) -> usize {
        let is_held = |at: &u64| self.leaderships.holds(log, self.committed_at(Index(*at)));
        (1..=self.commit().0).take_while(is_held).count()
    }

    /// An outcast applies its log up to this entry, and is exported. It may have the last copy of any committed entry.
    pub fn check_export(&self, replica: &Replica, last: Index) -> Verdict {
        let node = replica.node;
        if self.records[node].has_lost_data || self.has_been_witness(node) {
            return Ok(());
        }
        let due = self.committed_entries_in(self.records[node].disk.end);
        if last.0 < due as u64 {
            return Rule::Export.broken(format!(
                "n{node} exports the entries up to {last}, but has committed ones up to {due}"
            ));
        }
        Ok(())
    }

    /// The survivors, if this node has taken this term to recover the group.
    pub(super) fn survivors_of(&self, node: Node, term: Term) -> Option<Nodes> {
        Some(self.recovery_of(node, term)?.survivors)
    }

    fn recovery_of(&self, node: Node, term: Term) -> Option<&Recovery> {
        let mut asked = self.recoveries.iter();
        asked.rfind(|it| (it.heir, it.term) == (node, term) && !it.is_superseded)
    }

    /// A survivor is about to lead without an election.
    pub(super) fn check_heir(node: Node, survivors: Nodes, own: Configuration) -> Verdict {
        let others = survivors - Nodes::of(node);
        if own.witnesses.contains(node) {
            return Rule::Recovery.broken(format!(
                "n{node} recovers the group although it is a witness"
            ));
        }
        if own.is_quorum(others) && others.iter().any(|other| own.may_lead(other)) {
            return Rule::Recovery.broken(format!(
                "n{node} recovers {own} although {others} can elect a leader"
            ));
        }
        Ok(())
    }

    /// Whether the leader of this term decides the entries after this one alone, because the survivors are no quorum yet.
    pub(super) fn decides_alone(&self, term: Term, after: Index) -> bool {
        let Some((first, survivors)) = self
            .leaderships
            .get(term)
            .and_then(|it| Some((it.first(), it.survivors?)))
        else {
            return false;
        };
        let is_done = |it: &Configuration| (it.all() - survivors).is_empty();
        let mut since = self
            .configurations
            .iter()
            .filter(|it| (first..=after).contains(&it.index));
        let has_ended = is_done(&self.configuration_at(first.min(after))) || since.any(is_done);
        !has_ended && !self.configuration_at(after).is_quorum(survivors)
    }

    /// A node that a recovery has left out must not learn the new term. It could win a higher one with others like it.
    /// Until its removal, that concerns the recovering replica, and each survivor that still has its vote in the recovery's term.
    pub(super) fn check_outcast(&self, from: Node, envelope: &Envelope) -> Verdict {
        let to = super::node_of(envelope.to);
        let (own, outcast) = (self.records[from].memory, &self.records[to]);
        let recovers = match own.role {
            RoleName::Candidate => self.survivors_of(from, own.term).is_some(),
            RoleName::Leader => self.decides_alone(own.term, self.commit()),
            RoleName::Follower | RoleName::PreCandidate => false,
        };
        let has_voted = (own.vote.filter(|_| own.term == envelope.term))
            .is_some_and(|heir| self.recovery_of(super::node_of(heir), own.term).is_some());
        // The survivor of an earlier recovery may speak in its terms, whatever its disk has now.
        let has_leaped = self.recoveries.iter().any(|it| it.survivors.contains(to));
        let tells_term = outcast.is_dead
            && !has_leaped
            && own.standing == Standing::Member
            && envelope.message.is_response()
            && envelope.message.scope() != Scope::AnyTerm
            && epoch(envelope.term) > epoch(outcast.disk.term)
            && (recovers || has_voted || !self.configuration_at(own.membership).all().contains(to));
        if tells_term {
            return Rule::Recovery.broken(format!(
                "n{from} tells its term {} to n{to}, which the recovery has left out",
                envelope.term
            ));
        }
        Ok(())
    }
}
