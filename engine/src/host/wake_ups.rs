//! Keeps the wake-up messages that did not fit into the full inbox (input queue) of a shard (an event loop), until the shard's next tick.
//!
//! The replicas of an idle group *quiesce*: they exchange no heartbeats and start no elections. A wake-up message ends that state.
//! Raft repeats all other messages, but a wake-up is sent only once, so it must not be dropped. A dropped wake-up would allow this:
//!
//! 1. A leader tells its followers to quiesce.
//! 2. The leader steps down and sends a wake-up, which one follower drops because its inbox is full.
//! 3. That follower stays quiesced although it has no leader.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::raft::message::{Envelope, Message};
use crate::types::{GroupId, NodeId};

/// The maximum number of wake-ups for one shard. A limit is needed because a peer can name groups that are not on this node.
const MAX_WAKE_UPS: usize = 256 << 10;

/// The pending wake-up messages, at most one for each group and sender.
#[derive(Debug, Default)]
pub(super) struct WakeUps(Mutex<BTreeMap<(GroupId, NodeId), Envelope>>);

impl WakeUps {
    /// Keeps the wake-ups among the messages that the inbox has refused, and returns how many were added.
    pub fn set_aside(&self, mut refused: Vec<Envelope>) -> usize {
        refused.retain(|envelope| envelope.message == Message::WakeUp);
        let mut pending = self.0.lock();
        let mut kept = 0;
        for wake_up in refused {
            let key = (wake_up.group, wake_up.from);
            if pending.len() < MAX_WAKE_UPS && pending.insert(key, wake_up).is_none() {
                kept += 1;
            }
        }
        kept
    }

    /// Removes and returns all pending wake-ups.
    pub fn take(&self) -> Vec<Envelope> {
        let pending = std::mem::take(&mut *self.0.lock());
        pending.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Term;

    #[test]
    fn wake_ups_are_deduplicated_and_limited() {
        let node = NodeId::new(1).expect("not zero");
        let wake_up = |group| Envelope {
            group: GroupId(group),
            from: node,
            to: node,
            term: Term(1),
            incarnation: 0,
            message: Message::WakeUp,
        };
        let waiting = WakeUps::default();
        assert_eq!(waiting.set_aside(vec![wake_up(0), wake_up(0)]), 1);
        let flood = (1..).take(MAX_WAKE_UPS).map(wake_up).collect();
        assert_eq!(waiting.set_aside(flood), MAX_WAKE_UPS - 1);
        assert_eq!(waiting.take().len(), MAX_WAKE_UPS);
        assert_eq!(waiting.take(), []);
    }
}
