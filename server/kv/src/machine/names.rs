//! Which group has which name, also of groups that nobody has used since the start.
//!
//! A name belongs to the group's state, and comes to each member with it. Here is a copy for whoever looks for a group.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::types::GroupId;
use multiraft_proto::kv_command::{Fence, GroupName};
use parking_lot::RwLock;

use super::{KvMachine, Response};
use crate::command::Request;
use crate::error::Refusal;
use crate::fence;
use crate::name::check_name;
use crate::rows::Setting;
use crate::txn::Writer;

/// The groups with a name.
#[derive(Debug, Default)]
pub(super) struct Names(RwLock<Index>);

#[derive(Debug, Default)]
struct Index {
    names: BTreeMap<GroupId, String>,
    fences: BTreeMap<GroupId, Fence>,
    groups: BTreeMap<String, BTreeSet<GroupId>>,
    /// Names of groups whose state is gone from here, for a while or for good.
    gone: BTreeMap<String, GroupId>,
}

impl Names {
    /// The group is called so now; by an empty name: not at all.
    pub fn update(&self, group: GroupId, name: &str, fence: Option<Fence>) {
        if self.0.read().is_known(group, name, fence) {
            return;
        }
        let index = &mut *self.0.write();
        index.take(group);
        index.fences.extend(fence.map(|fence| (group, fence)));
        index.gone.retain(|old, gone| old != name && *gone != group);
        if !name.is_empty() {
            index.names.insert(group, name.to_owned());
            let same = index.groups.entry(name.to_owned()).or_default();
            same.insert(group);
        }
    }

    /// The group's state is gone from here. Whoever asks for it by name is still led to it, and learns where to go.
    pub fn mark_removed(&self, group: GroupId) {
        let index = &mut *self.0.write();
        if let Some(name) = index.take(group) {
            index.gone.insert(name, group);
        }
    }
}

impl Index {
    /// Whether nothing else is known of the group than that it is called so.
    fn is_known(&self, group: GroupId, name: &str, fence: Option<Fence>) -> bool {
        let known = self.names.get(&group).map_or("", String::as_str);
        known == name
            && self.fences.get(&group) == fence.as_ref()
            && !self.gone.values().any(|gone| *gone == group)
    }

    /// The group has no name any more.
    fn take(&mut self, group: GroupId) -> Option<String> {
        self.fences.remove(&group);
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

    /// Looks at a group's fence and name. They may be behind the engine while the group [is loading](Self::is_loading).
    #[doc(hidden)]
    pub fn with_fence<T>(&self, group: GroupId, read: impl FnOnce(Option<Fence>, &str) -> T) -> T {
        let index = self.inner.names.0.read();
        let name = index.names.get(&group).map_or("", String::as_str);
        read(index.fences.get(&group).copied(), name)
    }

    /// The names of all groups here that have one.
    pub fn names(&self) -> BTreeMap<GroupId, String> {
        self.inner.names.0.read().names.clone()
    }
}

impl Writer<'_> {
    pub(super) fn rename(&mut self, request: GroupName) -> Result<Response, Refusal> {
        let GroupName { name, replaces } = request;
        if name == self.group.name {
            return Ok(Response::Named); // asked for again
        }
        if replaces != self.group.name || self.group.options.fence.is_some() {
            return Err(Refusal::Renamed);
        }
        self.set_name(name).map(|()| Response::Named)
    }

    pub(super) fn fence(&mut self, fence: Fence, name: String) -> Result<Response, Refusal> {
        if !fence::is_newer(fence, self.group.options.fence) {
            return Err(Refusal::Renamed);
        }
        self.set_name(name)?;
        self.group.options.fence = Some(fence);
        self.store_options();
        Ok(Response::Named)
    }

    fn set_name(&mut self, name: String) -> Result<(), Refusal> {
        let setting = if name.is_empty() {
            None
        } else {
            check_name(&name)?;
            Some(Setting::Name(name.clone()).encode())
        };
        self.group.settings.put(Setting::NAME_KEY.to_vec(), setting);
        self.group.name = name;
        Ok(())
    }

    /// The group's own upkeep passes a seal, because its leader would otherwise propose it for ever.
    pub(super) fn is_fenced_off(&self, request: &Request, payload: &[u8]) -> bool {
        let is_upkeep = matches!(
            request,
            Request::LeaseExpire(_)
                | Request::AutoCompact(_)
                | Request::Check(_)
                | Request::Alarm(_)
        );
        !is_upkeep && !fence::admits_command(self.group.options.fence, &self.group.name, payload)
    }
}
