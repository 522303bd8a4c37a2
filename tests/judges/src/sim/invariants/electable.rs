//! No disk that could still win an election lacks a committed entry, by the arithmetic of the search's judge.
//!
//! A replica whose node has ever lost a log counts as absent, which can only hide a winner. The check ends with a group's
//! quorum recovery, whose outcasts could elect each other.

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_judges_scenarios::judge::{Configuration, Demand, Stance, electable, id_of, node_of};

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
        let logs = || {
            self.disks
                .keys()
                .filter_map(|&node| Some((node, log_of(node)?)))
        };
        if logs().all(|(_, log)| log.holds(index, term)) {
            return;
        }
        let stance = |(node, log): (NodeId, &Shadow)| {
            let membership = &log.description.as_ref()?.membership;
            let has_vote = Configuration::of(membership)
                .voting()
                .contains(node_of(node))
                || log.changes_after(membership.index).next().is_some();
            let change = log.get(membership.index).filter(|_| !has_vote);
            Some(Stance {
                node: node_of(node),
                end: log.end(),
                unfit_in: (!log.holds(index, term)).then(|| campaigns_in(log, membership)),
                demand: Demand {
                    end: log.end(),
                    change: change.map(|entry| (entry.term, membership.index)),
                    configuration: Index::ZERO,
                },
            })
        };
        let stances: Vec<Stance> = logs().filter_map(stance).collect();
        let holds = |it: &Stance, (term, index)| {
            log_of(id_of(it.node)).is_some_and(|log| log.holds(index, term))
        };
        if let Some((node, voters)) = electable(&stances, holds) {
            panic!(
                "node {node} could be elected in group {group} by {voters} without committed entry {index} of term {term}"
            );
        }
    }
}

/// A candidate has applied each change that it knows to be committed.
fn campaigns_in(log: &Shadow, membership: &Membership) -> Configuration {
    let known = log.changes.iter();
    let known =
        known.filter(|(index, _)| membership.index < *index && *index <= log.hard_state.commit);
    known.fold(Configuration::of(membership), |before, (index, change)| {
        before.after(change, *index).unwrap_or(before)
    })
}
