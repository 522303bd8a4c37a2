//! Which group has which name, also of groups that nobody has used since the start.
//!
//! A name belongs to the group's state, and comes to each member with it. Here is a copy for whoever looks for a group.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::types::GroupId;
use parking_lot::RwLock;

use super::KvMachine;

/// The groups with a name.
#[derive(Debug, Default)]
pub(super) struct Names(RwLock<Index>);

#[derive(Debug, Default)]
struct Index {
    names: BTreeMap<GroupId, String>,
    groups: BTreeMap<String, BTreeSet<GroupId>>,
    /// Names of groups whose state is gone from here, for a while or for good.
    gone: BTreeMap<String, GroupId>,
}

impl Names {
    /// The group is called so now; by an empty name: not at all.
    pub fn note(&self, group: GroupId, name: &str) {
        if self.0.read().is_known(group, name) {
            return;
        }
        let index = &mut *self.0.write();
        index.take(group);
        index.gone.retain(|old, gone| old != name && *gone != group);
        if !name.is_empty() {
            index.names.insert(group, name.to_owned());
            let same = index.groups.entry(name.to_owned()).or_default();
            same.insert(group);
        }
    }

    /// The group's state is gone from here. Whoever asks for it by name is still led to it, and learns where to go.
    pub fn forget(&self, group: GroupId) {
        let index = &mut *self.0.write();
        if let Some(name) = index.take(group) {
            index.gone.insert(name, group);
        }
    }
}

impl Index {
    /// Whether nothing else is known of the group than that it is called so.
    fn is_known(&self, group: GroupId, name: &str) -> bool {
        let known = self.names.get(&group).map_or("", String::as_str);
        known == name && !self.gone.values().any(|gone| *gone == group)
    }

    /// The group has no name any more.
    fn take(&mut self, group: GroupId) -> Option<String> {
        let name = self.names.remove(&group)?;
        if let Some(same) = self.groups.get_mut(&name) {
            same.remove(&group);
            if same.is_empty() {
                self.groups.remove(&name);
            }
        }
        Some(name)
    }
}

impl KvMachine {
    /// The groups here that have this name: more than one only where two were made apart from each other.
    pub fn groups_named(&self, name: &str) -> Vec<GroupId> {
        let index = self.inner.names.0.read();
        let groups = index.groups.get(name).into_iter().flatten();
        groups.copied().collect()
    }

    /// The group that had this name when its state was last here.
    pub fn group_once_named(&self, name: &str) -> Option<GroupId> {
        self.inner.names.0.read().gone.get(name).copied()
    }

    /// The name of a group here, if it has one.
    pub fn name(&self, group: GroupId) -> Option<String> {
        self.inner.names.0.read().names.get(&group).cloned()
    }

    /// The names of all groups here that have one.
    pub fn names(&self) -> BTreeMap<GroupId, String> {
        self.inner.names.0.read().names.clone()
    }
}
