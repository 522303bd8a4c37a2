//! Diagnoses conflicts for the web console: replicas of one group with different histories, and groups that share a name.
//!
//! Two replicas have different histories if they have the same group id but their logs have diverged or have different origins.
//! This happens, for example, if the group was created twice.
//!
//! Each conflict becomes a problem with the severity `Health::Damaged`, a cause, and remedies (advice with a shell command).

use multiraft_engine::state_machine::Withdrawal;
use multiraft_proto::console::{Health, Node, Problem};

use super::{MAX_LISTED, about, endpoints, label, last_resort, list, problem, remedy};
use crate::console::identity::Conflict;

/// Inserts up to `MAX_LISTED` conflicts into `problems`, which is sorted worst first.
pub fn add_conflicts<'a>(
    problems: &mut Vec<Problem>,
    conflicts: impl Iterator<Item = &'a Conflict> + Clone,
    nodes: &[Node],
) {
    let count = conflicts.clone().count();
    let described = conflicts.take(MAX_LISTED).map(|conflict| {
        let mut problem = describe(conflict, nodes);
        if count > MAX_LISTED {
            problem.cause = format!("{} It is one of {count} such conflicts.", problem.cause);
        }
        problem
    });
    let after_worse_problems =
        problems.partition_point(|problem| problem.health() > Health::Damaged);
    problems.splice(after_worse_problems..after_worse_problems, described);
}

/// Returns the problems that a node has detected in its own data: a conflict with another history, or a rollback, in which its
/// volume was replaced by an older copy.
pub(super) fn of_node(node: &Node) -> Vec<Problem> {
    let id = node.node_id;
    let new_problem = |state: &str, cause: String, advice: &str| {
        let title = format!("Node {id} {state}");
        // `about` attributes the problem to the node. The remedy has no shell command.
        about(
            id,
            problem(Health::Damaged, title, cause, vec![remedy(advice, "")]),
        )
    };
    let mut problems = Vec::new();
    // The records are the node's copy of the directory, which is the cluster's metadata group.
    if node.has_conflicting_records {
        problems.push(new_problem(
            "is in conflict with another history of the directory",
            "Some volumes went back in time. The node keeps its own records and replicas.".to_owned(),
            "Start each node on its latest volume. Otherwise export the groups that you need from one side, and replace that side's nodes.",
        ));
    }
    // A `Withdrawal` is the reason why a replica has stopped taking part in its group. It has the texts for the cause and the remedy.
    for (count, state, reason) in [
        (
            node.conflicting_replicas,
            "is in conflict with another history",
            Withdrawal::Conflict,
        ),
        (
            node.rolled_back_replicas,
            "may have forgotten a part of its log",
            Withdrawal::InDoubt,
        ),
    ] {
        if count > 0 {
            let cause = format!("In {count} of its groups, {}.", reason.cause());
            problems.push(new_problem(state, cause, reason.remedy()));
        }
    }
    problems
}

/// Converts a conflict to a problem with its remedies.
fn describe(conflict: &Conflict, nodes: &[Node]) -> Problem {
    let group_id = conflict.groups()[0];
    let endpoint_flag = endpoints(nodes, |id| match conflict {
        Conflict::Histories { nodes, .. } => nodes.contains(&id),
        Conflict::Name { nodes, .. } => nodes.contains(&id),
    });
    let (title, cause, remedies) = match conflict {
        Conflict::Histories { name, nodes: [one, other], .. } => (
            format!("{} has members that disagree about its identity", label(group_id, name)),
            format!(
                "The replicas on nodes {one} and {other} do not have one history: the group was created twice, a wiped node was \
                 bootstrapped again, or lost nodes came back after a quorum recovery. They may give different answers, or one of \
                 them does not count as a member."
            ),
            vec![
                remedy(
                    "Compare the replicas, and decide which data to keep. Export both sides if both have taken writes.",
                    format!("multiraft group status {group_id} {endpoint_flag}"),
                ),
                last_resort(
                    "Delete each replica of the wrong side, then add its node to the group again.",
                    format!("multiraft group leave {group_id} --node NODE {endpoint_flag}"),
                ),
            ],
        ),
        Conflict::Name { name, groups, .. } => (
            format!("Groups {} have the same name, {name}", list(groups, " and ")),
            "A client that uses the name reaches one group or the other, depending on the node that it asks.".to_owned(),
            vec![remedy(
                "Rename all of them but one.",
                format!("multiraft group rename {} NEW-NAME {endpoint_flag}", groups.last().unwrap_or(&group_id)),
            )],
        ),
    };
    Problem {
        group_id,
        ..problem(Health::Damaged, title, cause, remedies)
    }
}
