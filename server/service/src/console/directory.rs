//! The directory's view of the cluster, which the console of an enrolled node combines with the nodes' reports.
//!
//! The directory is the group that holds a record of each node and each group.

use std::collections::BTreeMap;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{NodeState, SurveyResponse};
use multiraft_proto::console::{Health, Node};
use multiraft_server_cluster::{Catalog, is_directory, is_live};

use super::diagnosis::is_up;
use crate::groups::NodeParts;

/// This node's copy of the records, and the observations of the directory's leader (its survey).
#[derive(Default)]
pub(super) struct Directory {
    pub catalog: Catalog,
    pub survey: SurveyResponse,
}

impl Directory {
    /// Returns the local copy of the records, with a survey that is derived from them alone. `None` if the node is not enrolled.
    pub fn copy(node: &NodeParts) -> Option<Self> {
        let catalog = node.gate.backend().catalog();
        catalog.cluster()?;
        Some(Self {
            catalog: catalog.clone(),
            survey: catalog.survey(),
        })
    }

    /// Returns what the directory's leader has observed about a node.
    pub fn state(&self, node: u32) -> Option<&NodeState> {
        let mut states = self.survey.nodes.iter();
        states.find(|state| {
            state
                .record
                .as_ref()
                .is_some_and(|record| record.node_id == node)
        })
    }

    /// Whether a group was deleted, or is a former directory that a recovery has replaced.
    pub fn is_gone(&self, group: u32) -> bool {
        if is_directory(group) {
            return self
                .catalog
                .directory()
                .is_none_or(|own| own.group_id != group);
        }
        self.catalog
            .group(group)
            .is_some_and(|record| !is_live(record))
    }

    /// Corrects the reported states of groups by their records.
    ///
    /// - A group that is gone is left out.
    /// - A group whose voters are all down has no leader, although no node reports it.
    /// - A group whose voters are all up counts as healthy while a new replica, which the planner has added, catches up.
    /// - The survey, not the reports, tells whether the directory has a leader.
    pub fn correct(&self, reported: Vec<(u32, Health)>, nodes: &[Node]) -> Vec<(u32, Health)> {
        let mut groups: BTreeMap<_, _> = reported.into_iter().collect();
        for record in self.catalog.groups() {
            let id = record.group_id;
            let voters_up = record
                .nodes
                .iter()
                .filter(|voter| is_up(**voter, nodes))
                .count();
            if voters_up == 0 && record.state() == State::Active {
                groups.entry(id).or_insert(Health::NoLeader);
            } else if voters_up == record.nodes.len()
                && record.r#move.is_some()
                && let Some(health @ (Health::Degraded | Health::Lagging)) = groups.get_mut(&id)
            {
                *health = Health::Healthy;
            }
        }
        groups.retain(|&id, health| {
            !(self.is_gone(id) || is_directory(id) && *health == Health::NoLeader)
        });
        groups.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use multiraft_proto::cluster::{ClusterRecord, GroupRecord, Move, Records};

    use super::Health::{Damaged, Degraded, Healthy, Lagging, NoLeader};
    use super::State::{Active, Deleted};
    use super::*;

    #[test]
    fn records_correct_the_reported_states() {
        let nodes = [Node {
            node_id: 1,
            ..Node::default()
        }];
        let (moving, own) = (Some(Move::default()), u32::MAX);
        for (id, state, voters, step, reported, want) in [
            (7, Deleted, &[1][..], None, Some(NoLeader), None),
            (7, Active, &[2], None, None, Some(NoLeader)),
            (7, Active, &[1], None, None, None), // newer than the reports
            (7, Active, &[1], moving, Some(Lagging), Some(Healthy)),
            (7, Active, &[1, 2], moving, Some(Degraded), Some(Degraded)),
            (7, Active, &[1], moving, Some(Damaged), Some(Damaged)),
            (own, Active, &[1], None, Some(Damaged), Some(Damaged)),
            (own, Active, &[1], None, Some(NoLeader), None),
            (own - 2, Active, &[1], None, Some(Damaged), None),
        ] {
            let case = format!("{id} {state:?} {voters:?} {reported:?}");
            let mut directory = Directory::default();
            let record = GroupRecord {
                group_id: id,
                state: state.into(),
                nodes: voters.to_vec(),
                r#move: step,
                ..GroupRecord::default()
            };
            assert!(directory.catalog.apply(Records {
                cluster: Some(ClusterRecord::default()),
                groups: vec![record],
                ..Records::default()
            }));
            let [reported, want] =
                [reported, want].map(|health| Vec::from_iter(health.map(|health| (id, health))));
            assert_eq!(directory.correct(reported, &nodes), want, "{case}");
        }
    }
}
