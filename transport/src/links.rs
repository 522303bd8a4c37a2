//! The links to all peers of a node, and the tasks that connect them. A *link* holds one peer's addresses, queue and connection.
//!
//! Of two nodes, only the one with the lower id dials. Each link has one *dial task*. If the peer has the higher id, the task dials
//! the peer. Otherwise it sends an *introduction* with this node's address, and the peer dials back ([`mod@crate::introduce`]).
//!
//! A link stores two kinds of address:
//!
//! - The *membership addresses* are those that the memberships of this node's Raft groups list for the peer. [`Links::name`] sets them,
//!   and [`Links::named`] returns the peers that have any.
//! - The *introduced address* comes from the peer's introduction. [`Links::introduce`] stores it, and one failed dial removes it.
//!
//! The dial task runs only while the link stores an address of either kind.
//!
//! A third source of addresses lies outside the links: the node's *address book*. It has the last known address of each node that is
//! registered in the cluster. Each dial tries the book's address before the link's.
//!
//! A peer may also dial this node before this node has an address for it. Its link then has a connection, but no address.
//!
//! A peer that has left all groups is not dialled again. An existing connection stays until it ends, because the peer may still
//! have to learn that it was removed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use multiraft_engine::raft::message::Envelope;
use multiraft_engine::traits::{PeerAddress, Unsent};
use multiraft_engine::types::NodeId;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::runtime::Handle;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;

use crate::error::Error;
use crate::handshake::{self, Peer};
use crate::introduce::introduce_forever;
use crate::link::{Common, Link, Reached, Seek};
use crate::stream::Stream;
use crate::traffic::Traffic;
use crate::{connection, discovery};

/// The links to all known peers, and the transport's background tasks.
pub struct Links {
    common: Arc<Common>,
    /// The traffic counters by group. All links share these counters and the histogram below.
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) heartbeats_per_frame: Histogram,
    /// The links by peer id. The lock is held while a link gets an address or a connection, so that the link is not removed meanwhile.
    by_peer: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    runtime: Handle,
    /// Set by [`Self::start`], once the *observer* (the engine's callback for messages and connection events) is in place. Dial
    /// tasks wait for it, to prevent this sequence:
    ///
    /// 1. A restarting node registers its peers while it loads its groups.
    /// 2. A connection comes up before the observer is set.
    /// 3. The engine misses that event, and regards the peer as down for as long as the connection lasts.
    started: SetOnce<()>,
    /// The background tasks. `None` after the shutdown, so that no further task starts.
    tasks: Mutex<Option<JoinSet<()>>>,
}

impl Links {
    /// Creates an empty set of links.
    pub fn new(common: Arc<Common>, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            common,
            traffic: Arc::default(),
            heartbeats_per_frame: Histogram::new(exponential_buckets(1.0, 4.0, 7)), // 1, 4, 16, …, 4096
            by_peer: Mutex::default(),
            runtime,
            started: SetOnce::new(),
            tasks: Mutex::new(Some(JoinSet::new())),
        })
    }

    /// Lets the dial tasks begin. The caller must have set the observer.
    pub fn start(&self) {
        self.started.set(()).ok(); // a repeated call has no effect
    }

    /// Spawns a task that is aborted at the transport's shutdown.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &mut *self.tasks.lock() {
            while tasks.try_join_next().is_some() {} // frees the finished tasks
            tasks.spawn_on(task, &self.runtime);
        }
    }

    /// Returns the link to a peer, if there is one.
    pub fn get(&self, node: NodeId) -> Option<Arc<Link>> {
        self.by_peer.lock().get(&node).cloned()
    }

    /// Queues messages for their peers. Returns the dropped messages that a leader must send again, such as appends.
    pub fn send(&self, envelopes: Vec<Envelope>) -> Vec<Unsent> {
        self.send_deferring(envelopes, None)
    }

    /// Like [`Self::send`], but the messages that `may_defer` selects may be delayed briefly, so that they share a frame.
    pub(crate) fn send_deferring(
        &self,
        mut envelopes: Vec<Envelope>,
        may_defer: Option<&dyn Fn(&Envelope) -> bool>,
    ) -> Vec<Unsent> {
        // The stable sort puts each peer's messages together, in their order, and the lowest peer id last. Each iteration removes one
        // peer's messages from the end, so that no other message has to move.
        envelopes.sort_by_key(|envelope| Reverse(envelope.to));
        let mut unsent = Vec::new();
        while let Some(node) = envelopes.last().map(|envelope| envelope.to) {
            let first = envelopes.partition_point(|envelope| envelope.to > node);
            let peer_envelopes = envelopes.drain(first..);
            match self.get(node) {
                Some(link) => unsent.append(&mut link.push_deferring(peer_envelopes, may_defer)),
                None => unsent.extend(peer_envelopes.as_slice().iter().filter_map(Unsent::of)),
            }
        }
        unsent
    }

    /// Replaces the membership addresses of the peer `node`, and starts its dial task if necessary. A call for this node's own id is
    /// ignored.
    pub fn name(self: &Arc<Self>, node: NodeId, addresses: Vec<PeerAddress>) {
        if node != self.common.config.node {
            self.update_addresses(self.by_peer.lock(), node, |link| link.name(addresses));
        }
    }

    /// Removes the membership addresses of a peer that has left all groups of this node.
    pub fn forget(&self, node: NodeId) {
        if let Some(link) = self.by_peer.lock().get(&node) {
            link.forget();
        }
        self.remove_if_idle(node);
    }

    /// Handles an introduction received from the peer `node`: stores its address, and starts its dial task if necessary.
    ///
    /// # Errors
    /// The peer has no link yet, and the number of links with only an introduced address has reached `Config::introduced_peers`.
    pub fn introduce(self: &Arc<Self>, node: NodeId, address: PeerAddress) -> Result<(), Error> {
        tracing::debug!(%node, %address, "introduced");
        let links = self.by_peer.lock();
        let is_new = !links.contains_key(&node);
        let introduced = links.values().filter(|link| link.is_only_introduced());
        if is_new && introduced.count() >= self.common.config.introduced_peers {
            return Err(Error::Refused("too many peers introduce themselves"));
        }
        self.update_addresses(links, node, |link| link.introduce(address));
        Ok(())
    }

    /// Calls `update` on the link of `node`, which is created if necessary. Starts the link's dial task if `update` requests that.
    ///
    /// The caller passes the lock, so that a limit that it has checked still holds when the link is created.
    fn update_addresses(
        self: &Arc<Self>,
        mut links: MutexGuard<'_, BTreeMap<NodeId, Arc<Link>>>,
        node: NodeId,
        update: impl FnOnce(&Link) -> Seek,
    ) {
        let link = self.get_or_create(&mut links, node);
        if update(&link) == Seek::Begin {
            drop(links);
            self.spawn(Arc::clone(self).run_dial_task(link));
        }
    }

    fn get_or_create(&self, links: &mut BTreeMap<NodeId, Arc<Link>>, node: NodeId) -> Arc<Link> {
        let new = || {
            let mut link = Link::new(node, Arc::clone(&self.common));
            link.heartbeats_per_frame = self.heartbeats_per_frame.clone();
            link.traffic = Arc::clone(&self.traffic);
            Arc::new(link)
        };
        Arc::clone(links.entry(node).or_insert_with(new))
    }

    /// Dials a peer or sends it introductions, while there is an address to try.
    async fn run_dial_task(self: Arc<Self>, link: Arc<Link>) {
        self.started.wait().await;
        if link.node > self.common.config.node {
            dial_forever(&link).await;
        } else {
            introduce_forever(&link).await;
        }
        self.remove_if_idle(link.node);
    }

    /// Searches for the current addresses of the cluster's other nodes after a start, and announces this node's address to them.
    /// `seeds` are extra addresses to try.
    pub(crate) async fn find_peers(self: Arc<Self>, seeds: Vec<PeerAddress>) {
        self.started.wait().await;
        discovery::find_peers(Arc::clone(&self.common), seeds).await;
    }

    /// Returns the address at which each connected peer serves clients, if the peer has announced one.
    pub fn client_addresses(&self) -> BTreeMap<NodeId, PeerAddress> {
        let links = self.by_peer.lock();
        let advertised = links
            .iter()
            .map(|(&node, link)| (node, link.client_address()));
        advertised
            .filter_map(|(node, address)| Some((node, address?)))
            .collect()
    }

    /// Returns the number of socket reads for each connected peer. A rising number shows that the peer is alive.
    pub(crate) fn liveness_counters(&self) -> BTreeMap<NodeId, u64> {
        let links = self.by_peer.lock();
        let liveness_counters = links
            .iter()
            .filter_map(|(&node, link)| Some((node, link.liveness_counter()?)));
        liveness_counters.collect()
    }

    /// Returns the peers that are members of this node's groups, each with the first address to try. That address need not be a
    /// membership address: it may come from the current connection, the address book or an introduction.
    pub fn named(&self) -> BTreeMap<NodeId, PeerAddress> {
        let links = self.by_peer.lock();
        let members = links.iter().filter(|(_, link)| link.is_named());
        members
            .filter_map(|(&node, link)| Some((node, link.addresses().into_iter().next()?)))
            .collect()
    }

    /// Serves an incoming connection for Raft messages until it ends. `reached` holds the peer's address, and how this node learned it.
    ///
    /// # Errors
    /// The peer has no link yet, and too many links have neither a membership address nor an introduced address. The setting
    /// `Config::unnamed_peers` is the limit.
    pub async fn serve(
        &self,
        node: NodeId,
        reached: Reached,
        connection: (Stream, Peer),
    ) -> Result<(), Error> {
        let (stream, peer) = connection;
        let (link, generation) = {
            let mut links = self.by_peer.lock();
            let without_address = links.values().filter(|link| link.lacks_address());
            let max_without_address = self.common.config.unnamed_peers;
            if !links.contains_key(&node) && without_address.count() >= max_without_address {
                // In this message, a group "names" a peer if the group's membership lists that peer.
                return Err(Error::Refused(
                    "too many peers are connected that no group names",
                ));
            }
            let link = self.get_or_create(&mut links, node);
            // The generation is a number that distinguishes this connection from the link's earlier and later ones.
            let generation = link.connect(reached, peer.clone());
            (link, generation)
        };
        connection::run(&link, generation, (stream, peer)).await;
        self.remove_if_idle(node);
        Ok(())
    }

    /// Removes a link and its metrics if it has no address, no connection and no dial task. An attacker could otherwise fill the
    /// memory by inventing node ids.
    fn remove_if_idle(&self, node: NodeId) {
        let mut links = self.by_peer.lock();
        if links.get(&node).is_some_and(|link| link.is_idle()) {
            links.remove(&node);
            self.common.metrics.forget(node);
        }
    }

    /// Ends all tasks and connections.
    pub fn shut_down(&self) {
        let tasks = self.tasks.lock().take();
        drop(tasks); // aborts them
        for link in self.by_peer.lock().values() {
            link.close();
        }
    }
}

/// Keeps a connection to a peer with a higher id, and reconnects with exponential backoff. Returns when no address is left to try.
async fn dial_forever(link: &Link) {
    let common = &link.common;
    let mut backoff = common.config.backoff();
    while let Some(address) = link.next_address() {
        match handshake::connect_for_messages(common, link.node, &address).await {
            Ok((stream, peer)) => {
                backoff.reset();
                let reached = reached_by_dial(link, address);
                let generation = link.connect(reached, peer.clone());
                connection::run(link, generation, (stream, peer)).await;
            }
            Err(error) => link.on_unreachable(&address, &error),
        }
        // The loop's condition is checked before the pause too, so that a link without an address is removed at once.
        if link.next_address().is_none() {
            return;
        }
        backoff.pause().await;
    }
}

/// Returns the address at which a successful dial has reached the peer. `address` is the one that the link has supplied for that dial.
///
/// A dial tries the address book first. If the book has another address for the peer, this function assumes that the book's address
/// has worked. The result is then `Reached::Told`, the variant for an address from outside the link, which the link does not store.
fn reached_by_dial(link: &Link, address: PeerAddress) -> Reached {
    match link.common.admission.address_book.best(link.node) {
        Some(in_book) if in_book != address => Reached::Told(in_book),
        _ => Reached::Dialled(address),
    }
}
