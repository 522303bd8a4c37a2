//! What is wrong with one group.

use std::cmp::Reverse;

use bytesize::ByteSize;
use multiraft_proto::admin::follower_status::State;
use multiraft_proto::admin::{GroupStatus, NodeCondition};
use multiraft_proto::console::{Health, Node, Problem, Remedy, Replica};
use multiraft_proto::node::member_config::Role;

use super::{
    LAG_ENTRIES, endpoints, is_down, last_resort, list, partition, problem, remedy, start, title,
};
use crate::config::is_near_quota;

/// The first replica is the best informed.
pub fn of_group(replicas: &[Replica], nodes: &[Node]) -> Vec<Problem> {
    let Some(best) = replicas.first().and_then(|replica| replica.status.as_ref()) else {
        return Vec::new();
    };
    let reach = endpoints(nodes, |id| {
        replicas.iter().any(|replica| replica.node_id == id)
    });
    let group = Group {
        best,
        replicas,
        nodes,
        reach,
    };
    let mut problems: Vec<_> = match group.leader() {
        Some(problem) => vec![problem],
        None => best
            .members
            .iter()
            .filter_map(|member| group.member(member.node_id))
            .collect(),
    };
    problems.extend(
        replicas
            .iter()
            .filter_map(|replica| group.damage(replica))
            .chain(group.quota()),
    );
    problems.sort_by_key(|problem| Reverse(problem.health));
    partition(nodes).into_iter().chain(problems).collect()
}

struct Group<'a> {
    best: &'a GroupStatus,
    replicas: &'a [Replica],
    nodes: &'a [Node],
    /// The flag that reaches the replicas.
    reach: String,
}

impl Group<'_> {
    fn problem(&self, health: Health, cause: String, remedies: Vec<Remedy>) -> Problem {
        let group_id = self.best.group_id;
        Problem {
            group_id,
            ..problem(
                health,
                title(group_id, &self.best.name, health),
                cause,
                remedies,
            )
        }
    }

    fn status(&self, node: u32) -> Option<&GroupStatus> {
        self.replicas
            .iter()
            .find(|replica| replica.node_id == node)?
            .status
            .as_ref()
    }

    /// Why a member takes no part, and what brings it back.
    fn absence(&self, id: u32) -> Option<(String, Remedy)> {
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
        (node.silence.is_empty() && self.status(id).is_none()).then(|| {
            let command = format!(
                "multiraft group add {} --new {} {}",
                self.best.group_id, node.api_address, self.reach
            );
            (
                format!("node {id} tells of no replica of it"),
                remedy(
                    format!("Have node {id} join again, once the group has a leader."),
                    command,
                ),
            )
        })
    }

    fn leader(&self) -> Option<Problem> {
        let (id, reach) = (self.best.group_id, &self.reach);
        let voters = self
            .best
            .members
            .iter()
            .filter(|member| member.role() != Role::Observer);
        let (causes, mut remedies): (Vec<_>, Vec<_>) = voters
            .clone()
            .filter_map(|voter| self.absence(voter.node_id))
            .unzip();
        let all = voters.count();
        let (left, needed) = (all - causes.len(), all / 2 + 1);
        if left >= needed {
            let is_led = self
                .replicas
                .iter()
                .flat_map(|replica| &replica.status)
                .any(|status| status.leader_id != 0);
            let is_damaged = self
                .replicas
                .iter()
                .any(|replica| self.damage(replica).is_some());
            let cause = format!(
                "A majority of its voters runs, and has elected no leader.{}",
                if is_damaged {
                    " A damaged replica cannot lead."
                } else {
                    ""
                }
            );
            let look = remedy(
                "An election takes a few seconds. If it takes longer, look whether the nodes reach each other.",
                format!("multiraft node status {reach}"),
            );
            return (!is_led).then(|| self.problem(Health::NoLeader, cause, vec![look]));
        }
        let members = self.best.members.iter().map(|member| member.node_id);
        let survivors = list(members.filter(|node| self.absence(*node).is_none()), ",");
        remedies.push(last_resort(
            "Only if the missing voters are lost for good, and not just out of reach: go on without them. Acknowledged writes can be lost. The command shows a plan first.",
            format!("multiraft group recover-quorum {id} --survivors {survivors} {reach}"),
        ));
        let cause = format!(
            "It needs {needed} of its {all} voters and has {left}, because {}. Its clients cannot write.",
            causes.join(" and ")
        );
        Some(self.problem(Health::NoLeader, cause, remedies))
    }

    fn removal(&self, node: u32, when: &str) -> Remedy {
        last_resort(
            format!("{when}: take it out of the group."),
            format!(
                "multiraft group remove {} --node {node} {}",
                self.best.group_id, self.reach
            ),
        )
    }

    fn member(&self, node: u32) -> Option<Problem> {
        if let Some((cause, back)) = self.absence(node) {
            let remedies = vec![
                back,
                self.removal(node, &format!("Only if node {node} is lost for good")),
            ];
            return Some(self.problem(
                Health::Degraded,
                format!("It serves, but {cause}."),
                remedies,
            ));
        }
        let own = self.status(node)?;
        let follower = self
            .best
            .followers
            .iter()
            .find(|follower| follower.node_id == node);
        let lag = follower
            .map_or(0, |follower| follower.lag)
            .max(own.commit_index.saturating_sub(own.applied_index));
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
        } else if own.leader_id == 0
            || self.nodes.iter().any(|known| {
                known.node_id == node && !known.is_connected && self.best.members.len() > 1
            })
        {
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
            vec![
                remedy(advice, ""),
                self.removal(node, &format!("Only if node {node} never catches up")),
            ],
        ))
    }

    fn damage(&self, replica: &Replica) -> Option<Problem> {
        let (node, failure) = (replica.node_id, &replica.status.as_ref()?.failure);
        let (cause, advice) = if !failure.is_empty() {
            (
                format!("The replica on node {node} serves nothing: {failure}."),
                "Wait while another member has the data: it is sent by itself. Else restore a backup. Look at that node's disk.",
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
            vec![
                remedy(advice, ""),
                self.removal(node, &format!("If node {node} stays so")),
            ],
        ))
    }

    fn quota(&self) -> Option<Problem> {
        let Replica { bytes, quota, .. } = self
            .replicas
            .iter()
            .find(|replica| is_near_quota(replica.bytes, replica.quota))?;
        let (id, reach) = (self.best.group_id, &self.reach);
        let remedies = vec![
            remedy(
                format!(
                    "Raise it: add {id}={}MiB to group-quota-of in each node's configuration file, and reload.",
                    (quota >> 19).max(1)
                ),
                "systemctl reload multiraft",
            ),
            last_resort(
                "Forget its history. The newest value of each key stays.",
                format!("multiraft kv compact --group {id} {reach}"),
            ),
        ];
        Some(self.problem(
            Health::Quota,
            format!(
                "Its keys and their history take {} of {}.",
                ByteSize(*bytes),
                ByteSize(*quota)
            ),
            remedies,
        ))
    }
}

#[cfg(test)]
mod tests {
    use multiraft_proto::node::MemberConfig;

    use super::*;

    /// The titles for a group of three of which only this replica answers.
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
            ..GroupStatus::default()
        });
        let found = of_group(
            &[Replica {
                node_id: 1,
                status,
                ..replica
            }],
            &nodes,
        );
        found.into_iter().map(|problem| problem.title).collect()
    }

    #[test]
    fn slow_peers_are_no_lost_quorum_and_a_lone_node_doubts_itself() {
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
    fn damage_comes_before_a_quota() {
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
