//! Diagnoses, for the web console, the problems of the directory, of its planner, and of the nodes that the directory lists.
//!
//! The directory is the Raft group that lists all nodes and groups. Its leader runs the planner, which moves replicas between
//! nodes. Each [`Problem`] has a title, a cause, remedies, and a [`Health`] value that serves only as its severity. For example,
//! `Health::NoLeader` is also used for severe problems that have nothing to do with a leader.
//!
//! A *survey* is the cluster's state as the directory's leader sees it, and `catalog` is this node's copy of the directory's records.
//! A *retired* node has left the cluster for good. A node counts as *dead* once it has not reported for a configured time.
//! To *heal* a group is to replace its replica on a failed node.

use std::collections::BTreeMap;

use multiraft_proto::cluster::r#move::Reason;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health as Liveness;
use multiraft_proto::cluster::{Blocked, GroupRecord, NodeRecord, NodeState, SurveyResponse};
use multiraft_proto::console::{Health, Node, Problem, Remedy};
use multiraft_server_client::text::groups as count_of_groups;
use multiraft_server_cluster::internal::seats::is_same_machine;
use multiraft_server_cluster::is_live;

use super::{MAX_LISTED, command, is_up, label, last_resort, list, problem, remedy, start};
use crate::console::directory::Directory;

/// Returns the problems that the directory's survey and records show.
pub(super) fn of_survey(directory: &Directory, nodes: &[Node]) -> Vec<Problem> {
    let survey = &directory.survey;
    let mut problems = Vec::new();
    // Leader id 0 means that no leader is known.
    if survey.leader == 0 {
        problems.push(without_leader(directory, nodes));
    }
    // `guarded_cells` lists the sets of nodes in which a mass failure has stopped the planner.
    if !survey.guarded_cells.is_empty() {
        problems.push(mass_failure(nodes));
    }
    if survey.cluster.is_some_and(|cluster| cluster.is_paused) {
        problems.push(problem(
            Health::Degraded,
            "The planner is paused".to_owned(),
            "It starts no move, so a dead node is not replaced.",
            vec![remedy("Resume it.", command("cluster resume", nodes))],
        ));
    }
    problems.extend(blocked(survey, nodes));
    // A *live* group is one that has not been deleted.
    let live = directory.catalog.groups().filter(|group| is_live(group));
    // `voters` is the group's number of voters, and `former_voters` is that number before a command lowered it.
    // `former_voters` is reset to 0 when the operator undoes or accepts the change.
    let with_fewer_voters = live.filter(|group| group.voters < group.former_voters);
    problems.extend(
        with_fewer_voters
            .take(MAX_LISTED)
            .map(|group| fewer_voters_problem(group, nodes)),
    );
    problems.extend(survey.conflicts.iter().take(MAX_LISTED).map(|conflict| {
        problem(
            Health::Damaged,
            "Several groups have one name or port".to_owned(),
            format!("Such a group is served on its own nodes only. The directory reports that {conflict}."),
            vec![remedy("List the groups with their nodes.", command("group list", nodes))],
        )
    }));
    problems
}

/// Returns the problem of a directory without a leader.
pub(super) fn without_leader(directory: &Directory, nodes: &[Node]) -> Problem {
    // The directory is a group too, so it has a record that lists its voters.
    let voters = directory
        .catalog
        .directory()
        .map_or(&[][..], |record| &record.nodes);
    let down: Vec<_> = voters
        .iter()
        .copied()
        .filter(|&voter| !is_up(voter, nodes))
        .collect();
    let startable = down
        .iter()
        .copied()
        .filter(|&voter| !directory.catalog.is_retired(voter));
    let mut remedies: Vec<_> = startable.map(|voter| start(voter, nodes)).collect();
    let mut cause = "Tenants are served, but nothing is created, moved or healed.".to_owned();
    // With half of the voters or more down, no quorum is left to elect a leader.
    if 2 * down.len() >= voters.len().max(1) {
        cause = format!(
            "{cause} Of its voters {}, these are down: {}.",
            list(voters, ", "),
            list(&down, ", ")
        );
        let lost = nodes
            .iter()
            .map(|node| node.node_id)
            .filter(|node| !is_up(*node, nodes));
        remedies.push(last_resort(
            "Only if the nodes that are down are lost for good: retire them, and found the directory anew from the newest copy of its records.",
            command(&format!("cluster recover --lost {}", list(lost, ",")), nodes),
        ));
    } else {
        remedies.push(remedy(
            "An election takes a few seconds. If it takes longer, check that the nodes reach each other.",
            command("node status", nodes),
        ));
    }
    problem(
        Health::NoLeader,
        "The directory has no leader".to_owned(),
        cause,
        remedies,
    )
}

/// Returns the problem of a planner that has stopped, because too many nodes that share groups are down at once.
fn mass_failure(nodes: &[Node]) -> Problem {
    problem(
        Health::NoLeader,
        "A mass failure has stopped the planner".to_owned(),
        "Many nodes are silent at once. A partition or a lost zone is the likely cause, and healing would fill the other nodes. \
         The planner continues when the silent nodes return.",
        vec![remedy(
            "If the silent nodes have failed for good, confirm that. Their replicas are then replaced.",
            command("cluster confirm", nodes),
        )],
    )
}

/// Returns one problem for each obstacle that blocks replica moves. Moves that heal a group are counted separately.
fn blocked(survey: &SurveyResponse, nodes: &[Node]) -> Vec<Problem> {
    // The key is whether the move heals, and the text of its obstacle.
    let mut by_obstacle = BTreeMap::<_, Vec<&Blocked>>::new();
    for group in &survey.blocked {
        let is_healing = group
            .r#move
            .is_some_and(|step| step.reason() == Reason::Heal);
        by_obstacle
            .entry((is_healing, &group.obstacle))
            .or_default()
            .push(group);
    }
    let is_list_truncated = survey.blocked_count as usize > survey.blocked.len();
    let describe = |((is_healing, obstacle), blocked_groups): (_, Vec<&Blocked>)| {
        let (health, action) = if is_healing {
            (Health::Lagging, "be healed")
        } else {
            (Health::Degraded, "move")
        };
        let subject = match blocked_groups[..] {
            [only] => label(only.group_id, &only.name),
            _ if is_list_truncated => format!("At least {}", count_of_groups(blocked_groups.len())),
            _ => count_of_groups(blocked_groups.len()),
        };
        problem(
            health,
            format!("{subject} cannot {action}"),
            format!("The planner reports: {obstacle}."),
            vec![remedy(
                "List the blocked groups.",
                command("cluster plan", nodes),
            )],
        )
    };
    by_obstacle.into_iter().map(describe).collect()
}

/// Returns the remedy for a node that is permanently lost.
pub(super) fn retirement(id: u32, nodes: &[Node]) -> Remedy {
    last_resort(
        format!(
            "Only if node {id} is lost for good: retire it. Its replicas are replaced at once, and its id cannot be used again."
        ),
        command(&format!("node retire {id}"), nodes),
    )
}

/// Returns a problem if node `id` is down because its machine has lost its disk, and that machine now runs under a newer node id.
///
/// A machine has a fixed number, its "seat", under which each new disk gets a new node id. The seat is "healing" until the replicas
/// of the old id have been replaced.
pub(super) fn healing_seat(id: u32, directory: &Directory, nodes: &[Node]) -> Option<Problem> {
    let former = directory.catalog.node(id)?;
    let mut newer_nodes = directory.catalog.nodes().filter(|node| node.node_id > id);
    let successor =
        newer_nodes.find(|node| is_same_machine(former, node) && is_up(node.node_id, nodes))?;
    let title = format!(
        "Node {id} lost its disk, and heals as {}",
        successor.node_id
    );
    let cause = "Its replicas are replaced once it counts as dead. It is retired then.";
    let remedies = vec![retirement(id, nodes)];
    Some(problem(Health::Degraded, title, cause, remedies))
}

/// Returns the problem of a group that has fewer voters than before, because an operator's command has lowered their number.
fn fewer_voters_problem(group: &GroupRecord, nodes: &[Node]) -> Problem {
    let (id, current, former) = (group.group_id, group.voters, group.former_voters);
    let title = format!("{} has fewer copies", label(id, &group.name));
    let cause = format!("A command has lowered its voters from {former} to {current}.");
    let restore = command(&format!("group manage {id}"), nodes);
    // The operator chooses the members of a pinned group, and the planner those of any other group.
    let accept = if group.is_pinned {
        command(&format!("group pin {id}"), nodes)
    } else {
        command(&format!("group set {id} --voters {current}"), nodes)
    };
    let remedies = vec![remedy("Undo it.", restore), remedy("Or accept it.", accept)];
    problem(Health::Degraded, title, cause, remedies)
}

/// Returns the severity of a node's outage, and a text that says what the planner will do about it.
pub(super) fn outlook(state: &NodeState) -> (Health, &'static str) {
    // A node's `wish` is the state that the operator has requested for it.
    let requested_state = state.record.as_ref().map(NodeRecord::wish);
    match (state.replicas, requested_state, state.health()) {
        (0, ..) => (Health::Degraded, "It has no replicas left."),
        (_, Some(Wish::Maintenance), _) => (
            Health::Degraded,
            "It is in maintenance, and keeps its replicas until that ends.",
        ),
        (.., Liveness::Dead) => (
            Health::NoLeader,
            "It counts as dead, so its replicas are due to be replaced.",
        ),
        (.., Liveness::Up | Liveness::Silent | Liveness::Unknown) => (
            Health::NoLeader,
            "Its groups are missing a member. Its replicas are replaced once it counts as dead.",
        ),
    }
}

/// Returns the problem of a node that responds to the console, but whose reports do not reach the directory's leader.
pub(super) fn unheard(id: u32, state: &NodeState) -> Option<Problem> {
    matches!(state.health(), Liveness::Silent | Liveness::Dead).then(|| {
        problem(
            Health::Degraded,
            format!("Node {id} does not report to the directory"),
            "It answers the console, but the directory's leader does not hear it. It gets no new replicas.",
            vec![remedy("Check the network between the two nodes, and their certificates.", "")],
        )
    })
}

#[cfg(test)]
mod tests {
    use multiraft_proto::cluster::Move;

    use super::*;

    #[test]
    fn blocked_groups_are_counted_by_obstacle_and_conflicts_are_problems() {
        let group = |group_id, reason: Reason, obstacle: &str| Blocked {
            group_id,
            r#move: Some(Move {
                reason: reason.into(),
                ..Move::default()
            }),
            obstacle: obstacle.to_owned(),
            ..Blocked::default()
        };
        let mut directory = Directory::default();
        directory.survey.leader = 1;
        assert_eq!(of_survey(&directory, &[]), []);
        directory.survey.blocked = vec![
            group(1, Reason::Heal, "no node"),
            group(2, Reason::Drain, "no node"),
            group(3, Reason::Heal, "no node"),
            group(u32::MAX, Reason::Heal, "no quorum"),
        ];
        directory.survey.conflicts = vec!["groups 1 and 2 have the port 2379".to_owned()];
        let titles = |directory: &_| {
            of_survey(directory, &[])
                .into_iter()
                .map(|problem| problem.title)
                .collect::<Vec<_>>()
        };
        let want = [
            "Group 2 cannot move",
            "2 groups cannot be healed",
            "The directory cannot be healed",
            "Several groups have one name or port",
        ];
        assert_eq!(titles(&directory), want);
        directory.survey.blocked_count = 5;
        assert_eq!(titles(&directory)[1], "At least 2 groups cannot be healed");
    }
}
