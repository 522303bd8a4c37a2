//! Creates, updates and deletes the records of groups in the directory, which is the cluster's metadata group.
//!
//! The directory's leader calls `create_groups`, `update_group`, `delete_group` and `undelete_group` for an operator's requests. Each
//! validates its request against the current records (`self.catalog`), and returns a `Change` that the caller commits.
//!
//! In a record, `voters` is the wanted number of voters, and `nodes` lists the current voters with data. The directory's planner
//! chooses those nodes, unless the operator has *pinned* the group to place them manually. An id or a number of 0 means none.
//!
//! A group is *live* until it is deleted. A deleted group keeps its data until it is *purged*.
//!
//! A rename or deletion takes effect through a *fence*: an entry in the group's own log, after which the group refuses its former
//! name or all clients. The record's `pending` field is set until the group has committed that entry.
//!
//! A restore from a backup replaces a group with a new one, the *import*. The old record's `successor` and the import's `predecessor`
//! link the two. The import takes over the *tenant*: the id in the clients' certificates.

use std::collections::{BTreeSet, HashMap};

use multiraft_kv::name::check_name;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::update_group_request::Setting;
use multiraft_proto::cluster::{
    ClusterRecord, CreateGroupsRequest, DeleteGroupRequest, GroupRecord, Policy,
    UndeleteGroupRequest, UpdateGroupRequest,
};
use multiraft_server_client::refusal::Advice;
use tonic::Status;

use super::authorities::update_authorities;
use super::fences::{Fencing, fence_port_change};
use super::replacement::keep_ordinary;
use super::{Directory, voters_or_default};
use crate::record::{FIRST_DIRECTORY_ID, label, port};
use crate::{Change, address, is_directory, is_live, list};

/// The maximum total size of the keys and values of a group's labels. Every node keeps them in memory.
const MAX_LABEL_BYTES: usize = 4096;

/// Returns the tombstone of a group, which is the record that remains after its purge.
///
/// Client credentials are issued in numbered generations, and those below `oldest_credential_generation` are revoked. The tombstone
/// keeps the generation numbers, because a restore must not make revoked credentials valid again.
pub(super) fn to_tombstone(group: GroupRecord) -> GroupRecord {
    let generations = group.policy.map(|policy| Policy {
        credential_generation: policy.credential_generation,
        oldest_credential_generation: policy.oldest_credential_generation,
        ..Policy::default()
    });
    GroupRecord {
        state: State::Purged.into(),
        r#move: None,
        destination: Vec::new(),
        labels: HashMap::new(),
        policy: generations.filter(|policy| *policy != Policy::default()),
        authorities: Vec::new(),
        pending: None,
        ..group
    }
}

/// Allocates the id of a new group.
pub(super) fn allocate_group_id(cluster: &mut ClusterRecord) -> Result<u32, Status> {
    // The ids from `FIRST_DIRECTORY_ID` on are reserved for the directory's own group.
    if cluster.next_group_id >= FIRST_DIRECTORY_ID {
        return Err(Status::resource_exhausted(
            "the directory has used all group ids",
        ));
    }
    cluster.next_group_id += 1;
    Ok(cluster.next_group_id - 1)
}

fn validate_name(name: &str) -> Result<(), Status> {
    check_name(name).map_err(|refusal| Status::invalid_argument(format!("{name:?}: {refusal}")))
}

/// Returns the `old` policy (quota, rate limit, retention, port and credential generations), overridden by the values set in `new`.
fn merged_policy(old: Option<Policy>, new: Option<Policy>) -> Policy {
    let (old, new) = (old.unwrap_or_default(), new.unwrap_or_default());
    Policy {
        quota_bytes: new.quota_bytes.or(old.quota_bytes),
        rate: new.rate.or(old.rate),
        retention: new.retention.or(old.retention),
        port: if new.port == 0 { old.port } else { new.port },
        credential_generation: new.credential_generation.max(old.credential_generation),
        oldest_credential_generation: (new.oldest_credential_generation)
            .max(old.oldest_credential_generation),
    }
}

impl Directory {
    /// Finds a group by its name or id. Fails for the directory's own group, which operators may not change.
    pub(super) fn find_ordinary_group(&self, group: &str) -> Result<&GroupRecord, Status> {
        let record = self.catalog.find(group)?;
        if is_directory(record.group_id) {
            return Err(Status::failed_precondition(format!(
                "group {group} is the cluster's directory, which manages itself"
            )));
        }
        Ok(record)
    }

    /// Validates a record. Its name and port must be free, unless the `old` version already had them.
    pub(super) fn validate_group(
        &self,
        old: Option<&GroupRecord>,
        new: &GroupRecord,
    ) -> Result<(), Status> {
        let old = old.filter(|old| is_live(old));
        if !new.name.is_empty() && old.is_none_or(|old| old.name != new.name) {
            validate_name(&new.name)?;
            if let [other, ..] = self.catalog.named(&new.name) {
                return Err(Status::already_exists(format!(
                    "the name {} is taken by group {other}",
                    new.name
                )));
            }
            if let Some(other) = self
                .catalog
                .former_name_holder(&new.name)
                .filter(|other| *other != new.group_id)
            {
                return Err(Status::failed_precondition(format!(
                    "the name {} is not free yet, because group {other} has not logged its deletion or rename: start that group's \
                     nodes, or repeat that command with its id and --force",
                    new.name
                )));
            }
        }
        let policy = new.policy.unwrap_or_default();
        if policy.port > u16::MAX.into() {
            return Err(Status::invalid_argument(
                "a port is a number from 1 to 65535",
            ));
        }
        if let Some(new_port) = port(new)
            && old.and_then(port) != Some(new_port)
        {
            self.check_port(new_port, new.group_id)?;
        }
        if policy.oldest_credential_generation > policy.credential_generation {
            return Err(Status::invalid_argument(
                "the newest credentials cannot be revoked",
            ));
        }
        let label_bytes: usize = new
            .labels
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        if label_bytes > MAX_LABEL_BYTES || new.labels.contains_key("") {
            return Err(Status::invalid_argument(format!(
                "each label needs a key, and a group's labels have at most {MAX_LABEL_BYTES} bytes"
            )));
        }
        Ok(())
    }

    /// Fails if a node or another group uses the port. A group uses its former port until it has committed its fence.
    fn check_port(&self, port: u16, group: u32) -> Result<(), Status> {
        let taken_by = |owner: String| {
            Err(Status::already_exists(format!(
                "{owner} has port {port} already"
            )))
        };
        if let Some(owner) = self
            .catalog
            .ports()
            .get(&port)
            .and_then(|groups| groups.first())
        {
            return taken_by(format!("group {owner}"));
        }
        // `pending` returns the groups whose fence is not committed yet.
        for other in self.catalog.pending() {
            let has_port = other
                .policy
                .is_some_and(|policy| policy.port == u32::from(port));
            if has_port && other.group_id != group {
                return taken_by(format!("group {}", other.group_id));
            }
            let mut former_ports = other.pending.iter().flat_map(|pending| &pending.ports);
            if other.group_id != group && former_ports.any(|former| *former == u32::from(port)) {
                return Err(Status::failed_precondition(format!(
                    "port {port} is not free yet, because group {} has not logged its change: start that group's nodes",
                    other.group_id
                )));
            }
        }
        let uses_port = |text: &str| address(text).is_some_and(|address| address.port == port);
        for node in self.unretired_nodes() {
            if uses_port(&node.api_address) || uses_port(&node.raft_address) {
                return taken_by(format!("node {}", node.node_id));
            }
        }
        Ok(())
    }

    /// Clears the port of an undeleted or restored group if that port is now in use, and returns the reason. Refusing the
    /// request instead would leave the operator stuck, because only a live group's port can be changed.
    pub(super) fn clear_port_if_taken(&self, group: &mut GroupRecord) -> Option<Status> {
        let cause = self.check_port(port(group)?, group.group_id).err()?;
        group.policy.get_or_insert_default().port = 0;
        Some(cause)
    }

    /// Creates new groups and places their voters. Fails as a whole if any group cannot be created.
    pub fn create_groups(&mut self, request: &CreateGroupsRequest) -> Result<Change, Status> {
        let mut cluster = self.cluster();
        let voters = voters_or_default(request.voters, cluster.default_voters)?;
        let policy = merged_policy(None, request.policy);
        if request.names.is_empty() || (policy.port != 0 && request.names.len() > 1) {
            return Err(Status::invalid_argument(
                "name at least one group, and with a port exactly one",
            ));
        }
        let (mut change, mut seen_names) = (Change::default(), BTreeSet::new());
        for name in &request.names {
            validate_name(name)?;
            if !seen_names.insert(name) {
                return Err(Status::invalid_argument(format!("{name} is named twice")));
            }
            if !self.catalog.named(name).is_empty() {
                change
                    .response
                    .existing
                    .push(self.existing_group_id(name, request)?);
                continue;
            }
            let id = allocate_group_id(&mut cluster)?;
            let group = GroupRecord {
                group_id: id,
                tenant_id: id,
                name: name.clone(),
                state: State::Creating.into(),
                voters,
                labels: request.labels.clone(),
                policy: Some(policy),
                ..GroupRecord::default()
            };
            self.validate_group(None, &group)?;
            change.groups.push(group);
        }
        let placed = (change.groups.iter_mut())
            .try_for_each(|group| self.place_voters(group, request.zones));
        if let Err(status) = placed {
            for group in &change.groups {
                self.planner.remove_group(group.group_id);
            }
            return Err(status);
        }
        change
            .response
            .warnings
            .extend(self.zone_warning(&change.groups));
        change.cluster = Some(cluster);
        Ok(change)
    }

    /// Returns the id of the existing group with this name if its settings match the request. This makes creation idempotent.
    fn existing_group_id(&self, name: &str, request: &CreateGroupsRequest) -> Result<u32, Status> {
        let group = self.catalog.find(name)?;
        // A request for 0 voters accepts any number.
        let has_same_voters = request.voters == 0 || request.voters == group.voters;
        let has_same_policy =
            merged_policy(group.policy, request.policy) == merged_policy(group.policy, None);
        let has_labels = request
            .labels
            .iter()
            .all(|(key, value)| group.labels.get(key) == Some(value));
        let is_same = has_same_voters && has_same_policy && has_labels;
        is_same.then_some(group.group_id).ok_or_else(|| {
            Advice::InMessage.attach(Status::already_exists(format!(
                "the name {name} is taken by group {}, which has other settings: choose another name, or change that group \
                 with `multiraft group set`",
                group.group_id
            )))
        })
    }

    /// Lets the planner choose the voters of a new group, which become its initial members (`founders`). Fails if they span fewer
    /// than `min_zones` zones (failure domains).
    fn place_voters(&mut self, group: &mut GroupRecord, min_zones: u32) -> Result<(), Status> {
        let placed = self.planner.place(group.group_id, group.voters as usize);
        group.nodes = placed.map_err(|error| Status::failed_precondition(error.to_string()))?;
        group.nodes.sort_unstable();
        group.founders.clone_from(&group.nodes);
        let zones = self.count_zones(&group.nodes);
        if zones < min_zones as usize {
            return Err(Status::failed_precondition(format!(
                "the voters of group {} can be spread over {zones} zones, not over {min_zones}: start nodes in further zones",
                group.name
            )));
        }
        Ok(())
    }

    fn count_zones(&self, nodes: &[u32]) -> usize {
        let nodes = nodes.iter().filter_map(|node| self.catalog.node(*node));
        nodes.map(|node| &node.zone).collect::<BTreeSet<_>>().len()
    }

    /// Returns a warning if a replicated group spans fewer than three zones, so that one zone has a majority of its voters.
    fn zone_warning(&self, groups: &[GroupRecord]) -> Option<String> {
        let has_zones = self.unretired_nodes().any(|node| !node.zone.is_empty());
        let spans_too_few_zones =
            |group: &&GroupRecord| group.voters > 1 && self.count_zones(&group.nodes) < 3;
        let group = groups
            .iter()
            .find(spans_too_few_zones)
            .filter(|_| has_zones)?;
        Some(format!(
            "too few zones: most voters of group {} share one, whose loss stops the group; it is spread when a third zone has a node",
            group.name
        ))
    }

    /// Changes a group's name, policy, labels or placement.
    pub fn update_group(&self, request: &UpdateGroupRequest) -> Result<Change, Status> {
        let old = self.find_ordinary_group(&request.group)?;
        if !is_live(old) {
            return Err(Status::not_found(format!(
                "group {} was deleted",
                request.group
            )));
        }
        let mut new = old.clone();
        new.name = request.name.clone().unwrap_or(new.name);
        keep_ordinary(old, &mut new);
        let policy = new.policy.insert(merged_policy(old.policy, request.policy));
        for setting in request.unset() {
            match setting {
                Setting::Quota => policy.quota_bytes = None,
                Setting::Rate => policy.rate = None,
                Setting::Retention => policy.retention = None,
                Setting::Port => policy.port = 0,
                // The request names no setting here, so nothing is unset.
                Setting::Unspecified => {}
            }
        }
        new.labels.extend(request.labels.clone());
        // An empty value removes the label.
        new.labels.retain(|_, value| !value.is_empty());
        // Authorities are the CAs of the group's client certificates.
        update_authorities(&mut new, request.authority.as_ref())?;
        self.update_pinning(&mut new, request)?;
        self.update_placement(&mut new, request)?;
        self.validate_group(Some(old), &new)?;
        fence_port_change(old, &mut new);
        if request.name.is_none() {
            return Ok(Change::of_group(old, new));
        }
        if old.successor != 0 {
            return Err(Status::failed_precondition(format!(
                "group {} is being replaced: rename it afterwards",
                label(old)
            )));
        }
        self.change_with_fence(old, new, Fencing::from_force_flag(request.is_forced))
    }

    /// Returns the wanted number of voters for a group that the planner manages, or is about to manage.
    ///
    /// For a pinned group, the number follows from its current voters:
    /// - 1 becomes the cluster's default, if there are enough active nodes for that.
    /// - 2 or 3 becomes 3.
    /// - 4 or more becomes 5.
    pub(super) fn managed_voters(&self, group: &GroupRecord) -> u32 {
        let default = self.cluster().default_voters;
        if !group.is_pinned {
            return group.voters;
        }
        match group.nodes.len() {
            1 if self.active_nodes().count() < default as usize => 1,
            1 => default,
            ..=3 => 3,
            _ => 5,
        }
    }

    /// Sets the wanted number of voters, and updates `former_voters`.
    ///
    /// `former_voters` marks a group whose number of voters was lowered below normal, so that the web console warns about it. The field
    /// holds the number that ends the warning: the previous number, or the normal one if that is lower.
    ///
    /// For example, if 3 is normal, a change from 5 to 3 sets no mark. A change from 5 to 1 sets 3, and a return to 3 clears the mark.
    pub(super) fn set_voters(&self, group: &mut GroupRecord, voters: u32) {
        let normal_voters = self.cluster().default_voters.max(3);
        let former = group.former_voters.max(group.voters).min(normal_voters);
        group.voters = voters;
        group.former_voters = if voters < former { former } else { 0 };
    }

    /// Applies the part of a request that pins or unpins the group.
    fn update_pinning(
        &self,
        group: &mut GroupRecord,
        request: &UpdateGroupRequest,
    ) -> Result<(), Status> {
        let name = label(group);
        let refuse = |why: String| Err(Status::failed_precondition(why));
        // A request that repeats the current number of voters, or pins a pinned group, confirms that a lowered number is intended.
        // That ends the warning (see `set_voters`).
        let pins_again = group.is_pinned && request.is_pinned == Some(true);
        if request.voters == group.voters || pins_again {
            group.former_voters = 0;
        }
        match request.is_pinned {
            Some(true) => {
                group.is_pinned = true;
                group.r#move = None;
                group.destination.clear();
            }
            Some(false) if group.is_pinned && !group.other_members.is_empty() => {
                return refuse(format!(
                    "group {name} has learners or witnesses on the nodes {}, and the planner manages voters only: remove them first",
                    list(&group.other_members)
                ));
            }
            Some(false) if group.is_pinned => {
                group.voters = self.managed_voters(group);
                group.is_pinned = false;
            }
            // The group is not pinned. The request only drops its `destination`, the nodes that the operator has chosen for its voters.
            Some(false) => group.destination.clear(),
            None => {}
        }
        if request.is_pinned == Some(false) {
            // Each request to unpin also restores the former number of voters, if there are enough nodes. `| 1` rounds that up to an odd
            // number, because a pinned group may have had two or four.
            let former = std::mem::take(&mut group.former_voters) | 1;
            if former as usize <= self.active_nodes().count() {
                group.voters = group.voters.max(former);
            }
        }
        Ok(())
    }

    /// Applies the parts of a request that change the group's number of voters, or choose their nodes.
    fn update_placement(
        &self,
        group: &mut GroupRecord,
        request: &UpdateGroupRequest,
    ) -> Result<(), Status> {
        if request.voters == 0 && request.destination.is_empty() {
            return Ok(());
        }
        let name = label(group);
        let refuse = |why: String| Err(Status::failed_precondition(why));
        if group.is_pinned {
            return refuse(format!(
                "group {name} is pinned: hand it to the planner first with `multiraft group manage {name}`"
            ));
        }
        let destination: BTreeSet<u32> = request.destination.iter().copied().collect();
        let destination_count = u32::try_from(request.destination.len()).unwrap_or(u32::MAX);
        // A request gives the number of voters, their nodes, or both. `voters_or_default` accepts 1, 3 or 5, and replaces 0 (not given)
        // with its second argument.
        let requested_voters = voters_or_default(request.voters, 0)?;
        // The number of nodes takes precedence, and is validated in the same way.
        let voters = voters_or_default(destination_count, requested_voters)?;
        let has_duplicates = destination.len() != request.destination.len();
        let counts_differ = requested_voters != 0 && requested_voters != voters;
        if has_duplicates || counts_differ {
            return Err(Status::invalid_argument(
                "name one different node for each voter",
            ));
        }
        if voters > group.voters && self.active_nodes().count() < voters as usize {
            return refuse(format!(
                "a group of {voters} voters needs {voters} active nodes, and the cluster has {}",
                self.active_nodes().count()
            ));
        }
        // `is_staying` is false for a node that is dead, leaving or retired. A node in maintenance is not active: it may keep its
        // voter, but gets no new one.
        let can_have_voter = |id: u32| {
            let is_active = self.active_nodes().any(|node| node.node_id == id);
            self.planner.is_staying(id) && (is_active || group.nodes.contains(&id))
        };
        if let Some(node) = destination.iter().find(|id| !can_have_voter(**id)) {
            return refuse(format!(
                "node {node} is dead, or no active node of the cluster: `multiraft node list` shows its nodes"
            ));
        }
        self.set_voters(group, voters);
        group.destination = destination.into_iter().collect();
        Ok(())
    }

    /// Returns the most recently deleted group that has this name and passes `predicate`.
    fn last_deleted(
        &self,
        name: &str,
        predicate: fn(&GroupRecord) -> bool,
    ) -> Option<&GroupRecord> {
        let candidates =
            (self.catalog.groups()).filter(|group| group.name == name && predicate(group));
        candidates.max_by_key(|group| (group.purge_at_millis, group.group_id))
    }

    /// Deletes a group, so that it refuses all clients and frees its name. Succeeds if the group is already deleted.
    ///
    /// `pending.purges` is set if the request is immediate (`--now`), or if the group is still being created. The purge then follows
    /// as soon as the fence is committed.
    pub fn delete_group(&self, request: &DeleteGroupRequest) -> Result<Change, Status> {
        // A name that no live group has refers to the most recently deleted group with that name.
        let old = self.find_ordinary_group(&request.group).or_else(|status| {
            let is_name_free = self.catalog.named(&request.group).is_empty();
            let last_deleted = self.last_deleted(&request.group, |group| !is_live(group));
            last_deleted
                .filter(|_| is_name_free && !request.group.is_empty())
                .ok_or(status)
        })?;
        let mut new = old.clone();
        if is_live(old) {
            new = self.marked_as_deleted(old);
            new.successor = 0;
        }
        if request.is_immediate || old.state() == State::Creating {
            new.pending.get_or_insert_default().purges = true;
        }
        // An import that has not started needs no fence, because it has neither a log nor a tenant.
        let is_unstarted = old.state() == State::Creating && old.predecessor != 0;
        self.change_with_fence(
            old,
            new,
            Fencing::from_force_flag(request.is_forced || is_unstarted),
        )
    }

    /// Reactivates a deleted group that has not been purged yet.
    pub fn undelete_group(&self, request: &UndeleteGroupRequest) -> Result<Change, Status> {
        // A name refers to the most recently deleted group with that name, unless a restore has replaced that group.
        let last_deleted = self.last_deleted(&request.group, |group| {
            group.state() == State::Deleted && group.successor == 0
        });
        let old = match last_deleted.filter(|_| !request.group.is_empty()) {
            Some(group) => group,
            None => self.find_ordinary_group(&request.group)?,
        };
        if old.state() == State::Purged {
            return Err(Status::not_found(format!(
                "the data of group {} is gone: import a backup",
                request.group
            )));
        }
        if old.successor != 0 {
            return Err(Status::failed_precondition(format!(
                "group {} was replaced by group {}, which has its tenant: import a backup",
                request.group, old.successor
            )));
        }
        let mut new = old.clone();
        if old.state() == State::Deleted {
            // Cancel a purge that waits for the deletion's fence.
            if let Some(pending) = &mut new.pending {
                pending.purges = false;
            }
            new.set_state(State::Active);
            (new.purge_at_millis, new.purge_in_millis) = (0, 0);
            if !request.name.is_empty() {
                new.name.clone_from(&request.name);
                keep_ordinary(old, &mut new);
            }
            self.clear_port_if_taken(&mut new);
        }
        self.validate_group(Some(old), &new)?;
        self.change_with_fence(old, new, Fencing::Logged)
    }
}
