//! The addresses at which this node tries to reach a peer. A [`Link`] is this node's state for one peer.
//!
//! Of two nodes, the one with the lower id dials. The other one can only send an **introduction**, which gives its own address and
//! asks to be dialled. A link's **dial task** dials if this node has the lower id, and sends introductions otherwise.
//!
//! A peer's address has one of three sources:
//!
//! | Source | Content | Stored in the link |
//! |---|---|---|
//! | The node's **address book** | The last known address of each registered node of the cluster. A dial tries it first. | No |
//! | An **introduced** address | The address in the peer's introduction. | Yes |
//! | The **membership** addresses | The addresses that the memberships of this node's groups list for the peer. | Yes |

use multiraft_engine::traits::PeerAddress;

use super::{Link, State};

/// Whether the caller must start the link's dial task, which seeks a connection to the peer. The methods that give a link an address
/// return this value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "without the task nobody dials"]
pub enum Seek {
    /// The caller must start the task.
    Begin,
    /// The task is already running, or there is no address to dial.
    Nothing,
}

impl Link {
    /// Replaces the peer's membership addresses.
    pub fn name(&self, addresses: Vec<PeerAddress>) -> Seek {
        self.update_addresses(|state| state.addresses.name(addresses))
    }

    /// Removes the membership addresses, because the peer has left all groups of this node.
    pub fn forget(&self) {
        self.state.lock().addresses.name(Vec::new());
    }

    /// Records the address from an introduction that the peer has sent. It is ignored while the peer is connected: a connected peer
    /// has no reason to introduce itself, so the sender may be an impostor.
    pub fn introduce(&self, address: PeerAddress) -> Seek {
        self.update_addresses(|state| {
            if state.connection.is_none() {
                state.addresses.introduce(address);
            }
        })
    }

    /// Applies `change`, and returns `Seek::Begin` if the link then has an address but no dial task. The task counts as running from
    /// that moment, so that only one caller starts it.
    fn update_addresses(&self, change: impl FnOnce(&mut State)) -> Seek {
        let mut state = self.state.lock();
        change(&mut state);
        let starts_task = !state.has_dial_task && state.addresses.next().is_some();
        state.has_dial_task |= starts_task;
        drop(state);
        self.changed.notify_waiters();
        if starts_task {
            Seek::Begin
        } else {
            Seek::Nothing
        }
    }

    /// Whether the peer is known only from an introduction.
    pub fn is_only_introduced(&self) -> bool {
        self.state.lock().addresses.is_only_introduced()
    }

    /// Whether the peer has a membership address. An introduced address does not count, because any node can send an introduction.
    pub fn is_named(&self) -> bool {
        self.state.lock().addresses.is_named()
    }

    /// Whether the link has neither a membership address nor an introduced one. Such a link usually exists because the peer has dialled.
    pub fn lacks_address(&self) -> bool {
        self.state.lock().addresses.next().is_none()
    }

    /// Returns the address to dial next. If there is none, the link records that its dial task has ended, and that task must return.
    pub fn next_address(&self) -> Option<PeerAddress> {
        let mut state = self.state.lock();
        let address = state.addresses.next().cloned();
        state.has_dial_task = address.is_some();
        address
    }

    /// Returns the addresses to try for an additional connection to the peer, such as one for a snapshot. The order is: the current
    /// connection's address, the one from the address book, and those that the link stores.
    pub fn addresses(&self) -> Vec<PeerAddress> {
        let state = self.state.lock();
        let current = state
            .connection
            .iter()
            .map(|connection| &connection.address);
        let mut all: Vec<PeerAddress> = current.cloned().collect();
        let from_address_book = self.common.admission.address_book.best(self.node);
        for address in from_address_book.iter().chain(state.addresses.all()) {
            if !all.contains(address) {
                all.push(address.clone());
            }
        }
        all
    }

    /// Records that this node could not send its introduction to `address`, so that the next attempt uses the next stored address.
    /// No failure is counted or reported.
    pub fn on_not_introduced(&self, address: &PeerAddress) {
        self.state.lock().addresses.on_failure(address);
    }
}
