//! Leader completeness, before any election: no replica that could still win lacks a committed entry (Raft §5.4).
//!
//! Terms play no part, because any replica can reach any term. A crash can come at any time, so a replica counts both with
//! its memory and with its disk. It also counts as it will be when it has applied the committed changes in its log.

use multiraft_engine::description::{Certainty, Standing};
use multiraft_engine::types::Index;

use super::doubt::Support;
use super::{Configuration, End, Judge, Node, Nodes, Rule, Verdict, View};

/// What a replica may demand of a candidate for its vote.
#[derive(Debug, Clone, Copy)]
pub struct Demand {
    /// A log as complete as this one (Raft §5.4.1).
    pub end: End,
    /// The oldest configuration. Another incarnation of the node may be the member in each earlier one.
    pub configuration: Index,
}

impl Demand {
    /// The demand of the Raft paper.
    pub fn of_log(end: End) -> Self {
        Self {
            end,
            configuration: Index::ZERO,
        }
    }

    /// Whether a candidate with this log and this configuration meets it.
    pub fn is_met(&self, end: End, configuration: Index) -> bool {
        self.configuration <= configuration && self.end <= end
    }
}

/// How a replica would act in an election.
#[derive(Debug, Clone, Copy)]
pub struct Stance {
    /// The replica.
    pub node: Node,
    /// Its log.
    pub end: End,
    /// The configuration in which it would campaign, if it lacks a committed entry.
    pub unfit_in: Option<Configuration>,
    /// The condition for its vote.
    pub demand: Demand,
    /// What its vote counts for.
    pub certainty: Certainty,
    /// The configuration that a change in its log makes of `unfit_in`.
    pub pending: Option<Configuration>,
}

/// A replica that lacks a committed entry and could be elected, with its voters.
pub fn electable(stances: &[Stance]) -> Option<(Node, Nodes)> {
    stances.iter().find_map(|candidate| {
        let configuration = candidate
            .unfit_in
            .filter(|it| it.may_lead(candidate.node))?;
        let grants = |voter: &&Stance| voter.demand.is_met(candidate.end, configuration.index);
        let granting = stances.iter().filter(grants);
        let with = |counts: fn(Certainty) -> bool| {
            let counted = granting.clone().filter(|it| counts(it.certainty));
            counted.map(|it| it.node).collect()
        };
        let support = Support {
            all: with(|_| true),
            established: with(|it| it != Certainty::Newcomer),
            sure: with(|it| it == Certainty::Sure),
        };
        let voters = support.all;
        let logged = [configuration].into_iter().chain(candidate.pending);
        let has_quorum = configuration.is_quorum(support.sure) || support.is_unanimous(logged);
        let wins = voters.contains(candidate.node) && has_quorum;
        wins.then_some((candidate.node, voters & configuration.voting()))
    })
}

impl Judge {
    pub(super) fn demand(&self, node: Node, view: View) -> Demand {
        let mut demand = Demand {
            configuration: view.uncounted.map_or(Index::ZERO, Index::next),
            ..Demand::of_log(view.end)
        };
        if view.standing == Standing::Left {
            demand.configuration = Index(u64::MAX);
        } else if view.standing == Standing::Member && self.is_disowned(node, view.membership) {
            demand.configuration = view.membership.next();
        }
        demand
    }

    /// The replica when it has applied all committed changes in its log, unless it has done so.
    fn with_changes_applied(&self, view: View) -> Option<View> {
        let mut later = self
            .configurations
            .iter()
            .rev()
            .take_while(|it| it.index > view.membership);
        let last = later.find(|it| {
            self.leaderships
                .holds(view.end, self.committed_at(it.index))
        })?;
        (view.standing == Standing::Member).then_some(View {
            membership: last.index,
            ..view
        })
    }

    /// The last configuration that a replica knows to be committed. It applies that one before it campaigns.
    pub(super) fn known_configuration(&self, view: View) -> Configuration {
        self.configuration_at(view.membership.max(view.commit))
    }

    pub(super) fn check_electable(&self) -> Verdict {
        let (term, index) = self.committed_at(self.commit());
        let records = self
            .records
            .iter()
            .enumerate()
            .take(self.setup.nodes + 1)
            .skip(1);
        let records = records.filter(|(_, record)| !record.is_dead);
        let views = records.flat_map(|(node, it)| [(node, it.memory), (node, it.disk)]);
        let is_unfit = |view: View| {
            view.standing == Standing::Member && !self.leaderships.holds(view.end, (term, index))
        };
        if !views.clone().any(|(_, view)| is_unfit(view)) {
            return Ok(());
        }
        let has_doubt = !self.in_doubt().is_empty();
        let stance = |(node, view): (Node, View)| {
            let (record, mut demand) = (&self.records[node], self.demand(node, view));
            if record.is_wiped {
                // Each older configuration has recorded its former incarnation.
                demand.configuration = demand.configuration.max(record.counted_from);
            }
            let unfit_in = is_unfit(view).then(|| self.known_configuration(view));
            // Without a doubt, a majority decides, and the log need not be searched for changes.
            let pending = unfit_in.filter(|_| has_doubt);
            let pending = pending.and_then(|it| self.configuration_after(view.end, it, it.index));
            Stance {
                node,
                end: view.end,
                unfit_in,
                demand,
                certainty: view.certainty,
                pending,
            }
        };
        let ahead = views
            .clone()
            .filter_map(|(node, view)| Some((node, self.with_changes_applied(view)?)));
        let stances: Vec<Stance> = views.chain(ahead).map(stance).collect();
        let Some((node, voters)) = electable(&stances) else {
            return Ok(());
        };
        Rule::LeaderCompleteness.broken(format!(
            "n{node} lacks the committed entry {index}@{term}, and could be elected by {voters}"
        ))
    }
}
