//! The limit on the groups that one node leads.

use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::types::{GroupId, NodeId};

use super::World;

/// A multiple of each number of voters.
const WHOLE_GROUP: usize = 420;
/// A node with fewer replicas has no limit.
const FEWEST_REPLICAS: usize = 10;

impl World {
    /// The nodes that more groups prefer than they may lead, and that lead as many as they may.
    pub(super) fn nodes_at_their_limit(
        &self,
        statuses: &[Vec<(usize, GroupStatus)>],
    ) -> Vec<NodeId> {
        let is_full = |id: &NodeId| {
            let led = statuses.iter().flatten().filter(|(at, status)| {
                self.nodes[*at].id == *id
                    && status.role == RoleName::Leader
                    && voters(&status.membership) > 1
            });
            self.exceeded_limit(*id)
                .is_some_and(|limit| led.count() >= limit)
        };
        self.nodes
            .iter()
            .map(|node| node.id)
            .filter(is_full)
            .collect()
    }

    /// Whether a group's leadership may still move in a settled cluster.
    pub(super) fn may_be_offered(&self, group: GroupId) -> bool {
        let preferred = self.groups[&group].first_candidate(group.0);
        preferred.is_some_and(|id| {
            let never_asks = self.nodes[id.get() as usize - 1].config.lead_again_ticks == 0;
            self.exceeded_limit(id).is_some()
                || (never_asks && self.groups.len() >= FEWEST_REPLICAS)
        })
    }

    /// A node's limit, if more groups prefer it.
    fn exceeded_limit(&self, id: NodeId) -> Option<usize> {
        let own = self.groups.iter();
        let own: Vec<_> = own
            .filter(|(_, wanted)| wanted.configuration().may_lead(id) && voters(wanted) > 1)
            .collect();
        let share: usize = own
            .iter()
            .map(|(_, wanted)| WHOLE_GROUP / voters(wanted))
            .sum();
        let limit = (5 * share).div_ceil(4 * WHOLE_GROUP);
        let preferred = own
            .iter()
            .filter(|(group, wanted)| wanted.first_candidate(group.0) == Some(id));
        (own.len() >= FEWEST_REPLICAS && preferred.count() > limit).then_some(limit)
    }
}

fn voters(membership: &Membership) -> usize {
    membership
        .members
        .values()
        .filter(|member| member.role == MemberRole::Voter)
        .count()
}
