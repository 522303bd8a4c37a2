//! What a node's copy says of its replicas: which group a name means, and which replica must not serve.

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::GroupRecord;

use crate::{Catalog, FIRST_GROUP_ID, is_live, members};

/// The record of a replica on `node`. A group that was bootstrapped by hand may have the id of another one.
pub fn record_of(catalog: &Catalog, group: GroupId, node: NodeId) -> Option<&GroupRecord> {
    catalog.group(group.0).filter(|record| {
        record.group_id >= FIRST_GROUP_ID
            || members(record).any(|member| member == node.get())
            || record.outcasts.contains(&node.get())
    })
}

/// Whether a replica on `node` belongs to a deleted group, or was left out by a recovery.
///
/// A recovery of the directory forgets which of its lost nodes were outcasts. It has retired them. The target of a move can be such an
/// outcast, so only the present members are exempt.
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

/// The groups that a name can mean on `node`, whose replicas `local` have it in their logs.
///
/// A record overrides a replica's name. Where groups that were made by hand share the name, one that is on this node comes first.
/// A group of the directory without a record is newer than the copy, or its record was lost in a recovery.
pub fn named(catalog: &Catalog, name: &str, node: NodeId, mut local: Vec<GroupId>) -> Vec<GroupId> {
    let recorded = catalog.named(name);
    local.retain(|group| {
        let may_lack_record = group.0 < FIRST_GROUP_ID || recorded.is_empty();
        recorded.contains(&group.0)
            || (may_lack_record && record_of(catalog, *group, node).is_none())
    });
    if local.is_empty() {
        local.extend(recorded.iter().copied().map(GroupId));
    }
    local
}
