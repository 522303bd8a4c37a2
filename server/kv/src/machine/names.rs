//! Looks up groups by name, including groups that were not used since the node started. Also applies renames and fences.
//!
//! A name is part of the group's replicated state. This module keeps a copy of all names, by which the node routes client requests.
//!
//! A *fence* is a log entry after which a group rejects requests for its former name. It stops a node with stale routes from
//! writing to a group that was renamed or deleted (see `fence.rs`).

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

/// The names and fences of the groups on this node.
#[derive(Debug, Default)]
pub(super) struct Names {
    index: RwLock<NameIndex>,
}

#[derive(Debug, Default)]
struct NameIndex {
    names: BTreeMap<GroupId, String>,
    fences: BTreeMap<GroupId, Fence>,
    /// The groups that have each name.
    groups: BTreeMap<String, BTreeSet<GroupId>>,
    /// The groups whose state this node has discarded, by their last name. A state is discarded to install a snapshot, or to remove
    /// the group.
    discarded: BTreeMap<String, GroupId>,
}

impl Names {
    /// Records a group's current name and fence. An empty name means that it has none.
    pub fn update(&self, group: GroupId, name: &str, fence: Option<Fence>) {
        if self.index.read().is_up_to_date(group, name, fence) {
            return;
        }
        let index = &mut *self.index.write();
        index.remove(group);
        index.fences.extend(fence.map(|fence| (group, fence)));
        // The group has a state, and the name is in use. `discarded` must therefore list neither this group nor this name.
        index
            .discarded
            .retain(|old_name, old_group| old_name != name && *old_group != group);
        if !name.is_empty() {
            index.names.insert(group, name.to_owned());
            let same_name = index.groups.entry(name.to_owned()).or_default();
            same_name.insert(group);
        }
    }

    /// Records that this node has discarded a group's state. The name still resolves to the group, so that a client can be redirected
    /// to another member.
    pub fn mark_discarded(&self, group: GroupId) {
        let index = &mut *self.index.write();
        if let Some(name) = index.remove(group) {
            index.discarded.insert(name, group);
        }
    }
}

impl NameIndex {
    /// Whether the index already has exactly this name and fence for the group, and does not list it as discarded.
    fn is_up_to_date(&self, group: GroupId, name: &str, fence: Option<Fence>) -> bool {
        let recorded_name = self.names.get(&group).map_or("", String::as_str);
        recorded_name == name
            && self.fences.get(&group) == fence.as_ref()
            && !self.discarded.values().any(|old_group| *old_group == group)
    }

    /// Removes a group's name and fence, and returns the name.
    fn remove(&mut self, group: GroupId) -> Option<String> {
        self.fences.remove(&group);
        let name = self.names.remove(&group)?;
        if let Some(same_name) = self.groups.get_mut(&name) {
            same_name.remove(&group);
            if same_name.is_empty() {
                self.groups.remove(&name);
            }
        }
        Some(name)
    }
}

impl KvMachine {
    /// Returns the local groups with this name. There are several only if they were created independently of each other.
    pub fn groups_named(&self, name: &str) -> Vec<GroupId> {
        let index = self.inner.names.index.read();
        let groups = index.groups.get(name).into_iter().flatten();
        groups.copied().collect()
    }

    /// Returns the group that had this name when its state was removed from this node.
    pub fn group_once_named(&self, name: &str) -> Option<GroupId> {
        self.inner.names.index.read().discarded.get(name).copied()
    }

    /// Returns the name of a local group, if it has one.
    pub fn name(&self, group: GroupId) -> Option<String> {
        self.inner.names.index.read().names.get(&group).cloned()
    }

    /// Runs `read` on a group's fence and name. Both may lag behind the Raft log while the group [is loading](Self::is_loading).
    pub fn with_fence<T>(&self, group: GroupId, read: impl FnOnce(Option<Fence>, &str) -> T) -> T {
        let index = self.inner.names.index.read();
        let name = index.names.get(&group).map_or("", String::as_str);
        read(index.fences.get(&group).copied(), name)
    }

    /// Returns the names of all local groups that have one.
    pub fn names(&self) -> BTreeMap<GroupId, String> {
        self.inner.names.index.read().names.clone()
    }
}

// A `Writer` is the context for applying one log entry to a group.
impl Writer<'_> {
    /// Applies a rename from the name `replaces` to `name`. It is refused if the group has a fence, or if its name is not `replaces`.
    pub(super) fn rename(&mut self, request: GroupName) -> Result<Response, Refusal> {
        let GroupName { name, replaces } = request;
        if name == self.group.name {
            return Ok(Response::Named); // a repeated request
        }
        if replaces != self.group.name || self.group.options.fence.is_some() {
            return Err(Refusal::Renamed);
        }
        self.set_name(name).map(|()| Response::Named)
    }

    /// Applies a fence together with the group's new name, unless the group has a newer fence.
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

    /// Whether a change of the options, such as a client's alarm, was addressed to a name or a port that the group lacks. A seal
    /// alone rejects no such change.
    pub(super) fn is_misaddressed(&self, payload: &[u8]) -> bool {
        let options = &self.group.options;
        let unsealed = options.fence.map(|fence| Fence {
            is_sealed: false,
            ..fence
        });
        !fence::admits_command(unsealed, &self.group.name, options.port, payload)
    }

    /// Whether the group rejects a request. `payload` is the encoded request, with the name and the port that the client addressed.
    ///
    /// Internal maintenance, such as the expiry of a lease, is never rejected: the leader would otherwise propose it again for ever.
    pub(super) fn is_rejected_by_fence(&self, request: &Request, payload: &[u8]) -> bool {
        let is_maintenance = matches!(
            request,
            Request::LeaseExpire(_)
                | Request::AutoCompact(_)
                | Request::Check(_)
                | Request::Alarm(_)
        );
        !is_maintenance
            && !fence::admits_command(
                self.group.options.fence,
                &self.group.name,
                self.group.options.port,
                payload,
            )
    }
}
