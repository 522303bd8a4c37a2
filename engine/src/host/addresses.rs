//! The addresses of this node's peers, collected from the memberships of all its groups.
//!
//! Groups can disagree: one was created with a wrong address, or two spell a host name differently. The transport, which connects
//! to the peers, therefore gets all addresses of a peer, ordered by the number of groups that list them. The transport is told to
//! forget a peer that no group lists.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::interner::Interner;
use crate::traits::{PeerAddress, Transport};
use crate::types::{GroupId, NodeId};

/// The peers and addresses that each group lists.
#[derive(Default)]
pub(super) struct AddressBook {
    /// Stays locked while the transport is updated, so that the updates reach it in order.
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// The peer list of each group.
    groups: BTreeMap<GroupId, Arc<[(NodeId, PeerAddress)]>>,
    /// Lets groups with equal peer lists share one allocation.
    interner: Interner<[(NodeId, PeerAddress)]>,
    /// For each peer and each of its addresses, the number of groups that list that address.
    group_counts: BTreeMap<NodeId, BTreeMap<PeerAddress, usize>>,
}

impl AddressBook {
    /// Replaces the peers of a group, and updates the transport.
    pub fn set(
        &self,
        group: GroupId,
        peers: Vec<(NodeId, PeerAddress)>,
        transport: &dyn Transport,
    ) {
        let mut entries = self.entries.lock();
        for node in entries.set(group, peers) {
            let addresses = entries.addresses(node);
            if addresses.is_empty() {
                transport.forget_peer(node);
            } else {
                transport.set_peer(node, addresses);
            }
        }
    }
}

impl Entries {
    /// Replaces the peers of a group. Returns the peers that gained or lost an address.
    fn set(&mut self, group: GroupId, peers: Vec<(NodeId, PeerAddress)>) -> Vec<NodeId> {
        let old = self.groups.remove(&group).unwrap_or_default();
        if *old == *peers {
            self.groups.insert(group, old);
            return Vec::new();
        }
        // The new list is counted before the old one is released, so that an address in both is not reported as changed.
        let mut changed = Vec::new();
        for (node, address) in &peers {
            let counts = self.group_counts.entry(*node).or_default();
            let count = counts.entry(address.clone()).or_default();
            *count += 1;
            if *count == 1 {
                changed.push(*node);
            }
        }
        for (node, address) in &*old {
            if self.release_address(*node, address) {
                changed.push(*node);
            }
        }
        if !peers.is_empty() {
            let mut peers = peers.into();
            self.interner.intern(&mut peers);
            self.groups.insert(group, peers);
        }
        changed.sort_unstable();
        changed.dedup();
        changed
    }

    /// Counts one group fewer for an address. Returns true if no group lists the address any more, in which case it is removed.
    fn release_address(&mut self, node: NodeId, address: &PeerAddress) -> bool {
        let Some(addresses) = self.group_counts.get_mut(&node) else {
            return false;
        };
        let count = addresses.entry(address.clone()).or_default();
        *count = count.saturating_sub(1);
        if *count > 0 {
            return false;
        }
        addresses.remove(address);
        if addresses.is_empty() {
            self.group_counts.remove(&node);
        }
        true
    }

    /// Returns a peer's addresses. The address that most groups list comes first.
    fn addresses(&self, node: NodeId) -> Vec<PeerAddress> {
        let counts = self.group_counts.get(&node);
        let mut addresses: Vec<_> = counts.into_iter().flatten().collect();
        addresses.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        addresses
            .into_iter()
            .map(|(address, _)| address.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer_at(node: u32, host: &str) -> (NodeId, PeerAddress) {
        let host = host.to_owned();
        let node = NodeId::new(node).expect("above zero");
        (node, PeerAddress { host, port: 1 })
    }

    #[test]
    fn addresses_are_ordered_by_group_count_and_removed_when_unused() {
        let mut entries = Entries::default();
        let two = peer_at(2, "a").0;
        let hosts = |entries: &Entries| -> Vec<String> {
            let addresses = entries.addresses(two).into_iter();
            addresses.map(|address| address.host).collect()
        };
        assert_eq!(entries.set(GroupId(1), vec![peer_at(2, "b")]), [two]);
        assert_eq!(
            entries.set(GroupId(1), vec![peer_at(2, "b")]),
            [],
            "no news"
        );
        assert_eq!(entries.set(GroupId(2), vec![peer_at(2, "b")]), [], "known");
        assert_eq!(entries.set(GroupId(3), vec![peer_at(2, "a")]), [two]);
        assert_eq!(hosts(&entries), ["b", "a"]);
        assert_eq!(
            entries.set(GroupId(1), vec![peer_at(3, "c")]),
            [peer_at(3, "c").0]
        );
        assert_eq!(entries.set(GroupId(2), Vec::new()), [two]);
        assert_eq!(hosts(&entries), ["a"]);
        assert_eq!(entries.set(GroupId(3), Vec::new()), [two]);
        assert!(hosts(&entries).is_empty() && !entries.group_counts.contains_key(&two));
        assert_eq!(entries.groups.len(), 1);
    }
}
