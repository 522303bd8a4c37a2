//! How the operators begin groups.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::description::{Description, Standing};
use multiraft_engine::error::BootstrapError;
use multiraft_engine::raft::membership::{Member, MemberRole};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::traits::StoredGroup;
use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;

use super::World;

/// The calls that a full disk has refused.
pub(super) type Refused = Arc<Mutex<BTreeSet<(GroupId, NodeId)>>>;

impl World {
    /// The groups that a node should have and does not know are begun there: for the first time, again because it
    /// crashed before that was durable, or with a new disk. A controller also repeats the call for the groups that the node has.
    pub(super) fn bootstrap(&mut self, at: usize, stored: &[StoredGroup]) {
        let id = self.nodes[at].id;
        self.refused.lock().retain(|&(_, node)| node != id);
        for group in self.groups.keys().copied().collect::<Vec<_>>() {
            match stored.iter().find(|stored| stored.group == group) {
                None => self.bootstrap_group(group, id),
                Some(stored) => self.repeat_founding(stored, id),
            }
        }
    }

    /// A member takes the founding call, and refuses that of another group.
    fn repeat_founding(&mut self, stored: &StoredGroup, id: NodeId) {
        let group = stored.group;
        let standing = Description::decode(&stored.meta)
            .expect("as it was encoded")
            .standing;
        let founders = self
            .founders
            .get(&group)
            .filter(|founders| founders.members.contains_key(&id));
        let Some(founders) = founders.filter(|_| standing == Standing::Member).cloned() else {
            return;
        };
        let mut other = founders.clone();
        let stranger = NodeId::new(u32::MAX).expect("not 0");
        let (role, address) = (MemberRole::Voter, super::address(stranger));
        other.members.insert(stranger, Member { role, address });
        for (call, is_founding) in [(founders, true), (other, false)] {
            let answered = self.replies.wait();
            let reply = Box::new(move |result| {
                let is_right = match result {
                    Ok(()) => is_founding,
                    Err(BootstrapError::Exists(_)) => !is_founding,
                    Err(ref error) => matches!(error, BootstrapError::Fenced(_)),
                };
                assert!(
                    is_right,
                    "node {id}, group {group}: {result:?} for a bootstrap; it is the founding call: {is_founding}"
                );
                answered(result);
            });
            self.node(id)
                .push(group, ShardInput::Bootstrap(group, call, reply));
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
