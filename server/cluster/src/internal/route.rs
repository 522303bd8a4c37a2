//! Chooses the replica that serves a client's call.
//!
//! ```text
//! serves_here? ─ no ─▶ each member by rank: takes(First)? ─ none ─▶ last_resorts: takes(LastResort)? ─ none ─▶ here, or error
//! ```
//! A group without a fit replica is thus served by the best one that it has.
//!
//! `docs/internals/cluster.md#routing` lists the criteria by which the members are ranked.
//!
//! A group's record comes from the cluster's directory. A pinned group is one whose members the operator manages, so the planner
//! moves none of its replicas.

use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::GroupRecord;

/// How well a replica can serve, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// The replica serves.
    Fit,
    /// The replica leads on a full disk. It has all entries, so it can serve reads. A full follower may never get the last
    /// entries.
    FullLeader,
    /// A call would wait for a leader, or until the replica has caught up.
    Waiting,
    /// The node's disk hangs or is full.
    Sick,
    /// The node has no usable replica.
    Unable,
}

/// The round in which a member is offered a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Round {
    /// The member takes the call only if it is fit, because another member may be.
    First,
    /// No member is fit, so any member with a usable replica takes the call.
    LastResort,
}

/// The facts by which a forwarding node ranks another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// The member.
    pub node: NodeId,
    /// Whether the last dial to the member has failed, or a ping is overdue.
    pub is_down: bool,
    /// Whether the member has recently declined a call of the group or been slow with one, or its node is in maintenance.
    pub was_recently_slow: bool,
    /// Whether the member is in this node's zone. For a group without a record, whether it has a Raft connection to this node.
    pub is_near: bool,
}

/// Whether a node is a voter that no move is removing.
///
/// A replica that is being removed should not serve: it would not learn the outcome of a write that it has passed to its leader.
pub fn stays(record: &GroupRecord, node: NodeId) -> bool {
    let node = node.get();
    record.nodes.contains(&node) && record.r#move.is_none_or(|step| step.from != node)
}

/// Whether a node serves its own client without trying another member. `record` is the group's record, if the group is live.
pub fn serves_here(node: NodeId, own: Fitness, record: Option<&GroupRecord>) -> bool {
    own == Fitness::Fit && record.is_none_or(|record| record.is_pinned || stays(record, node))
}

/// Returns the voters of a record that `node` can forward to.
pub fn other_voters(record: &GroupRecord, node: NodeId) -> impl Iterator<Item = NodeId> {
    let voters = record.nodes.iter().copied().filter_map(NodeId::new);
    voters.filter(move |voter| *voter != node)
}

/// Returns the key by which members are sorted for the first round. The lowest key is tried first.
pub fn rank(member: Candidate, record: Option<&GroupRecord>) -> impl Ord + use<> {
    let is_leaving = record.is_some_and(|record| !stays(record, member.node));
    let is_not_preferred_leader = record.and_then(preferred_leader) != Some(member.node);
    (
        member.is_down,
        is_leaving,
        member.was_recently_slow,
        is_not_preferred_leader,
        !member.is_near,
    )
}

/// Whether a member takes a forwarded call.
pub fn takes(fitness: Fitness, round: Round) -> bool {
    match round {
        Round::First => fitness == Fitness::Fit,
        Round::LastResort => fitness != Fitness::Unable,
    }
}

/// Returns the members to try again after all have declined: those that are fitter than the local replica, the fittest first.
pub fn last_resorts(own: Fitness, mut declined: Vec<(NodeId, Fitness)>) -> Vec<NodeId> {
    // A fit replica forwards only because it is leaving the group. It then ranks as `Sick`, so a member that is merely waiting is
    // preferred.
    let own = if own == Fitness::Fit {
        Fitness::Sick
    } else {
        own
    };
    declined.retain(|(_, fitness)| *fitness < own);
    declined.sort_by_key(|(_, fitness)| *fitness);
    declined.into_iter().map(|(node, _)| node).collect()
}

/// Returns the member that leads whenever it is healthy.
fn preferred_leader(record: &GroupRecord) -> Option<NodeId> {
    let index = (record.group_id as usize).checked_rem(record.nodes.len())?;
    NodeId::new(record.nodes[index])
}

#[cfg(test)]
mod tests {
    use multiraft_proto::cluster::Move;

    use super::Fitness::{Fit, Sick, Unable, Waiting};
    use super::*;

    fn node(id: u32) -> NodeId {
        NodeId::new(id).expect("not 0")
    }

    /// Node 2 is leaving, and node 5 is the preferred leader.
    fn record() -> GroupRecord {
        GroupRecord {
            group_id: 4,
            nodes: vec![1, 2, 3, 4, 5],
            r#move: Some(Move {
                from: 2,
                ..Move::default()
            }),
            ..GroupRecord::default()
        }
    }

    #[test]
    fn only_a_fit_replica_that_stays_serves_without_asking() {
        for (id, own, want) in [
            (1, Fit, true),
            (1, Waiting, false),
            (1, Sick, false),
            (2, Fit, false),
            (6, Fit, false),
        ] {
            assert_eq!(
                serves_here(node(id), own, Some(&record())),
                want,
                "{id} {own:?}"
            );
        }
    }

    #[test]
    fn a_member_that_is_down_or_late_ranks_behind_even_if_it_is_the_preferred_leader() {
        for (down, late, want) in [
            (1, 0, [5, 4, 3, 2, 1]),
            (5, 0, [4, 1, 3, 2, 5]),
            (1, 5, [4, 3, 5, 2, 1]),
        ] {
            let mut members: Vec<_> = other_voters(&record(), node(6)).collect();
            members.sort_by_key(|&node| {
                let (is_down, is_near) = (node.get() == down, node.get() == 4);
                rank(
                    Candidate {
                        node,
                        is_down,
                        was_recently_slow: node.get() == late,
                        is_near,
                    },
                    Some(&record()),
                )
            });
            assert_eq!(members, want.map(node));
        }
    }

    #[test]
    fn a_last_resort_is_fitter_than_the_replica_here() {
        for (own, want) in [
            (Unable, &[3, 1][..]),
            (Sick, &[3]),
            (Fit, &[3]),
            (Waiting, &[]),
        ] {
            let declined = vec![(node(1), Sick), (node(2), Unable), (node(3), Waiting)];
            let asked: Vec<_> = last_resorts(own, declined)
                .into_iter()
                .map(NodeId::get)
                .collect();
            assert_eq!(asked, want, "{own:?}");
        }
    }
}
