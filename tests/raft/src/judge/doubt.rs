//! Replicas in doubt: when a doubt may begin and end, and what the word of such a replica counts for.

use multiraft_engine::description::{Certainty, Standing};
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
