//! Queries for the leaders and members of this node's groups. The [`EventHub`] answers them from the events that it has seen.
//!
//! A *witness* is a voter that stores no data. All other members are *data members*.

use std::collections::BTreeMap;
use std::sync::Arc;

use multiraft_engine::raft::membership::{Configuration, DataMembers, MemberRole, Membership};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_proto::console::Leadership;
use multiraft_server_cluster::is_directory;

use super::{EventHub, GroupState};
use crate::groups::sole_tenant::KnownTenants;

impl EventHub {
    /// Returns the newest known term of a group, or `None` if it has no local replica.
    pub fn term(&self, group: GroupId) -> Option<Term> {
        let node_state = self.node_state.lock();
        let group = node_state.groups.get(&group)?;
        Some(
            group
                .last_leader_update
                .as_ref()
                .map_or(Term::ZERO, |update| update.term),
        )
    }

    /// Whether the group exists only on other nodes: this node has left it while other members remained, and has not joined it again.
    pub fn is_elsewhere(&self, group: GroupId) -> bool {
        let node_state = self.node_state.lock();
        node_state.left.contains_key(&group) && !node_state.groups.contains_key(&group)
    }

    /// Whether this node has left the group, and other members remained at its most recent departure.
    ///
    /// The result stays true after the node has joined again, whereas [`Self::is_elsewhere`] becomes false.
    pub(crate) fn has_left(&self, group: GroupId) -> bool {
        self.node_state.lock().left.contains_key(&group)
    }

    /// Returns the groups that have a local replica.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.node_state.lock().groups.keys().copied().collect()
    }

    /// Returns the ids of the first groups that this node has had or has been told of.
    pub(crate) fn first_groups(&self) -> Vec<u32> {
        let node_state = self.node_state.lock();
        node_state
            .first_groups
            .iter()
            .map(|group| group.0)
            .collect()
    }

    /// Adds to `recorded` the first groups and those of the local replicas, if they pass `lacks_record`.
    pub(crate) fn add_tenants(
        &self,
        recorded: KnownTenants,
        lacks_record: impl Fn(GroupId) -> bool,
    ) -> KnownTenants {
        let node_state = self.node_state.lock();
        let groups = node_state
            .first_groups
            .iter()
            .chain(node_state.groups.keys());
        recorded.and(
            groups
                .copied()
                .filter(|group| !is_directory(group.0) && lacks_record(*group)),
        )
    }

    /// Returns a value that changes whenever the result of [`Self::groups`] does.
    pub(crate) fn version_of_groups(&self) -> (usize, u64) {
        let node_state = self.node_state.lock();
        (node_state.groups.len(), node_state.deletions)
    }

    /// Whether the group has a local replica, in any state.
    pub(crate) fn has_replica(&self, group: GroupId) -> bool {
        self.node_state.lock().groups.contains_key(&group)
    }

    /// Whether the node has no replicas.
    pub(crate) fn is_empty(&self) -> bool {
        self.node_state.lock().groups.is_empty()
    }

    /// Returns the members and the leader of a group that has a local replica.
    pub(crate) fn replica(&self, group: GroupId) -> Option<(Arc<Membership>, Option<NodeId>)> {
        let node_state = self.node_state.lock();
        let group = node_state.groups.get(&group)?;
        let leader = group.leader();
        Some((Arc::clone(&group.membership), leader))
    }

    /// Returns the Raft configuration of a group that has a local replica.
    pub(crate) fn configuration(&self, group: GroupId) -> Option<Configuration> {
        let (membership, _leader) = self.replica(group)?;
        Some(membership.configuration())
    }

    /// Returns a group's leader, as known on this node.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.node_state.lock().leader(group)
    }

    /// Returns the recent leaders of a group, the newest first.
    pub fn leaders(&self, group: GroupId) -> Vec<Leadership> {
        self.node_state
            .lock()
            .groups
            .get(&group)
            .map_or_default(|group| group.leader_history.clone())
    }

    /// Returns how many leaders of a group were seen since the node's start.
    pub(crate) fn leader_changes(&self, group: GroupId) -> u64 {
        let node_state = self.node_state.lock();
        node_state
            .groups
            .get(&group)
            .map_or(0, |group| group.leader_changes)
    }

    /// Returns the version of a group's command encoding, or `None` if the group has no local replica.
    ///
    /// A membership records several such versions, and `read_format` selects one.
    pub(crate) fn format(
        &self,
        group: GroupId,
        read_format: fn(&Membership) -> u32,
    ) -> Option<u32> {
        let node_state = self.node_state.lock();
        Some(read_format(&node_state.groups.get(&group)?.membership))
    }

    /// Returns the groups that this node leads.
    pub fn led(&self) -> Vec<GroupId> {
        let node_state = self.node_state.lock();
        let groups = node_state.groups.iter();
        let led = groups.filter(|(_, group)| group.leader() == Some(self.node));
        led.map(|(group, _)| *group).collect()
    }

    /// Returns the members of a group, or `None` if it has no local replica.
    pub fn membership(&self, group: GroupId) -> Option<Membership> {
        let node_state = self.node_state.lock();
        Some(Membership::clone(
            &node_state.groups.get(&group)?.membership,
        ))
    }

    /// Returns the node that has this Raft address in any local group.
    pub fn node_at(&self, address: &PeerAddress) -> Option<NodeId> {
        let node_state = self.node_state.lock();
        let groups = node_state.groups.values();
        let mut members = groups.flat_map(|group| &group.membership.members);
        let found = members.find(|(_, member)| member.address == *address);
        found.map(|(node, _)| *node)
    }

    /// Whether the group has a local replica with a usable state.
    pub fn is_ready(&self, group: GroupId) -> bool {
        let node_state = self.node_state.lock();
        node_state
            .groups
            .get(&group)
            .is_some_and(GroupState::is_ready)
    }

    /// Returns the other members that store a group's data, the leader first.
    /// For a group that this node has left, the result comes from the last known membership.
    pub(crate) fn other_data_members(&self, group: GroupId) -> Vec<(NodeId, PeerAddress)> {
        let node_state = self.node_state.lock();
        let local_replica = node_state.groups.get(&group);
        let leader = local_replica.and_then(GroupState::leader);
        let membership = local_replica
            .map(|group| &group.membership)
            .or(node_state.left.get(&group));
        let mut members = self.other_nodes_with_data(membership.into_iter());
        members.sort_by_key(|(node, _)| Some(*node) != leader);
        members
    }

    /// Returns the nodes that store the data of the groups that this node cannot serve itself.
    ///
    /// Those are the groups that this node has left, and those whose local replica has no state or is still catching up.
    pub(crate) fn data_members_of_unserved_groups(&self) -> Vec<(NodeId, PeerAddress)> {
        let node_state = self.node_state.lock();
        let groups = node_state.groups.values();
        let without_data = groups.filter(|group| self.lacks_data(group));
        // `replays` lists the replicas that have loaded a state, and have not yet caught up with their leader.
        let replaying = node_state
            .replays
            .keys()
            .filter_map(|group| node_state.groups.get(group));
        let cannot_serve = without_data.chain(replaying).map(|group| &group.membership);
        self.other_nodes_with_data(node_state.left.values().chain(cannot_serve))
    }

    /// Whether any local replica is a witness, awaits a snapshot, or is still catching up.
    pub(crate) fn has_unready_replica(&self) -> bool {
        let node_state = self.node_state.lock();
        let mut groups = node_state.groups.values();
        !node_state.replays.is_empty() || groups.any(|group| self.lacks_data(group))
    }

    /// Whether the local replica has no usable state, or is a witness.
    fn lacks_data(&self, group: &GroupState) -> bool {
        let own = group.membership.members.get(&self.node);
        !group.is_ready() || own.is_some_and(|own| own.role == MemberRole::Witness)
    }

    /// Returns the other nodes that store data in these memberships. If the memberships give a node different addresses, the last one is
    /// used.
    fn other_nodes_with_data<'a>(
        &self,
        memberships: impl Iterator<Item = &'a Arc<Membership>>,
    ) -> Vec<(NodeId, PeerAddress)> {
        let members = memberships.flat_map(|membership| &membership.members);
        let members = members
            .filter(|(node, member)| **node != self.node && member.role != MemberRole::Witness);
        let mut distinct = BTreeMap::new();
        distinct.extend(members);
        let distinct = distinct.into_iter();
        distinct
            .map(|(node, member)| (*node, member.address.clone()))
            .collect()
    }

    /// Returns the group's data members if the local replica is a witness, so that clients can be redirected to them.
    ///
    /// The result is `None` in all other cases. In particular, this method ignores the groups that this node has left: see
    /// [`Self::is_elsewhere`] for those.
    pub fn data_elsewhere(&self, group: GroupId) -> Option<DataMembers> {
        let node_state = self.node_state.lock();
        let group = node_state.groups.get(&group)?;
        let own = group.membership.members.get(&self.node)?;
        let leader = group.leader();
        let members = || group.membership.data_members(leader);
        (own.role == MemberRole::Witness).then(members)
    }
}
