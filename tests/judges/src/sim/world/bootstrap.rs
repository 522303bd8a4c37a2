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

    fn may_begin(&mut self, group: GroupId, id: NodeId) -> bool {
        if !self.is_enrolled() {
            !self.node(id).has_new_disk() || self.begins_again.contains(&(group, id))
        } else if self.is_lost(id) {
            self.node(id).process.is_some() && self.begins_unenrolled(group, id)
        } else {
            !self.is_late(group, id) && self.is_founding(group, id)
        }
    }

    pub(super) fn bootstrap_group(&mut self, group: GroupId, id: NodeId) {
        let Some(membership) = self.founders.get(&group).cloned() else {
            return; // it was imported
        };
        if !membership.members.contains_key(&id) || !self.may_begin(group, id) {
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
