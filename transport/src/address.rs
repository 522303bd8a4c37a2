//! The known addresses of one peer, and the order in which they are dialled.
//!
//! An address has one of two sources. A *membership address* is listed in the membership of one of this node's Raft groups. An
//! *introduced address* comes from the peer's introduction, a message that asks this node to dial the sender.
//!
//! ```text
//! kind        order        removed
//! membership  round robin  when no membership of this node's groups lists the address
//! introduced  first        after one failure
//! ```
//! An address is unverified until the peer has responded there: a group may be created with a wrong address, and any node can
//! send an introduction. The list therefore keeps all addresses, and moves to the next one after each failure. A new address
//! never ends a working connection.

use multiraft_engine::traits::PeerAddress;

/// A peer's addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    from_memberships: Vec<PeerAddress>,
    /// The position of the round robin in `from_memberships`. That address is tried next, unless there is an introduced one.
    round_robin_index: usize,
    /// The introduced address. It is never one of the membership addresses.
    introduced: Option<PeerAddress>,
}

impl Addresses {
    /// Returns the address to try next.
    pub fn next(&self) -> Option<&PeerAddress> {
        let membership_address = self.from_memberships.get(self.round_robin_index);
        self.introduced.as_ref().or(membership_address)
    }

    /// Returns all addresses, beginning with the one to try next.
    pub fn all(&self) -> impl Iterator<Item = &PeerAddress> {
        let (before, after) = self.from_memberships.split_at(self.round_robin_index);
        self.introduced.iter().chain(after).chain(before)
    }

    /// Whether the membership of one of this node's groups has an address for this peer.
    pub fn is_named(&self) -> bool {
        !self.from_memberships.is_empty()
    }

    /// Whether the peer's only address comes from an introduction.
    pub fn is_only_introduced(&self) -> bool {
        self.from_memberships.is_empty() && self.introduced.is_some()
    }

    /// Replaces the membership addresses. The round robin continues at the first new address. If no address is new, it stays at its
    /// current address, or restarts if that address was removed.
    pub fn name(&mut self, addresses: Vec<PeerAddress>) {
        let is_new = |address: &PeerAddress| !self.from_memberships.contains(address);
        let index_of_new = addresses.iter().position(is_new);
        let current = self.from_memberships.get(self.round_robin_index);
        let index_of_current = || {
            addresses
                .iter()
                .position(|address| Some(address) == current)
        };
        self.round_robin_index = index_of_new.or_else(index_of_current).unwrap_or(0);
        self.from_memberships = addresses;
        // The introduced address must still be tried first, but the new list may contain it. `introduce` handles both cases.
        if let Some(introduced) = self.introduced.take() {
            self.introduce(introduced);
        }
    }

    /// Records the address from an introduction, which is tried next.
    pub fn introduce(&mut self, address: PeerAddress) {
        // A membership address is not stored twice: the round robin moves to it, and any earlier introduced address is discarded.
        let position = self
            .from_memberships
            .iter()
            .position(|known| *known == address);
        self.round_robin_index = position.unwrap_or(self.round_robin_index);
        self.introduced = position.is_none().then_some(address);
    }

    /// Records that the peer did not respond at `address`, and moves to the next address.
    pub fn on_failure(&mut self, address: &PeerAddress) {
        // An introduced address is discarded. A membership address is only skipped.
        let was_introduced = self.introduced.take_if(|known| known == address).is_some();
        if !was_introduced && self.from_memberships.get(self.round_robin_index) == Some(address) {
            self.round_robin_index = (self.round_robin_index + 1) % self.from_memberships.len();
        }
    }

    /// Records that the peer responded at `address`. A response has the same effect as an introduction: `address` is tried next, and
    /// any other introduced address is discarded.
    pub fn on_success(&mut self, address: &PeerAddress) {
        self.introduce(address.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> PeerAddress {
        let host = "peer".to_owned();
        PeerAddress { host, port }
    }

    fn order(addresses: &Addresses) -> Vec<u16> {
        assert_eq!(addresses.next(), addresses.all().next());
        addresses.all().map(|address| address.port).collect()
    }

    #[test]
    fn named_addresses_rotate_on_failure_and_a_new_address_is_tried_next() {
        let mut known = Addresses::default();
        assert_eq!(order(&known), []);
        known.name(vec![at(1), at(2)]);
        for want in [[1, 2], [2, 1], [1, 2]] {
            assert_eq!(order(&known), want);
            let failed = at(want[0]);
            known.on_failure(&failed);
        }
        known.name(vec![at(1), at(2)]);
        assert_eq!(order(&known), [2, 1], "a repetition is no news");
        known.on_failure(&at(1));
        assert_eq!(order(&known), [2, 1], "it was not the next one");
        known.name(vec![at(1), at(3), at(2)]);
        assert_eq!(order(&known), [3, 2, 1]);
        known.name(vec![at(2)]);
        assert_eq!(order(&known), [2]);
        known.name(Vec::new());
        assert_eq!(order(&known), []);
    }

    #[test]
    fn an_introduced_address_is_tried_first_and_forgotten_after_one_failure() {
        let mut known = Addresses::default();
        known.introduce(at(5));
        assert!(known.is_only_introduced());
        known.name(vec![at(1), at(2)]);
        assert_eq!(order(&known), [5, 1, 2]);
        known.introduce(at(2));
        assert_eq!(order(&known), [2, 1], "a group names it already");
        known.introduce(at(6));
        known.on_failure(&at(6));
        assert_eq!(order(&known), [2, 1]);
    }

    #[test]
    fn an_address_that_responded_is_tried_first() {
        let mut known = Addresses::default();
        known.name(vec![at(1), at(2)]);
        known.introduce(at(6)); // arrives while port 2 is being dialled
        known.on_success(&at(2));
        assert_eq!(order(&known), [2, 1]);
        known.on_success(&at(7)); // an address that no membership lists is kept as the introduced one
        assert_eq!(order(&known), [7, 2, 1]);
    }
}
