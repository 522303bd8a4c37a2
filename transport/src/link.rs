//! A link holds the state for one peer under one lock: its addresses, its current connection, and its send queue.
//!
//! The connection carries the Raft messages of all groups, packed into **frames**. A link's connections are numbered, and a connection's
//! number is its **generation**.
//!
//! This file has the state. Three submodules have the stages of a link's life:
//!
//! 1. `addresses`: The link gets an address, and a background task, its **dial task**, tries to reach the peer.
//! 2. `lifecycle`: A connection comes up, and later ends or is replaced.
//! 3. `send`: While the connection is up, any thread may queue messages, and the connection's task takes them from the queue.
//!
//! The submodule `common` has the state that all links share.
//!
//! A link exists while it stores an address, its dial task runs, or a connection is up. [`crate::links`] creates and removes links.

mod addresses;
mod common;
mod lifecycle;
mod send;
#[cfg(test)]
mod tests;

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::{Mutex as AsyncMutex, Notify};

use crate::address::Addresses;
use crate::deferral::Deferral;
use crate::frame_writer::FrameWriter;
use crate::handshake::Peer;
use crate::metrics::{PeerLabel, label};
use crate::queue::Queue;
use crate::traffic::Traffic;

pub use addresses::Seek;
pub use common::{Common, ObserverSlot};
pub use lifecycle::Reached;
pub(crate) use send::TakenItems;

/// The state for one peer node, whether or not it is connected.
pub struct Link {
    /// The peer's node id.
    pub node: NodeId,
    /// The state that all links share.
    pub common: Arc<Common>,
    /// The peer's label in metrics.
    pub label: PeerLabel,
    /// The traffic counters by group, which all links share.
    pub(crate) traffic: Arc<Traffic>,
    /// The metric for the number of heartbeats in each sent frame, which all links share.
    pub(crate) heartbeats_per_frame: Histogram,
    /// The number of reads that have returned bytes from the peer.
    pub(crate) reads: AtomicU64,
    state: Mutex<State>,
    /// Wakes all tasks that wait for a change of `state`.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The peer's addresses: those that the memberships of this node's groups list, and the one that the peer itself has sent.
    addresses: Addresses,
    /// The generation of the newest connection. It rises with each connection, and at shutdown.
    generation: u64,
    /// The current connection, if one is up.
    connection: Option<Connection>,
    /// Whether the dial task runs. The task dials a peer with a higher id, and asks a peer with a lower id to dial this node.
    has_dial_task: bool,
    /// Whether the engine has been notified that the peer is down, since the last connection came up.
    has_reported_down: bool,
    /// Whether an error that needs an operator, such as a wrong certificate, has been logged since the last connection came up.
    has_warned: bool,
}

/// The state of an established connection.
struct Connection {
    address: PeerAddress,
    /// The peer's data from the handshake.
    peer: Peer,
    queue: Queue,
    /// Tracks the messages that may wait briefly in order to share a frame, and decides when the next frame is due.
    deferral: Deferral,
    /// The metric for the size of `queue`.
    queue_gauge: Gauge,
    /// The write half of the socket, through which a sending thread can write a frame itself. The connection's task owns the writer,
    /// and sets this field when it starts.
    frame_writer: Weak<AsyncMutex<FrameWriter>>,
    /// Wakes the connection's task when it has a frame to send, or a timer to set.
    wake_task: Arc<Notify>,
}

impl State {
    /// Returns the current connection if it has this generation.
    fn connection_of(&mut self, generation: u64) -> Option<&mut Connection> {
        self.connection
            .as_mut()
            .filter(|_| self.generation == generation)
    }
}

impl Link {
    /// Creates a link without addresses and without a connection.
    pub fn new(node: NodeId, common: Arc<Common>) -> Self {
        Self {
            node,
            common,
            label: label(node),
            traffic: Arc::default(),
            heartbeats_per_frame: Histogram::new([]),
            reads: AtomicU64::new(0),
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Returns the random id of the peer's process ([`Common::process`]), if the peer is connected.
    pub fn process(&self) -> Option<NonZeroU64> {
        Some(self.state.lock().connection.as_ref()?.peer.process)
    }

    /// Whether the link can be removed: it has no address, no connection and no dial task.
    pub fn is_idle(&self) -> bool {
        let state = self.state.lock();
        !state.has_dial_task && state.connection.is_none() && state.addresses.next().is_none()
    }

    /// Returns the address at which the peer serves clients, if it is connected and has sent one.
    pub fn client_address(&self) -> Option<PeerAddress> {
        let state = self.state.lock();
        state.connection.as_ref()?.peer.client_address.clone()
    }

    /// Returns the number of reads, by which the engine detects a silent peer. A peer normally sends a frame at least every
    /// 200 ms. Returns `None` if the peer is not connected.
    pub(crate) fn liveness_counter(&self) -> Option<u64> {
        let is_connected = self.state.lock().connection.is_some();
        is_connected.then(|| self.reads.load(Ordering::Relaxed))
    }
}
