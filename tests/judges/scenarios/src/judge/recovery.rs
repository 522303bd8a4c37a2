//! A quorum recovery, which sets some of Raft's rules aside.

use multiraft_engine::description::Standing;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::message::{Envelope, Scope};
use multiraft_engine::raft::recovery::TERM_LEAP;
use multiraft_engine::types::{Index, Term};

use super::elections::Promise;
use super::{Configuration, End, Judge, Node, Nodes, Rule, Verdict, View};
use crate::model::{ELECTION_TICKS, Flag};

/// The number of recoveries before a term.
pub fn epoch(term: Term) -> u64 {
    term.0 / TERM_LEAP
}

impl Judge {
    /// All nodes but these are gone for good, and with them what the heir's log lacks.
    pub fn on_survivors(&mut self, heir: Node, survivors: Nodes, now: u64) {
        let View { end, term, .. } = self.records[heir].disk;
        let kept = self.committed_entries_in(end);
        let has_more = |node: &Node| {
            let disk = self.records[*node].disk;
            disk.standing == Standing::Member
                && epoch(disk.term) == 0
                && self.committed_entries_in(disk.end) > kept
        };
        self.losers = (self.setup.all() - survivors)
            .iter()
            .filter(has_more)
            .collect();
        self.committed.truncate(kept);
        self.configurations.retain(|it| it.index.0 <= kept as u64);
        self.incarnations.truncate(self.configurations.len());
        self.leaderships.forget_after(term);
        self.votes.clear();
        self.forgive_reads();
        for (node, record) in self.records.iter_mut().enumerate() {
            record.started_at = Index::ZERO;
            record.is_dead = !survivors.contains(node);
            record.promise = Promise::NONE;
        }
        self.recovery = Some((heir, survivors, term));
        if self.setup.has(Flag::Leases) {
            self.former_lease_end = now + u64::from(ELECTION_TICKS);
        }
    }

    /// A replica commits or hands over. An heir cannot know that the former leader has restarted, and must outwait its lease.
    pub(super) fn check_former_lease(&self, node: Node, action: &str, now: u64) -> Verdict {
        let term = self.records[node].memory.term;
        if now < self.former_lease_end && self.survivors_of(node, term).is_some() {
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
    pub fn check_export(&self, node: Node, last: Index) -> Verdict {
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
        let (heir, survivors, before) = self.recovery?;
        (heir == node && term.0 == before.0 + TERM_LEAP).then_some(survivors)
    }

    /// A survivor is about to lead without an election.
    pub(super) fn check_heir(&self, node: Node, survivors: Nodes, own: Configuration) -> Verdict {
        let others = survivors - Nodes::of(node);
        if self.setup.witnesses.contains(node) {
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
    /// Until its removal, only the recovering replica knows that it is left out.
    pub(super) fn check_outcast(&self, from: Node, envelope: &Envelope) -> Verdict {
        let to = super::node_of(envelope.to);
        let (own, outcast) = (self.records[from].memory, &self.records[to]);
        let recovers = match own.role {
            RoleName::Candidate => self.survivors_of(from, own.term).is_some(),
            RoleName::Leader => self.decides_alone(own.term, self.commit()),
            RoleName::Follower | RoleName::PreCandidate => false,
        };
        let tells_term = outcast.is_dead
            && own.standing == Standing::Member
            && envelope.message.is_response()
            && envelope.message.scope() != Scope::AnyTerm
            && epoch(envelope.term) > epoch(outcast.disk.term)
            && (recovers || !self.configuration_at(own.membership).all().contains(to));
        if tells_term {
            return Rule::Recovery.broken(format!(
                "n{from} tells its term {} to n{to}, which the recovery has left out",
                envelope.term
            ));
        }
        Ok(())
    }
}
