//! How far each replica is on its way into service.
//!
//! ```text
//! Stateless ─ a start, a refill or a first snapshot ─▶ Replaying ─ it applies a read index ─▶ Current ─ damage ─▶ Stateless
//! ```
//! A replaying replica serves nothing. Otherwise: 1. a group enables authentication; 2. a replica restarts from an older state;
//! 3. it accepts a watch without credentials; 4. that watch receives all later writes. The replica's own commit index is no
//! measure, because it is not stored with every write (thesis §3.8).

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::types::{GroupId, NodeId};

use super::{EventHub, NodeState};

/// One way from a stored state to the present. A read index counts only for the replay in which it was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Replay {
    number: u64,
    pub began: Instant,
}

/// See the module's documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    Absent,
    Witness,
    Stateless,
    Replaying(Replay),
    Current { leaderless_for: Duration },
}

impl NodeState {
    pub(super) fn note_leader(&mut self, group: GroupId, leader: Option<NodeId>) {
        if leader.is_some() {
            self.leaderless.remove(&group);
        } else {
            self.leaderless.entry(group).or_insert_with(Instant::now);
        }
    }

    pub(super) fn begin_replay(&mut self, group: GroupId) {
        self.last_replay += 1;
        let (number, began) = (self.last_replay, Instant::now());
        self.replays.insert(group, Replay { number, began });
    }
}

impl EventHub {
    pub(crate) fn standing(&self, group: GroupId) -> Standing {
        let present = self.present.lock();
        let Some(replica) = present.groups.get(&group) else {
            return Standing::Absent;
        };
        let own = replica.membership.members.get(&self.node);
        if own.is_some_and(|own| own.role == MemberRole::Witness) {
            Standing::Witness
        } else if !replica.is_ready() {
            Standing::Stateless
        } else if let Some(replay) = present.replays.get(&group) {
            Standing::Replaying(*replay)
        } else {
            let since = present.leaderless.get(&group);
            let leaderless_for = since.map_or(Duration::ZERO, Instant::elapsed);
            Standing::Current { leaderless_for }
        }
    }

    /// When each replica without a leader has lost it.
    pub(crate) fn leaderless(&self) -> BTreeMap<GroupId, Instant> {
        self.present.lock().leaderless.clone()
    }

    /// Whether any replica knows a leader.
    pub(crate) fn knows_leader(&self) -> bool {
        let present = self.present.lock();
        (present.groups.keys()).any(|group| present.leader(*group).is_some())
    }

    /// The replays of the replicas that know a leader.
    pub(crate) fn led_replays(&self) -> Vec<(GroupId, Replay)> {
        let present = self.present.lock();
        let led = present
            .replays
            .iter()
            .filter(|(group, _)| present.leader(**group).is_some());
        led.map(|(group, replay)| (*group, *replay)).collect()
    }

    /// Returns when [`Self::led_replays`] may have grown.
    pub(crate) async fn more_replays(&self) {
        self.replaying.notified().await;
    }

    /// The replica has applied a read index that was requested during this replay.
    pub(crate) fn end_replay(&self, group: GroupId, replay: Replay) {
        let is_witness = self.standing(group) == Standing::Witness; // it has asked no leader
        let mut present = self.present.lock();
        if present.replays.get(&group) == Some(&replay) {
            present.replays.remove(&group);
            if !is_witness {
                self.on_admitted(&mut present, group, SystemTime::now());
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
    fn a_read_index_from_before_a_refill_does_not_end_its_replay() {
        let (hub, group) = (EventHub::new(NodeId::new(1).expect("not 0")), GroupId(7));
        let begin = || {
            let membership = Arc::default();
            hub.on_events(vec![GroupEvent::MemberReady { group, membership }]);
            let Standing::Replaying(replay) = hub.standing(group) else {
                panic!("a new state counts as current");
            };
            replay
        };
        let (first, error) = (begin(), GroupError::Damaged(String::new()));
        hub.on_events(vec![GroupEvent::Halted { group, error }]);
        assert_eq!(hub.standing(group), Standing::Stateless);
        let second = begin();
        hub.end_replay(group, first);
        assert_eq!(hub.standing(group), Standing::Replaying(second));
        hub.end_replay(group, second);
        assert!(matches!(hub.standing(group), Standing::Current { .. }));
    }
}
