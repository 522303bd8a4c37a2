//! Counts the traffic of individual groups by peer.
//!
//! Counting is on demand: [`Traffic::of`] both reads a group's counters and registers the group. Unregistered groups are not counted.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};

use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;

use crate::codec::weight;

/// The traffic counters of all groups that are being counted.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Whether [`Self::of`] was ever called. Until then, `count` does not take the lock.
    is_used: AtomicBool,
    groups: Mutex<HashMap<GroupId, GroupTraffic>>,
}

#[derive(Debug, Default)]
struct GroupTraffic {
    peers: BTreeMap<NodeId, PeerTraffic>,
    /// The heartbeats that were dropped for lack of a connection. All peers share this count, so it does not fall when one is removed.
    unsent_heartbeats: u64,
}

/// One group's messages to and from one peer. Bytes include an estimate for each message's header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerTraffic {
    /// Bytes that were given to a connection.
    pub sent_bytes: u64,
    /// Bytes that have arrived.
    pub received_bytes: u64,
    /// The number of messages that were dropped because there was no connection.
    pub unsent: u64,
}

impl Traffic {
    /// Returns a group's traffic with these peers, and makes them the only peers that are counted for the group. A peer is thus
    /// counted from the first call that includes it until a call omits it.
    pub fn of(&self, group: GroupId, peers: &[NodeId]) -> BTreeMap<NodeId, PeerTraffic> {
        self.is_used.store(true, Ordering::Relaxed);
        let mut groups = self.groups.lock();
        let counters = &mut groups.entry(group).or_default().peers;
        let kept_or_zero = |peer: &NodeId| (*peer, counters.get(peer).copied().unwrap_or_default());
        *counters = peers.iter().map(kept_or_zero).collect();
        counters.clone()
    }

    /// Returns how many of a group's heartbeats were dropped for lack of a connection. The count starts at the first call of
    /// [`Self::of`] for that group.
    pub fn unsent_heartbeats(&self, group: GroupId) -> u64 {
        self.groups
            .lock()
            .get(&group)
            .map_or(0, |group| group.unsent_heartbeats)
    }

    /// Counts the heartbeats among messages that were dropped for lack of a connection. `Rest` counts too: it is the message with
    /// which a leader announces a pause in its heartbeats.
    ///
    /// This method does not update `PeerTraffic::unsent`. The caller does that with `count`.
    pub(crate) fn on_unsent(&self, envelopes: &[Envelope]) {
        let mut groups = self.groups.lock();
        for envelope in envelopes {
            if matches!(
                envelope.message,
                Message::Heartbeat { .. } | Message::Quiesce { .. }
            ) && let Some(group) = groups.get_mut(&envelope.group)
            {
                group.unsent_heartbeats += 1;
            }
        }
    }

    /// Stops counting for the groups for which `is_kept` returns false.
    pub fn retain(&self, is_kept: impl Fn(GroupId) -> bool) {
        let counted: Vec<GroupId> = self.groups.lock().keys().copied().collect();
        for gone in counted.into_iter().filter(|group| !is_kept(*group)) {
            self.groups.lock().remove(&gone);
        }
    }

    /// Calls `add(counters, message_bytes)` for each message, if its group and `peer` are counted. The size is an estimate.
    pub(crate) fn count(
        &self,
        peer: NodeId,
        envelopes: &[Envelope],
        add: impl Fn(&mut PeerTraffic, u64),
    ) {
        if !self.is_used.load(Ordering::Relaxed) {
            return;
        }
        let mut groups = self.groups.lock();
        for envelope in envelopes {
            let group = groups.get_mut(&envelope.group);
            if let Some(counters) = group.and_then(|group| group.peers.get_mut(&peer)) {
                add(counters, weight(&envelope.message) as u64);
            }
        }
    }
}
