//! Keeps the wake-up calls that did not fit into a shard's full inbox, until the shard's next tick.
//!
//! A wake-up call is the message that ends a replica's quiescence. It is sent only once, whereas Raft repeats every other
//! message. If it were dropped: 1. a leader quiesces its followers; 2. it steps down while one follower's inbox is full; 3. that
//! follower stays quiesced although it has no leader.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::raft::message::Envelope;
use crate::types::{GroupId, NodeId};

/// The maximum calls kept for one shard. A limit is needed because a peer can name any group, even one that is not on this node.
const MAX_CALLS: usize = 256 << 10;

/// The kept wake-up calls, at most one for each group and sender.
#[derive(Debug, Default)]
pub(super) struct WakeUps(Mutex<BTreeMap<(GroupId, NodeId), Envelope>>);

impl WakeUps {
    /// Keeps the wake-up calls among these messages, and returns how many were added.
    pub fn keep(&self, mut refused: Vec<Envelope>) -> usize {
        refused.retain(|envelope| envelope.message.is_wake_up_call());
        let mut calls = self.0.lock();
        let mut kept = 0;
        for call in refused {
            if calls.len() < MAX_CALLS {
                kept += usize::from(calls.insert((call.group, call.from), call).is_none());
            }
        }
        kept
    }

    pub fn take(&self) -> Vec<Envelope> {
        let calls = std::mem::take(&mut *self.0.lock());
        calls.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::message::Message;
    use crate::types::Term;

    #[test]
    fn one_call_of_each_group_waits_up_to_the_limit() {
        let node = NodeId::new(1).expect("not zero");
        let call = |group| Envelope {
            group: GroupId(group),
            from: node,
            to: node,
            term: Term(1),
            incarnation: 0,
            message: Message::AmIMember,
        };
        let waiting = WakeUps::default();
        assert_eq!(waiting.keep(vec![call(0), call(0)]), 1);
        let flood = (1..).take(MAX_CALLS).map(call).collect();
        assert_eq!(waiting.keep(flood), MAX_CALLS - 1);
        assert_eq!(waiting.take().len(), MAX_CALLS);
        assert_eq!(waiting.take(), []);
    }
}
