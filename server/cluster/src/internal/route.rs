//! Chooses the replica that serves a client's call. The server's forwarding code calls it. A replica is *fit* if it can serve the
//! call without delay.
//!
//! 1. The node serves the call itself if its replica is fit, and is not leaving the group (`serves_here`).
//! 2. Otherwise, the node offers the call to the other members in the order of `rank`. Only a fit member accepts it.
//! 3. If all decline, the node offers the call again to those that are fitter than its own replica (`last_resorts`).
//! 4. If none of those accepts, the local replica serves the call, or the call fails.
//!
//! A group without a fit replica is thus served by the best one that it has. `docs/internals/cluster.md#routing` lists the
//! criteria by which the members are ranked.
//!
//! A `GroupRecord` is the cluster's metadata about a group. It lists the voters, and any replica move that is in progress.

use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::GroupRecord;

/// How well a replica can serve, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// The replica can serve the call without delay.
    Fit,
    /// The replica is the leader, and its disk is full. It has all entries, so it can serve reads. A follower with a full disk
    /// may never get the last entries.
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
    /// The member accepts the call only if it is fit. Otherwise it declines, so that the other members are tried.
    First,
    /// No member is fit, so any member with a usable replica accepts the call.
    LastResort,
}

/// The facts by which a member is ranked as the receiver of a forwarded call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberFacts {
    /// The member.
    pub node: NodeId,
    /// Whether the last dial to the member has failed, or a ping is overdue.
    pub is_down: bool,
    /// Whether the member has recently declined a call of the group or been slow with one, or its node is in maintenance.
    pub was_recently_slow: bool,
    /// Whether the member is in this node's zone. If the group has no record, a Raft connection to this node counts instead.
    pub is_near: bool,
}

/// Whether a node is a voter of the group, and is not being removed by a replica move.
///
/// A replica that is being removed should not serve: it would not learn the outcome of a write that it has passed to its leader.
pub fn is_staying_voter(record: &GroupRecord, node: NodeId) -> bool {
    let node = node.get();
    record.nodes.contains(&node) && record.r#move.is_none_or(|step| step.from != node)
}

/// Whether a node serves its own client without trying another member. `own` is the fitness of its replica. `record` is the group's
/// record, unless the group has none or is deleted.
pub fn serves_here(node: NodeId, own: Fitness, record: Option<&GroupRecord>) -> bool {
    // The operator chooses the members of a pinned group. Any fit replica of such a group serves, whichever voters the record lists.
    own == Fitness::Fit
        && record.is_none_or(|record| record.is_pinned || is_staying_voter(record, node))
}

/// Returns the voters of a record that `node` can forward to.
pub fn other_voters(record: &GroupRecord, node: NodeId) -> impl Iterator<Item = NodeId> {
    let voters = record.nodes.iter().copied().filter_map(NodeId::new);
    voters.filter(move |voter| *voter != node)
}

/// Returns the key by which members are sorted for the first round. The lowest key is tried first.
pub fn rank(member: MemberFacts, record: Option<&GroupRecord>) -> impl Ord + use<> {
    let is_leaving = record.is_some_and(|record| !is_staying_voter(record, member.node));
    let is_not_preferred_leader = record.and_then(preferred_leader) != Some(member.node);
    (
        member.is_down,
        is_leaving,
        member.was_recently_slow,
        is_not_preferred_leader,
        !member.is_near,
    )
}

/// Whether a member with this fitness accepts a forwarded call in this round.
pub fn accepts_call(fitness: Fitness, round: Round) -> bool {
    match round {
        Round::First => fitness == Fitness::Fit,
        Round::LastResort => fitness != Fitness::Unable,
    }
}

/// Returns the members to try again after all have declined: those that are fitter than the local replica, the fittest first.
pub fn last_resorts(own: Fitness, mut declined: Vec<(NodeId, Fitness)>) -> Vec<NodeId> {
    // A node with a fit replica forwards a call only if that replica is leaving the group. The replica then counts as `Sick`, so that
    // a member that is merely `Waiting` is preferred.
    let own = if own == Fitness::Fit {
        Fitness::Sick
    } else {
        own
    };
    declined.retain(|(_, fitness)| *fitness < own);
    declined.sort_by_key(|(_, fitness)| *fitness);
    declined.into_iter().map(|(node, _)| node).collect()
}

/// Returns the voter that should lead the group whenever it is healthy. The group id selects it, which spreads the leaders.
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
    fn a_call_is_served_locally_only_by_a_fit_voter_that_is_not_leaving() {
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
    fn a_down_or_slow_member_ranks_lower_even_if_it_is_the_preferred_leader() {
        for (down, slow, want) in [
            (1, 0, [5, 4, 3, 2, 1]),
            (5, 0, [4, 1, 3, 2, 5]),
            (1, 5, [4, 3, 5, 2, 1]),
        ] {
            let mut members: Vec<_> = other_voters(&record(), node(6)).collect();
            members.sort_by_key(|&node| {
                let (is_down, is_near) = (node.get() == down, node.get() == 4);
                rank(
                    MemberFacts {
                        node,
                        is_down,
                        was_recently_slow: node.get() == slow,
                        is_near,
                    },
                    Some(&record()),
                )
            });
            assert_eq!(members, want.map(node));
        }
    }

    #[test]
    fn only_members_fitter_than_the_local_replica_are_tried_again() {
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
