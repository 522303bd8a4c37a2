//! Lists the nodes to which a call for a group can be forwarded, in the order in which they are tried.
//!
//! The members come from the group's record in the *catalog*, which is this node's copy of the cluster's metadata. If the group has
//! no record, they come from the memberships of the local replicas.

use std::time::{Duration, Instant};

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_server_cluster::internal::route::{MemberFacts, other_voters, rank};
use multiraft_server_cluster::{Catalog, address};

use super::{Forwarder, Members};

/// How long the result of `members_of_unserved_groups` stays cached. Building that list visits every group.
const MEMBER_CACHE_TTL: Duration = Duration::from_secs(1);

impl Forwarder {
    /// Returns the other members that store a group's data, the preferred one first. `group_id` is `None` if the client has used a
    /// name that this node does not know.
    pub(super) fn members_to_try(
        &self,
        group_id: Option<GroupId>,
        record: Option<&GroupRecord>,
        catalog: &Catalog,
    ) -> Members {
        let with_address =
            |node: NodeId| Some((node, address(&catalog.node(node.get())?.raft_address)?));
        let mut members = match (record, group_id) {
            (Some(record), _) => other_voters(record, self.own_id())
                .filter_map(with_address)
                .collect(),
            (None, Some(id)) => self.replicas().other_data_members(id),
            // A group's name is stored with its data. An unknown name may thus belong to any group whose data this node lacks, so
            // the members of all such groups are tried.
            (None, None) => self.members_of_unserved_groups(),
        };
        let facts_about = |node: NodeId, address: &PeerAddress| {
            let gate = &self.node.gate;
            let node_record = catalog.node(node.get());
            let is_down = self.agent.links.is_down(node, address);
            let was_slow =
                group_id.is_some_and(|id| gate.backend().attempts.was_recently_slow(id, node));
            // A node's "wish" is the state that the operator has requested for it.
            let is_in_maintenance =
                node_record.is_some_and(|peer| peer.wish() == Wish::Maintenance);
            // A member is near if it is in this node's zone (failure domain). If the member or the group has no record, a Raft
            // connection to the member counts instead.
            let is_near = match node_record {
                Some(peer) if record.is_some() => peer.zone == gate.config().zone,
                _ => self.replicas().connected().contains(&node),
            };
            MemberFacts {
                node,
                is_down,
                // A node in maintenance is ranked like a slow one.
                was_recently_slow: was_slow || is_in_maintenance,
                is_near,
            }
        };
        members.sort_by_cached_key(|(node, address)| rank(facts_about(*node, address), record));
        members
    }

    /// Returns the nodes that store the data of the groups that this node knows but cannot serve. This node has left such a group, or
    /// its replica is a witness (a voter without data), has no state, or is still catching up.
    fn members_of_unserved_groups(&self) -> Members {
        let mut cache = self.unserved_group_members.lock();
        cache.take_if(|(listed_at, _)| listed_at.elapsed() > MEMBER_CACHE_TTL);
        let (_, members) = cache.get_or_insert_with(|| {
            (
                Instant::now(),
                self.replicas().data_members_of_unserved_groups(),
            )
        });
        members.clone()
    }
}
