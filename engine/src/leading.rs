//! Tracks the groups that this node leads. A state machine needs this for commands that a timer triggers, such as the expiry of a
//! client's lease, because only the leader should propose them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::events::GroupEvent;
use crate::types::{GroupId, NodeId};

/// The groups that this node leads, each with the start of that leadership. The engine passes it to
/// [`StateMachine::on_time`](crate::state_machine::StateMachine::on_time).
#[derive(Debug, Default)]
pub struct Leading(Mutex<BTreeMap<GroupId, Instant>>);

impl Leading {
    /// Returns how long this node has led the group, or `None` if it is not the leader. A deposed leader may not know that yet.
    pub fn time(&self, group: GroupId) -> Option<Duration> {
        self.0.lock().get(&group).map(Instant::elapsed)
    }

    /// Returns when this node became the group's leader, or `None` if it is not the leader.
    pub fn since(&self, group: GroupId) -> Option<Instant> {
        self.0.lock().get(&group).copied()
    }

    /// Resets the start of every leadership to the current time. Call this after a period in which clients could not reach this
    /// node. A state machine that measures timeouts from the start of the leadership then gives those clients a full timeout again.
    pub fn begin_anew(&self) {
        let now = Instant::now();
        self.0.lock().values_mut().for_each(|since| *since = now);
    }

    /// Returns the groups that this node leads.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.0.lock().keys().copied().collect()
    }

    /// Updates the leaderships from the events of this node's groups. `node` is this node's id.
    pub(crate) fn on_events(&self, events: &[GroupEvent], node: NodeId) {
        for event in events {
            match event {
                GroupEvent::LeaderUpdated { group, leader, .. } if *leader == Some(node) => {
                    self.0.lock().insert(*group, Instant::now()); // a re-election in a new term also restarts the time
                }
                GroupEvent::LeaderUpdated { group, .. } | GroupEvent::Left { group } => {
                    self.0.lock().remove(group);
                }
                // Other events do not change who leads.
                _ => {}
            }
        }
    }
}

/// Builds a value from groups and the durations of their leaderships, for tests of state machines.
impl FromIterator<(GroupId, Duration)> for Leading {
    fn from_iter<I: IntoIterator<Item = (GroupId, Duration)>>(led: I) -> Self {
        let now = Instant::now();
        let since = |(group, time)| (group, now.checked_sub(time).unwrap_or(now));
        Self(Mutex::new(led.into_iter().map(since).collect()))
    }
}
