//! Diagnoses a node that runs and has a healthy disk, but does not serve properly.
//!
//! Each function turns the nodes' reports into problems for the console. A problem has a title, a cause and remedies. A remedy is
//! a piece of advice with a shell command, which may be empty. `about` attributes a problem to a node.
//!
//! A node's `silence` is the reason why it does not respond, and is empty if it does. A problem's [`Health`] value only gives its
//! severity. This module uses `Degraded` (low), `Quota` (medium, and unrelated to quotas here) and `Damaged` (high).

use std::collections::BTreeMap;

use multiraft_proto::console::{Health, Node, Problem, Report};
use multiraft_server_client::text::groups;
use multiraft_server_cluster::list;

use super::{MAX_LISTED, about, command, label, problem, remedy};

const CHECK_NETWORK: &str =
    "Check the network between the nodes, their certificates, and their logs.";

/// Returns the problems that a node reports with its certificates, its replicas and its backup.
pub(super) fn of_node(node: &Node, nodes: &[Node]) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |health, state: &str, cause: &str, remedy| {
        problems.push(about(
            node.node_id,
            problem(
                health,
                format!("Node {} {state}", node.node_id),
                cause,
                vec![remedy],
            ),
        ));
    };
    if !node.refused_files.is_empty() {
        let files = node.refused_files.join(", ");
        add(
            Health::Quota,
            "refuses a certificate file",
            &format!(
                "It cannot use the file of {files}. It serves with the earlier contents, and may not start again."
            ),
            remedy(
                "Replace the file. The node's log has the reason.",
                "journalctl -u multiraft -n 50",
            ),
        );
    }
    if node.missing_replicas > 0 {
        add(
            Health::Damaged,
            &format!(
                "lacks its replica of {}",
                groups(node.missing_replicas as usize)
            ),
            "Those groups lack a voter until it is replaced, so stop no other node. Its data directory may be an old copy.",
            remedy(
                "The plan shows the replacement of the replicas, or what blocks it. A pinned group needs `group manage`. \
                 A paused planner needs `cluster resume`.",
                command("cluster plan", nodes),
            ),
        );
    }
    // A replaying replica has known a leader for a while, but has not caught up with it.
    if node.replaying_replicas > 0 {
        add(
            Health::Degraded,
            &format!(
                "is catching up in {}",
                groups(node.replaying_replicas as usize)
            ),
            "It forwards their calls meanwhile.",
            remedy("Wait, and stop no other node.", ""),
        );
    }
    match &node.backup {
        Some(backup) if backup.is_late => {
            let cause = match &*backup.error {
                "" => "The bucket is slow, or another node uses a different one".to_owned(),
                error => format!("The cause: {error}"),
            };
            add(
                Health::Degraded,
                "is late with its backup",
                &format!(
                    "The writes of the last {} s cannot all be restored. {cause}.",
                    backup.lag_millis / 1000
                ),
                remedy(
                    "Check the bucket, and the node's URL, key file and credentials. The backup catches up by itself.",
                    command("backup now", nodes),
                ),
            );
        }
        // The backup's upkeep is its background work, such as uploading full copies and deleting objects.
        Some(backup) if !backup.upkeep_error.is_empty() => add(
            Health::Degraded,
            "cannot maintain its backup",
            &format!(
                "The bucket grows, and restores get slower. The failure is in {}.",
                backup.upkeep_error
            ),
            remedy(
                "Check the bucket, and the node's permissions in it. The node tries again by itself.",
                "",
            ),
        ),
        // This node has no backup bucket, although other nodes have one.
        None if nodes.iter().any(|other| other.backup.is_some()) => add(
            Health::Degraded,
            "has no bucket",
            "The groups that it leads are not backed up.",
            remedy(
                "Restart it with the --backup-url and --backup-key-file of the other nodes.",
                "",
            ),
        ),
        Some(_) | None => {}
    }
    problems
}

/// Returns a problem for each group whose calls keep failing at a node. `name` looks up a group's name by its id.
pub(super) fn failing(nodes: &[Node], name: impl Fn(u32) -> Option<String>) -> Vec<Problem> {
    let responding = nodes.iter().filter(|node| node.silence.is_empty());
    let failures =
        responding.flat_map(|node| node.failing.iter().map(|group| (node.node_id, group)));
    let problems = failures.take(MAX_LISTED).map(|(node, group)| {
        let title = format!(
            "{} keeps failing at node {node}",
            label(group.group_id, &name(group.group_id).unwrap_or_default())
        );
        let cause = format!(
            "Its calls time out. Node {} was to serve the last one.",
            group.member_id
        );
        about(
            node,
            problem(
                Health::Degraded,
                title,
                cause,
                vec![remedy(CHECK_NETWORK, "")],
            ),
        )
    });
    problems.collect()
}

/// Returns a problem for each node that is connected to its peers, but makes no progress in its groups.
pub(super) fn without_progress(nodes: &[Node]) -> Vec<Problem> {
    // `reporters` returns the responding nodes whose report names `peer`. `reported_peers` selects the list to search.
    let reporters = |peer: u32, reported_peers: fn(&Node) -> &[u32]| -> Vec<u32> {
        let responding = nodes.iter().filter(|node| node.silence.is_empty());
        responding
            .filter(|node| reported_peers(node).contains(&peer))
            .map(|node| node.node_id)
            .collect()
    };
    let problem_of = |id: u32| {
        // A lossy peer responds only to small messages. A stalled peer has a voter that makes no progress, as its leader sees it.
        let reporting_loss = reporters(id, |node| &node.lossy_peers);
        let reporting_stall = reporters(id, |node| &node.stalled_peers);
        let (title, cause, advice) = if !reporting_loss.is_empty() {
            (
                format!("Node {id} loses large messages"),
                format!(
                    "Only small ones pass between it and the nodes {}.",
                    list(&reporting_loss)
                ),
                "Check the MTU of the network between the nodes, and stop no other node.",
            )
        } else if !reporting_stall.is_empty() {
            (
                format!("Node {id} has voters that make no progress"),
                format!(
                    "The logs of the nodes {} name the groups.",
                    list(&reporting_stall)
                ),
                "Check the node's log, and stop no other node.",
            )
        } else {
            return None;
        };
        Some(about(
            id,
            problem(Health::Degraded, title, cause, vec![remedy(advice, "")]),
        ))
    };
    nodes
        .iter()
        .filter_map(|node| problem_of(node.node_id))
        .take(MAX_LISTED)
        .collect()
}

/// Returns a problem for each pair of running nodes that have no connection.
pub fn broken_links(reports: &BTreeMap<u32, Report>) -> Vec<Problem> {
    let peers = |node| {
        reports
            .get(&node)
            .into_iter()
            .flat_map(|report| &report.peers)
    };
    let unconnected_peers = |node| {
        peers(node)
            .filter(|peer| !peer.connected)
            .map(|peer| peer.node_id)
    };
    let pairs = reports
        .keys()
        .flat_map(|&node| unconnected_peers(node).map(move |peer| (node, peer)));
    // A pair counts only if both nodes report the missing connection. `node < peer` lists each pair once.
    let mutual = pairs
        .filter(|&(node, peer)| node < peer && unconnected_peers(peer).any(|other| other == node));
    let problems = mutual.take(MAX_LISTED).map(|(node, peer)| {
        let title = format!("Node {node} has no connection with node {peer}");
        about(
            node,
            problem(
                Health::Degraded,
                title,
                "Both nodes run.",
                vec![remedy(CHECK_NETWORK, "")],
            ),
        )
    });
    problems.collect()
}

/// Returns the problem of a node that was removed from the cluster ("retired"), but still runs.
pub fn retired_but_running(id: u32, address: &str, replicas: u32) -> Problem {
    let cause = format!(
        "It answers at {address}, with replicas of {}. A client that reaches it may get old data.",
        groups(replicas as usize)
    );
    let stop = remedy(
        format!(
            "Wait until `multiraft node decommission {id}` succeeds. Then stop it for good, and delete its data directory."
        ),
        "systemctl disable --now multiraft",
    );
    about(
        id,
        problem(
            Health::Degraded,
            format!("Node {id} is retired, but still runs"),
            cause,
            vec![stop],
        ),
    )
}

#[cfg(test)]
mod tests {
    use multiraft_proto::admin::PeerStatus;
    use multiraft_proto::console::{BackupStatus, FailingGroup};

    use super::*;
    use crate::console::merge::{overview, pack};

    /// Returns the titles of the problems in a cluster of two nodes. Node 1 reports `first`, and node 2 reports no problem.
    fn titles(first: Node, connected: bool) -> Vec<String> {
        let health = if connected {
            Health::Healthy
        } else {
            Health::Degraded
        };
        let report = |node_id, node| Report {
            node: Some(Node { node_id, ..node }),
            peers: vec![PeerStatus {
                node_id: 3 - node_id,
                connected,
                ..PeerStatus::default()
            }],
            groups: Some(pack(&[(7, health)])),
            ..Report::default()
        };
        let reports = [(1, report(1, first)), (2, report(2, Node::default()))];
        let problems = overview(1, &reports.into(), &BTreeMap::new(), None).problems;
        problems.into_iter().map(|problem| problem.title).collect()
    }

    #[test]
    fn a_late_backup_and_a_node_without_a_bucket_are_problems() {
        let backup = Some(BackupStatus {
            is_late: true,
            ..BackupStatus::default()
        });
        let want = ["Node 1 is late with its backup", "Node 2 has no bucket"];
        assert_eq!(
            titles(
                Node {
                    backup,
                    ..Node::default()
                },
                true
            ),
            want
        );
    }

    #[test]
    fn each_reported_fault_becomes_a_problem_that_names_its_node() {
        assert_eq!(titles(Node::default(), true), [""; 0]);
        assert_eq!(
            titles(Node::default(), false)[1],
            "Node 1 has no connection with node 2"
        );
        let mut leader = Node {
            stalled_peers: vec![2],
            ..Node::default()
        };
        assert_eq!(
            titles(leader.clone(), true),
            ["Node 2 has voters that make no progress"]
        );
        leader.lossy_peers = vec![2];
        assert_eq!(titles(leader, true), ["Node 2 loses large messages"]);
        let mut node = Node {
            failing: vec![FailingGroup {
                group_id: 7,
                member_id: 2,
            }],
            ..Node::default()
        };
        assert_eq!(
            titles(node.clone(), true),
            ["Group 7 keeps failing at node 1"]
        );
        node.refused_files = vec!["--cert-file".to_owned()];
        (node.missing_replicas, node.replaying_replicas) = (2, 3);
        let want = [
            "Node 1 lacks its replica of 2 groups",
            "Node 1 refuses a certificate file",
            "Node 1 is catching up in 3 groups",
        ];
        assert_eq!(titles(node, true), want);
    }
}
