//! Whether each group counts its replica here.
//!
//! A bootstrapped replica cannot tell a new group from a wiped disk. Its first events therefore wait until a leader has admitted
//! it. Otherwise: 1. a controller bootstraps a wiped node; 2. it sees `member_ready`, and stops the next node; 3. the group has
//! no quorum.

use std::time::{Duration, Instant, SystemTime};

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::node::Event;

use super::{EventHub, NodeState};

/// A replica that no leader is known to have admitted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unadmitted {
    pub since: Instant,
    /// Watchers have not been told of it.
    pub is_withheld: bool,
}

/// The replicas that may count for nothing.
pub(crate) struct Doubts {
    /// They have their data, and serve nothing.
    pub withdrawn: Vec<(GroupId, Withdrawal)>,
    pub unadmitted: Vec<(GroupId, Unadmitted)>,
    /// The node has another replica too.
    pub has_admitted: bool,
}

impl NodeState {
    pub(super) fn withholds(&self, group: GroupId) -> bool {
        self.unadmitted
            .get(&group)
            .is_some_and(|replica| replica.is_withheld)
    }

    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.groups.get(&group)?.leader.as_ref()?.1
    }
}

impl EventHub {
    pub(crate) fn with_incarnation(mut self, incarnation: u64) -> Self {
        self.incarnation = Some(incarnation);
        self
    }

    pub(super) fn is_recorded_in(&self, membership: &Membership) -> bool {
        self.incarnation
            .is_none_or(|own| membership.incarnations.get(&self.node) == Some(&own))
    }

    /// A replica has its state.
    pub(super) fn on_loaded(
        &self,
        present: &mut NodeState,
        group: GroupId,
        membership: &Membership,
    ) {
        present.withdrawn.remove(&group);
        if !self.is_recorded_in(membership) && membership.members.len() > 1 {
            let (since, is_withheld) = (Instant::now(), true);
            present
                .unadmitted
                .insert(group, Unadmitted { since, is_withheld });
        }
    }

    /// The replica leads, has got a read index, or has applied the record of its incarnation.
    pub(super) fn on_admitted(&self, present: &mut NodeState, group: GroupId, now: SystemTime) {
        self.release(present, group, now);
        present.unadmitted.remove(&group);
    }

    /// Tells watchers of the replicas that have had no leader for this long. A controller may wait for one founder before it
    /// bootstraps the next.
    pub(crate) fn release_lonely(&self, after: Duration) {
        let mut present = self.present.lock();
        let waiting = present.unadmitted.iter();
        let waiting =
            waiting.filter(|(_, replica)| replica.is_withheld && replica.since.elapsed() >= after);
        let lonely = waiting
            .map(|(group, _)| *group)
            .filter(|group| present.leader(*group).is_none());
        for group in lonely.collect::<Vec<_>>() {
            self.release(&mut present, group, SystemTime::now());
        }
    }

    /// Whether the replica has stopped because its peers have another history.
    pub(crate) fn is_in_conflict(&self, group: GroupId) -> bool {
        self.present.lock().withdrawn.get(&group) == Some(&Withdrawal::Conflict)
    }

    pub(crate) fn count_withdrawn(&self, reason: Withdrawal) -> usize {
        let present = self.present.lock();
        present
            .withdrawn
            .values()
            .filter(|it| **it == reason)
            .count()
    }

    pub(crate) fn doubts(&self) -> Doubts {
        let present = self.present.lock();
        Doubts {
            withdrawn: present.withdrawn.clone().into_iter().collect(),
            unadmitted: present.unadmitted.clone().into_iter().collect(),
            has_admitted: present.groups.len() > present.unadmitted.len(),
        }
    }

    /// Publishes an event of a replica's members or leader, unless [`Self::release`] will.
    pub(super) fn publish_state(&self, present: &NodeState, group: GroupId, event: Event) {
        if !present.withholds(group) {
            self.feed.publish(event);
        }
    }

    pub(super) fn release(&self, present: &mut NodeState, group: GroupId, now: SystemTime) {
        if let Some(replica) = present.unadmitted.get_mut(&group)
            && std::mem::take(&mut replica.is_withheld)
            && let Some(state) = present.groups.get_mut(&group)
        {
            let leader = state.leader.iter_mut().map(|leader| &mut leader.2);
            for event in state.members.iter_mut().chain(leader) {
                event.timestamp = Some(now.into());
                self.feed.publish(event.clone());
            }
        }
    }
}
