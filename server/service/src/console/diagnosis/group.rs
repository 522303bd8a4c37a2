//! Diagnoses one group for the web console: a missing leader, absent or lagging members, damaged replicas, and its quota.
//!
//! Each problem comes with remedies, which are advice and commands for the operator. They depend on whether the cluster has a
//! *directory*, the metadata group with a record of each node and group. The directory's *planner* replaces dead members
//! automatically, except in groups that the operator has *pinned* to their nodes. A *retired* node has left the cluster for good.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytesize::ByteSize;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_proto::admin::follower_status::State;
use multiraft_proto::admin::{GroupStatus, NodeCondition};
use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::console::{Health, Node, Problem, Remedy, Replica};
use multiraft_proto::node::member_config::Role;
use multiraft_server_cluster::is_directory;

use super::{
    LAG_ENTRIES, at_quota, command, endpoints, is_down, is_up, label, last_resort, list, partition,
    planner, problem, remedy, start, title,
};
use crate::config::{is_at_quota, is_near_quota};
use crate::console::directory::Directory;
use crate::groups::convert::withdrawal;

/// Returns a group's problems, the worst first. The first of `replicas` must be the most up to date.
pub fn of_group(
    replicas: &[Replica],
    nodes: &[Node],
    directory: Option<&Directory>,
) -> Vec<Problem> {
    let Some(newest_status) = replicas.first().and_then(|replica| replica.status.as_ref()) else {
        return Vec::new();
    };
    // A group that was deleted or replaced needs no diagnosis.
    if directory.is_some_and(|directory| directory.is_gone(newest_status.group_id)) {
        return Vec::new();
    }
    let endpoint_flag = endpoints(nodes, |id| {
        replicas.iter().any(|replica| replica.node_id == id)
    });
    let group = Group {
        newest_status,
        replicas,
        nodes,
        directory,
        endpoint_flag,
    };
    let mut problems: Vec<_> = match group.leader_problem() {
        Some(problem) => vec![problem],
        None => newest_status
            .members
            .iter()
            .filter_map(|member| group.member_problem(member.node_id))
            .collect(),
    };
    problems.extend(
        replicas
            .iter()
            .filter_map(|replica| group.damage_problem(replica))
            .chain(group.quota_problem()),
    );
    problems.sort_by_key(|problem| Reverse(problem.health));
    // A warning that this node may be cut off by a network partition comes first.
    partition(nodes, directory)
        .into_iter()
        .chain(problems)
        .collect()
}

/// The inputs for the diagnosis of one group.
struct Group<'a> {
    /// The status of the most up-to-date replica.
    newest_status: &'a GroupStatus,
    replicas: &'a [Replica],
    nodes: &'a [Node],
    directory: Option<&'a Directory>,
    /// The `--endpoint` flag for the nodes that have the replicas.
    endpoint_flag: String,
}

impl Group<'_> {
    fn problem(&self, health: Health, cause: String, remedies: Vec<Remedy>) -> Problem {
        let group_id = self.newest_status.group_id;
        Problem {
            group_id,
            ..problem(
                health,
                title(group_id, &self.newest_status.name, health),
                cause,
                remedies,
            )
        }
    }

    /// Returns the group's record in the directory, if it has one.
    fn record(&self) -> Option<&GroupRecord> {
        self.directory?.catalog.group(self.newest_status.group_id)
    }

    /// Returns the remedy that makes the planner replace the member on `node`. The first case that applies decides:
    /// - A pinned group must be handed to the planner.
    /// - A replica on a running node must be moved.
    /// - A retired node needs no remedy (`None`), because the planner replaces its members anyway.
    /// - Any other node is down, and must be retired.
    ///
    /// `when` is the condition with which the advice begins, such as "Only if node 3 is lost for good".
    fn replacement_remedy(&self, record: &GroupRecord, node: u32, when: &str) -> Option<Remedy> {
        let id = record.group_id;
        let (text, subcommand) = if record.is_pinned {
            (
                format!(
                    "{when}: hand the group to the planner, which replaces dead and retired members."
                ),
                format!("group manage {id}"),
            )
        } else if is_up(node, self.nodes) {
            let others = record
                .nodes
                .iter()
                .filter(|voter| **voter != node)
                .map(ToString::to_string);
            let voters = list(others.chain(["NEW-NODE".to_owned()]), ",");
            (
                format!("{when}: move its replica to another node."),
                format!("group move {id} --to {voters}"),
            )
        } else if self.is_retired(node) {
            return None;
        } else {
            return Some(planner::retirement(node, self.nodes));
        };
        Some(remedy(text, command(&subcommand, self.nodes)))
    }

    fn is_retired(&self, node: u32) -> bool {
        self.directory
            .is_some_and(|directory| directory.catalog.is_retired(node))
    }

    fn show_plan_remedy(&self) -> Remedy {
        remedy(
            "The plan shows the group's next move, or what blocks it.",
            command("cluster plan", self.nodes),
        )
    }

    /// Returns the status that `node` has reported for its replica.
    fn replica_status(&self, node: u32) -> Option<&GroupStatus> {
        self.replicas
            .iter()
            .find(|replica| replica.node_id == node)?
            .status
            .as_ref()
    }

    /// Returns why a member is unavailable, and the remedy that brings it back. `None` if it is available.
    fn absence(&self, id: u32) -> Option<(String, Remedy)> {
        if self.is_retired(id) {
            return Some((format!("node {id} is retired"), self.show_plan_remedy()));
        }
        let Some(node) = self
            .nodes
            .iter()
            .find(|node| node.node_id == id && !is_down(node))
        else {
            return Some((format!("node {id} is down"), start(id, self.nodes)));
        };
        if node.condition() == NodeCondition::Failed {
            return Some((format!("node {id} has failed"), start(id, self.nodes)));
        }
        if let Some(withdrawal) = self.replica_status(id).and_then(withdrawal) {
            let cause = match withdrawal {
                Withdrawal::Conflict => format!("node {id} has met another history of the group"),
                Withdrawal::Kept => format!("node {id} waits for the export of its replica"),
                Withdrawal::InDoubt => {
                    format!("node {id} may have forgotten a part of its log")
                }
                Withdrawal::Uncounted => {
                    format!("the data directory of node {id} was wiped or replaced")
                }
            };
            return Some((cause, remedy(withdrawal.remedy(), "")));
        }
        // The last case is a node that responds, but reports no replica of the group. `silence` is the reason why a node does not
        // respond, so it is empty here.
        (node.silence.is_empty() && self.replica_status(id).is_none()).then(|| {
            let cause = format!("node {id} tells of no replica of it");
            if self.record().is_some_and(|record| !record.is_pinned) {
                return (cause, self.show_plan_remedy());
            }
            let command = format!(
                "multiraft group add {} --new {} {}",
                self.newest_status.group_id, node.api_address, self.endpoint_flag
            );
            (
                cause,
                remedy(
                    format!("Have node {id} join again, once the group has a leader."),
                    command,
                ),
            )
        })
    }

    /// Returns the problem of a group that would have a quorum, but waits for absent voters because a replica is in doubt.
    fn doubt_problem(&self) -> Option<Problem> {
        let statuses = self.replicas.iter().flat_map(|replica| &replica.status);
        let awaited = statuses.clone().flat_map(|status| &status.awaited_nodes);
        let absences = awaited.filter_map(|&node| Some((node, self.absence(node)?)));
        let absences: BTreeMap<u32, (String, Remedy)> = absences.collect();
        let members = self.newest_status.members.iter();
        let voter_count = members.filter(|it| it.role() != Role::Observer).count();
        let has_leader = statuses.clone().any(|status| status.leader_id != 0);
        if absences.is_empty() || has_leader || 2 * absences.len() >= voter_count {
            return None;
        }
        let nodes = list(absences.keys(), ",");
        let (causes, mut remedies): (Vec<_>, Vec<_>) = absences.into_values().unzip();
        remedies.push(last_resort(
            "Only if the missing voters stay away: continue without them. Acknowledged writes that only they hold are lost.",
            format!("multiraft node continue-without {nodes} {}", self.endpoint_flag),
        ));
        let cause = format!(
            "It needs all its voters, because a replica is new or may have forgotten a part of its log. It waits for node {nodes}: {}. Its clients cannot write.",
            causes.join(" and ")
        );
        Some(self.problem(Health::NoLeader, cause, remedies))
    }

    /// Returns the problem of a group without a leader, or `None` if it has one.
    fn leader_problem(&self) -> Option<Problem> {
        let (id, endpoint_flag) = (self.newest_status.group_id, &self.endpoint_flag);
        if let Some(directory) = self.directory.filter(|_| is_directory(id)) {
            // This group is the directory itself. `survey` is its status report, in which the leader id 0 means no leader.
            return (directory.survey.leader == 0)
                .then(|| planner::without_leader(directory, self.nodes));
        }
        if let Some(problem) = self.doubt_problem() {
            return Some(problem);
        }
        // `Observer` is the API's name for a learner.
        let voters = self
            .newest_status
            .members
            .iter()
            .filter(|member| member.role() != Role::Observer);
        // Each absent voter contributes one cause and one remedy.
        let (causes, mut remedies): (Vec<_>, Vec<_>) = voters
            .clone()
            .filter_map(|voter| self.absence(voter.node_id))
            .unzip();
        remedies.dedup();
        let voter_count = voters.count();
        let (available, needed) = (voter_count - causes.len(), voter_count / 2 + 1);
        if available >= needed {
            let has_leader = self
                .replicas
                .iter()
                .flat_map(|replica| &replica.status)
                .any(|status| status.leader_id != 0);
            let has_stopped_replica = self
                .replicas
                .iter()
                .any(|replica| self.damage_problem(replica).is_some());
            let cause = format!(
                "A majority of its voters runs, and has elected no leader.{}",
                if has_stopped_replica {
                    " A replica that is damaged or has stopped cannot lead."
                } else {
                    ""
                }
            );
            let check_network = remedy(
                "An election takes a few seconds. If it takes longer, look whether the nodes reach each other.",
                format!("multiraft node status {endpoint_flag}"),
            );
            return (!has_leader)
                .then(|| self.problem(Health::NoLeader, cause, vec![check_network]));
        }
        let members = self
            .newest_status
            .members
            .iter()
            .map(|member| member.node_id);
        let survivors = list(members.filter(|node| self.absence(*node).is_none()), ",");
        remedies.push(last_resort(
            "Only if the missing voters are lost for good, and not just out of reach: go on without them. Acknowledged writes can be lost. The command shows a plan first.",
            format!("multiraft group recover-quorum {id} --survivors {survivors} {endpoint_flag}"),
        ));
        let cause = format!(
            "It needs {needed} of its {voter_count} voters and has {available}, because {}. Its clients cannot write.",
            causes.join(" and ")
        );
        Some(self.problem(Health::NoLeader, cause, remedies))
    }

    /// Returns `first`, followed by a fallback that replaces or removes the member on `node`. `when` is the condition with which the
    /// fallback's advice begins.
    fn with_fallback_remedy(&self, first: Remedy, node: u32, when: &str) -> Vec<Remedy> {
        let fallback = match self.record() {
            Some(record) => self.replacement_remedy(record, node, when),
            None => Some(self.removal_remedy(node, when)),
        };
        std::iter::once(first).chain(fallback).collect()
    }

    /// Returns the remedy that removes a member from a group that has no record in a directory.
    fn removal_remedy(&self, node: u32, when: &str) -> Remedy {
        last_resort(
            format!("{when}: take it out of the group."),
            format!(
                "multiraft group remove {} --node {node} {}",
                self.newest_status.group_id, self.endpoint_flag
            ),
        )
    }

    /// Returns the problem of a member that is absent, lags, or is cut off from the leader.
    fn member_problem(&self, node: u32) -> Option<Problem> {
        // A replica that is still being moved to this node is expected to be absent or behind. The move reports its own progress.
        if self
            .record()
            .and_then(|record| record.r#move)
            .is_some_and(|replica_move| replica_move.to == node)
        {
            return None;
        }
        if self.replica_status(node).and_then(withdrawal).is_some() {
            return None; // `damage_problem` reports a withdrawn replica
        }
        if let Some((cause, restart_remedy)) = self.absence(node) {
            let remedies = self.with_fallback_remedy(
                restart_remedy,
                node,
                &format!("Only if node {node} is lost for good"),
            );
            return Some(self.problem(
                Health::Degraded,
                format!("It serves, but {cause}."),
                remedies,
            ));
        }
        let member_status = self.replica_status(node)?;
        let follower = self
            .newest_status
            .followers
            .iter()
            .find(|follower| follower.node_id == node);
        let missing_entries = follower.map_or(0, |follower| follower.lag);
        let unapplied_entries = member_status
            .commit_index
            .saturating_sub(member_status.applied_index);
        let lag = missing_entries.max(unapplied_entries);
        // `is_connected` tells whether any peer has a connection to the node. The only member of a group needs none.
        let is_disconnected = self.newest_status.members.len() > 1
            && self
                .nodes
                .iter()
                .any(|listed| listed.node_id == node && !listed.is_connected);
        let (health, cause, advice) = if follower
            .is_some_and(|follower| follower.state() == State::Snapshot)
        {
            (
                Health::Lagging,
                format!(
                    "Node {node} lacks entries that the log no longer has, and is being sent a snapshot."
                ),
                "Wait: it catches up by itself. The leader's --snapshot-rate bounds how fast.",
            )
        } else if lag >= LAG_ENTRIES {
            (
                Health::Lagging,
                format!("Node {node} is {lag} entries behind."),
                "It catches up by itself if its disk and its link allow. Look at both if the lag grows.",
            )
        } else if member_status.leader_id == 0 || is_disconnected {
            (
                Health::Degraded,
                format!("Node {node} runs, and does not hear the leader."),
                "Look at the network between the nodes, and at their certificates.",
            )
        } else {
            return None;
        };
        Some(self.problem(
            health,
            cause,
            self.with_fallback_remedy(
                remedy(advice, ""),
                node,
                &format!("Only if node {node} never catches up"),
            ),
        ))
    }

    /// Returns the problem of a replica whose data cannot be used.
    fn damage_problem(&self, replica: &Replica) -> Option<Problem> {
        let (node, failure) = (replica.node_id, &replica.status.as_ref()?.failure);
        if let Some(withdrawal) = replica.status.as_ref().and_then(withdrawal) {
            let cause = format!("Node {node} has no vote: {}.", withdrawal.cause());
            let group = label(self.newest_status.group_id, &self.newest_status.name);
            let remedies = vec![remedy(withdrawal.remedy(), "")];
            // A withdrawal is as severe as damage, but the replica's state is intact.
            return Some(Problem {
                title: format!("{group} has a stopped replica"),
                ..self.problem(Health::Damaged, cause, remedies)
            });
        }
        let (cause, advice) = if !failure.is_empty() {
            (
                format!("The replica on node {node} serves nothing: {failure}."),
                "Wait while another member has the data: it is sent by itself. Else check that node's disk and restart it. Only then restore a backup.",
            )
        } else if replica.is_corrupt {
            (
                format!("The data on node {node} differs from that of the other members."),
                "See \"Replicas differ\" in docs/operations/recovery.md.",
            )
        } else {
            return None;
        };
        Some(self.problem(
            Health::Damaged,
            cause,
            self.with_fallback_remedy(
                remedy(advice, ""),
                node,
                &format!("If node {node} stays so"),
            ),
        ))
    }

    /// Returns the problem of a group that is near or at its quota.
    fn quota_problem(&self) -> Option<Problem> {
        // A replica that has reached its quota is preferred to one that is only near it.
        let Replica { bytes, quota, .. } = self
            .replicas
            .iter()
            .filter(|replica| is_near_quota(replica.bytes, replica.quota))
            .max_by_key(|replica| is_at_quota(replica.bytes, replica.quota))?;
        let (id, endpoint_flag) = (self.newest_status.group_id, &self.endpoint_flag);
        // The suggested quota is twice the current quota or size, whichever is larger. `>> 19` is `* 2 / 2^20`.
        let doubled_mib = (quota.max(bytes) >> 19).max(1);
        let raise = if self.record().is_some() {
            remedy(
                "Raise it.",
                command(
                    &format!("group set {id} --quota {doubled_mib}MiB"),
                    self.nodes,
                ),
            )
        } else {
            remedy(
                format!(
                    "Raise it: add {id}={doubled_mib}MiB to group-quota-of in each node's configuration file, and reload."
                ),
                "systemctl reload multiraft",
            )
        };
        let remedies = vec![
            raise,
            last_resort(
                "Forget its history. The newest value of each key stays.",
                format!("multiraft kv compact --group {id} {endpoint_flag}"),
            ),
        ];
        let cause = format!(
            "Its keys and their history take {} of {}.",
            ByteSize(*bytes),
            ByteSize(*quota)
        );
        if !is_at_quota(*bytes, *quota) {
            return Some(self.problem(Health::Quota, cause, remedies));
        }
        let at_quota_problem = at_quota(id, &self.newest_status.name);
        Some(Problem {
            cause: format!("{cause} {}", at_quota_problem.cause),
            remedies,
            ..at_quota_problem
        })
    }
}

#[cfg(test)]
mod tests {
    use multiraft_proto::node::MemberConfig;

    use super::*;

    /// Returns the problem titles for a group of three members, of which only node 1 responds. `replica` is its replica.
    fn titles(replica: Replica, others_are_connected: bool) -> Vec<String> {
        let nodes = [1, 2, 3].map(|node_id| Node {
            node_id,
            silence: if node_id == 1 {
                String::new()
            } else {
                "timed out".to_owned()
            },
            is_connected: others_are_connected,
            ..Node::default()
        });
        let members = [1, 2, 3]
            .map(|node_id| MemberConfig {
                node_id,
                ..MemberConfig::default()
            })
            .into();
        let status = Some(GroupStatus {
            group_id: 7,
            leader_id: 2,
            members,
            ..replica.status.clone().unwrap_or_default()
        });
        let found = of_group(
            &[Replica {
                node_id: 1,
                status,
                ..replica
            }],
            &nodes,
            None,
        );
        found.into_iter().map(|problem| problem.title).collect()
    }

    #[test]
    fn slow_peers_count_as_available_and_disconnected_peers_suggest_a_partition() {
        assert_eq!(titles(Replica::default(), true), [""; 0]);
        assert_eq!(
            titles(Replica::default(), false),
            [
                "This node may be the one that is cut off",
                "Group 7 has no leader"
            ]
        );
    }

    #[test]
    fn a_withdrawn_replica_is_not_called_damaged() {
        let status = Some(GroupStatus {
            withdrawal: multiraft_proto::admin::group_status::Withdrawal::Conflict.into(),
            ..GroupStatus::default()
        });
        let replica = Replica {
            status,
            ..Replica::default()
        };
        let titles = titles(replica, true);
        assert!(
            titles
                .iter()
                .any(|it| it.ends_with("has a stopped replica"))
        );
        assert!(!titles.concat().contains("damaged"), "{titles:?}");
    }

    #[test]
    fn damage_is_listed_before_a_quota_problem() {
        let replica = Replica {
            bytes: 80,
            quota: 100,
            is_corrupt: true,
            ..Replica::default()
        };
        assert_eq!(
            titles(replica, true),
            [
                "Group 7 has a damaged replica",
                "Group 7 is running out of its quota"
            ]
        );
    }
}
