//! No disk that could still win an election lacks a committed entry, by the arithmetic of the search's judge.
//!
//! A replica whose node has ever lost a log counts as absent, which can only hide a winner. The check ends with a group's
//! quorum recovery, whose outcasts could elect each other.

use multiraft_engine::description::Certainty;
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_judges_scenarios::judge::{Configuration, Demand, Node, Stance, electable};

use super::Invariants;
use super::shadow::Shadow;

impl Invariants {
    pub(super) fn check_electable(&self, group: GroupId) {
        let committed = self.groups.get(&group).filter(|it| !it.was_recovered);
        let Some(committed) = committed.map(|history| &history.committed) else {
            return;
        };
        let Some(term) = committed.last().map(|entry| entry.term) else {
            return;
        };
        let index = Index(committed.len() as u64);
        let log_of = |node: NodeId| {
            let is_whole = self.wipes(node) == 0 && !self.losses.contains_key(&(node, group));
            let log = self.disks.get(&node)?.durable.get(&group)?;
            (is_whole && log.is_member()).then_some(log)
        };
        let logs = (self.disks.keys()).filter_map(|&node| Some((node, log_of(node)?)));
        for (node, log) in logs.filter(|(_, log)| !log.holds(index, term)) {
            if let Some(voters) = electors(node, log, log_of) {
                let voters: Vec<u32> = voters.iter().map(|id| id.get()).collect();
                panic!(
                    "node {node} could be elected in group {group} by {voters:?} without committed entry {index} of term {term}"
                );
            }
        }
    }
}

/// The quorum that would elect this candidate, if there is one.
fn electors<'a>(
    candidate: NodeId,
    log: &Shadow,
    log_of: impl Fn(NodeId) -> Option<&'a Shadow>,
) -> Option<Vec<NodeId>> {
    // A candidate has applied each change that it knows to be committed.
    let electorate = Electorate::at(log, log.hard_state.commit)?;
    let stance = |(node, &id): (Node, &NodeId)| {
        let log = log_of(id)?;
        Some(Stance {
            node,
            end: log.end(),
            unfit_in: (id == candidate).then_some(electorate.configuration),
            demand: Demand::of_log(log.end()),
            certainty: Certainty::Sure, // no whole log has lost anything
            pending: None,
        })
    };
    let stances: Vec<Stance> = electorate
        .ids
        .iter()
        .enumerate()
        .filter_map(stance)
        .collect();
    let (_, voters) = electable(&stances)?;
    Some(voters.iter().map(|node| electorate.ids[node]).collect())
}

/// A configuration whose nodes are positions in `ids`. The ids themselves grow with each wipe of an enrolled node.
struct Electorate {
    ids: Vec<NodeId>,
    configuration: Configuration,
}

impl Electorate {
    /// The stored membership of this log, after its further changes up to `commit`.
    fn at(log: &Shadow, commit: Index) -> Option<Self> {
        let membership = &log.description.as_ref()?.membership;
        let changes =
            (log.changes.iter()).filter(|(index, _)| membership.index < *index && *index <= commit);
        let outgoing = membership.joint.iter().flat_map(|it| it.outgoing.keys());
        let steps = changes.clone().flat_map(|(_, it)| &it.changes);
        let mut ids: Vec<NodeId> = membership.members.keys().chain(outgoing).copied().collect();
        ids.extend(steps.map(|step| step.node()));
        ids.sort_unstable();
        ids.dedup();
        let number = |id| ids.binary_search(&id).expect("each id is listed");
        let stored = Configuration::of_numbered(membership, number);
        let configuration = changes.fold(stored, |before, (index, change)| {
            before
                .after_numbered(change, *index, number)
                .unwrap_or(before)
        });
        Some(Self { ids, configuration })
    }
}
