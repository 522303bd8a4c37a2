//! The directory of this node's groups: their leaders and members, as of the last event.

use std::collections::BTreeMap;
use std::sync::Arc;

use multiraft_engine::raft::membership::{Configuration, DataMembers, MemberRole, Membership};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_proto::console::Leadership;

use super::{EventHub, GroupState};

impl EventHub {
    /// The newest term seen of a group; `None` if it has no replica here.
    pub fn term(&self, group: GroupId) -> Option<Term> {
        let present = self.present.lock();
        let group = present.groups.get(&group)?;
        Some(group.leader.as_ref().map_or(Term::ZERO, |leader| leader.0))
    }

    /// Whether a group was here until it went on without this node.
    pub fn is_elsewhere(&self, group: GroupId) -> bool {
        let present = self.present.lock();
        present.left.contains_key(&group) && !present.groups.contains_key(&group)
    }

    /// Whether this node has had a replica of the group that others went on with.
    pub(crate) fn has_left(&self, group: GroupId) -> bool {
        self.present.lock().left.contains_key(&group)
    }

    /// The groups that have a replica here.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.present.lock().groups.keys().copied().collect()
    }

    /// Whether there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.present.lock().groups.is_empty()
    }

    /// The members and the leader of a group that has a replica here.
    pub(crate) fn replica(&self, group: GroupId) -> Option<(Arc<Membership>, Option<NodeId>)> {
        let present = self.present.lock();
        let group = present.groups.get(&group)?;
        let leader = group.leader.as_ref().and_then(|leader| leader.1);
        Some((Arc::clone(&group.membership), leader))
    }

    pub(crate) fn configuration(&self, group: GroupId) -> Option<Configuration> {
        Some(self.replica(group)?.0.configuration())
    }

    /// Who leads a group, as known here.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.present.lock().leader(group)
    }

    /// The last leaders of a group, the newest first.
    pub fn leaders(&self, group: GroupId) -> Vec<Leadership> {
        self.present
            .lock()
            .groups
            .get(&group)
            .map(|group| group.leaders.clone())
            .unwrap_or_default()
    }

    /// How many leaders of a group were seen since the start.
    pub(crate) fn leader_changes(&self, group: GroupId) -> u64 {
        let present = self.present.lock();
        present
            .groups
            .get(&group)
            .map_or(0, |group| group.leader_changes)
    }

    /// A number from what a group knows of command formats; `None` if it has no replica here.
    pub(crate) fn format(&self, group: GroupId, of: fn(&Membership) -> u32) -> Option<u32> {
        let present = self.present.lock();
        Some(of(&present.groups.get(&group)?.membership))
    }

    /// The groups that this node leads.
    pub fn led(&self) -> Vec<GroupId> {
        let present = self.present.lock();
        let leader = |group: &GroupState| group.leader.as_ref()?.1;
        let groups = present.groups.iter();
        let led = groups.filter(|(_, group)| leader(group) == Some(self.node));
        led.map(|(group, _)| *group).collect()
    }

    /// The members of a group; `None` if it has no replica here.
    pub fn membership(&self, group: GroupId) -> Option<Membership> {
        let present = self.present.lock();
        Some(Membership::clone(&present.groups.get(&group)?.membership))
    }

    /// The node that a group here has as a member at this address.
    pub fn node_at(&self, address: &PeerAddress) -> Option<NodeId> {
        let present = self.present.lock();
        let groups = present.groups.values();
        let mut members = groups.flat_map(|group| &group.membership.members);
        let found = members.find(|(_, member)| member.address == *address);
        found.map(|(node, _)| *node)
    }

    /// Whether a replica of the group is here and has its state.
    pub fn is_ready(&self, group: GroupId) -> bool {
        let present = self.present.lock();
        present.groups.get(&group).is_some_and(GroupState::is_ready)
    }

    /// The other members that store a group's data, the leader first. For a group that this node has left, the last known ones.
    pub(crate) fn other_data_members(&self, group: GroupId) -> Vec<(NodeId, PeerAddress)> {
        let present = self.present.lock();
        let here = present.groups.get(&group);
        let leader = here.and_then(|group| group.leader.as_ref()?.1);
        let membership = here
            .map(|group| &group.membership)
            .or(present.left.get(&group));
        let mut members = self.with_data(membership.into_iter());
        members.sort_by_key(|(node, _)| Some(*node) != leader);
        members
    }

    /// The members that store the data of any group that this node has left, or has no present state of.
    pub(crate) fn remote_data_members(&self) -> Vec<(NodeId, PeerAddress)> {
        let present = self.present.lock();
        let groups = present.groups.values();
        let stateless = groups.filter(|group| self.is_stateless(group));
        let replaying = present
            .replays
            .keys()
            .filter_map(|group| present.groups.get(group));
        let stateless = stateless.chain(replaying).map(|group| &group.membership);
        self.with_data(present.left.values().chain(stateless))
    }

    /// Whether any replica here is a witness or awaits its present state.
    pub(crate) fn has_stateless(&self) -> bool {
        let present = self.present.lock();
        let mut groups = present.groups.values();
        !present.replays.is_empty() || groups.any(|group| self.is_stateless(group))
    }

    fn is_stateless(&self, group: &GroupState) -> bool {
        let own = group.membership.members.get(&self.node);
        !group.is_ready() || own.is_some_and(|own| own.role == MemberRole::Witness)
    }

    /// The other nodes that store data in these memberships. A node's last address counts.
    fn with_data<'a>(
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

    /// Whom to ask for a group's data, if the replica here is a witness and keeps none.
    pub fn data_elsewhere(&self, group: GroupId) -> Option<DataMembers> {
        let present = self.present.lock();
        let group = present.groups.get(&group)?;
        let own = group.membership.members.get(&self.node)?;
        let leader = group.leader.as_ref().and_then(|leader| leader.1);
        let members = || group.membership.data_members(leader);
        (own.role == MemberRole::Witness).then(members)
    }
}
