//! The messages of single groups, counted by peer. Only the groups that somebody has asked for cost anything.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};

use multiraft_engine::raft::message::Envelope;
use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;

use crate::codec::weight;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Traffic {
    is_used: AtomicBool,
    groups: Mutex<HashMap<GroupId, BTreeMap<NodeId, PeerTraffic>>>,
}

/// One group's messages to and from one peer. Bytes include an estimate for each message's header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerTraffic {
    /// Bytes that were given to a connection.
    pub sent_bytes: u64,
    /// Bytes that have arrived.
    pub received_bytes: u64,
    /// Messages for which there was no connection.
    pub unsent: u64,
}

impl Traffic {
    /// A group's traffic with these peers, since the first call that named each of them.
    pub fn of(&self, group: GroupId, peers: &[NodeId]) -> BTreeMap<NodeId, PeerTraffic> {
        self.is_used.store(true, Ordering::Relaxed);
        let mut groups = self.groups.lock();
        let known = groups.entry(group).or_default();
        let counted = |peer: &NodeId| (*peer, known.get(peer).copied().unwrap_or_default());
        *known = peers.iter().map(counted).collect();
        known.clone()
    }

    /// Stops counting for all other groups.
    pub fn retain(&self, is_kept: impl Fn(GroupId) -> bool) {
        let counted: Vec<GroupId> = self.groups.lock().keys().copied().collect();
        for gone in counted.into_iter().filter(|group| !is_kept(*group)) {
            self.groups.lock().remove(&gone);
        }
    }

    /// Calls `add` with the counters and the bytes of each message that is counted.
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
            if let Some(counters) = group.and_then(|peers| peers.get_mut(&peer)) {
                add(counters, weight(&envelope.message) as u64);
            }
        }
    }
}
