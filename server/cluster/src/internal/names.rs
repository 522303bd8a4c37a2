//! Lookups in a node's copy of the records: which group a name refers to, and which replicas must not serve.
//!
//! The records come from the directory, which is the cluster's metadata group. A group's epoch rises with each quorum recovery,
//! so it is 0 for a group that was never recovered.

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

/// Whether the replica on `node` belongs to a deleted group, or is an outcast (a member that a quorum recovery has left out).
///
/// A recovery of the directory retires its lost nodes, and removes them from the lists of outcasts. A retired node is therefore
/// treated as an outcast of every recovered group. It is exempt only if the record lists it as a member. Being the target of a
/// move is not enough.
pub fn is_stopped(catalog: &Catalog, group: GroupId, node: NodeId) -> bool {
    let me = node.get();
    record_of(catalog, group, node).is_some_and(|record| {
        !is_live(record)
            || record.outcasts.contains(&me)
            || (record.epoch > 0
                && catalog.is_retired(me)
                && !record.nodes.contains(&me)
                && !record.other_members.contains(&me))
    })
}

/// Returns the groups that `name` can refer to on `node`. `local` lists the node's replicas that have this name in their logs.
///
/// A record overrides the name in a replica's log. If groups that were bootstrapped by hand share the name, a local one is
/// preferred. A group with a directory-assigned id and no record is newer than this copy, or has lost its record in a recovery.
pub fn named(catalog: &Catalog, name: &str, node: NodeId, mut local: Vec<GroupId>) -> Vec<GroupId> {
    let recorded = catalog.named(name);
    local.retain(|group| {
        let may_be_unrecorded = group.0 < FIRST_GROUP_ID || recorded.is_empty();
        recorded.contains(&group.0)
            || (may_be_unrecorded && record_of(catalog, *group, node).is_none())
    });
    if local.is_empty() {
        local.extend(recorded.iter().copied().map(GroupId));
    }
    local
}
