//! Checks the invariants of the directory, which is the Raft group that stores a record of each node and each group.
//!
//! A large change of the records is written in several batches. The invariants hold after every batch, even if the remaining
//! batches are never written.

use std::collections::BTreeSet;

use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;

use super::Directory;
use crate::internal::tenant_of;
use crate::{FIRST_GROUP_ID, is_directory, is_live, members};

impl Directory {
    /// Panics if a rule is broken. The check visits all records, so only tests call it.
    pub fn check_invariants(&self) {
        self.catalog.check_indexes();
        for node in self.catalog.nodes() {
            assert!(node.revision <= self.cluster().revision, "{node:?}");
            assert!(self.node_statuses.contains_key(&node.node_id), "{node:?}");
        }
        for group in self.catalog.groups() {
            self.check_record(group);
        }
    }

    /// Checks one group's record. Each message describes the violation.
    fn check_record(&self, group: &GroupRecord) {
        let (catalog, cluster, id) = (&self.catalog, self.cluster(), group.group_id);
        let require = |holds: bool, violation: &str| assert!(holds, "{violation}: {group:?}");
        require(group.revision <= cluster.revision, "a future revision");
        let mut nodes = BTreeSet::new();
        let is_distinct = members(group).all(|node| nodes.insert(node));
        require(is_distinct, "a node with two roles");
        if is_directory(id) {
            // The record describes the directory's own Raft group, or an earlier one that a recovery of the directory has replaced.
            // The current group must be live (not deleted), and the earlier ones must not.
            let is_current = catalog.directory() == Some(group);
            return require(is_live(group) == is_current, "not one directory");
        }
        require(id < cluster.next_group_id, "an id that is still free");
        // A successor is a group that was imported to replace this one. Zero means that there is none.
        let successor = catalog.group(group.successor);
        require(group.successor == 0 || successor.is_some(), "no successor");
        // A tenant is the identity in a group's client certificates. A tenant has at most one live group, and passes to that
        // group's successor. It is identified by its own id, and by the id of the directory that created it.
        let (tenant_directory, tenant) = tenant_of(group, cluster.directory_id);
        if is_live(group) {
            let holder = catalog.of_tenant_from(tenant_directory, tenant);
            require(holder == Some(group), "a tenant with two groups");
            // Two groups may share a name only if one of them was bootstrapped by hand. Such a group has an id below `FIRST_GROUP_ID`.
            let mut groups_with_name = catalog.named(&group.name).iter();
            let is_name_allowed =
                groups_with_name.all(|other| *other == id || id.min(*other) < FIRST_GROUP_ID);
            require(is_name_allowed, "a name with two groups");
        } else if let Some(successor) = successor {
            require(successor.tenant_id == tenant, "half a replacement");
        }
        // A purged group is a deleted group whose replicas are erased. It can neither move a replica, nor commit the log entry that
        // `pending` waits for (the entry that records a deletion, rename or replacement).
        if group.state() == State::Purged {
            let is_idle = group.r#move.is_none() && group.pending.is_none();
            require(is_idle, "work for a purged group");
        }
    }
}
