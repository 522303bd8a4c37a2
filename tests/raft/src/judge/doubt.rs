//! Replicas in doubt: when a doubt may begin and end, and what the word of such a replica counts for.

use multiraft_engine::description::{Certainty, Standing};
use multiraft_engine::raft::RoleName;
use multiraft_engine::types::Index;

use super::elections::Promise;
use super::leadership::Leadership;
use super::{Configuration, End, Judge, Node, Nodes, Rule, Situation, Verdict, View};

impl Judge {
    /// The node is about to learn that it may have forgotten something.
    pub fn on_suspicion(&mut self, node: Node) {
        self.records[node].is_suspected = true;
    }

    /// The node is about to return to an earlier state of its disk, which has this configuration.
    pub fn on_going_back(&mut self, node: Node, membership: Index) {
        self.on_suspicion(node);
        let record = &mut self.records[node];
        record.promise = Promise::NONE;
        record.joined = record.joined.min(membership);
        record.has_forgotten = self.leaderships.iter().next().is_some();
        for vote in self.votes.iter_mut().filter(|vote| vote.voter == node) {
            vote.is_forgotten = true;
        }
        for leadership in self.leaderships.iter_mut() {
            leadership.barriers[node] = leadership.last.next();
        }
        self.tally.count(Situation::WentBack);
    }

    /// The nodes whose disks still lack what they have forgotten.
    pub fn forgetful(&self) -> Nodes {
        let nodes = self.setup.all().iter();
        nodes.filter(|&it| self.records[it].has_forgotten).collect()
    }

    /// The members that are in doubt, in memory or on their disks.
    pub fn in_doubt(&self) -> Nodes {
        let is_in_doubt = |node: &Node| {
            let record = &self.records[*node];
            record.memory.is_in_doubt() || record.disk.is_in_doubt()
        };
        self.setup.all().iter().filter(is_in_doubt).collect()
    }

    /// Whether each quorum of each committed configuration has a member besides these.
    pub fn is_remembered_without(&self, nodes: Nodes) -> bool {
        let is_majority = |half: Nodes| 2 * (half & nodes).len() > half.len();
        let mut configurations = self.configurations.iter();
        !configurations.any(|it| is_majority(it.voters) || is_majority(it.outgoing))
    }

    /// A doubt has a cause. After a real loss, it ends only with a committed entry that a leader has written since.
    pub(super) fn check_certainty(&mut self, node: Node, old: View, new: View) -> Verdict {
        let record = &self.records[node];
        if new.certainty == Certainty::InDoubt && !record.is_suspected {
            return Rule::Doubt.broken(format!("n{node} is in doubt without a cause"));
        }
        self.check_campaign_in_doubt(node, old, new)?;
        let was_sure = old.standing == Standing::Member && !old.is_in_doubt();
        if new.standing != Standing::Member || new.is_in_doubt() || was_sure {
            return Ok(());
        }
        let (term, index) = self.committed_at(new.commit);
        let leadership = self.leaderships.get(term);
        let holds_barrier = leadership.is_some_and(|it| it.barriers[node] <= index);
        if record.has_forgotten && !holds_barrier && !self.has_recovery() {
            return Rule::Doubt.broken(format!(
                "n{node} is sure with the committed entry {index}@{term}, which is older than its loss"
            ));
        }
        let has_healed = record.has_forgotten && old.is_in_doubt();
        self.tally.count_if(has_healed, Situation::DoubtEnded);
        Ok(())
    }

    /// A replica in doubt may have forgotten a term that it has led, so it first learns the term of each voter.
    fn check_campaign_in_doubt(&self, node: Node, old: View, new: View) -> Verdict {
        let has_begun = new.role == RoleName::Candidate && new.term > old.term;
        let voters = self.configuration_at(new.membership).voting();
        let silent = voters - Nodes::of(node) - self.records[node].told_terms;
        if has_begun && new.is_in_doubt() && !silent.is_empty() && !self.has_recovery() {
            return Rule::Doubt.broken(format!(
                "n{node} campaigns in doubt before {silent} have told their terms"
            ));
        }
        Ok(())
    }

    /// A leader counts a request for a read index as an echo. Only a blank replica has clients while it is in doubt.
    pub(super) fn check_forwarded_read(&self, node: Node) -> Verdict {
        if self.records[node].memory.certainty == Certainty::Founding {
            return Rule::Doubt.broken(format!("n{node} confirms a read in doubt"));
        }
        Ok(())
    }

    /// A committed entry after a pending removal must outlast the loss on one of the remaining voters.
    pub(super) fn check_remaining_holders(
        &self,
        node: Node,
        view: View,
        holders: Nodes,
    ) -> Verdict {
        let present = self.configuration_at(view.membership);
        let next = self.configuration_after(view.end, present, present.index);
        let is_short = |next: &Configuration| {
            next.index < view.commit
                && !(present.voting() - next.voting()).is_empty()
                && !next.voting().is_empty()
                && !next.is_quorum(holders)
        };
        match next.filter(is_short) {
            Some(next) => Rule::Doubt.broken(format!(
                "n{node} commits entry {} with {holders}, which are no quorum of the pending {next}",
                view.commit
            )),
            None => Ok(()),
        }
    }

    /// The voters of a configuration, and of each later one in the log with this end.
    pub(super) fn all_voters(&self, end: End, configuration: Configuration) -> Nodes {
        let later = |it: &Configuration| self.configuration_after(end, *it, it.index);
        let configurations = std::iter::successors(Some(configuration), later);
        configurations.fold(Nodes::default(), |all, it| all | it.voting())
    }

    /// Whether the holders of an entry are a majority of sure voters, or all voters. `before` is the leader before this commit.
    pub(super) fn is_held_despite_doubts(
        &self,
        leadership: &Leadership,
        configuration: Configuration,
        index: Index,
        before: View,
    ) -> bool {
        let holders = self.holders(leadership, index);
        let is_committed = |barrier: Index| {
            barrier <= before.commit
                || (barrier < index
                    && self.is_held_despite_doubts(leadership, configuration, barrier, before))
        };
        let is_sure = |node: &Node| {
            let has_sure_copy = if *node == leadership.node {
                !before.is_in_doubt()
            } else {
                leadership.acknowledged_while_sure[*node] >= index
            };
            has_sure_copy || is_committed(leadership.barriers[*node].max(leadership.first()))
        };
        let needed = configuration.voting() & leadership.survivors.unwrap_or(self.setup.all());
        (needed - holders).is_empty()
            || configuration.is_quorum(holders.iter().filter(is_sure).collect())
    }
}
