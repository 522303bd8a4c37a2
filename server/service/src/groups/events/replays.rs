//! Tracks whether each local replica has caught up far enough to serve clients. The phase of catching up is called a *replay*.
//!
//! A replay begins when a replica starts, installs its first snapshot, or has its damaged state rebuilt from a snapshot or the log.
//!
//! ```text
//! NoState ─ a replay begins ─▶ Replaying ─ the replica applies a read index ─▶ Current ─ its state is damaged ─▶ NoState
//! ```
//!
//! The phases are variants of `Standing`. To *apply a read index*, the replica requests the leader's commit index (`ReadIndex`),
//! and applies its log up to that index.
//!
//! `NodeState` holds the replays. `EventHub` owns that state behind a lock, and updates it from the Raft engine's events.
//!
//! A replaying replica serves nothing. Without that rule:
//! 1. a group enables authentication;
//! 2. a replica restarts from an older state;
//! 3. the replica accepts a watch without credentials;
//! 4. that watch receives all later writes.
//!
//! The replay does not end at the replica's own commit index. That index is not stored with every write, so it may be outdated after a
//! restart (Raft thesis §3.8).

use std::time::SystemTime;

use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_cluster::internal::health::{Standing, Unsettled};

use super::{EventHub, NodeState};

/// The id of one replay. A read index counts only for the replay in which it was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplayId(u64);

impl NodeState {
    /// Updates the set of replicas without a leader.
    pub(super) fn update_leaderless(&mut self, group: GroupId, leader: Option<NodeId>) {
        if leader.is_some() {
            self.leaderless.remove(&group);
        } else {
            self.leaderless.insert(group);
        }
    }

    pub(super) fn begin_replay(&mut self, group: GroupId) {
        self.last_replay_id += 1;
        self.replays.insert(group, ReplayId(self.last_replay_id));
    }

    /// Returns the replays of the replicas that know a leader. Only those replicas can get a read index.
    fn replays_with_leader(&self) -> impl Iterator<Item = (GroupId, ReplayId)> {
        let replays = self.replays.iter().map(|(group, replay)| (*group, *replay));
        replays.filter(|(group, _)| self.leader(*group).is_some())
    }
}

impl EventHub {
    /// Returns the phase of a group's local replica. The module documentation has a diagram of the phases.
    pub(crate) fn standing(&self, group: GroupId) -> Standing {
        let (standing, _leader) = self.standing_and_leader(group);
        standing
    }

    pub(crate) fn standing_and_leader(&self, group: GroupId) -> (Standing, Option<NodeId>) {
        let node_state = self.node_state.lock();
        let Some(replica) = node_state.groups.get(&group) else {
            return (Standing::Absent, None);
        };
        let own = replica.membership.members.get(&self.node);
        let standing = if own.is_some_and(|own| own.role == MemberRole::Witness) {
            Standing::Witness
        } else if !replica.is_ready() {
            Standing::NoState
        } else if node_state.replays.contains_key(&group) {
            Standing::Replaying
        } else {
            Standing::Current
        };
        (standing, replica.leader())
    }

    /// Returns the id of the replay of a replica that is [`Standing::Replaying`].
    pub(crate) fn replay(&self, group: GroupId) -> Option<ReplayId> {
        let replay = self.node_state.lock().replays.get(&group).copied();
        replay.filter(|_| self.standing(group) == Standing::Replaying)
    }

    /// Returns the replicas that are not in normal service, for the health checks.
    pub(crate) fn unsettled(&self) -> Unsettled {
        let node_state = self.node_state.lock();
        Unsettled {
            leaderless: node_state.leaderless.clone(),
            replays_with_leader: node_state
                .replays_with_leader()
                .map(|(group, _)| group)
                .collect(),
            // These replicas keep their data, but must not serve.
            withdrawn: node_state.withdrawn.clone(),
            // These replicas are new, and no leader has confirmed ("admitted") them as members yet.
            unadmitted: node_state.unadmitted.clone(),
            // Whether at least one replica is admitted, and whether at least one knows a leader.
            has_admitted: node_state.groups.len() > node_state.unadmitted.len(),
            knows_leader: node_state
                .groups
                .keys()
                .any(|group| node_state.leader(*group).is_some()),
        }
    }

    /// Returns the replays of the replicas that know a leader.
    pub(crate) fn replays_with_leader(&self) -> Vec<(GroupId, ReplayId)> {
        self.node_state.lock().replays_with_leader().collect()
    }

    /// Waits until [`Self::replays_with_leader`] may have new elements.
    pub(crate) async fn wait_for_new_replays(&self) {
        self.replay_may_have_leader.notified().await;
    }

    /// Ends a replay, after the replica has applied a read index that was requested during it. A witness (a voter without data) gets
    /// no read index, and its replay ends without one. The call has no effect if a newer replay has begun.
    pub(crate) fn end_replay(&self, group: GroupId, replay: ReplayId) {
        let is_witness = self.standing(group) == Standing::Witness;
        let mut node_state = self.node_state.lock();
        if node_state.replays.get(&group) == Some(&replay) {
            node_state.replays.remove(&group);
            if !is_witness {
                // The read index also proves that the group's leader accepts this replica as a member.
                self.on_admitted(&mut node_state, group, SystemTime::now());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use multiraft_engine::events::{EventSink, GroupEvent};
    use multiraft_engine::state_machine::GroupError;

    use super::*;

    #[test]
    fn a_read_index_from_an_earlier_replay_does_not_end_the_current_one() {
        let (hub, group) = (EventHub::new(NodeId::new(1).expect("not 0")), GroupId(7));
        let begin = || {
            let membership = Arc::default();
            hub.on_events(vec![GroupEvent::MemberReady { group, membership }]);
            hub.replay(group).expect("a new state is not current")
        };
        let (first, error) = (begin(), GroupError::Damaged(String::new()));
        hub.on_events(vec![GroupEvent::Halted { group, error }]);
        assert_eq!(hub.standing(group), Standing::NoState);
        let second = begin();
        hub.end_replay(group, first);
        assert_eq!(hub.replay(group), Some(second));
        hub.end_replay(group, second);
        assert_eq!(hub.standing(group), Standing::Current);
    }
}
