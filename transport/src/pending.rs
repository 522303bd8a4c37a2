//! Limits the incoming connections that are still in their handshake. Each such *pending* connection holds one slot, a [`Place`].
//!
//! A new connection never waits for a slot. If all slots are taken, the source address with the most connections loses its
//! oldest one, which is *evicted*. Waiting for a slot would allow this attack:
//!
//! 1. An attacker opens thousands of connections, and sends nothing.
//! 2. These connections hold all slots until they time out.
//! 3. A restarted peer waits behind them, and its Raft groups lack a member.
//!
//! A real peer completes its handshake within a few round trips. To evict it, an attacker must open as many connections in that
//! time as there are slots, either from the peer's own address or from that many different addresses.
//!
//! An address is *known* if a peer has authenticated from it before. A known address with only a few pending connections is
//! *protected*: its connections are evicted last. That rule defeats the attack from many addresses.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// A known address is protected while it has at most this many pending connections. A real peer opens fewer at once.
const PROTECTED_SLOTS: usize = 8;

/// The table of pending handshakes.
pub struct Pending {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The sequence number of the next connection. The oldest connection has the lowest number.
    next_number: u64,
    /// The total number of connections in `by_address`.
    count: usize,
    /// The pending connections of each source address, oldest first.
    by_address: BTreeMap<IpAddr, VecDeque<Connection>>,
    /// The known addresses among those in `by_address`.
    known: BTreeSet<IpAddr>,
}

/// The table's record of a pending connection.
struct Connection {
    /// The connection's sequence number.
    number: u64,
    /// Dropping this sender completes [`Place::lost`].
    _evict_on_drop: oneshot::Sender<()>,
}

/// The slot of one pending connection. Dropping it frees the slot.
pub struct Place {
    pending: Arc<Pending>,
    address: IpAddr,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl Pending {
    /// Creates a table with `capacity` slots.
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            state: Mutex::default(),
        })
    }

    /// Returns a slot for a connection from this address. If the table is full, this evicts a connection. All IPv6 addresses of one
    /// /64 network count as one address ([`holder`]).
    pub fn admit(self: &Arc<Self>, from: IpAddr) -> Place {
        self.insert(self.state.lock(), holder(from))
    }

    /// Like [`Self::admit`], for a known address. That address is counted separately from its IPv6 network, because an attacker may
    /// be in the same network.
    pub fn admit_known(self: &Arc<Self>, from: IpAddr) -> Place {
        let mut state = self.state.lock();
        state.known.insert(from.to_canonical());
        self.insert(state, from.to_canonical())
    }

    fn insert(self: &Arc<Self>, mut state: MutexGuard<'_, State>, address: IpAddr) -> Place {
        let (evict_on_drop, evicted) = oneshot::channel();
        let number = state.next_number;
        state.next_number += 1;
        state.count += 1;
        state
            .by_address
            .entry(address)
            .or_default()
            .push_back(Connection {
                number,
                _evict_on_drop: evict_on_drop,
            });
        if state.count > self.capacity {
            state.evict();
        }
        drop(state);
        Place {
            pending: Arc::clone(self),
            address,
            number,
            evicted,
        }
    }
}

impl State {
    /// Evicts the oldest connection of the address that has the most. Protected addresses are chosen last.
    fn evict(&mut self) {
        let candidates = self
            .by_address
            .iter()
            .filter_map(|(&address, connections)| {
                let (oldest, count) = (connections.front()?.number, connections.len());
                let is_protected = self.known.contains(&address) && count <= PROTECTED_SLOTS;
                // The greatest tuple is evicted: unprotected first, then the most connections, then the oldest connection.
                Some((!is_protected, count, Reverse(oldest), address))
            });
        if let Some((_, _, Reverse(oldest), address)) = candidates.max() {
            self.remove(address, oldest);
        }
    }

    fn remove(&mut self, address: IpAddr, number: u64) {
        let Some(connections) = self.by_address.get_mut(&address) else {
            return;
        };
        if let Some(at) = connections.iter().position(|other| other.number == number) {
            connections.remove(at);
            self.count -= 1;
        }
        if connections.is_empty() {
            self.by_address.remove(&address);
            self.known.remove(&address);
        }
    }
}

impl Place {
    /// Waits until the connection is evicted from its slot.
    pub async fn lost(&mut self) {
        drop((&mut self.evicted).await); // eviction drops the sender, so the error is the signal
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.pending.state.lock().remove(self.address, self.number);
    }
}

/// Returns the address under which a connection is counted: the IPv4 address itself, or the /64 network of an IPv6 address. All
/// addresses of such a network usually have the same holder.
pub fn holder(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let network = u128::from(address) >> 64 << 64;
            Ipv6Addr::from(network).into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(address: &str) -> IpAddr {
        address.parse().expect("an address")
    }

    fn is_evicted(place: &mut Place) -> bool {
        place.evicted.try_recv() == Err(oneshot::error::TryRecvError::Closed)
    }

    #[test]
    fn the_address_with_most_connections_loses_its_oldest() {
        let pending = Pending::new(3);
        let mut stranger: Vec<Place> = (0..3).map(|_| pending.admit(from("10.0.0.9"))).collect();
        let mut peer = pending.admit(from("10.0.0.1"));
        stranger.extend((0..100).map(|_| pending.admit(from("10.0.0.9"))));
        assert!(!is_evicted(&mut peer));
        let kept = stranger
            .iter_mut()
            .filter_map(|place| (!is_evicted(place)).then_some(place.number));
        assert_eq!(kept.collect::<Vec<_>>(), [102, 103], "the newest");
        // A freed slot is available to the next connection.
        drop(stranger.pop());
        let mut next = pending.admit(from("10.0.0.9"));
        assert!(!is_evicted(&mut peer) && !is_evicted(&mut next));
        assert_eq!(
            stranger
                .iter_mut()
                .filter_map(|place| (!is_evicted(place)).then_some(()))
                .count(),
            1
        );
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address_and_mapped_ipv4_counts_as_ipv4() {
        let pending = Pending::new(3);
        let mut first = pending.admit(from("2001:db8::1"));
        let mut peer = pending.admit(from("2001:db8:0:1::1"));
        let _other = pending.admit(from("2001:db8::2"));
        let mut newest = pending.admit(from("::ffff:10.0.0.1"));
        assert!(is_evicted(&mut first) && !is_evicted(&mut peer) && !is_evicted(&mut newest));
        assert_eq!(newest.address, from("10.0.0.1"));
    }

    #[test]
    fn a_known_peer_keeps_its_place_beside_a_stranger_in_its_network() {
        let pending = Pending::new(16);
        let mut peer = pending.admit_known(from("2001:db8::1"));
        let _stranger: Vec<Place> = (0..100)
            .map(|_| pending.admit(from("2001:db8::2")))
            .collect();
        assert!(!is_evicted(&mut peer));
    }

    #[test]
    fn dropping_all_connections_frees_all_slots() {
        let pending = Pending::new(2);
        let places: Vec<Place> = (0..9).map(|_| pending.admit(from("10.0.0.1"))).collect();
        drop(places);
        let state = pending.state.lock();
        assert!(state.count == 0 && state.by_address.is_empty());
    }
}
