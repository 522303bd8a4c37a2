//! Looks up which group a name refers to, and which replicas must not serve. A node calls this module to route client requests.
//!
//! The directory (the cluster's metadata group) keeps a record of each group. The `Catalog` is a node's copy of these records.
//! The directory assigns the ids from `FIRST_GROUP_ID` on. Lower ids belong to groups that an operator has bootstrapped by hand.

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::GroupRecord;

use crate::{Catalog, FIRST_GROUP_ID, is_live, members};

/// Returns the record that describes the replica on `node`. A group that was bootstrapped by hand may share its id with an
/// unrelated recorded group, and then has no record.
pub fn record_of(catalog: &Catalog, group: GroupId, node: NodeId) -> Option<&GroupRecord> {
    catalog.group(group.0).filter(|record| {
        record.group_id >= FIRST_GROUP_ID
            || members(record).any(|member| member == node.get())
            || record.outcasts.contains(&node.get())
    })
}

/// Whether the replica on `node` must not serve. This applies to the replicas of a deleted group, and to *outcasts*: members that
/// were left out when their group was recovered from a lost quorum.
///
/// The lists of outcasts can be incomplete. A recovery of the directory marks its lost nodes as retired (gone for good), and
/// removes them from these lists. A retired node therefore counts as an outcast of every recovered group, unless the record lists
/// it as a current member. The target of an unfinished replica move is not such a member.
pub fn is_stopped(catalog: &Catalog, group: GroupId, node: NodeId) -> bool {
    let me = node.get();
    record_of(catalog, group, node).is_some_and(|record| {
        !is_live(record)
            || record.outcasts.contains(&me)
            // The epoch rises with each quorum recovery, and is 0 for a group that was never recovered.
            || (record.epoch > 0
                && catalog.is_retired(me)
                && !record.nodes.contains(&me)
                && !record.other_members.contains(&me))
    })
}

/// Returns the groups that `name` can refer to on `node`. `local` lists the node's replicas to which their own Raft logs give this name.
///
/// A record overrides the name in a replica's log. If groups that were bootstrapped by hand share the name, a local one is
/// preferred.
pub fn named(catalog: &Catalog, name: &str, node: NodeId, mut local: Vec<GroupId>) -> Vec<GroupId> {
    let recorded = catalog.named(name);
    local.retain(|group| {
        // A group with an id from the directory lacks a record if the group is newer than the catalog, or if a recovery has lost the
        // record. Such a group counts only if no recorded group has the name.
        let may_be_unrecorded = group.0 < FIRST_GROUP_ID || recorded.is_empty();
        recorded.contains(&group.0)
            || (may_be_unrecorded && record_of(catalog, *group, node).is_none())
    });
    if local.is_empty() {
        local.extend(recorded.iter().copied().map(GroupId));
    }
    local
}
