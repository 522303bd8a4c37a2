//! [`TcpTransport`], the crate's entry point. It listens for peers, and dispatches each connection by its kind.
//!
//! A connection begins with a *hello*, which states the sender's node id and the kind of the connection:
//!
//! - A *link* carries the Raft messages of all groups between two nodes.
//! - A snapshot connection carries a snapshot's file.
//! - An *inquiry* is one request and its response. It may instead open a *tunnel*, which is a byte stream for the application.
//! - An *introduction* announces the sender's address.
//!
//! Received messages and connection events go to the *observer*, which is the engine's callback.
//!
//! The life of a transport has three steps:
//!
//! 1. `bind` opens the listeners.
//! 2. `set_observer` starts the background tasks. One of them is `accept_forever`, which passes each connection to `Shared::serve`.
//! 3. `shut_down` ends the tasks.
//!
//! A cluster may keep a replicated registry of its nodes and their addresses, called the *directory*. A node in that registry is
//! *enrolled*, and the *roster* is the list of enrolled nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use multiraft_engine::raft::message::Envelope;
use multiraft_engine::snapshot::{SnapshotStore, Travelling};
use multiraft_engine::traits::{PeerAddress, Transport, TransportObserver, Unsent};
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use tokio::io::DuplexStream;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::handshake::{self, Accepted, Hello, Purpose};
use crate::hosts::PeerCheck;
use crate::inquiry::{self, Inquiries, Inquiry};
use crate::link::{Common, Reached};
use crate::links::Links;
use crate::metrics::Metrics;
use crate::pending::Pending;
use crate::ports::PeerPorts;
use crate::snapshot_net::Snapshots;
use crate::socket::{self, Bound};
use crate::standby;
use crate::stream::Stream;
use crate::throttle::Throttle;
use crate::traffic::Traffic;
use crate::tunnel::{self, Tunnel, Tunnels};
use crate::twin;

/// The TCP implementation of the engine's [`Transport`].
pub struct TcpTransport {
    shared: Arc<Shared>,
    /// The bound listeners with their credentials. They move to the accepting tasks when the observer is set.
    listeners: Mutex<Vec<(Bound, Credentials)>>,
    /// The address of the first listener.
    local_addr: SocketAddr,
}

/// The state that the transport shares with the tasks that serve incoming connections.
struct Shared {
    /// The configuration, credentials, metrics and admission rules, which all kinds of connection use. `common.admission` also holds the
    /// state for reaching peers: the address book and the dialler.
    common: Arc<Common>,
    /// The links to all peers. This field also owns the transport's background tasks, so `links.spawn` starts tasks of all kinds.
    links: Arc<Links>,
    snapshots: Snapshots,
    inquiries: Inquiries,
    tunnels: Tunnels,
    /// Limits the rate of warnings about refused connections.
    warnings: Throttle,
}

impl TcpTransport {
    /// Binds the port in `config`. The transport begins to accept and dial only when [`Transport::set_observer`] is called. It reads
    /// and writes snapshot files in the store `snapshots`.
    pub async fn bind(
        config: Config,
        snapshots: Arc<dyn SnapshotStore>,
        runtime: Handle,
    ) -> Result<Arc<Self>, Error> {
        Self::bind_with(config, PeerCheck::Node, snapshots, runtime).await
    }

    /// Like [`Self::bind`], but `check` selects how the peers' certificates are checked.
    pub async fn bind_with(
        config: Config,
        check: PeerCheck,
        snapshots: Arc<dyn SnapshotStore>,
        runtime: Handle,
    ) -> Result<Arc<Self>, Error> {
        Self::bind_ports(config, check, PeerPorts::default(), snapshots, runtime).await
    }

    /// Like [`Self::bind_with`], but listens on the addresses in `ports`. If there are none, it uses the port in `config`.
    #[doc(hidden)]
    pub async fn bind_ports(
        config: Config,
        check: PeerCheck,
        ports: PeerPorts,
        snapshots: Arc<dyn SnapshotStore>,
        runtime: Handle,
    ) -> Result<Arc<Self>, Error> {
        config.validate()?;
        let credentials = Credentials::open_with(
            &config.authentication,
            check,
            config.cluster_id,
            config.node,
        )?;
        let listeners = bind_listeners(&config, &ports, &credentials).await?;
        let (first_listener, _) = &listeners[0];
        let local_addr = first_listener.local_addr()?;
        let announced_address = config.own_address(local_addr);
        let mut common = Common::new(config, credentials, announced_address);
        common.admission.is_isolated = ports.starts_isolated.into();
        common.admission.dialler.ports = ports;
        let common = Arc::new(common);
        let shared = Arc::new(Shared {
            links: Links::new(Arc::clone(&common), runtime.clone()),
            snapshots: Snapshots::new(Arc::clone(&common), snapshots, runtime),
            inquiries: Inquiries::new(),
            tunnels: Tunnels::new(),
            warnings: Throttle::default(),
            common,
        });
        Ok(Arc::new(Self {
            shared,
            listeners: Mutex::new(listeners),
            local_addr,
        }))
    }

    /// Begins to admit peers. A transport that was bound with [`PeerPorts::starts_isolated`] refuses all peers until this call.
    #[doc(hidden)]
    pub fn end_isolation(&self) {
        self.shared
            .common
            .admission
            .is_isolated
            .store(false, Ordering::Relaxed);
    }

    /// Whether peers have refused this process in the last few seconds. There are two possible reasons:
    /// - Another process, a *twin*, runs under the same node id.
    /// - The peers are enrolled in a directory, and this node is not.
    #[doc(hidden)]
    pub fn is_shut_out(&self) -> bool {
        let common = &self.shared.common;
        // `met_enrolled_peer_at` is the time of the last handshake in which the peer was enrolled and this node was not.
        // `twin::is_recent` is reused for that time, so that both reasons expire after the same period.
        twin::was_detected_recently(common)
            || twin::is_recent(common, *common.admission.met_enrolled_peer_at.lock())
    }

    /// Returns the address that the transport listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the address at which each connected peer serves clients, if the peer has announced one ([`Config::client_address`]).
    pub fn client_addresses(&self) -> BTreeMap<NodeId, PeerAddress> {
        self.shared.links.client_addresses()
    }

    /// Returns the certificate that this node presents to its peers, as DER.
    pub fn certificate(&self) -> Option<Vec<u8>> {
        match &self.shared.common.credentials {
            Credentials::Certificates(certificates) => Some(certificates.shown()),
            Credentials::None | Credentials::Secret(_) => None,
        }
    }

    /// Returns the names of the certificate files whose current contents are unusable.
    #[doc(hidden)]
    pub fn refused_files(&self) -> Vec<&'static str> {
        match &self.shared.common.credentials {
            Credentials::Certificates(certificates) => certificates.refused_files(),
            Credentials::None | Credentials::Secret(_) => Vec::new(),
        }
    }

    /// Replaces [`Config::refused_nodes`], and ends all connections with these nodes.
    pub fn set_refused_nodes(&self, nodes: impl IntoIterator<Item = NodeId>) {
        let admission = &self.shared.common.admission;
        admission.set_banned(nodes.into_iter().collect());
    }

    /// Sets the roster. This node then exchanges messages and snapshots only with peers that the roster admits.
    pub fn set_roster(&self, roster: multiraft_engine::enrolment::Roster) {
        self.shared.common.admission.set_roster(roster);
    }

    /// Sets the addresses that the directory has for the nodes in the roster. A dial tries them before any address that
    /// comes from a group's membership, or that is passed to a method such as [`Self::inquire`].
    #[doc(hidden)]
    pub fn set_addresses(&self, mut addresses: BTreeMap<NodeId, PeerAddress>) {
        addresses.retain(|_, address| address.is_well_formed());
        self.shared.common.admission.book.record(addresses);
    }

    /// Starts a background search for the nodes in the roster, which also announces this node's address to them. `seeds` are
    /// additional addresses to try.
    #[doc(hidden)]
    pub fn find_peers(&self, seeds: Vec<PeerAddress>) {
        let links = Arc::clone(&self.shared.links);
        self.shared.links.spawn(links.find_peers(seeds));
    }

    /// Returns the transport's configuration.
    pub fn config(&self) -> &Config {
        &self.shared.common.config
    }

    /// Returns the id of the node that listens at an address.
    pub async fn identify(&self, address: &PeerAddress) -> Result<NodeId, Error> {
        let common = &self.shared.common;
        let dialling = handshake::connect_to_any(common, address);
        let dialled = tokio::time::timeout(common.config.handshake_timeout, dialling).await;
        let (_stream, node, _peer) = dialled.unwrap_or(Err(Error::Silent))?;
        Ok(node)
    }

    /// Returns the other members of this node's groups, with their addresses.
    pub fn peers(&self) -> BTreeMap<NodeId, PeerAddress> {
        self.shared.links.named()
    }

    /// Returns the acknowledged bytes and the total bytes of each active outgoing snapshot transfer.
    pub fn transfers(&self) -> BTreeMap<Travelling, (u64, u64)> {
        self.shared.snapshots.transfers()
    }

    /// Sends a request to a node of the cluster, and waits up to `timeout` for its response.
    pub async fn inquire(
        &self,
        peer: NodeId,
        address: &PeerAddress,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, Error> {
        let inquiring = inquiry::inquire(&self.shared.common, peer, address, request);
        tokio::time::timeout(timeout, inquiring)
            .await
            .unwrap_or(Err(Error::Silent))
    }

    /// Measures the time from a request to its response, without the time for connecting.
    pub async fn round_trip(
        &self,
        peer: NodeId,
        address: &PeerAddress,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Duration, Error> {
        let inquiring = inquiry::round_trip(&self.shared.common, peer, address, request);
        let outcome = tokio::time::timeout(timeout, inquiring).await;
        outcome.unwrap_or(Err(Error::Silent))
    }

    /// Returns the traffic counters of individual groups.
    pub fn traffic(&self) -> &Traffic {
        &self.shared.links.traffic
    }

    /// Returns a channel of the requests that other nodes send. Until this is called, their requests are refused.
    pub fn inquiries(&self) -> mpsc::Receiver<Inquiry> {
        self.shared.inquiries.listen()
    }

    /// Opens a byte stream to a node of the cluster, and waits up to `timeout` for the node to accept it.
    pub async fn tunnel(
        &self,
        peer: NodeId,
        address: &PeerAddress,
        timeout: Duration,
    ) -> Result<DuplexStream, Error> {
        let common = Arc::clone(&self.shared.common);
        let dialled = tokio::time::timeout(timeout, tunnel::dial(&common, peer, address)).await;
        let connection = dialled.unwrap_or(Err(Error::Silent))?;
        let (relay_end, stream) = tunnel::stream_pair();
        let relaying = async move { tunnel::relay(&common, peer, connection, relay_end).await };
        self.shared.links.spawn(relaying);
        Ok(stream)
    }

    /// Returns a channel of the tunnels that other nodes open. Until this is called, their tunnels are refused.
    pub fn tunnels(&self) -> mpsc::Receiver<Tunnel> {
        self.shared.tunnels.listen()
    }

    /// Returns a histogram of the number of heartbeats in each sent frame that has any.
    #[doc(hidden)]
    pub fn heartbeats_per_frame(&self) -> Histogram {
        self.shared.links.heartbeats_per_frame.clone()
    }

    /// Returns the transport's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.shared.common.metrics
    }
}

impl Transport for TcpTransport {
    fn send(&self, envelopes: Vec<Envelope>) -> Vec<Unsent> {
        self.shared.links.send(envelopes)
    }

    fn send_deferring(
        &self,
        envelopes: Vec<Envelope>,
        may_defer: &dyn Fn(&Envelope) -> bool,
    ) -> Vec<Unsent> {
        self.shared.links.send_deferring(envelopes, Some(may_defer))
    }

    // A node that has lost its disk is still listed as a member of its groups, at `address`. It may *displace* (replace) that member
    // only if no other process with its node id runs there. `is_join_requested` says that an operator has told the node to join.
    fn may_displace(&self, address: &PeerAddress, is_join_requested: bool) -> bool {
        twin::is_ruled_out(
            &self.shared.common,
            &self.shared.links,
            address,
            is_join_requested,
        )
    }

    // A peer's *pulse* is a counter that changes with every frame from that peer, so that the engine can detect a silent peer.
    fn pulses(&self) -> BTreeMap<NodeId, u64> {
        self.shared.links.liveness_counters()
    }

    fn send_snapshot(&self, envelope: Envelope) {
        let link = self.shared.links.get(envelope.to);
        self.shared.snapshots.send(envelope, link);
    }

    fn set_peer(&self, node: NodeId, addresses: Vec<PeerAddress>) {
        let ports = &self.shared.common.admission.dialler.ports;
        // `with_aliases` adds the configured alternatives of each address. `name` records the list as the peer's addresses.
        let dial_addresses = ports.with_aliases(addresses);
        self.shared.links.name(node, dial_addresses);
    }

    fn forget_peer(&self, node: NodeId) {
        self.shared.links.forget(node);
    }

    fn introduce_peer(&self, node: NodeId, address: PeerAddress) {
        if node == self.shared.common.config.node {
            return;
        }
        if let Err(error) = self.shared.links.introduce(node, address) {
            tracing::warn!(%node, %error, "where a node is reached is not kept");
        }
    }

    fn set_observer(&self, observer: Arc<dyn TransportObserver>) {
        *self.shared.common.observer.lock() = Some(observer);
        self.shared.links.start();
        let listeners = std::mem::take(&mut *self.listeners.lock());
        // Only the first call finds listeners, so the background tasks start once.
        if !listeners.is_empty() {
            for (listener, credentials) in listeners {
                self.shared.links.spawn(accept_forever(
                    Arc::clone(&self.shared),
                    listener,
                    credentials,
                ));
            }
            let offering = offer_standbys(Arc::clone(&self.shared));
            self.shared.links.spawn(offering);
            let shared = Arc::clone(&self.shared);
            let sending_snapshots = async move { shared.snapshots.work().await };
            self.shared.links.spawn(sending_snapshots);
            // One task periodically reloads the main certificate files. Another reloads the separate files for dialling, if any.
            if let Credentials::Certificates(certificates) = &self.shared.common.credentials {
                for files in certificates.current().dialling.iter().chain([certificates]) {
                    self.shared.links.spawn(Arc::clone(files).renew_forever());
                }
            }
        }
    }

    fn shut_down(&self) {
        self.shared.snapshots.shut_down();
        *self.shared.common.observer.lock() = None;
        self.shared.links.shut_down();
    }
}

/// Binds the listeners in `ports`, or else the address in `config`. Returns at least one listener, each with its credentials.
///
/// A listener without TLS must have a loopback address, unless `config.is_exposed` permits others.
async fn bind_listeners(
    config: &Config,
    ports: &PeerPorts,
    credentials: &Credentials,
) -> Result<Vec<(Bound, Credentials)>, Error> {
    let mut listeners = Vec::new();
    for (listen_address, has_tls) in &ports.listeners {
        let address = socket::url(listen_address, *has_tls); // for the error or the warning
        let bound = Bound::open(&listen_address.host, listen_address.port).await;
        let credentials = if *has_tls {
            credentials.clone()
        } else {
            Credentials::None
        };
        match bound {
            Ok(bound) => listeners.push((bound, credentials)),
            // Only a failure of the first listener is fatal.
            Err(source) if listeners.is_empty() => return Err(Error::Bind { address, source }),
            Err(error) => tracing::warn!(address, %error, "a further peer URL is not served"),
        }
    }
    if listeners.is_empty() {
        // `ports` lists no listener.
        let (host, port) = (config.host.clone(), config.port);
        let bound = TcpListener::bind((host.as_str(), port)).await;
        let address = PeerAddress { host, port }.to_string();
        let bound = bound.map_err(|source| Error::Bind { address, source })?;
        listeners.push((bound.into(), credentials.clone()));
    }
    for (listener, credentials) in &listeners {
        let local = listener.local_addr()?;
        let lacks_tls = !matches!(credentials, Credentials::Certificates(_));
        if lacks_tls && !config.is_exposed && !local.ip().to_canonical().is_loopback() {
            return Err(Error::Exposed(local));
        }
    }
    Ok(listeners)
}

impl Shared {
    /// Serves an incoming connection until it ends. `hello` yields the connection together with the dialler's hello.
    ///
    /// The number of concurrent handshakes is limited. `evicted` completes if this handshake must make room for a newer one, and
    /// the handshake then fails with `Error::Displaced`.
    async fn serve(
        &self,
        hello: impl Future<Output = Result<(Stream, Hello), Error>>,
        from: SocketAddr,
        evicted: impl Future<Output = ()>,
    ) {
        // Each process has a random id, which reveals two processes that run under one node id. The handshake refuses the dialler if
        // another process is already connected as that node.
        let connected_process_id = |node| self.links.get(node)?.process();
        let responding = Box::pin(async {
            handshake::respond(hello.await?, &self.common, connected_process_id).await
        });
        let responding = tokio::time::timeout(self.common.config.handshake_timeout, responding);
        let handshake_result = tokio::select! {
            result = responding => result.unwrap_or(Err(Error::Silent)),
            () = evicted => Err(Error::Displaced),
        };
        let served = match handshake_result {
            Ok(accepted) => self.on_accepted(accepted, from).await,
            Err(error) => Err(error),
        };
        let Err(error) = served else {
            return;
        };
        if matches!(error, Error::Io(_) | Error::Closed) {
            // The other end was a port probe, or a peer that was killed during the handshake.
            tracing::debug!(%from, %error, "a connection has ended early");
        } else if let Some(refused) = self.warnings.pass() {
            // Warnings are throttled. `refused` is the number of refusals since the last warning.
            tracing::warn!(%from, %error, refused, "refused a connection");
        }
        self.common.metrics.refused.inc();
    }

    /// Dispatches an authenticated connection by its kind, and serves it until it ends. The handler of that kind may refuse it.
    async fn on_accepted(
        &self,
        (stream, accepted): (Stream, Accepted),
        from: SocketAddr,
    ) -> Result<(), Error> {
        let Accepted {
            node,
            peer,
            purpose,
        } = accepted;
        // The incarnation is the random id of the dialler's data on disk.
        let node_and_incarnation = (node, peer.incarnation);
        match purpose {
            Purpose::Messages(announced) => {
                // The link needs an address for the peer. `Told` holds the one that the peer has announced. A peer of an earlier
                // release announces none, and `Unknown` then holds the connection's source address.
                let (host, port) = (from.ip().to_canonical().to_string(), from.port());
                let source = Reached::Unknown(PeerAddress { host, port });
                let reached = announced.map_or(source, Reached::Told);
                self.links.serve(node, reached, (stream, peer)).await?;
            }
            Purpose::Snapshots => self.snapshots.receive(stream, node_and_incarnation).await,
            Purpose::Inquiry => {
                // `inquiries.serve` returns the stream only if the peer opens a tunnel on it.
                let serving = self
                    .inquiries
                    .serve(&self.common, node_and_incarnation, stream);
                if let Some(stream) = serving.await? {
                    self.tunnels
                        .serve(&self.common, (node, from), stream)
                        .await?;
                }
            }
            Purpose::Introduction(address) => self.links.introduce(node, address)?,
        }
        Ok(())
    }
}

/// Accepts connections on one listener, and serves each one in its own task.
async fn accept_forever(shared: Arc<Shared>, listener: Bound, credentials: Credentials) {
    let config = &shared.common.config;
    let handshake_slots = Pending::new(config.pending_handshakes);
    let mut connections = tokio::task::JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {} // removes the finished tasks
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(config.backoff_min).await;
                continue;
            }
        };
        // Each handshake takes one of a limited number of slots. If none is free, another handshake is evicted, and its `slot.lost()`
        // completes. An IP address is *known* if a peer has authenticated from it before. A few handshakes from each known address
        // are evicted last, so that a flood of connections cannot lock out real peers.
        let mut slot = if shared.common.admission.is_known_peer_ip(from.ip()) {
            handshake_slots.admit_known(from.ip())
        } else {
            handshake_slots.admit(from.ip())
        };
        let shared = Arc::clone(&shared);
        let credentials = credentials.clone();
        connections.spawn(async move {
            let hello = Box::pin(handshake::receive(stream, &credentials));
            shared
                .serve(hello, from, async move { slot.lost().await })
                .await;
        });
    }
}

/// Keeps a standby open to each peer that shares a group with this node, if standbys are enabled.
///
/// A *standby* is an idle connection that this node opens in advance. The peer uses it if it cannot dial this node, and this node
/// then serves it like an incoming connection. One task for each peer opens that peer's standbys. See [`standby`].
async fn offer_standbys(shared: Arc<Shared>) {
    let (mut tasks, mut peers_with_task) = (tokio::task::JoinSet::new(), BTreeSet::new());
    loop {
        while let Some(Ok(peer)) = tasks.try_join_next() {
            peers_with_task.remove(&peer);
        }
        // `named` returns the members of this node's groups. Each pass tests `has_standbys` again, because that can become true when
        // this node is enrolled.
        let member_links = shared
            .links
            .named()
            .into_keys()
            .filter(|_| shared.common.admission.has_standbys())
            .filter_map(|peer| shared.links.get(peer));
        // `insert` returns false for a peer that already has a task.
        for link in member_links.filter(|link| peers_with_task.insert(link.node)) {
            let (shared, peer) = (Arc::clone(&shared), link.node);
            // `accept` runs when the peer sends a hello on the standby. The stream records no remote port, so `from` has port 0.
            let accept = move |stream: Stream, hello| {
                let from = SocketAddr::new(stream.remote, 0);
                let task_shared = Arc::clone(&shared);
                let hello = std::future::ready(Ok((stream, hello)));
                let never_evicted = std::future::pending::<()>();
                shared
                    .links
                    .spawn(async move { task_shared.serve(hello, from, never_evicted).await });
            };
            tasks.spawn(async move {
                standby::offer_forever(link, accept).await;
                peer
            });
        }
        // This loop has no setting for its interval. It reuses `introduce_after`, an unrelated delay that is suitably short.
        tokio::time::sleep(shared.common.config.introduce_after).await;
    }
}
