//! [`TcpTransport`], the crate's entry point. It listens for peers, and dispatches each connection by its kind.
//!
//! A connection begins with a *hello*, which states the sender's node id and the kind of the connection:
//!
//! - A *link* carries the Raft messages of all groups between two nodes.
//! - A snapshot connection carries a snapshot's file.
//! - An *inquiry* is one request and its response.
//! - A *tunnel* is a byte stream for the application.
//! - An *introduction* announces the sender's address.
//! - A *visit* exchanges the addresses of the cluster's nodes.
//! - A *standby* is an idle connection, which its receiver uses if it cannot dial the sender.
//!
//! Received messages and connection events go to the *observer*, which is the engine's callback.
//!
//! The life of a transport has three steps:
//!
//! 1. `bind` opens the listeners (`listeners`).
//! 2. `set_observer` starts the background tasks, which include those that accept and serve connections (`incoming`).
//! 3. `shut_down` ends the tasks.
//!
//! This file has the methods for the application. `transport_impl` has those for the engine, including steps 2 and 3.
//!
//! A cluster may keep a replicated registry of its nodes and their addresses, called the *directory*. A node in that registry is
//! *enrolled*, and the *roster* is the list of enrolled nodes.

mod incoming;
mod listeners;
mod transport_impl;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use multiraft_engine::snapshot::{SnapshotStore, Travelling};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use self::listeners::bind_listeners;
use crate::config::Config;
use crate::credentials::Credentials;
use crate::discovery::Visits;
use crate::error::Error;
use crate::handshake::{self, Kind};
use crate::hosts::PeerCheck;
use crate::inquiry::{self, Inquiries, Inquiry};
use crate::link::Common;
use crate::links::Links;
use crate::metrics::Metrics;
use crate::ports::PeerPorts;
use crate::snapshot_net::Snapshots;
use crate::socket::Bound;
use crate::throttle::Throttle;
use crate::traffic::Traffic;
use crate::tunnel::{self, Tunnel, Tunnels};
use crate::twin;

/// The TCP implementation of the engine's [`Transport`](multiraft_engine::traits::Transport).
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
    /// state for reaching peers, such as the address book.
    common: Arc<Common>,
    /// The links to all peers. This field also owns the transport's background tasks, so `links.spawn` starts tasks of all kinds.
    links: Arc<Links>,
    snapshots: Snapshots,
    inquiries: Inquiries,
    tunnels: Tunnels,
    visits: Visits,
    /// Limits the rate of warnings about refused connections.
    warning_throttle: Throttle,
}

impl TcpTransport {
    /// Binds the port in `config`. The transport begins to accept and dial only when
    /// [`Transport::set_observer`](multiraft_engine::traits::Transport::set_observer) is called. It reads and writes
    /// snapshot files in the store `snapshots`.
    pub async fn bind(
        config: Config,
        snapshots: Arc<dyn SnapshotStore>,
        runtime: Handle,
    ) -> Result<Arc<Self>, Error> {
        Self::bind_ports(
            config,
            PeerCheck::Node,
            PeerPorts::default(),
            snapshots,
            runtime,
        )
        .await
    }

    /// Like [`Self::bind`], but listens on the addresses in `ports`, if there are any. `check` selects how the peers' certificates are
    /// checked.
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
        common.admission.scheme_selector.ports = ports;
        let common = Arc::new(common);
        let shared = Arc::new(Shared {
            links: Links::new(Arc::clone(&common), runtime.clone()),
            snapshots: Snapshots::new(Arc::clone(&common), snapshots, runtime),
            inquiries: Inquiries::new(),
            tunnels: Tunnels::new(),
            visits: Visits::new(),
            warning_throttle: Throttle::default(),
            common,
        });
        Ok(Arc::new(Self {
            shared,
            listeners: Mutex::new(listeners),
            local_addr,
        }))
    }

    /// Begins to admit peers. A transport that was bound with [`PeerPorts::starts_isolated`] refuses all peers until this call.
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
    pub fn is_shut_out(&self) -> bool {
        let common = &self.shared.common;
        // `met_enrolled_peer_at` is the time of the last handshake in which the peer was enrolled and this node was not.
        // `twin::is_recent` is reused for that time, so that both reasons expire after the same period.
        twin::was_detected_recently(common)
            || twin::is_recent(common, *common.admission.met_enrolled_peer_at.lock())
    }

    /// Returns the protocol version of a peer that was refused because of it. The record ends when that peer connects with this node's
    /// version.
    pub fn other_version_of(&self, peer: NodeId) -> Option<u16> {
        let common = &self.shared.common;
        common
            .admission
            .other_versions
            .get(common.config.cluster_id, peer)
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
    pub fn set_addresses(&self, mut addresses: BTreeMap<NodeId, PeerAddress>) {
        addresses.retain(|_, address| address.is_well_formed());
        self.shared
            .common
            .admission
            .address_book
            .set_recorded(addresses);
    }

    /// Starts a background search for the nodes in the roster, which also announces this node's address to them. `seeds` are
    /// additional addresses to try.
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
        let dialling = handshake::connect_to_any(common, address, Kind::Inquiry);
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
    pub fn heartbeats_per_frame(&self) -> Histogram {
        self.shared.links.heartbeats_per_frame.clone()
    }

    /// Returns the transport's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.shared.common.metrics
    }
}
