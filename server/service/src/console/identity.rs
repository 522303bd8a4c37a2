//! Finds conflicts that no single node can see: members that disagree about a group's identity, and groups that share a name.
//! The web console collects a `report` from each node, and passes all of them to `conflicts`.
//!
//! An operator can create a second group under an id that is already in use, for example after wiping a disk. A group has no other
//! identifier, so the two can be told apart only by their memberships. Each node therefore reports the membership of each replica,
//! with each member's *incarnation*: the random id of its data directory. Replicas with the same membership are reported together,
//! in one [`Roster`].
//!
//! Replica A has *caught up with* replica B if A has applied the log up to the index of B's membership. A lagging replica must not be
//! reported as a conflict, so a difference counts only in these cases, in which A and B *contradict* each other:
//! 1. A and B have caught up with each other, but their memberships differ.
//! 2. A has caught up with B, but A's membership has another incarnation for B's node than that node reports.
//! 3. A and B both lead, and A's membership lacks B, although a majority of B's members report the same membership as B.

use std::collections::BTreeMap;

use multiraft_engine::raft::RoleName;
use multiraft_proto::console::{Identities, ReplicaIdentity, Roster};

use crate::groups::NodeParts;

/// A conflict that the operator has to resolve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Conflict {
    /// The replicas on these two nodes have different histories.
    Histories {
        group: u32,
        name: String,
        nodes: [u32; 2],
    },
    /// Several `groups` have this name. The suggested remedy is to rename the group with the highest id, whose replicas are on `nodes`.
    Name {
        name: String,
        groups: Vec<u32>,
        nodes: Vec<u32>,
    },
}

impl Conflict {
    /// Returns the ids of the affected groups.
    pub fn groups(&self) -> &[u32] {
        match self {
            Self::Histories { group, .. } => std::slice::from_ref(group),
            Self::Name { groups, .. } => groups,
        }
    }
}

/// Describes this node's replicas. A joining or failed replica is left out, because it has no membership from its own log.
pub(super) async fn report(node: &NodeParts) -> Identities {
    // The key is a membership: each member's node id and incarnation. An incarnation of 0 is not known yet.
    let mut rosters = BTreeMap::<Vec<(u32, u64)>, Vec<ReplicaIdentity>>::new();
    for status in node.host.status(&[]).await {
        if status.is_joining || status.failure.is_some() {
            continue;
        }
        let membership = &status.membership;
        let incarnation = |member| membership.incarnations.get(member).copied().unwrap_or(0);
        let members = membership
            .members
            .keys()
            .map(|member| (member.get(), incarnation(member)));
        rosters
            .entry(members.collect())
            .or_default()
            .push(ReplicaIdentity {
                group_id: status.group.0,
                name: node.host.machine().name(status.group).unwrap_or_default(),
                membership_index: membership.index.0,
                applied_index: status.applied.0,
                is_leader: status.role == RoleName::Leader,
            });
    }
    let rosters = rosters.into_iter().map(|(members, replicas)| Roster {
        members: members.into_iter().collect(),
        replicas,
    });
    Identities {
        incarnation: node.about.incarnation,
        rosters: rosters.collect(),
    }
}

/// One replica, with the id and the incarnation that its node has reported.
struct Replica<'a> {
    node: u32,
    incarnation: u64,
    roster: &'a Roster,
    identity: &'a ReplicaIdentity,
}

impl Replica<'_> {
    /// Whether this replica has applied the log up to the index of the other replica's membership.
    fn has_caught_up_with(&self, other: &Self) -> bool {
        self.identity.applied_index >= other.identity.membership_index
    }

    /// Whether this replica has caught up with `other`, but has another incarnation for `other`'s node than that node reports (case 2).
    fn disputes_incarnation_of(&self, other: &Self) -> bool {
        let recorded = self.roster.members.get(&other.node).copied().unwrap_or(0);
        self.has_caught_up_with(other) && recorded != 0 && recorded != other.incarnation
    }

    /// Whether a majority of the members report the same membership as this replica. A deposed leader has no such majority.
    fn is_backed_by_majority(&self, all: &[Self]) -> bool {
        let members = &self.roster.members;
        let agree =
            |other: &&Self| other.roster.members == *members && members.contains_key(&other.node);
        2 * all.iter().filter(agree).count() > members.len()
    }

    /// Whether both replicas are leaders, and `other` is backed by a majority although this replica does not list it (case 3).
    fn has_competing_leader(&self, other: &Self, all: &[Self]) -> bool {
        let both_lead = self.identity.is_leader && other.identity.is_leader;
        both_lead
            && !self.roster.members.contains_key(&other.node)
            && other.is_backed_by_majority(all)
    }

    /// Whether the two replicas cannot belong to the same group. `all` has every reported replica with their group id.
    fn contradicts(&self, other: &Self, all: &[Self]) -> bool {
        let both_have_caught_up = self.has_caught_up_with(other) && other.has_caught_up_with(self);
        let rejects = |one: &Self, other| {
            one.disputes_incarnation_of(other) || one.has_competing_leader(other, all)
        };
        // Two replicas of one log have the same members once they have caught up with each other (case 1).
        (both_have_caught_up && self.roster.members != other.roster.members)
            || rejects(self, other)
            || rejects(other, self)
    }
}

/// Returns the conflicts among the reports of these nodes.
pub(super) fn conflicts(reports: &BTreeMap<u32, Identities>) -> Vec<Conflict> {
    let mut groups = BTreeMap::<u32, Vec<Replica>>::new();
    for (&node, report) in reports {
        for roster in &report.rosters {
            for identity in &roster.replicas {
                let replicas = groups.entry(identity.group_id).or_default();
                // Only one replica per node is kept: a peer's report may repeat a group, and the comparison is quadratic.
                if replicas.last().is_none_or(|last| last.node != node) {
                    replicas.push(Replica {
                        node,
                        incarnation: report.incarnation,
                        roster,
                        identity,
                    });
                }
            }
        }
    }
    let (mut found, mut groups_by_name) = (Vec::new(), BTreeMap::<&str, Vec<u32>>::new());
    for (&group, replicas) in &groups {
        let name = newest_name(replicas);
        if !name.is_empty() {
            groups_by_name.entry(name).or_default().push(group);
        }
        let contradicting_pair = replicas.iter().enumerate().find_map(|(index, one)| {
            let other = replicas[index + 1..]
                .iter()
                .find(|other| one.contradicts(other, replicas))?;
            Some([one.node, other.node])
        });
        found.extend(contradicting_pair.map(|nodes| Conflict::Histories {
            group,
            name: name.to_owned(),
            nodes,
        }));
    }
    for (name, groups_with_name) in groups_by_name {
        // The pattern matches two or more groups.
        if let [_, .., last] = groups_with_name[..] {
            let nodes = groups[&last].iter().map(|replica| replica.node).collect();
            found.push(Conflict::Name {
                name: name.to_owned(),
                groups: groups_with_name,
                nodes,
            });
        }
    }
    found
}

/// Returns the group's name according to the replica with the highest applied index. A lagging replica may have a former name, and
/// a witness (a voter without data) has none.
fn newest_name<'a>(replicas: &[Replica<'a>]) -> &'a str {
    let identities = replicas.iter().map(|replica| replica.identity);
    let named = identities.filter(|identity| !identity.name.is_empty());
    named
        .max_by_key(|identity| identity.applied_index)
        .map_or("", |identity| &identity.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica's state: its members as (node id, incarnation), the index of that membership, its applied index, and whether it
    /// leads.
    type View<'a> = (&'a [(u32, u64)], u64, u64, bool);

    /// Builds the report of a node. Each replica is given as its group id, its group's name and its state.
    fn report(incarnation: u64, replicas: &[(u32, &str, View)]) -> Identities {
        let roster =
            |&(group_id, name, (members, membership_index, applied_index, is_leader)): &(
                u32,
                &str,
                View,
            )| Roster {
                members: members.iter().copied().collect(),
                replicas: vec![ReplicaIdentity {
                    group_id,
                    name: name.to_owned(),
                    membership_index,
                    applied_index,
                    is_leader,
                }],
            };
        Identities {
            incarnation,
            rosters: replicas.iter().map(roster).collect(),
        }
    }

    #[test]
    fn replicas_conflict_only_if_their_memberships_cannot_come_from_one_log() {
        // Node 2 has rejoined with a new data directory, so its incarnation has changed from 21 to 20.
        let (now, before) = (
            &[(1, 10), (2, 20), (3, 30)][..],
            &[(1, 10), (2, 21), (3, 30)][..],
        );
        // Each case has a name, the replicas on nodes 1 and 2, and whether they conflict.
        let cases: [(&str, View, View, bool); 8] = [
            ("equal", (now, 2, 9, true), (now, 2, 5, false), false),
            (
                "not admitted yet",
                (now, 2, 9, true),
                (&[(1, 0), (2, 0), (3, 0)], 0, 1, false),
                false,
            ),
            (
                "lags behind a rejoin",
                (before, 2, 9, false),
                (now, 12, 20, true),
                false,
            ),
            (
                "lags behind a move",
                (&[(1, 10), (3, 30)], 2, 9, false),
                (&[(2, 20)], 12, 20, true),
                false,
            ),
            (
                "a deposed leader",
                (now, 2, 9, true),
                (&[(2, 20), (3, 30)], 12, 20, true),
                false,
            ),
            (
                "wiped and founded again",
                (before, 2, 9, true),
                (&[(1, 0), (2, 0), (3, 0)], 0, 0, false),
                true,
            ),
            (
                "another life of a third node",
                (now, 2, 9, false),
                (&[(1, 10), (2, 20), (3, 31)], 3, 4, true),
                true,
            ),
            (
                "founded apart",
                (&[(1, 10)], 2, 3, true),
                (&[(2, 20)], 12, 20, true),
                true,
            ),
        ];
        for (case, one, two, is_conflict) in cases {
            let reports = [
                (1, report(10, &[(7, "", one)])),
                (2, report(20, &[(7, "", two)])),
            ];
            assert_eq!(
                conflicts(&reports.into()).len(),
                usize::from(is_conflict),
                "{case}"
            );
        }
    }

    #[test]
    fn lost_nodes_that_return_after_a_quorum_recovery_are_a_conflict() {
        let old = &[(1, 10), (2, 20), (3, 30)][..];
        let reports = [
            (1, report(10, &[(7, "", (&[(1, 10)], 6, 7, true))])),
            (2, report(20, &[(7, "", (old, 2, 4, true))])),
            (3, report(30, &[(7, "", (old, 2, 4, false))])),
        ];
        assert_eq!(conflicts(&reports.into()).len(), 1);
    }

    #[test]
    fn a_former_name_on_a_lagging_replica_is_no_conflict() {
        let at = |applied| (&[(1, 10), (2, 20)][..], 2, applied, false);
        let found = |name| {
            let one = report(10, &[(7, name, at(9)), (8, "orders", at(9))]);
            conflicts(&[(1, one), (2, report(20, &[(7, "orders", at(5))]))].into())
        };
        assert_eq!(found("old-orders"), []);
        let shared = Conflict::Name {
            name: "orders".to_owned(),
            groups: vec![7, 8],
            nodes: vec![1],
        };
        assert_eq!(found("orders"), [shared]);
    }
}
