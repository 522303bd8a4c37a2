//! Limits the number of concurrent connections of one kind, in total and for each peer.
//!
//! The transport has separate limits for snapshot transfers, forwarded gRPC calls (`tunnel`) and single requests (`inquiry`).

use multiraft_engine::types::NodeId;
use parking_lot::Mutex;

/// A limited number of slots. Each open connection occupies one.
pub struct Slots {
    total: usize,
    per_peer: usize,
    /// One item for each occupied slot: the peer of its connection.
    taken: Mutex<Vec<NodeId>>,
}

/// The permit for one connection. Dropping it frees the slot.
pub struct Slot<'a> {
    slots: &'a Slots,
    peer: NodeId,
}

impl Slots {
    pub fn new(total: usize, per_peer: usize) -> Self {
        Self {
            total,
            per_peer,
            taken: Mutex::default(),
        }
    }

    /// Takes a slot for a connection, or returns `None` if either limit is reached.
    pub fn take(&self, peer: NodeId) -> Option<Slot<'_>> {
        let mut taken = self.taken.lock();
        let peer_count = taken.iter().filter(|&&other| other == peer).count();
        (taken.len() < self.total && peer_count < self.per_peer).then(|| {
            taken.push(peer);
            Slot { slots: self, peer }
        })
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut taken = self.slots.taken.lock();
        if let Some(at) = taken.iter().position(|&peer| peer == self.peer) {
            taken.swap_remove(at);
        }
    }
}
