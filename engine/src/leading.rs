//! The groups that this node leads, and since when: what a state machine does by itself is the leader's to propose.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::events::GroupEvent;
use crate::types::{GroupId, NodeId};

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Leading(Mutex<BTreeMap<GroupId, Instant>>);

impl Leading {
    /// For how long this node leads the group, as far as it knows; `None`: another one does, or nobody.
    pub fn time(&self, group: GroupId) -> Option<Duration> {
        self.0.lock().get(&group).map(Instant::elapsed)
    }

    /// Since when this node leads the group; see [`Self::time`].
    pub fn since(&self, group: GroupId) -> Option<Instant> {
        self.0.lock().get(&group).copied()
    }

    /// All groups count as led from now on: for what waits until clients could speak to their leader.
    pub fn begin_anew(&self) {
        let now = Instant::now();
        self.0.lock().values_mut().for_each(|since| *since = now);
    }

    /// Takes in what has happened to groups of this node.
    pub(crate) fn on_events(&self, events: &[GroupEvent], node: NodeId) {
        for event in events {
            match event {
                GroupEvent::LeaderUpdated { group, leader, .. } if *leader == Some(node) => {
                    self.0.lock().insert(*group, Instant::now()); // also in another term
                }
                GroupEvent::LeaderUpdated { group, .. } | GroupEvent::Left { group } => {
                    self.0.lock().remove(group);
                }
                _ => {}
            }
        }
    }
}

/// Groups, and for how long they are led: for tests of state machines.
impl FromIterator<(GroupId, Duration)> for Leading {
    fn from_iter<I: IntoIterator<Item = (GroupId, Duration)>>(led: I) -> Self {
        let now = Instant::now();
        let since = |(group, time)| (group, now.checked_sub(time).unwrap_or(now));
        Self(Mutex::new(led.into_iter().map(since).collect()))
    }
}
