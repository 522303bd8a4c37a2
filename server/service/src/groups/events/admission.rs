//! Withholds a new replica's events until its group has accepted ("admitted") it as a member.
//!
//! The `EventHub` streams the node's events to clients, such as a controller (a program that manages the nodes). A bootstrapped
//! replica cannot tell whether its group is new or its own disk was wiped. Its first events are therefore withheld until a leader has
//! admitted the replica. Without that wait:
//! 1. a controller bootstraps a wiped node, which the group does not count as a member;
//! 2. the controller sees the event `member_ready`, and stops the next node;
//! 3. the group has no quorum.
//!
//! A replica that is not admitted yet is in `NodeState::unadmitted`, in one of two states. It starts as `Withheld`. It becomes
//! `Announced` if it waits too long for a leader: its events are then published, although it is still not admitted.
//!
//! A node's *incarnation* is the random id of its data directory. The membership records it, so a wiped disk can be recognised.

use std::time::SystemTime;

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::node::Event;
use multiraft_server_cluster::internal::health::Admission;

use super::{EventHub, NodeState};

impl NodeState {
    /// Whether the events of this replica are being withheld.
    pub(super) fn withholds(&self, group: GroupId) -> bool {
        self.unadmitted.get(&group) == Some(&Admission::Withheld)
    }

    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.groups.get(&group)?.leader()
    }
}

impl EventHub {
    /// Sets this node's incarnation. A hub without an incarnation withholds no events.
    pub(crate) fn with_incarnation(mut self, incarnation: u64) -> Self {
        self.incarnation = Some(incarnation);
        self
    }

    /// Whether the membership records this node's incarnation. Always true for a hub without an incarnation.
    pub(super) fn is_incarnation_recorded_in(&self, membership: &Membership) -> bool {
        self.incarnation
            .is_none_or(|incarnation| membership.incarnations.get(&self.node) == Some(&incarnation))
    }

    /// Handles a replica that has loaded its state. Its events are withheld if the group has other members, and the
    /// membership does not record this node's incarnation.
    pub(super) fn on_loaded(
        &self,
        node_state: &mut NodeState,
        group: GroupId,
        membership: &Membership,
    ) {
        // `withdrawn` lists the replicas that have stopped serving but keep their data.
        node_state.withdrawn.remove(&group);
        if !self.is_incarnation_recorded_in(membership) && membership.members.len() > 1 {
            node_state.unadmitted.insert(group, Admission::Withheld);
        }
    }

    /// Handles a replica that the group has admitted. A replica counts as admitted once it leads, has received a read index, or has applied
    /// the entry that records its incarnation.
    pub(super) fn on_admitted(&self, node_state: &mut NodeState, group: GroupId, now: SystemTime) {
        self.publish_withheld(node_state, group, now);
        node_state.unadmitted.remove(&group);
    }

    /// Publishes the withheld events of replicas that have waited too long for a leader. A replica that knows a leader by now is
    /// skipped.
    ///
    /// This prevents a deadlock: a controller may wait for the `member_ready` of one initial member before it bootstraps the next,
    /// and the group cannot elect a leader until then.
    pub(crate) fn announce(&self, groups: &[GroupId]) {
        let mut node_state = self.node_state.lock();
        for &group in groups {
            if node_state.leader(group).is_none() {
                self.publish_withheld(&mut node_state, group, SystemTime::now());
            }
        }
    }

    /// Returns the reason if the replica has stopped serving, but keeps its data.
    pub(crate) fn withdrawal(&self, group: GroupId) -> Option<Withdrawal> {
        self.node_state.lock().withdrawn.get(&group).copied()
    }

    /// Whether the replica has stopped because its log conflicts with those of its peers.
    pub(crate) fn is_in_conflict(&self, group: GroupId) -> bool {
        self.withdrawal(group) == Some(Withdrawal::Conflict)
    }

    /// Counts the replicas that have stopped serving for this reason, but keep their data.
    pub(crate) fn count_withdrawn(&self, reason: Withdrawal) -> usize {
        let node_state = self.node_state.lock();
        node_state
            .withdrawn
            .values()
            .filter(|withdrawal| **withdrawal == reason)
            .count()
    }

    /// Publishes an event about a replica's members or leader. While the replica's events are withheld, the call does nothing, and
    /// [`Self::publish_withheld`] reports the members and the leader later.
    pub(super) fn publish_unless_withheld(
        &self,
        node_state: &NodeState,
        group: GroupId,
        event: Event,
    ) {
        if !node_state.withholds(group) {
            self.feed.publish(event);
        }
    }

    /// Publishes a replica's withheld events with the current time, and stops withholding its later events.
    pub(super) fn publish_withheld(
        &self,
        node_state: &mut NodeState,
        group: GroupId,
        now: SystemTime,
    ) {
        if let Some(admission) = node_state.unadmitted.get_mut(&group)
            && std::mem::replace(admission, Admission::Announced) == Admission::Withheld
            && let Some(state) = node_state.groups.get_mut(&group)
        {
            let leader_event = state
                .last_leader_update
                .iter_mut()
                .map(|update| &mut update.event);
            for event in state.member_events.iter_mut().chain(leader_event) {
                event.timestamp = Some(now.into());
                self.feed.publish(event.clone());
            }
        }
    }
}
