//! Looks up which group a name refers to, and which replicas must not serve. A node calls this module to route client requests.
//!
//! The directory (the cluster's metadata group) keeps a record of each group. The `Catalog` is a node's copy of these records.
//! The directory assigns the ids from `FIRST_GROUP_ID` on. Lower ids belong to groups that an operator has bootstrapped by hand.
//!
//! An *outcast* is a former member that was left out when its group was recovered from a lost quorum.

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

/// Whether the replica on `node` must not serve. There are three cases:
/// 1. The group is deleted.
/// 2. The record lists the node as an outcast.
/// 3. The node may be an outcast that is no longer listed: the group was recovered, the node is not a member, and the node is *retired*
///    (permanently removed from the cluster).
///
/// Case 3 is needed because a recovery of the directory itself retires the lost nodes, and removes them from every list of outcasts.
pub fn is_stopped(catalog: &Catalog, group: GroupId, node: NodeId) -> bool {
    let me = node.get();
    record_of(catalog, group, node).is_some_and(|record| {
        // The epoch rises with each quorum recovery, and is 0 for a group that was never recovered.
        let was_recovered = record.epoch > 0;
        // `nodes` are the voters, and `other_members` the learners and witnesses. The target of an unfinished replica move is neither.
        let is_member = record.nodes.contains(&me) || record.other_members.contains(&me);
        !is_live(record)
            || record.outcasts.contains(&me)
            || (was_recovered && catalog.is_retired(me) && !is_member)
    })
}

/// Returns the groups that `name` can refer to on `node`. `local` lists the node's replicas that have this name in their own Raft logs.
///
/// The result is the replicas in `local` that meet one of these conditions:
/// - The replica's record has this name too.
/// - The replica has no record, and was bootstrapped by hand.
/// - The replica has no record, and no recorded group has this name.
///
/// If there is no such replica, the result is the recorded groups with this name. Only groups bootstrapped by hand can share a name.
pub fn named(catalog: &Catalog, name: &str, node: NodeId, mut local: Vec<GroupId>) -> Vec<GroupId> {
    let recorded = catalog.named(name);
    local.retain(|group| {
        // A replica with an id from the directory lacks a record if it is newer than the catalog, or if a recovery has lost its record.
        let counts_without_record = group.0 < FIRST_GROUP_ID || recorded.is_empty();
        recorded.contains(&group.0)
            || (counts_without_record && record_of(catalog, *group, node).is_none())
    });
    if local.is_empty() {
        local.extend(recorded.iter().copied().map(GroupId));
    }
    local
}
