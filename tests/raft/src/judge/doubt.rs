//! Replicas in doubt: when a doubt may begin and end, and what the word of such a replica counts for.

use multiraft_engine::description::{Certainty, Standing};
use multiraft_engine::raft::RoleName;
use multiraft_engine::types::Index;

use super::elections::Promise;
use super::leadership::Leadership;
use super::{Configuration, End, Judge, Node, Nodes, Rule, Situation, Verdict, View};

/// The nodes that have granted a vote, or hold an entry. Each set includes the next.
#[derive(Debug, Clone, Copy)]
pub(super) struct Support {
    pub all: Nodes,
    /// Those that are no newcomers.
    pub established: Nodes,
    pub sure: Nodes,
}

impl Support {
    /// Whether these nodes are all voters of the configurations. With a newcomer among those, each quorum must have a sure voter.
    pub fn is_unanimous(self, configurations: impl IntoIterator<Item = Configuration>) -> bool {
        let (mut voters, mut has_unsure_quorum) = (Nodes::NONE, false);
        for it in configurations {
            voters = voters | it.voting();
            has_unsure_quorum |= it.is_quorum(it.voting() - self.sure);
        }
        (voters - self.all).is_empty()
            && ((voters - self.established).is_empty() || !has_unsure_quorum)
    }
}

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
        self.require_new_barrier(node);
    }

    /// A repair is about to discard the node's log.
    pub fn on_log_lost(&mut self, node: Node) {
        self.on_going_back(node, Index::ZERO);
        self.records[node].has_forgotten = false; // a newcomer needs no assumption about its peers
        self.tally.count(Situation::Quarantined);
    }

    /// No entry that a leader has written so far can end the node's doubt.
    pub(super) fn require_new_barrier(&mut self, node: Node) {
        for leadership in self.leaderships.iter_mut() {
            let earlier = std::mem::replace(&mut leadership.barriers[node], leadership.last.next());
            (leadership.earlier_barriers).push((node, earlier, leadership.acknowledged[node]));
        }
    }

    /// The nodes whose disks still lack what they have forgotten.
    pub fn forgetful(&self) -> Nodes {
        let nodes = self.setup.all().iter();
        nodes.filter(|&it| self.records[it].has_forgotten).collect()
    }

    /// The replicas that are in doubt, in memory or on their disks.
    pub fn in_doubt(&self) -> Nodes {
        self.with_any_view(View::is_in_doubt)
    }

    /// Those of them that are newcomers.
    pub fn newcomers(&self) -> Nodes {
        self.with_any_view(View::is_newcomer)
    }

    fn with_any_view(&self, holds: fn(View) -> bool) -> Nodes {
        let has_view =
            |node: &Node| holds(self.records[*node].memory) || holds(self.records[*node].disk);
        self.setup.all().iter().filter(has_view).collect()
    }

    /// Whether each quorum of each committed configuration has a member besides these.
    pub fn is_remembered_without(&self, nodes: Nodes) -> bool {
        let is_majority = |half: Nodes| 2 * (half & nodes).len() > half.len();
        let mut configurations = self.configurations.iter();
        !configurations.any(|it| is_majority(it.voters) || is_majority(it.outgoing))
    }

    /// A doubt has a cause. That of a newcomer or of a real loss ends only with a committed entry that a leader has written since.
    pub(super) fn check_certainty(&mut self, node: Node, old: View, new: View) -> Verdict {
        let record = self.records[node];
        if new.certainty == Certainty::InDoubt && !record.is_suspected {
            return Rule::Doubt.broken(format!("n{node} is in doubt without a cause"));
        }
        let is_newcomer = new.standing != Standing::Member || old.certainty == Certainty::Newcomer;
        if is_newcomer
            && !new.is_newcomer()
            && (new.is_in_doubt() || new.standing != Standing::Member)
        {
            return Rule::Doubt.broken(format!(
                "n{node} has begun without a log, but is no newcomer"
            ));
        }
        let has_new_state =
            (old.standing, new.standing) == (Standing::Quarantined, Standing::Member);
        self.tally
            .count_if(has_new_state, Situation::QuarantineEnded);
        self.check_campaign_in_doubt(node, old, new)?;
        let was_sure = old.standing == Standing::Member && !old.is_in_doubt();
        if new.standing != Standing::Member || new.is_in_doubt() || was_sure {
            return Ok(());
        }
        let (term, index) = self.committed_at(new.commit);
        let leadership = self.leaderships.get(term);
        let holds_barrier = leadership.is_some_and(|it| it.barriers[node] <= index);
        if (record.has_forgotten || is_newcomer) && !holds_barrier && !self.has_recovery() {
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

    /// A leader counts a request for a read index as an echo. Only a blank replica or a newcomer has clients while it is in doubt.
    pub(super) fn check_forwarded_read(&self, node: Node) -> Verdict {
        if let Certainty::Founding | Certainty::Newcomer = self.records[node].memory.certainty {
            return Rule::Doubt.broken(format!("n{node} confirms a read in doubt"));
        }
        Ok(())
    }

    /// A committed entry after a pending change must outlast a loss on a minority of the resulting voters.
    pub(super) fn check_remaining_holders(
        &self,
        node: Node,
        view: View,
        holders: Nodes,
    ) -> Verdict {
        let present = self.configuration_at(view.membership);
        let next = self.configuration_after(view.end, present, present.index);
        let is_short = |next: &Configuration| {
            next.index < view.commit && !next.voting().is_empty() && !next.is_quorum(holders)
        };
        match next.filter(is_short) {
            Some(next) => Rule::Doubt.broken(format!(
                "n{node} commits entry {} with {holders}, which are no quorum of the pending {next}",
                view.commit
            )),
            None => Ok(()),
        }
    }

    /// A configuration, and each later one in the log with this end.
    pub(super) fn logged_configurations(
        &self,
        end: End,
        configuration: Configuration,
    ) -> Vec<Configuration> {
        let later = |it: &Configuration| self.configuration_after(end, *it, it.index);
        std::iter::successors(Some(configuration), later).collect()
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
            // An acknowledgement belongs to the doubt in which it was sent. A later loss undoes it no more than a sure one.
            let earlier = (leadership.earlier_barriers.iter())
                .filter(|(sender, _, acknowledged)| sender == node && *acknowledged >= index)
                .map(|&(_, barrier, _)| barrier);
            let mut barriers = earlier.chain([leadership.barriers[*node]]);
            has_sure_copy || barriers.any(|it| is_committed(it.max(leadership.first())))
        };
        let is_established = |node: &Node| {
            let has_established_copy = if *node == leadership.node {
                !before.is_newcomer()
            } else {
                leadership.acknowledged_while_established[*node] >= index
            };
            has_established_copy || is_sure(node)
        };
        let support = Support {
            all: holders,
            established: holders.iter().filter(is_established).collect(),
            sure: holders.iter().filter(is_sure).collect(),
        };
        let are_all_survivors = |it: Nodes| ((configuration.voting() & it) - holders).is_empty();
        configuration.is_quorum(support.sure)
            || support.is_unanimous([configuration])
            || leadership.survivors.is_some_and(are_all_survivors)
    }
}
