//! Turns the nodes' reports into the web console's list of problems, each with its cause and the commands that fix it.
//!
//! Problems reuse the [`Health`] values of groups as severity levels. From mild to severe, these are `Degraded`, `Lagging`,
//! `Quota`, `Damaged` and `NoLeader`. An expiring certificate, for example, has the severity `Quota`.
//!
//! A node is in one of three states. Its field `silence` holds the error of the console's request, or is empty.
//!
//! | Responds to the console | Connected to a peer | Terms |
//! |---|---|---|
//! | yes | either | *up* |
//! | no | yes | *up*, and *silent* |
//! | no | no | *down*, and *silent* |
//!
//! The *directory* is the Raft group that lists all nodes and groups. Its *planner* replaces the replicas of failed nodes. Its
//! *survey* is the cluster's state as the directory's leader sees it.
//!
//! A function named `of_X` returns the problems of X. The entry point is `of_cluster`, which `merge.rs` calls for each overview.
//! The helpers that build problems, remedies and command lines come first in this file, and the submodules share them.

mod clock;
mod conflict;
mod group;
mod memory;
mod planner;
mod protocol;
mod serving;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::cluster::NodeState;
use multiraft_proto::console::{Health, Node, Problem, Remedy};
use multiraft_server_cluster::is_directory;

pub(super) use self::conflict::add_conflicts;
pub(super) use self::group::of_group;
pub(super) use self::serving::{broken_links, retired_but_running};
use super::directory::Directory;
use crate::groups::route::host_of;

/// A member that is this many entries behind counts as lagging.
pub(super) const LAG_ENTRIES: u64 = 1000;
/// The maximum number of groups that the overview lists for one kind of problem.
const MAX_LISTED: usize = 3;
/// A certificate is reported this many days before it expires.
const CERTIFICATE_DAYS: i64 = 21;
/// A disk with fewer free bytes is reported.
const LOW_DISK_BYTES: u64 = 1 << 30;

fn problem(
    health: Health,
    title: String,
    cause: impl Into<String>,
    remedies: Vec<Remedy>,
) -> Problem {
    Problem {
        health: health.into(),
        title,
        cause: cause.into(),
        remedies,
        ..Problem::default()
    }
}

/// Attributes a problem to a node.
fn about(node_id: u32, problem: Problem) -> Problem {
    Problem { node_id, ..problem }
}

/// Builds a remedy: advice for the operator, and a shell command, which may be empty.
fn remedy(text: impl Into<String>, command: impl Into<String>) -> Remedy {
    Remedy {
        text: text.into(),
        command: command.into(),
        is_last_resort: false,
    }
}

/// Builds a remedy that is marked as a last resort, because it discards data or a copy of it.
fn last_resort(text: impl Into<String>, command: String) -> Remedy {
    Remedy {
        is_last_resort: true,
        ..remedy(text, command)
    }
}

/// Whether a node neither responds to the console nor has a connection to any peer.
pub(super) fn is_down(node: &Node) -> bool {
    !node.silence.is_empty() && !node.is_connected
}

pub(super) fn is_up(id: u32, nodes: &[Node]) -> bool {
    nodes
        .iter()
        .any(|node| node.node_id == id && !is_down(node))
}

/// Returns a command line whose endpoint is the first responding node. It suits commands that any node of the cluster can serve.
fn command(subcommand: &str, nodes: &[Node]) -> String {
    let first = nodes.iter().find(|node| node.silence.is_empty());
    let endpoint_flag = endpoints(nodes, |id| first.is_some_and(|first| first.node_id == id));
    format!("multiraft {subcommand} {endpoint_flag}")
}

/// Returns the `--endpoint` flag for the nodes that are up and whose ids pass `is_wanted`.
fn endpoints(nodes: &[Node], is_wanted: impl Fn(u32) -> bool) -> String {
    let wanted = nodes
        .iter()
        .filter(|node| !is_down(node) && is_wanted(node.node_id));
    format!(
        "--endpoint {}",
        list(wanted.map(|node| &node.api_address), ",")
    )
}

fn list(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(separator)
}

/// Returns the remedy that starts a node again.
fn start(id: u32, nodes: &[Node]) -> Remedy {
    let node = nodes.iter().find(|node| node.node_id == id);
    let host = node.map_or("its machine", |node| host_of(&node.raft_address));
    remedy(
        format!(
            "Start node {id} again: run this on {host}, or check its pod. It catches up by itself. Do not start it if a recovery has declared it lost."
        ),
        "systemctl restart multiraft",
    )
}

/// Returns the title of a group's problem.
fn title(id: u32, name: &str, health: Health) -> String {
    let predicate = match health {
        Health::NoLeader => "has no leader",
        Health::Damaged => "has a damaged replica",
        Health::Quota => "is running out of its quota",
        Health::Lagging => "has a lagging member",
        Health::Degraded => "is missing a member",
        Health::Healthy => "is well",
    };
    format!("{} {predicate}", label(id, name))
}

/// Returns the problem of a group at its quota. It is as severe as a missing leader, because neither group accepts writes.
fn at_quota(group_id: u32, name: &str) -> Problem {
    let title = format!("{} has reached its quota", label(group_id, name));
    let cause = "Its clients can read and delete, but cannot write new data.";
    Problem {
        group_id,
        ..problem(Health::NoLeader, title, cause, Vec::new())
    }
}

/// Returns the problem of a group in which a client has raised an etcd alarm.
fn with_alarm(group_id: u32, name: &str) -> Problem {
    let title = format!("{} has an alarm", label(group_id, name));
    let cause = "One of its clients has raised the alarm, which stops all puts.";
    let disarm = remedy(
        "End the alarm as a client of that group.",
        "etcdctl alarm disarm",
    );
    Problem {
        group_id,
        ..problem(Health::NoLeader, title, cause, vec![disarm])
    }
}

/// Returns the words that name a group at the start of a sentence.
fn label(id: u32, name: &str) -> String {
    if is_directory(id) {
        "The directory".to_owned()
    } else if name.is_empty() {
        format!("Group {id}")
    } else {
        format!("Group {name} (id {id})")
    }
}

/// Warns that this node may be on the minority side of a partition, if it reaches at most half of the nodes.
/// From that side, the other nodes appear to be down.
///
/// No warning is given if this node reaches the directory's leader.
fn partition(nodes: &[Node], directory: Option<&Directory>) -> Option<Problem> {
    // Leader id 0 means that no leader is known.
    if directory.is_some_and(|directory| directory.survey.leader != 0) {
        return None;
    }
    let (node_count, up) = (
        nodes.len(),
        nodes.iter().filter(|node| !is_down(node)).count(),
    );
    let cause = format!(
        "It reaches {up} of {node_count} nodes, itself included. The others may be serving without it: open the console of one of them before you change anything."
    );
    (2 * up <= node_count).then(|| {
        problem(
            Health::NoLeader,
            "This node may be the one that is cut off".to_owned(),
            cause,
            Vec::new(),
        )
    })
}

/// Returns the cluster's problems, the worst first.
///
/// A node that is down is reported once, and not for each group that it degrades.
///
/// `groups` has each group's id and health. `names_at_quota` maps the ids of the groups at their quota to their names.
/// `alarmed` has the ids of the groups with an etcd alarm. `name_of` looks up a group's name by its id.
pub(super) fn of_cluster(
    nodes: &[Node],
    groups: &[(u32, Health)],
    names_at_quota: &BTreeMap<u32, String>,
    alarmed: &BTreeSet<u32>,
    name_of: impl Fn(u32) -> Option<String>,
    directory: Option<&Directory>,
) -> Vec<Problem> {
    let mut problems: Vec<_> = nodes
        .iter()
        .filter(|node| node.other_protocol.is_none())
        .filter_map(|node| Some(about(node.node_id, of_node(node, nodes, directory)?)))
        .collect();
    let responding = nodes.iter().filter(|node| node.silence.is_empty());
    problems.extend(responding.clone().filter_map(of_certificates));
    problems.extend(responding.clone().flat_map(conflict::of_node));
    problems.extend(responding.clone().filter_map(clock::of_node));
    problems.extend(responding.clone().filter_map(memory::of_node));
    problems.extend(responding.flat_map(|node| serving::of_node(node, nodes)));
    // The health `Quota` covers groups near their quota and groups at it. The loop below skips the latter, which are listed after it.
    // `names_at_quota` may be out of date, so a group counts as at its quota only if its current health agrees.
    let is_at_quota =
        |(id, health): &&(u32, Health)| *health == Health::Quota && names_at_quota.contains_key(id);
    for (health, effect) in [
        (Health::NoLeader, "Its clients cannot write."),
        (Health::Damaged, "One copy of its data cannot be used."),
        (Health::Quota, "At its quota it takes no new data."),
        (
            Health::Lagging,
            "It serves, but that member cannot stand in for another.",
        ),
        (
            Health::Degraded,
            "It serves, with fewer copies than it should have.",
        ),
    ] {
        // A node that is down explains the degraded groups, and is already listed.
        if health == Health::Degraded && nodes.iter().any(is_down) {
            continue;
        }
        let group_ids = groups
            .iter()
            .filter(|(_, group_health)| *group_health == health)
            .filter(|group| !is_at_quota(group))
            .map(|(id, _)| *id);
        let count = group_ids.clone().count();
        let cause = if count > MAX_LISTED {
            format!("{effect} It is one of {count} such groups.")
        } else {
            effect.to_owned()
        };
        // Nodes also report `Quota` for a group that lacks disk space. If any disk is low, the title names both causes.
        // A node's `log` describes its write-ahead log, and the disk that holds it.
        let mut disks = nodes.iter().filter_map(|node| node.log);
        let may_be_low_disk = health == Health::Quota && disks.any(|log| is_disk_low(&log));
        let title_of = |id| {
            let name = name_of(id).unwrap_or_default();
            if may_be_low_disk {
                return label(id, &name) + " is near its quota, or has no disk space";
            }
            title(id, &name, health)
        };
        problems.extend(group_ids.take(MAX_LISTED).map(|group_id| Problem {
            group_id,
            ..problem(health, title_of(group_id), &cause, Vec::new())
        }));
    }
    if let Some(directory) = directory {
        // The directory's leader sees further problems, such as replica moves that are blocked.
        problems.extend(planner::of_survey(directory, nodes));
    }
    problems.extend(serving::without_progress(nodes));
    // Failing calls are listed only if no severe problem explains them.
    if problems
        .iter()
        .all(|problem| problem.health() < Health::Damaged)
    {
        problems.extend(serving::failing(nodes, &name_of));
    }
    let listed = groups.iter().filter(is_at_quota).take(MAX_LISTED);
    problems.extend(listed.map(|(id, _)| at_quota(*id, &names_at_quota[id])));
    let listed = groups
        .iter()
        .filter(|(id, _)| alarmed.contains(id))
        .take(MAX_LISTED);
    problems.extend(listed.map(|(id, _)| with_alarm(*id, &name_of(*id).unwrap_or_default())));
    // Within one severity, a node's full disk is listed first, and thus before the warnings that it causes in its groups.
    let nodes_with_full_disk = nodes
        .iter()
        .filter(|node| node.condition() == NodeCondition::DiskFull);
    let nodes_with_full_disk: BTreeSet<_> = nodes_with_full_disk.map(|node| node.node_id).collect();
    problems.sort_by_key(|problem| {
        (
            Reverse(problem.health),
            !nodes_with_full_disk.contains(&problem.node_id),
            problem.node_id,
        )
    });
    // Another protocol version explains the problems above, and why this node is cut off. It therefore comes first.
    let mut causes: Vec<_> = nodes.iter().filter_map(protocol::of_node).collect();
    if causes.is_empty() {
        causes.extend(partition(nodes, directory));
    }
    causes.into_iter().chain(problems).collect()
}

/// Returns the problem of a node that does not respond to the console. `state` is the node's entry in the directory's survey.
fn of_silent_node(node: &Node, nodes: &[Node], state: Option<&NodeState>) -> Problem {
    let Node {
        node_id: id,
        silence,
        raft_address,
        ..
    } = node;
    if node.is_connected {
        let cause = format!("Its peers still reach it. The console was told: {silence}.");
        return problem(
            Health::Degraded,
            format!("Node {id} does not answer the console"),
            cause,
            Vec::new(),
        );
    }
    // If the directory knows the node, `outlook` describes what the planner will do about the failure.
    if let Some((health, outlook)) = state.map(planner::outlook) {
        return problem(
            health,
            format!("Node {id} is down"),
            format!("{outlook} It does not answer at {raft_address}: {silence}."),
            vec![start(*id, nodes), planner::retirement(*id, nodes)],
        );
    }
    let mut cause = format!(
        "Its groups are missing a member. It does not answer at {raft_address}: {silence}."
    );
    // The version comes from the node's own report, so it is empty if the console has no such report.
    if node.version.is_empty() {
        cause += " Groups without a replica on a running node are not shown.";
    }
    let command = format!(
        "multiraft node decommission {id} {}",
        endpoints(nodes, |_| true)
    );
    let remedies = vec![
        start(*id, nodes),
        last_resort(
            "Only if it is lost for good: take it out of all its groups.",
            command,
        ),
    ];
    problem(
        Health::NoLeader,
        format!("Node {id} is down"),
        cause,
        remedies,
    )
}

/// Returns the most severe problem of a node, if it has one. Its certificates and its groups are not considered.
fn of_node(node: &Node, nodes: &[Node], directory: Option<&Directory>) -> Option<Problem> {
    let id = node.node_id;
    let state = directory.and_then(|directory| directory.state(id));
    if !node.silence.is_empty() {
        // A machine that has lost its disk returns under a new node id, and its old id stays silent. `healing_seat` returns the
        // problem for such an old id, whose replicas are being replaced.
        let lost_disk = directory.and_then(|directory| planner::healing_seat(id, directory, nodes));
        return lost_disk.or_else(|| Some(of_silent_node(node, nodes, state)));
    }
    let node_problem = |health, predicate: &str, cause: &str, remedies| {
        Some(problem(
            health,
            format!("Node {id} {predicate}"),
            cause,
            remedies,
        ))
    };
    let free_space = || {
        vec![remedy(
            "Enlarge the disk, or delete other files on it. Never delete files in the data directory.",
            "",
        )]
    };
    let check_disk = || {
        vec![remedy(
            "Look for errors of the disk in the node's log. Restart the node if it stays so after the repair.",
            "journalctl -u multiraft -n 50",
        )]
    };
    let free_bytes_if_low = node.log.filter(is_disk_low).map(|log| log.free_bytes);
    match (node.condition(), free_bytes_if_low) {
        (NodeCondition::Failed, _) => node_problem(
            Health::Damaged,
            "has failed",
            "Its log or its store has failed. It serves nothing until it restarts. `serve` does so once the disk works.",
            check_disk(),
        ),
        (NodeCondition::Stuck, _) => node_problem(
            Health::Damaged,
            "is stuck",
            "Its disk hangs, fails or is too slow. It hands over its groups until the disk works again.",
            check_disk(),
        ),
        (NodeCondition::DiskFull, _) => node_problem(
            Health::Quota,
            "has a full disk",
            "It stores no writes, and goes on by itself when there is room.",
            free_space(),
        ),
        (NodeCondition::Serving, Some(free)) => node_problem(
            Health::Quota,
            "is running out of disk",
            &format!("{} are free.", ByteSize(free)),
            free_space(),
        ),
        // The remaining possible problem is that the node's reports do not reach the directory's leader.
        (NodeCondition::Serving, None) => planner::unheard(id, state?),
    }
}

/// Returns the problem of a node with a certificate that has expired, or expires soon.
fn of_certificates(node: &Node) -> Option<Problem> {
    let id = node.node_id;
    let cause = match node.certificate_days? {
        ..0 => "A certificate has expired.".to_owned(),
        days @ 0..CERTIFICATE_DAYS => format!("Days until a certificate expires: {days}."),
        _ => return None,
    };
    let renew = remedy(
        "Move the old files away, make new ones, and copy them to the node. It needs no restart.",
        format!("multiraft certs node --node {id} --host HOST"),
    );
    let title = format!("Node {id} needs new certificates");
    Some(about(id, problem(Health::Quota, title, cause, vec![renew])))
}

/// Whether the disk is short of space. At least half must be used, so that a small volume is not always reported.
///
/// A capacity of 0 means that the volume's size is unknown. A disk that reports 0 free bytes does not count as low.
fn is_disk_low(log: &multiraft_proto::admin::LogStatus) -> bool {
    let is_half_used = log.capacity_bytes == 0 || log.free_bytes < log.capacity_bytes / 2;
    is_half_used && (1..LOW_DISK_BYTES).contains(&log.free_bytes)
}

#[cfg(test)]
mod tests {
    use multiraft_proto::admin::LogStatus;

    use super::*;

    #[test]
    fn a_problem_of_the_disk_and_an_expiring_certificate_are_both_listed() {
        for (condition, disk_title) in [
            (NodeCondition::Serving, "Node 1 is running out of disk"),
            (NodeCondition::DiskFull, "Node 1 has a full disk"),
            (NodeCondition::Stuck, "Node 1 is stuck"),
            (NodeCondition::Failed, "Node 1 has failed"),
        ] {
            let nodes = [Node {
                node_id: 1,
                condition: condition.into(),
                certificate_days: Some(CERTIFICATE_DAYS - 1),
                log: Some(LogStatus {
                    free_bytes: LOW_DISK_BYTES - 1,
                    ..LogStatus::default()
                }),
                ..Node::default()
            }];
            let (at_quota, alarmed) = (BTreeMap::new(), BTreeSet::new());
            let problems = of_cluster(&nodes, &[], &at_quota, &alarmed, |_| None, None);
            let titles: Vec<_> = problems.iter().map(|problem| &problem.title).collect();
            assert_eq!(titles, [disk_title, "Node 1 needs new certificates"]);
        }
    }
}
