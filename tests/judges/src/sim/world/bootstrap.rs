//! How the operators begin groups.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::error::BootstrapError;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::traits::StoredGroup;
use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;

use super::World;

/// The calls that a full disk has refused.
pub(super) type Refused = Arc<Mutex<BTreeSet<(GroupId, NodeId)>>>;

impl World {
    /// The groups that a node should have and does not know are begun there: for the first time, again because it
    /// crashed before that was durable, or with a new disk.
    pub(super) fn bootstrap(&mut self, at: usize, stored: &[StoredGroup]) {
        let id = self.nodes[at].id;
        self.refused.lock().retain(|&(_, node)| node != id);
        for group in self.groups.keys().copied().collect::<Vec<_>>() {
            if stored.iter().all(|stored| stored.group != group) {
                self.bootstrap_group(group, id);
            }
        }
    }

    /// An operator repeats a refused call: without a majority of its founders a group has no leader to join.
    pub(super) fn repeat_bootstraps(&mut self) {
        let refused = std::mem::take(&mut *self.refused.lock());
        for (group, id) in refused {
            if !self.node(id).has_new_disk() {
                self.bootstrap_group(group, id);
            }
        }
    }

    fn bootstrap_group(&mut self, group: GroupId, id: NodeId) {
        let may_begin = !self.node(id).has_new_disk() || self.begins_again.contains(&(group, id));
        let membership = self.groups[&group].clone();
        if !may_begin || !membership.members.contains_key(&id) || self.imports.contains_key(&group)
        {
            return;
        }
        let (answered, refused) = (self.replies.wait(), Arc::clone(&self.refused));
        let reply = Box::new(move |result| {
            if matches!(result, Err(BootstrapError::DiskFull)) {
                refused.lock().insert((group, id));
            }
            answered(result);
        });
        self.node(id)
            .push(group, ShardInput::Bootstrap(group, membership, reply));
    }
}
