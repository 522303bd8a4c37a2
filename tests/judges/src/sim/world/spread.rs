//! The limit on the groups that one node leads.

use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::types::NodeId;

use super::World;

/// A multiple of each number of voters.
const WHOLE_GROUP: usize = 420;

impl World {
    /// The nodes that more groups prefer than they may lead, and that lead as many as they may.
    pub(super) fn nodes_at_their_limit(
        &self,
        statuses: &[Vec<(usize, GroupStatus)>],
    ) -> Vec<NodeId> {
        let is_full = |id: &NodeId| {
            let own = statuses.iter().flatten().filter(|(at, status)| {
                self.nodes[*at].id == *id
                    && status.member_role == Some(MemberRole::Voter)
                    && voters(&status.membership) > 1
            });
            let own: Vec<_> = own.map(|(_, status)| status).collect();
            let share: usize = own
                .iter()
                .map(|s| WHOLE_GROUP / voters(&s.membership))
                .sum();
            let limit = (5 * share).div_ceil(4 * WHOLE_GROUP);
            let preferred = own
                .iter()
                .filter(|s| s.membership.first_candidate(s.group.0) == Some(*id));
            let led = own.iter().filter(|s| s.role == RoleName::Leader);
            own.len() >= 10 && preferred.count() > limit && led.count() >= limit
        };
        self.nodes
            .iter()
            .map(|node| node.id)
            .filter(is_full)
            .collect()
    }
}

fn voters(membership: &Membership) -> usize {
    membership
        .members
        .values()
        .filter(|member| member.role == MemberRole::Voter)
        .count()
}
