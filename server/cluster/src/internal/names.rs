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
/// A retired (permanently removed) node also counts as an outcast of each recovered group whose record does not list it as a member.
/// The list of outcasts is not enough for such a node, because a recovery of the directory retires its lost nodes and takes them off
/// all those lists. Being the target of an unfinished replica move does not count as membership here.
pub fn is_stopped(catalog: &Catalog, group: GroupId, node: NodeId) -> bool {
    let me = node.get();
    record_of(catalog, group, node).is_some_and(|record| {
        // The epoch rises with each quorum recovery, and is 0 for a group that was never recovered.
        let was_recovered = record.epoch > 0;
        let is_member = record.nodes.contains(&me) || record.other_members.contains(&me);
        !is_live(record)
            || record.outcasts.contains(&me)
            || (was_recovered && catalog.is_retired(me) && !is_member)
    })
}

/// Returns the groups that `name` can refer to on `node`. `local` lists the node's replicas that have this name in their own Raft logs.
///
/// A local replica qualifies if its record has the name too, or if it has no record. If none qualifies, the result is the recorded
/// groups with this name. There can be several only if they were bootstrapped by hand.
pub fn named(catalog: &Catalog, name: &str, node: NodeId, mut local: Vec<GroupId>) -> Vec<GroupId> {
    let recorded = catalog.named(name);
    local.retain(|group| {
        // A replica without a record always counts if it was bootstrapped by hand. One with an id from the directory is either newer
        // than the catalog, or has lost its record in a recovery. It counts only if no recorded group has the name.
        let counts_without_record = group.0 < FIRST_GROUP_ID || recorded.is_empty();
        recorded.contains(&group.0)
            || (counts_without_record && record_of(catalog, *group, node).is_none())
    });
    if local.is_empty() {
        local.extend(recorded.iter().copied().map(GroupId));
    }
    local
}
