//! Recovers a group that has permanently lost its quorum. `group recover-quorum` first shows a plan, and executes it when the
//! operator confirms it.
//!
//! The *survivors* are the members that remain. The *chosen survivor* is the one with data and the most complete log. It executes
//! the recovery, and leads the group afterwards.

use std::collections::BTreeSet;

use crc32fast::Hasher;
use multiraft_proto::admin::group_status::Role;
use multiraft_proto::admin::{
    GroupStatus, RecoverQuorumRequest, RecoverQuorumResponse, StatusResponse,
};

use crate::{Client, Error, GroupRef, Options, Survey};

/// What a recovery will do: which members stay, which of them leads, and which members are removed.
#[derive(Debug)]
#[non_exhaustive]
pub struct Plan {
    /// The group's id.
    pub group: u32,
    /// The node id and the replica status of each survivor, in ascending order of ids.
    pub survivors: Vec<(u32, GroupStatus)>,
    /// The index in `survivors` of the chosen survivor.
    pub best: usize,
    /// The members that will be removed.
    pub lost: Vec<u32>,
}

/// A plan, and a connection to the survivor that would execute it.
pub struct Recovery {
    /// The plan.
    pub plan: Plan,
    client: Client,
}

impl Recovery {
    /// Asks the nodes at the endpoints for their status, and makes a plan. This changes nothing.
    pub async fn prepare(
        group: &GroupRef,
        survivors: &BTreeSet<u32>,
        options: &Options,
    ) -> Result<Self, Error> {
        let Survey {
            mut clients,
            statuses,
            ..
        } = Survey::of(options).await?;
        let plan = Plan::new(id_of(group, &statuses)?, survivors, &statuses).map_err(refused)?;
        let (node, _) = plan.survivors[plan.best];
        let index = statuses.iter().position(|status| status.node_id == node);
        let client = clients.swap_remove(index.expect("it has answered"));
        Ok(Self { plan, client })
    }

    /// Executes the plan if `confirm` is its [code](Plan::code). Writes that only the lost members had are lost.
    pub async fn execute(&self, confirm: &str) -> Result<RecoverQuorumResponse, Error> {
        let Self { plan, client } = self;
        if confirm != plan.code() {
            return Err(refused(format!(
                "--confirm {confirm} is not the code of the present plan: the survivors have changed \
                 since it was shown. Look at the plan again, without --confirm"
            )));
        }
        let (_, replica) = &plan.survivors[plan.best];
        let request = client.request(RecoverQuorumRequest {
            group_id: plan.group,
            survivors: plan.survivors.iter().map(|(node, _)| *node).collect(),
            last_index: replica.last_index,
            last_term: replica.last_term,
            membership_index: replica.membership_index,
        });
        client
            .answer("recover-quorum", client.admin().recover_quorum(request))
            .await
    }
}

fn refused(message: String) -> Error {
    Error::Refused {
        what: "recover-quorum",
        message,
    }
}

/// Returns the group's id. A name is looked up in the survivors' replicas.
fn id_of(group: &GroupRef, statuses: &[StatusResponse]) -> Result<u32, Error> {
    let name = match group {
        GroupRef::Id(group) => return Ok(group.0),
        GroupRef::Name(name) => name,
    };
    let mut groups = statuses.iter().flat_map(|status| &status.groups);
    let group = groups.find(|group| group.name == *name);
    group.map(|group| group.group_id).ok_or_else(|| {
        refused(format!(
            "none of these nodes has a group {name}: `multiraft group list` shows them"
        ))
    })
}

/// Returns the term and index of the last entry, which order logs by how up to date they are (Raft §5.4.1).
fn last_entry(replica: &GroupStatus) -> (u64, u64) {
    (replica.last_term, replica.last_index)
}

/// Whether the replica's log looks more up to date than that of `other`, although it ends before the commit index of `other`.
fn is_stale_beside(replica: &GroupStatus, other: &GroupStatus) -> bool {
    last_entry(replica) > last_entry(other) && replica.last_index < other.commit_index
}

/// Returns a survivor that is [stale](is_stale_beside) beside a survivor with data, and that other survivor. Each of the two would
/// refuse the other its vote.
fn stale_survivor(survivors: &[(u32, &GroupStatus)]) -> Option<(u32, u32)> {
    survivors.iter().find_map(|&(node, replica)| {
        let mut with_data = survivors.iter().filter(|(_, other)| has_data(other));
        let (other, _) = with_data.find(|(_, other)| is_stale_beside(replica, other))?;
        Some((node, *other))
    })
}

/// Whether the replica stores the group's data. A witness never does, and a replica that is still joining does not yet.
fn has_data(replica: &GroupStatus) -> bool {
    !matches!(
        replica.role(),
        Role::Witness | Role::Joining | Role::Unknown
    )
}

impl Plan {
    /// Makes the plan, or returns a message that explains why a recovery is refused.
    fn new(
        group: u32,
        survivors: &BTreeSet<u32>,
        statuses: &[StatusResponse],
    ) -> Result<Self, String> {
        let replicas = statuses.iter().flat_map(|status| {
            let replicas = status.groups.iter().filter(|g| g.group_id == group);
            replicas.map(|replica| (status.node_id, replica))
        });
        let replicas: Vec<(u32, &GroupStatus)> = replicas.collect();
        let mut survivor_replicas = Vec::new();
        for &survivor in survivors {
            let replica = replicas.iter().find(|(node, _)| *node == survivor);
            survivor_replicas.push(*replica.ok_or_else(|| {
                format!(
                    "node {survivor} did not tell of group {group}: name its endpoint, or leave it out of \
                     --survivors if it is lost"
                )
            })?);
        }
        // `leader_id` is 0 if a replica knows no leader.
        if let Some((node, replica)) = replicas.iter().find(|(_, replica)| replica.leader_id != 0) {
            return Err(format!(
                "node {node} says that node {} leads group {group}: it has a quorum, or had one a moment ago. \
                 Nothing is to be recovered; use `multiraft group remove` for members that are lost",
                replica.leader_id
            ));
        }
        // A log that ends with a deposed leader's entries can have the later last term, and still lack committed entries.
        if let Some((stale, other)) = stale_survivor(&survivor_replicas) {
            return Err(format!(
                "node {stale} has a later term in its log than node {other}, but lacks entries that node {other} has committed: \
                 leave node {stale} out of --survivors, and add it again when the group has a leader"
            ));
        }
        let survivors_with_data = survivor_replicas
            .iter()
            .enumerate()
            .filter(|(_, (_, replica))| has_data(replica));
        // Of several survivors with equal logs, the first is chosen.
        let best = survivors_with_data
            .max_by_key(|(index, (_, replica))| (last_entry(replica), std::cmp::Reverse(*index)));
        let (best, &(_, chosen)) = best.ok_or_else(|| {
            format!("none of the survivors has the data of group {group}: restore it from a backup")
        })?;
        // A node that responds, but is not listed as a survivor, may have entries that the recovery would lose.
        if let Some((node, longer)) = replicas
            .iter()
            .filter(|(_, replica)| has_data(replica) && !is_stale_beside(replica, chosen))
            .find(|(_, replica)| last_entry(replica) > last_entry(chosen))
        {
            return Err(format!(
                "node {node} answers and has a more complete log (entry {} of term {}) than all survivors: \
                 make it one of them",
                longer.last_index, longer.last_term
            ));
        }
        // After the previous check, only a survivor without data can be ahead of the chosen one. Such a witness would refuse to vote
        // for the chosen survivor, and cannot supply the missing entries.
        if let Some((witness, ahead)) = survivor_replicas
            .iter()
            .find(|(_, replica)| last_entry(replica) > last_entry(chosen))
        {
            return Err(format!(
                "node {witness} has entry {} of term {}, which no survivor with data has: leave node {witness} out of \
                 --survivors, and add it again when the group has a leader",
                ahead.last_index, ahead.last_term
            ));
        }
        let members = chosen.members.iter().map(|member| member.node_id);
        let lost: Vec<u32> = members.filter(|id| !survivors.contains(id)).collect();
        Ok(Self {
            group,
            survivors: survivor_replicas
                .into_iter()
                .map(|(node, replica)| (node, replica.clone()))
                .collect(),
            best,
            lost,
        })
    }

    /// Returns the confirmation code, which is a checksum of all inputs of the plan.
    pub fn code(&self) -> String {
        let mut hasher = Hasher::new();
        let mut add = |number: u64| hasher.update(&number.to_le_bytes());
        add(u64::from(self.group));
        for (node, replica) in &self.survivors {
            add(u64::from(*node));
            add(replica.last_term);
            add(replica.last_index);
            add(replica.membership_index);
        }
        self.lost.iter().for_each(|node| add(u64::from(*node)));
        format!("{:08x}", hasher.finalize())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use multiraft_proto::node::MemberConfig;

    use super::*;

    /// Returns the status of a node with a replica of group 7, whose members are nodes 1 to 5. `last_entry` is a term and an index.
    fn status(node_id: u32, role: Role, last_entry: (u64, u64), leader_id: u32) -> StatusResponse {
        let member = |node_id| MemberConfig {
            node_id,
            ..MemberConfig::default()
        };
        let replica = GroupStatus {
            group_id: 7,
            role: role.into(),
            leader_id,
            last_term: last_entry.0,
            last_index: last_entry.1,
            members: (1..=5).map(member).collect(),
            ..GroupStatus::default()
        };
        StatusResponse {
            node_id,
            groups: vec![replica],
            ..StatusResponse::default()
        }
    }

    fn survivors(nodes: &[u32]) -> BTreeSet<u32> {
        nodes.iter().copied().collect()
    }

    #[test]
    fn the_survivor_with_the_most_complete_log_is_chosen() {
        let follower = |node, last_entry| status(node, Role::Follower, last_entry, 0);
        for (statuses, best) in [
            (vec![follower(1, (3, 9)), follower(2, (3, 9))], 1), // of equal logs, the first wins
            (vec![follower(1, (3, 9)), follower(2, (3, 10))], 2),
            (vec![follower(1, (4, 8)), follower(2, (3, 10))], 1), // a later term counts more
            (
                vec![status(1, Role::Witness, (3, 10), 0), follower(2, (3, 10))],
                2,
            ), // a witness has no data
        ] {
            let plan = Plan::new(7, &survivors(&[1, 2]), &statuses).unwrap();
            assert_eq!(plan.survivors[plan.best].0, best);
            assert_eq!(plan.lost, [3, 4, 5]);
        }
    }

    fn refusal(survivors: &BTreeSet<u32>, statuses: &[StatusResponse]) -> String {
        Plan::new(7, survivors, statuses).unwrap_err()
    }

    #[test]
    fn an_unsafe_or_unnecessary_recovery_is_refused() {
        let two = [
            status(1, Role::Follower, (3, 9), 0),
            status(2, Role::Follower, (3, 12), 0),
        ];
        let text = refusal(&survivors(&[1]), &two);
        assert!(
            text.contains("node 2 answers and has a more complete log"),
            "{text}"
        );
        let text = refusal(&survivors(&[1, 4]), &two);
        assert!(text.contains("node 4 did not tell"), "{text}");
        let led = [status(1, Role::Follower, (3, 9), 5)];
        let text = refusal(&survivors(&[1]), &led);
        assert!(text.contains("node 5 leads group 7"), "{text}");
        let ahead = [
            status(1, Role::Witness, (3, 9), 0),
            status(2, Role::Follower, (3, 8), 0),
        ];
        let text = refusal(&survivors(&[1, 2]), &ahead);
        assert!(text.contains("leave node 1 out of --survivors"), "{text}");
        let witness = [status(1, Role::Witness, (3, 9), 0)];
        let text = refusal(&survivors(&[1]), &witness);
        assert!(text.contains("backup"), "{text}");
    }

    #[test]
    fn a_later_term_does_not_outweigh_committed_entries() {
        let mut two = [
            status(1, Role::Follower, (1, 5), 0),
            status(2, Role::Follower, (2, 2), 0),
        ];
        two[0].groups[0].commit_index = 3;
        let text = refusal(&survivors(&[1, 2]), &two);
        assert!(text.contains("leave node 2 out of --survivors"), "{text}");
        let plan = Plan::new(7, &survivors(&[1]), &two).unwrap();
        assert_eq!(plan.lost, [2, 3, 4, 5]);
    }

    #[test]
    fn different_plans_have_different_codes() {
        let one = [status(1, Role::Follower, (3, 9), 0)];
        let other = [status(1, Role::Follower, (3, 10), 0)];
        let code = |statuses| Plan::new(7, &survivors(&[1]), statuses).unwrap().code();
        assert_eq!(code(&one), code(&one));
        assert_ne!(code(&one), code(&other));
    }
}
