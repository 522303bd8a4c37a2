//! Supplements the nodes' status reports in the web console with what the directory knows.
//!
//! The *directory* is the cluster's metadata group, which holds a record of each node and each group. A node that belongs to a
//! directory is *enrolled*, and keeps a local copy of those records. A *survey* adds what the directory's leader has observed
//! about the nodes.

use std::collections::BTreeMap;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{NodeState, SurveyResponse};
use multiraft_proto::console::{Health, Node};
use multiraft_server_cluster::{Catalog, is_directory, is_live};

use super::diagnosis::is_up;
use crate::groups::NodeParts;

/// The directory's records and survey, as the console uses them.
#[derive(Default)]
pub(super) struct Directory {
    /// This node's copy of the records.
    pub catalog: Catalog,
    /// The leader's observations. Its field `leader` is 0 if no leader has responded.
    pub survey: SurveyResponse,
}

impl Directory {
    /// Returns this node's copy of the records, or `None` if the node is not enrolled. The survey is derived from the records
    /// alone, without asking the leader.
    pub fn copy(node: &NodeParts) -> Option<Self> {
        let catalog = node.gate.backend().catalog();
        // Only an enrolled node has a cluster record.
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

    /// Whether a group was deleted, or is a former directory. A recovery of the directory replaces it with a group of a new id.
    pub fn is_gone(&self, group: u32) -> bool {
        if is_directory(group) {
            return self
                .catalog
                .directory()
                .is_none_or(|current| current.group_id != group);
        }
        self.catalog
            .group(group)
            .is_some_and(|record| !is_live(record))
    }

    /// Corrects the health that the nodes have reported for each group id, using the groups' records. `nodes` shows which nodes are up.
    ///
    /// - A group that was deleted or replaced is left out.
    /// - A group whose voters are all down is shown without a leader, because no node is left to report on it.
    /// - A group whose voters are all up counts as healthy during a replica move, although its new replica is still catching up.
    /// - A report that the directory has no leader is left out, because the console takes that fact from the survey.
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
        // The current directory has the id `u32::MAX`. The id two below it belongs to a directory that is not the current one.
        let (moving, current) = (Some(Move::default()), u32::MAX);
        // Each case has a group's record (id, state, voters, replica move), its reported health, and the corrected health.
        for (id, state, voters, step, reported, want) in [
            (7, Deleted, &[1][..], None, Some(NoLeader), None),
            (7, Active, &[2], None, None, Some(NoLeader)),
            (7, Active, &[1], None, None, None), // newer than the reports
            (7, Active, &[1], moving, Some(Lagging), Some(Healthy)),
            (7, Active, &[1, 2], moving, Some(Degraded), Some(Degraded)),
            (7, Active, &[1], moving, Some(Damaged), Some(Damaged)),
            (current, Active, &[1], None, Some(Damaged), Some(Damaged)),
            (current, Active, &[1], None, Some(NoLeader), None),
            (current - 2, Active, &[1], None, Some(Damaged), None),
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
