//! Merges the reports of all nodes into the cluster overview that the web console and `multiraft top` show.
//!
//! The contents of a peer's report are not trusted, so its lists are truncated and its API address is sanitized.

mod stopped;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::console::{
    Activity, GroupLoad, GroupMap, Health, Node, OverviewResponse, Report,
};

pub use multiraft_server_cluster::is_directory;

use self::stopped::Obstacles;
use super::diagnosis;
use super::directory::Directory;
use super::history::SAMPLES;
use super::identity::Conflict;

/// The maximum numbers of busy groups, of events and of slow requests in an overview.
pub(super) const MAX_BUSIEST: usize = 8;
pub(super) const MAX_EVENTS: usize = 60;
pub(super) const MAX_SLOW: usize = 20;

/// Encodes groups compactly: their ids as `(first id, count)` runs of consecutive ids, and each group's health as one digit.
/// The groups must be sorted by id. For example, the ids 1, 2, 3 and 7 give the runs `[1, 3, 7, 1]`.
pub(super) fn pack(groups: &[(u32, Health)]) -> GroupMap {
    let runs = groups.chunk_by(|(one, _), (next, _)| one.checked_add(1) == Some(*next));
    GroupMap {
        runs: runs
            .flat_map(|run| [run[0].0, u32::try_from(run.len()).unwrap_or(u32::MAX)])
            .collect(),
        states: groups
            .iter()
            .map(|(_, health)| char::from(b'0' + *health as u8))
            .collect(),
    }
}

/// Decodes the output of `pack` into group ids and their health. An unknown health value counts as degraded.
pub fn unpack(map: &GroupMap) -> impl Iterator<Item = (u32, Health)> {
    let (runs, _incomplete_run) = map.runs.as_chunks();
    let ids = runs
        .iter()
        .flat_map(|&[first, count]| (first..=u32::MAX).take(count as usize));
    ids.zip(map.states.bytes().map(|digit| {
        Health::try_from(i32::from(digit.wrapping_sub(b'0'))).unwrap_or(Health::Degraded)
    }))
}

/// Builds the overview on node `node_id`, from the `reports` of all nodes by node id.
///
/// `names_at_quota` has the names of the groups that have reached their storage quota, by id. The *directory* is the cluster's
/// metadata group, which has a record of each group. `directory` is its state, if the cluster has one.
pub(super) fn overview(
    node_id: u32,
    reports: &BTreeMap<u32, Report>,
    names_at_quota: &BTreeMap<u32, String>,
    directory: Option<&Directory>,
) -> OverviewResponse {
    let mut nodes: Vec<Node> = reports
        .values()
        .filter_map(|report| report.node.clone())
        .collect();
    for node in &mut nodes {
        let mut peers = reports.values().flat_map(|report| &report.peers);
        let as_connected_peer = peers.find(|peer| peer.node_id == node.node_id && peer.connected);
        node.is_connected = as_connected_peer.is_some();
        // A node that listens on a wildcard address does not know its reachable address, but its peers do.
        if let Some(peer) = as_connected_peer.filter(|peer| !peer.api_address.is_empty()) {
            node.api_address.clone_from(&peer.api_address);
        }
        // Only harmless characters are kept, because the address goes into commands that an operator pastes into a shell.
        node.api_address
            .retain(|c| c.is_ascii_alphanumeric() || ".:-_[]".contains(c));
    }
    let mut groups = merge_group_health(reports, &nodes);
    if let Some(directory) = directory {
        // The directory's records cover what the reports miss, such as a group whose voters are all down.
        groups = directory.correct(groups, &nodes);
    }
    let name_of = |id| {
        let recorded = directory.and_then(|directory| Some(&directory.catalog.group(id)?.name));
        let reported = || reports.values().find_map(|report| report.names.get(&id));
        recorded.or_else(reported).cloned()
    };
    // An obstacle is a condition that stops a group's writes although it has a leader, such as an etcd alarm or a full disk.
    let obstacles = Obstacles::new(reports, &nodes);
    let mut problems = diagnosis::of_cluster(
        &nodes,
        &groups,
        names_at_quota,
        &obstacles.alarmed,
        name_of,
        directory,
    );
    if groups.iter().any(|(_, health)| *health != Health::Healthy) {
        problems.extend(diagnosis::broken_links(reports));
    }
    // The directory has been diagnosed above, but is not shown among the groups.
    groups.retain(|(id, _)| directory.is_none() || !is_directory(*id));
    let stopped_groups = obstacles.count_stopped(&groups, names_at_quota);
    show_as_damaged(&mut groups, &obstacles.alarmed);
    OverviewResponse {
        node_id,
        stopped_groups,
        role: String::new(),
        problems,
        groups: Some(pack(&groups)),
        activity: Some(merge_activity(
            reports
                .values()
                .filter_map(|report| report.activity.as_ref()),
        )),
        nodes,
    }
}

/// Sets the health of the `affected` groups to `Damaged`, unless it is already worse.
fn show_as_damaged(groups: &mut [(u32, Health)], affected: &BTreeSet<u32>) {
    for (_, health) in groups.iter_mut().filter(|(id, _)| affected.contains(id)) {
        *health = Health::Damaged.max(*health);
    }
}

/// Adds the conflicts to the overview's problems, and shows the affected groups as damaged. A conflict means that replicas disagree
/// about a group's identity, or that several groups have the same name.
pub(super) fn add_conflicts(overview: &mut OverviewResponse, conflicts: &[Conflict]) {
    if conflicts.is_empty() {
        return;
    }
    diagnosis::add_conflicts(&mut overview.problems, conflicts.iter(), &overview.nodes);
    let affected: BTreeSet<_> = conflicts
        .iter()
        .flat_map(Conflict::groups)
        .copied()
        .collect();
    let mut groups: Vec<_> = overview.groups.iter().flat_map(unpack).collect();
    show_as_damaged(&mut groups, &affected);
    overview.groups = Some(pack(&groups));
}

/// Returns each group's health, from the reports of its replicas on running nodes. `Health` is ordered from good to bad.
///
/// - The group has the worst health among the replicas that know a leader.
/// - If no replica knows a leader, the group has the health `NoLeader`.
/// - An otherwise healthy group is degraded if one of its replicas knows no leader, because that replica is cut off.
fn merge_group_health(reports: &BTreeMap<u32, Report>, nodes: &[Node]) -> Vec<(u32, Health)> {
    let mut replicas = Vec::new();
    for node in nodes {
        let reported = reports
            .get(&node.node_id)
            .and_then(|report| report.groups.as_ref())
            .into_iter()
            .flat_map(unpack);
        let is_down = diagnosis::is_down(node);
        // A node that is down still contributes its group ids, but not their outdated health.
        replicas.extend(reported.map(|(id, health)| (id, (!is_down).then_some(health))));
    }
    replicas.sort_by_key(|(id, _)| *id); // each node's list is already sorted, so this only merges the lists
    let merged = replicas
        .chunk_by(|(id, _), (next_id, _)| id == next_id)
        .map(|replicas| {
            let mut reported = replicas.iter().filter_map(|(_, health)| *health);
            let knowing_leader = reported
                .clone()
                .filter(|health| *health != Health::NoLeader);
            let health = match knowing_leader.max() {
                Some(Health::Healthy) if reported.any(|health| health == Health::NoLeader) => {
                    Health::Degraded
                }
                worst => worst.unwrap_or(Health::NoLeader),
            };
            let (id, _) = replicas[0];
            (id, health)
        });
    merged.collect()
}

/// Merges the nodes' activity. Rates are added, and each latency is the highest of any node.
fn merge_activity<'a>(nodes: impl Iterator<Item = &'a Activity>) -> Activity {
    let (mut merged, mut loads) = (Activity::default(), BTreeMap::<u32, GroupLoad>::new());
    for node in nodes {
        let cluster_series = merged.series.get_or_insert_default();
        if let Some(node_series) = &node.series {
            for (cluster_samples, node_samples) in [
                (&mut cluster_series.puts, &node_series.puts),
                (&mut cluster_series.gets, &node_series.gets),
                (&mut cluster_series.entries, &node_series.entries),
                (&mut cluster_series.syncs, &node_series.syncs),
                (
                    &mut cluster_series.durable_entries,
                    &node_series.durable_entries,
                ),
            ] {
                combine(cluster_samples, node_samples, std::ops::Add::add);
            }
            combine(&mut cluster_series.p50, &node_series.p50, f32::max);
            combine(&mut cluster_series.p99, &node_series.p99, f32::max);
        }
        // A group's load (`units`) is the sum of its request units per second on all nodes.
        for load in node.busiest.iter().take(MAX_BUSIEST) {
            let sum = loads.entry(load.group_id).or_insert_with(|| GroupLoad {
                units: 0.0,
                ..load.clone()
            });
            sum.units += load.units;
            sum.is_throttled |= load.is_throttled;
        }
        merged
            .events
            .extend(node.events.iter().take(MAX_EVENTS).cloned());
        merged.slow.extend(node.slow.iter().take(MAX_SLOW).cloned());
    }
    merged.busiest = loads.into_values().collect();
    merged.busiest.sort_by(|a, b| b.units.total_cmp(&a.units));
    merged.busiest.truncate(MAX_BUSIEST);
    merged.events.sort_by(|a, b| b.time.cmp(&a.time));
    merged.events.truncate(MAX_EVENTS);
    merged.slow.sort_by_key(|slow| Reverse(slow.begin_micros));
    merged.slow.truncate(MAX_SLOW);
    merged
}

/// Merges one node's samples into the cluster's samples, position by position. Both lists start with the newest sample.
fn combine(
    cluster_samples: &mut Vec<f32>,
    node_samples: &[f32],
    merge_sample: fn(f32, f32) -> f32,
) {
    let length = cluster_samples.len().max(node_samples.len()).min(SAMPLES);
    cluster_samples.resize(length, 0.0);
    for (merged, sample) in cluster_samples.iter_mut().zip(node_samples) {
        *merged = merge_sample(*merged, *sample);
    }
}

#[cfg(test)]
mod tests {
    use multiraft_proto::console::Series;

    use super::Health::{Degraded, Healthy, Lagging, NoLeader};
    use super::*;

    #[test]
    fn a_group_has_the_health_of_its_worst_replica_that_knows_a_leader() {
        // `silence` is the reason why a node does not respond. It is empty if the node responds.
        let report = |node_id, silence: &str, groups: &[_]| {
            let node = Some(Node {
                node_id,
                silence: silence.to_owned(),
                ..Node::default()
            });
            (
                node_id,
                Report {
                    node,
                    groups: Some(pack(groups)),
                    ..Report::default()
                },
            )
        };
        let reports = [
            report(
                1,
                "",
                &[(1, Healthy), (2, Healthy), (3, Healthy), (7, NoLeader)],
            ),
            report(2, "", &[(1, Healthy), (2, Lagging), (3, NoLeader)]),
            report(
                3,
                "down",
                &[(1, Lagging), (7, Healthy), (u32::MAX, Healthy)],
            ),
        ];
        let merged = overview(1, &reports.into(), &BTreeMap::new(), None)
            .groups
            .unwrap_or_default();
        assert_eq!(merged.runs, [1, 3, 7, 1, u32::MAX, 1]);
        let want = [
            (1, Healthy),
            (2, Lagging),
            (3, Degraded),
            (7, NoLeader),
            (u32::MAX, NoLeader),
        ];
        assert_eq!(unpack(&merged).collect::<Vec<_>>(), want);
    }

    #[test]
    fn a_full_disk_is_listed_before_the_warnings_that_it_causes() {
        let report = Report {
            node: Some(Node {
                node_id: 1,
                condition: multiraft_proto::admin::NodeCondition::DiskFull.into(),
                ..Node::default()
            }),
            groups: Some(pack(&[(7, Health::Quota)])),
            ..Report::default()
        };
        let merged = overview(1, &[(1, report)].into(), &BTreeMap::new(), None);
        assert_eq!(merged.problems[0].title, "Node 1 has a full disk");
    }

    #[test]
    fn the_rates_of_entries_are_summed_over_the_nodes() {
        let nodes = [vec![8.0], vec![4.0]].map(|durable_entries| Activity {
            series: Some(Series {
                entries: vec![5.0],
                durable_entries,
                ..Series::default()
            }),
            ..Activity::default()
        });
        let sum = merge_activity(nodes.iter()).series.unwrap_or_default();
        assert_eq!((sum.entries, sum.durable_entries), (vec![10.0], vec![12.0]));
    }
}
