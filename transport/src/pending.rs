//! Connections that have not said yet who they are: addresses share the places.
//!
//! Nobody waits for a place. Where one connection too many comes, the address that has most gives its oldest up. Else: 1. a
//! stranger opens thousands of connections and says nothing; 2. they hold all places until their time is out; 3. a peer that
//! comes back waits behind them, and the groups without it.
//!
//! A peer says hello within a few round trips. So it loses its place only to a stranger of its own address, who opens as many
//! connections in that time as there are places, or to one with as many addresses. Against the latter, the address of a known
//! peer keeps a few places that strangers cannot take.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// Places that the address of a known peer keeps: its messages, an introduction and its snapshots need fewer.
const PROTECTED_SLOTS: usize = 8;

/// Who has a place.
pub struct Pending {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Of the next one: the oldest has the lowest number.
    next: u64,
    count: usize,
    /// By address, the oldest first.
    waiting: BTreeMap<IpAddr, VecDeque<(u64, oneshot::Sender<()>)>>,
    /// Those of these addresses that belong to known peers.
    known: BTreeSet<IpAddr>,
}

/// The place of one connection, given back when it is dropped.
pub struct Place {
    pending: Arc<Pending>,
    address: IpAddr,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl Pending {
    /// With so many places.
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            state: Mutex::default(),
        })
    }

    /// A place for a connection from there, at once; another may lose its own.
    pub fn admit(self: &Arc<Self>, from: IpAddr) -> Place {
        self.enter(self.state.lock(), holder(from))
    }

    /// The same for an address at which a peer has authenticated before. It shares nothing with its network, where strangers may be.
    pub fn admit_known(self: &Arc<Self>, from: IpAddr) -> Place {
        let mut state = self.state.lock();
        state.known.insert(from.to_canonical());
        self.enter(state, from.to_canonical())
    }

    fn enter(self: &Arc<Self>, mut state: MutexGuard<'_, State>, address: IpAddr) -> Place {
        let (keep, evicted) = oneshot::channel();
        let number = state.next;
        state.next += 1;
        state.count += 1;
        state
            .waiting
            .entry(address)
            .or_default()
            .push_back((number, keep));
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
    /// The oldest connection of the address with most of them loses its place; protected addresses come last.
    fn evict(&mut self) {
        let waiting = self.waiting.iter();
        let oldest = waiting.filter_map(|(&address, waiting)| {
            let &(oldest, _) = waiting.front()?;
            let is_protected = self.known.contains(&address) && waiting.len() <= PROTECTED_SLOTS;
            Some((!is_protected, waiting.len(), Reverse(oldest), address))
        });
        if let Some((_, _, Reverse(oldest), address)) = oldest.max() {
            self.remove(address, oldest);
        }
    }

    fn remove(&mut self, address: IpAddr, number: u64) {
        let Some(waiting) = self.waiting.get_mut(&address) else {
            return;
        };
        if let Some(at) = waiting.iter().position(|(other, _)| *other == number) {
            waiting.remove(at);
            self.count -= 1;
        }
        if waiting.is_empty() {
            self.waiting.remove(&address);
            self.known.remove(&address);
        }
    }
}

impl Place {
    /// Waits until the place is another's.
    pub async fn lost(&mut self) {
        drop((&mut self.evicted).await); // an error: its sender is gone, and that is the word
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.pending.state.lock().remove(self.address, self.number);
    }
}

/// Whoever has one address of IPv6 has all of its network.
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

    fn is_lost(place: &mut Place) -> bool {
        place.evicted.try_recv() == Err(oneshot::error::TryRecvError::Closed)
    }

    #[test]
    fn the_address_with_most_connections_loses_its_oldest() {
        let pending = Pending::new(3);
        let mut stranger: Vec<Place> = (0..3).map(|_| pending.admit(from("10.0.0.9"))).collect();
        let mut peer = pending.admit(from("10.0.0.1"));
        stranger.extend((0..100).map(|_| pending.admit(from("10.0.0.9"))));
        assert!(!is_lost(&mut peer));
        let kept = stranger
            .iter_mut()
            .filter_map(|place| (!is_lost(place)).then_some(place.number));
        assert_eq!(kept.collect::<Vec<_>>(), [102, 103], "the newest");
        // One that is given back is there for the next.
        drop(stranger.pop());
        let mut next = pending.admit(from("10.0.0.9"));
        assert!(!is_lost(&mut peer) && !is_lost(&mut next));
        assert_eq!(
            stranger
                .iter_mut()
                .filter_map(|place| (!is_lost(place)).then_some(()))
                .count(),
            1
        );
    }

    #[test]
    fn a_network_of_ipv6_counts_as_one_address_and_ipv4_within_it_does_not() {
        let pending = Pending::new(3);
        let mut first = pending.admit(from("2001:db8::1"));
        let mut peer = pending.admit(from("2001:db8:0:1::1"));
        let _other = pending.admit(from("2001:db8::2"));
        let mut newest = pending.admit(from("::ffff:10.0.0.1"));
        assert!(is_lost(&mut first) && !is_lost(&mut peer) && !is_lost(&mut newest));
        assert_eq!(newest.address, from("10.0.0.1"));
    }

    #[test]
    fn a_known_peer_keeps_its_place_beside_a_stranger_in_its_network() {
        let pending = Pending::new(16);
        let mut peer = pending.admit_known(from("2001:db8::1"));
        let _stranger: Vec<Place> = (0..100)
            .map(|_| pending.admit(from("2001:db8::2")))
            .collect();
        assert!(!is_lost(&mut peer));
    }

    #[test]
    fn all_places_are_free_again_in_the_end() {
        let pending = Pending::new(2);
        let places: Vec<Place> = (0..9).map(|_| pending.admit(from("10.0.0.1"))).collect();
        drop(places);
        let state = pending.state.lock();
        assert!(state.count == 0 && state.waiting.is_empty());
    }
}
