//! What is wrong, why, and which command mends it.

use std::cmp::Reverse;

use bytesize::ByteSize;
use multiraft_proto::admin::follower_status::State;
use multiraft_proto::admin::{GroupStatus, NodeCondition};
use multiraft_proto::console::{Health, Node, Problem, Remedy, Replica};
use multiraft_proto::node::member_config::Role;

use crate::config::is_near_quota;
use crate::etcd::route::host_of;

/// A member that lacks so many entries lags.
pub(super) const LAG_ENTRIES: u64 = 1000;
/// Groups with the same trouble that the overview lists.
const MOST_LISTED: usize = 3;
/// A certificate is a problem for so many days before it expires.
const CERTIFICATE_DAYS: i64 = 21;
/// A disk is a problem below so many free bytes.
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

fn remedy(text: impl Into<String>, command: impl Into<String>) -> Remedy {
    Remedy {
        text: text.into(),
        command: command.into(),
        is_last_resort: false,
    }
}

fn last_resort(text: impl Into<String>, command: String) -> Remedy {
    Remedy {
        is_last_resort: true,
        ..remedy(text, command)
    }
}

pub(super) fn is_down(node: &Node) -> bool {
    !node.silence.is_empty() && !node.is_connected
}

/// The flag that reaches some of the nodes.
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

fn start(id: u32, nodes: &[Node]) -> Remedy {
    let node = nodes.iter().find(|node| node.node_id == id);
    let host = node.map_or("its machine", |node| host_of(&node.raft_address));
    remedy(
        format!(
            "Start node {id} again: run this on {host}. It catches up by itself, and nothing is lost."
        ),
        "systemctl restart multiraft",
    )
}

fn title(id: u32, name: &str, health: Health) -> String {
    let state = match health {
        Health::NoLeader => "has no leader",
        Health::Damaged => "has a damaged replica",
        Health::Quota => "is running out of its quota",
        Health::Lagging => "has a lagging member",
        Health::Degraded => "is missing a member",
        Health::Healthy => "is well",
    };
    if name.is_empty() {
        format!("Group {id} {state}")
    } else {
        format!("Group {name} (id {id}) {state}")
    }
}

/// A console on the small side of a partition sees the same as one whose peers are down.
fn partition(nodes: &[Node]) -> Option<Problem> {
    let (all, up) = (
        nodes.len(),
        nodes.iter().filter(|node| !is_down(node)).count(),
    );
    let cause = format!(
        "It reaches {up} of {all} nodes, itself included. The others may be serving without it: open the console of one of them before you change anything."
    );
    (2 * up <= all).then(|| {
        problem(
            Health::NoLeader,
            "This node may be the one that is cut off".to_owned(),
            cause,
            Vec::new(),
        )
    })
}

/// A node that is down stands for all groups that merely miss it.
pub(super) fn of_cluster(
    nodes: &[Node],
    groups: &[(u32, Health)],
    name: impl Fn(u32) -> Option<String>,
) -> Vec<Problem> {
    let mut problems: Vec<_> = nodes
        .iter()
        .filter_map(|node| {
            Some(Problem {
                node_id: node.node_id,
                ..of_node(node, nodes)?
            })
        })
        .collect();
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
        if health == Health::Degraded && nodes.iter().any(is_down) {
            continue;
        }
        let these = groups
            .iter()
            .filter(|group| group.1 == health)
            .map(|group| group.0);
        let count = these.clone().count();
        let cause = if count > MOST_LISTED {
            format!("{effect} It is one of {count} such groups.")
        } else {
            effect.to_owned()
        };
        problems.extend(these.take(MOST_LISTED).map(|group_id| Problem {
            group_id,
            ..problem(
                health,
                title(group_id, &name(group_id).unwrap_or_default(), health),
                &cause,
                Vec::new(),
            )
        }));
    }
    problems.sort_by_key(|problem| (Reverse(problem.health), problem.node_id));
    partition(nodes).into_iter().chain(problems).collect()
}

fn of_silent_node(node: &Node, nodes: &[Node]) -> Problem {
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
    let mut cause = format!(
        "Its groups are missing a member. It does not answer at {raft_address}: {silence}."
    );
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

fn of_node(node: &Node, nodes: &[Node]) -> Option<Problem> {
    if !node.silence.is_empty() {
        return Some(of_silent_node(node, nodes));
    }
    let id = node.node_id;
    let found = |health, state: &str, cause: &str, remedies| {
        Some(problem(
            health,
            format!("Node {id} {state}"),
            cause,
            remedies,
        ))
    };
    let make_room = || {
        vec![remedy(
            "Enlarge the disk, or delete other files on it. Never delete files in the data directory.",
            "",
        )]
    };
    let restart = || {
        vec![remedy(
            "Look for errors of the disk in the node's log, then restart it.",
            "journalctl -u multiraft -n 50",
        )]
    };
    match (
        node.condition(),
        node.certificate_days,
        node.log.map(|log| log.free_bytes),
    ) {
        (NodeCondition::Failed, ..) => found(
            Health::Damaged,
            "has failed",
            "Its log or its store has failed. It serves nothing until it is restarted.",
            restart(),
        ),
        (NodeCondition::Stuck, ..) => found(
            Health::Damaged,
            "is stuck",
            "Its store applies nothing. It has handed over its groups.",
            restart(),
        ),
        (NodeCondition::DiskFull, ..) => found(
            Health::Quota,
            "has a full disk",
            "It refuses writes, and goes on by itself when there is room.",
            make_room(),
        ),
        (NodeCondition::Serving, Some(days @ ..CERTIFICATE_DAYS), _) => {
            let cause = if days < 0 {
                "A certificate has expired.".to_owned()
            } else {
                format!("Days until a certificate expires: {days}.")
            };
            let renew = remedy(
                "Move the old files away, make new ones, and copy them to the node. It needs no restart.",
                format!("multiraft certs node --node {id} --host HOST"),
            );
            found(Health::Quota, "needs new certificates", &cause, vec![renew])
        }
        (NodeCondition::Serving, _, Some(free @ 1..LOW_DISK_BYTES)) => found(
            Health::Quota,
            "is running out of disk",
            &format!("{} are free.", ByteSize(free)),
            make_room(),
        ),
        (NodeCondition::Serving, ..) => None,
    }
}

/// The first replica is the best informed.
pub(super) fn of_group(replicas: &[Replica], nodes: &[Node]) -> Vec<Problem> {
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
                "See \"Members that differ\" in ETCD.md.",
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
