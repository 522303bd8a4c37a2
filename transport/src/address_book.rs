//! The address book, which keeps the addresses of other nodes by node id.
//!
//! A cluster may have a *directory*: a replicated registry of its nodes and their addresses. A node in that registry is *enrolled*.
//! Every kind of connection to such a node is dialled through this book. A node *announces* its own address when it dials this node,
//! and during discovery (`crate::discovery`). A dial has up to three addresses:
//!
//! ```text
//! 1 seen      the address that the node last announced, or at which it last responded
//! 2 recorded  the address in the directory's record
//! 3 fallback  the address that the caller passes, usually from a group's membership
//! ```
//! Any of them may be outdated, so a dial tries all in this order. An outdated address may lead to another node, which the handshake
//! then rejects. The *best* address is the first one to try: the seen one if there is one, and otherwise the recorded one.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::Error;

/// How long an address is tried alone before the next one is tried in parallel. A dial cannot wait for each failure, because an
/// outdated address often drops packets silently.
const HEAD_START: Duration = Duration::from_millis(250);

/// The addresses of all enrolled nodes. The book is empty on a node that is not enrolled.
#[derive(Default)]
pub(crate) struct AddressBook {
    entries: Mutex<BTreeMap<NodeId, Entry>>,
}

struct Entry {
    /// The address in the directory's record.
    recorded: PeerAddress,
    /// The last seen address, or `None` if none has been seen. Each dial in progress watches this channel for an announcement.
    seen: watch::Sender<Option<PeerAddress>>,
}

impl Entry {
    fn best(&self) -> PeerAddress {
        self.seen
            .borrow()
            .as_ref()
            .unwrap_or(&self.recorded)
            .clone()
    }
}

impl AddressBook {
    /// Replaces the book's nodes and their recorded addresses with the directory's. A node that stays keeps its seen address.
    pub fn set_recorded(&self, addresses: BTreeMap<NodeId, PeerAddress>) {
        let mut entries = self.entries.lock();
        let mut old_entries = std::mem::take(&mut *entries);
        for (node, recorded) in addresses {
            let seen = old_entries.remove(&node).map_or_default(|entry| entry.seen);
            entries.insert(node, Entry { recorded, seen });
        }
    }

    /// Stores the address that a node has announced as its seen address, and wakes the dials that are in progress.
    pub fn on_announced(&self, node: NodeId, address: &PeerAddress) {
        if let Some(entry) = self.entries.lock().get(&node) {
            entry.seen.send_replace(Some(address.clone()));
        }
    }

    /// Stores the address at which a node has responded to a dial as its seen address. Other dials in progress are not woken.
    pub fn on_connected(&self, node: NodeId, address: &PeerAddress) {
        if let Some(entry) = self.entries.lock().get(&node) {
            entry.seen.send_if_modified(|seen| {
                *seen = Some(address.clone());
                false // stores the value without waking the receivers
            });
        }
    }

    /// Returns the address that a dial tries first: the last seen one, or else the recorded one.
    pub fn best(&self, node: NodeId) -> Option<PeerAddress> {
        self.entries.lock().get(&node).map(Entry::best)
    }

    /// Returns the [`Self::best`] address of each node.
    pub fn all(&self) -> BTreeMap<NodeId, PeerAddress> {
        let entries = self.entries.lock();
        entries
            .iter()
            .map(|(node, entry)| (*node, entry.best()))
            .collect()
    }

    /// Returns the first successful connection to any address of a node. If all fail, returns the error of the best address.
    ///
    /// An address that the node announces during the dial is tried at once. A node that is not in the book is dialled only at
    /// `fallback`.
    pub async fn dial<T, F: Future<Output = Result<T, Error>>>(
        &self,
        node: NodeId,
        fallback: &PeerAddress,
        connect: impl Fn(PeerAddress) -> F,
    ) -> Result<T, Error> {
        let addresses_of =
            |entry: &Entry| (entry.seen.subscribe(), entry.best(), entry.recorded.clone());
        let known = self.entries.lock().get(&node).map(addresses_of);
        let Some((mut seen, best, recorded)) = known else {
            return connect(fallback.clone()).await;
        };
        // No address is tried twice: one that equals an earlier one becomes `None`, and its attempt fails at once. `Error::Closed` is
        // only a placeholder in this function, because the caller always gets the error of `best`.
        let fallback =
            Some(fallback.clone()).filter(|fallback| *fallback != best && *fallback != recorded);
        let recorded = Some(recorded).filter(|recorded| *recorded != best);
        let connect = &connect;
        let attempt = |address: Option<PeerAddress>| async move {
            connect(address.ok_or(Error::Closed)?).await
        };
        let after_announcement = async {
            seen.changed().await.map_err(|_| Error::Closed)?; // fails if the node is removed from the book
            let address = seen.borrow().clone();
            attempt(address).await
        };
        // The order is `best`, `recorded`, `fallback`. Each attempt gets a head start over the following ones.
        tokio::select! {
            biased;
            result = staggered(HEAD_START, connect(best), staggered(HEAD_START, attempt(recorded), attempt(fallback))) => result,
            Ok(connection) = after_announcement => Ok(connection),
        }
    }
}

/// Races two attempts, and returns the earlier success, or the error of `first` if both fail.
///
/// `second` begins when `first` fails, or after `head_start`.
pub(crate) async fn staggered<T>(
    head_start: Duration,
    first: impl Future<Output = Result<T, Error>>,
    second: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let (mut first, mut second) = (pin!(first), pin!(second));
    let delayed_second = async {
        tokio::time::sleep(head_start).await;
        second.as_mut().await
    };
    let first_result = tokio::select! {
        result = &mut first => result,
        result = delayed_second => return if result.is_ok() { result } else { first.await },
    };
    match first_result {
        Err(error) => second.await.or(Err(error)),
        connected => connected,
    }
}
