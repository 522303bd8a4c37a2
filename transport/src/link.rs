//! A link holds the state for one peer under one lock: its addresses, its current connection, and its send queue.
//!
//! The connection carries the Raft messages of all groups, packed into **frames**. A connection's **generation** is its serial number.
//! The **observer** is the engine's callback for received messages and connection events.
//!
//! ```text
//!            connect(address)                          another connect closes the older connection
//!   down ─────────────────────▶ up, generation n ─────────────────────▶ up, generation n + 1
//!    ▲                               │
//!    └──── disconnect(generation n) ─┘     a disconnect of an older generation is ignored
//! ```
//!
//! Each transition happens under the link's lock, and so does the notification of the observer. An ending connection therefore
//! cannot close the queue of its successor, and the observer sees the events of both in order.
//!
//! # Dialling
//!
//! Of two nodes, the one with the lower id dials. The other one can only send an **introduction**, which gives its address and
//! asks to be dialled. A link's **dial task** dials if this node has the lower id, and sends introductions otherwise.
//!
//! A peer's address has one of three sources:
//!
//! | Source | Content | Stored in the link |
//! |---|---|---|
//! | The node's **address book** | The last known address of each node in the cluster's registry. A dial tries it first. | No |
//! | An **introduced** address | The address in the peer's introduction. | Yes |
//! | The **named** addresses | The addresses that the memberships of this node's groups list for the peer. | Yes |
//!
//! A link exists while it stores an address, its dial task runs, or a connection is up. [`crate::links`] creates and removes links.
//!
//! # Sending
//!
//! 1. A **sending thread**, which is any thread with messages for the peer, queues them (`push`).
//! 2. The **connection's task** takes them from the queue (`take_items`), and writes them to the socket as a frame.
//!
//! `push_deferring` adds two optimizations for a light load:
//!
//! - A message that is not urgent may be **deferred** for a few milliseconds, so that it shares a frame with others
//!   ([`crate::deferral`]). A message is **due** if it is urgent, or if its delay has ended.
//! - The sending thread may write a small frame itself, instead of waking the connection's task. This is a **direct write**.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use multiraft_engine::budget::Budget;
use multiraft_engine::prefetch;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::traits::{
    ConnectionKind, ConnectionState, PeerAddress, TransportObserver, Unsent,
};
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard};
use tokio::time::Instant;

use crate::address::Addresses;
use crate::admission::Admission;
use crate::codec::{self, Item, weight};
use crate::config::Config;
use crate::credentials::Credentials;
use crate::deferral::Deferral;
use crate::error::Error;
use crate::frame_writer::FrameWriter;
use crate::handshake::{FREQUENT_PINGS_SINCE_MINOR, Peer};
use crate::metrics::{Metrics, PeerLabel, label};
use crate::queue::Queue;
use crate::traffic::Traffic;

/// A sending thread writes to the socket itself only if the queue holds at most this many bytes.
const MAX_DIRECT_BYTES: usize = 64 << 10;

/// The shared cell that holds the observer.
pub type ObserverSlot = Arc<Mutex<Option<Arc<dyn TransportObserver>>>>;

/// The state that all parts of a transport share.
pub struct Common {
    /// The transport's configuration.
    pub config: Config,
    /// The credentials with which this node and its peers authenticate.
    pub credentials: Credentials,
    /// The address that this node announces to its peers. Its host may be empty; see [`Config::advertise`].
    pub own: PeerAddress,
    /// The transport's metrics.
    pub metrics: Metrics,
    /// The observer. It is `None` before the start and after the shutdown, when nothing is delivered.
    pub observer: ObserverSlot,
    /// Decides which nodes may connect. It also holds the address book (`book`).
    pub admission: Admission,
    /// A random id of this process. It distinguishes two processes that run on copies of one data directory.
    pub process: NonZeroU64,
    /// The memory budget for partly received frames; see [`Config::receive_bytes`].
    pub receiving: Arc<Budget>,
}

impl Common {
    /// Creates the shared state of a node with the address `own`. The observer is set later.
    pub fn new(config: Config, credentials: Credentials, own: PeerAddress) -> Self {
        Self {
            admission: Admission::new(&config.refused_nodes),
            process: rand::random(),
            receiving: Budget::new(config.receive_bytes),
            config,
            credentials,
            own,
            metrics: Metrics::default(),
            observer: ObserverSlot::default(),
        }
    }

    /// Returns the observer, if one is set.
    pub fn observer(&self) -> Option<Arc<dyn TransportObserver>> {
        self.observer.lock().clone()
    }
}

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
    /// The number of frames received from the peer.
    pub(crate) received_frames: AtomicU64,
    state: Mutex<State>,
    /// Wakes all tasks that wait for a change of `state`.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The peer's named and introduced addresses.
    addresses: Addresses,
    /// The generation of the newest connection. It rises with each connection, and at shutdown.
    generation: u64,
    /// The current connection, if one is up.
    connection: Option<Connection>,
    /// Whether a task is dialling the peer or sending it introductions.
    has_dial_task: bool,
    /// Whether the observer has been notified that the peer is down, since the last connection came up.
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
    /// Tracks the deferred messages, and decides when the next frame is due.
    deferral: Deferral,
    /// The metric for the size of `queue`.
    queue_gauge: Gauge,
    /// The write half of the socket, for direct writes. The connection's task owns it, and sets this field when it starts.
    frame_writer: Weak<AsyncMutex<FrameWriter>>,
    /// Wakes the connection's task when it has a frame to send, or a timer to set.
    wake_task: Arc<Notify>,
}

impl Connection {
    fn update_queue_gauge(&self) {
        self.queue_gauge
            .set(self.queue.bytes().try_into().unwrap_or(i64::MAX));
    }

    /// Moves about one frame of due messages from the queue to `items`. An `Item` is a queued message with its group.
    fn take_due(&mut self, items: &mut Vec<Item>, config: &Config) {
        self.deferral
            .take(&mut self.queue, items, config.frame_bytes);
    }

    /// Locks the frame writer if the sending thread should write the next frame itself: a small frame is due, no other
    /// thread holds the writer, and all earlier frames are written.
    fn try_lock_writer(&self) -> Option<OwnedMutexGuard<FrameWriter>> {
        if !self.deferral.is_due() || self.queue.bytes() > MAX_DIRECT_BYTES {
            return None;
        }
        let frame_writer = self.frame_writer.upgrade()?.try_lock_owned().ok()?;
        frame_writer.is_flushed().then_some(frame_writer)
    }
}

impl State {
    /// Returns the current connection if it has this generation.
    fn connection_of(&mut self, generation: u64) -> Option<&mut Connection> {
        self.connection
            .as_mut()
            .filter(|_| self.generation == generation)
    }
}

/// Whether the caller must start the link's dial task. The methods that give a link an address return this value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "without the task nobody dials"]
pub enum Seek {
    /// The caller must start the task.
    Begin,
    /// The task is already running, or there is no address to dial.
    Nothing,
}

/// The next step for the connection's task.
pub enum Next {
    /// Send these messages, in this order.
    Items(Vec<Item>),
    /// No message is due: wait for this notification.
    Wait(Arc<Notify>),
}

/// The result of `Link::take_items`. It is like `Next`, except that the messages are in the caller's buffer.
pub(crate) enum TakenItems {
    /// The caller's buffer now holds the messages for one frame.
    Messages,
    /// No message is due. `wake_task` is notified when the connection's task has work again.
    Nothing { wake_task: Arc<Notify> },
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
            received_frames: AtomicU64::new(0),
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Sets the peer's named addresses: those that the memberships of this node's groups list. They replace the earlier named ones.
    pub fn name(&self, addresses: Vec<PeerAddress>) -> Seek {
        self.update_addresses(|state| state.addresses.name(addresses))
    }

    /// Removes the named addresses, because the peer has left all groups of this node.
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

    /// Whether the peer has a named address. An introduced address does not count, because any node can send an introduction.
    pub fn is_named(&self) -> bool {
        self.state.lock().addresses.is_named()
    }

    /// Whether the link has neither a named nor an introduced address. Such a link usually exists because the peer has dialled.
    pub fn lacks_address(&self) -> bool {
        self.state.lock().addresses.next().is_none()
    }

    /// Returns the random id of the peer's process ([`Common::process`]), if the peer is connected and its version sends one.
    pub fn process(&self) -> Option<NonZeroU64> {
        self.state.lock().connection.as_ref()?.peer.process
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
        let from_address_book = self.common.admission.book.best(self.node);
        for address in from_address_book.iter().chain(state.addresses.all()) {
            if !all.contains(address) {
                all.push(address.clone());
            }
        }
        all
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

    /// Returns the number of received frames, by which the engine detects a silent peer. A peer normally sends a frame at least every
    /// 200 ms. Returns `None` if the peer's protocol version (`minor`) is too old for that, or if the peer is not connected.
    pub(crate) fn liveness_counter(&self) -> Option<u64> {
        let pings_frequently =
            self.state.lock().connection.as_ref()?.peer.minor >= FREQUENT_PINGS_SINCE_MINOR;
        pings_frequently.then(|| self.received_frames.load(Ordering::Relaxed))
    }

    /// Registers a connection whose handshake is complete, closes any older one, and returns the new generation. `reached` holds the
    /// peer's address and how this node learned it. `peer` holds the peer's data from the handshake.
    pub fn connect(&self, reached: Reached, peer: Peer) -> u64 {
        let mut state = self.state.lock();
        let address = match reached {
            Reached::Dialled(address) => {
                state.addresses.on_success(&address);
                address
            }
            Reached::Told(address) => address,
            // The source address has an ephemeral port, so a stored address describes the peer better.
            Reached::Unknown(source) => state.addresses.next().cloned().unwrap_or(source),
        };
        if let Some(older) = state.connection.take() {
            self.notify_connection(&older.address, ConnectionState::Closed);
            // The peer may have restarted and reconnected before the older connection timed out, so an outage is reported.
            self.notify_down(&mut state);
        }
        state.generation += 1;
        state.has_reported_down = false;
        state.has_warned = false;
        self.notify_connection(&address, ConnectionState::Established);
        tracing::debug!(node = %self.node, %address, "connected");
        state.connection = Some(Connection {
            address,
            peer,
            queue: Queue::default(),
            deferral: Deferral::default(),
            queue_gauge: self
                .common
                .metrics
                .queue_bytes
                .get_or_create(&self.label)
                .clone(),
            frame_writer: Weak::new(),
            wake_task: Arc::default(),
        });
        self.update_gauges(&state);
        let generation = state.generation;
        drop(state);
        self.changed.notify_waiters();
        generation
    }

    /// Records that the connection of this generation has ended. An older generation is ignored.
    pub fn disconnect(&self, generation: u64, error: &Error) {
        let mut state = self.state.lock();
        if state.generation != generation {
            return;
        }
        let Some(ended) = state.connection.take() else {
            return;
        };
        self.update_gauges(&state);
        self.report_failure(&mut state, &ended.address, ConnectionState::Broken, error);
        // `report_failure` calls `notify_down` only for some errors. The end of a connection needs that call after any error, because
        // idle groups have no other way to notice that their leader is gone.
        self.notify_down(&mut state);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Records that this node could not send its introduction to `address`, so that the next attempt uses the next stored address.
    /// No failure is counted or reported.
    pub fn on_not_introduced(&self, address: &PeerAddress) {
        self.state.lock().addresses.on_failure(address);
    }

    /// Records and reports that a dial of `address` has failed.
    pub fn on_unreachable(&self, address: &PeerAddress, error: &Error) {
        let mut state = self.state.lock();
        state.addresses.on_failure(address);
        self.report_failure(&mut state, address, ConnectionState::Failed, error);
    }

    /// Counts and logs a failed dial or a broken connection, and reports it to the observer as `change`. Also reports the peer as down
    /// if no connection is up and the error shows that the peer is unreachable.
    fn report_failure(
        &self,
        state: &mut State,
        address: &PeerAddress,
        change: ConnectionState,
        error: &Error,
    ) {
        let failures = &self.common.metrics.failures;
        failures.get_or_create(&self.label).inc();
        if error.needs_operator() && !state.has_warned {
            state.has_warned = true;
            tracing::warn!(node = %self.node, %address, %error, "no connection");
        } else {
            tracing::debug!(node = %self.node, %address, %error, "no connection");
        }
        self.notify_connection(address, change);
        if state.connection.is_none() && error.means_down() {
            self.notify_down(state);
        }
    }

    /// Notifies the observer that the peer is down. It does so once per outage, not for each failed dial.
    fn notify_down(&self, state: &mut State) {
        if !std::mem::replace(&mut state.has_reported_down, true)
            && let Some(observer) = self.common.observer()
        {
            observer.on_peer_down(self.node);
        }
    }

    /// Notifies the observer of a connection event. The caller holds the state's lock, so that events stay in order.
    fn notify_connection(&self, address: &PeerAddress, change: ConnectionState) {
        if let Some(observer) = self.common.observer() {
            observer.on_connection(self.node, address, ConnectionKind::Messages, change);
        }
    }

    fn update_gauges(&self, state: &State) {
        let Metrics {
            connected,
            queue_bytes,
            ..
        } = &self.common.metrics;
        let connection = state.connection.as_ref();
        let bytes = connection.map_or(0, |connection| connection.queue.bytes());
        connected
            .get_or_create(&self.label)
            .set(i64::from(connection.is_some()));
        queue_bytes
            .get_or_create(&self.label)
            .set(bytes.try_into().unwrap_or(i64::MAX));
    }

    /// Queues messages for the peer. Returns the dropped messages that a leader must send again: appends, and requests to quiesce
    /// (to pause the timers of an idle group).
    ///
    /// A message is dropped in three cases:
    ///
    /// - The queue is full for messages of its priority.
    /// - The peer's protocol version cannot decode it.
    /// - No connection is up. Raft resends lost messages, and a message that waited through a long outage would be stale.
    pub fn push(&self, mut envelopes: Vec<Envelope>) -> Vec<Unsent> {
        self.push_deferring(envelopes.drain(..), None)
    }

    /// Like [`Self::push`], but defers the messages for which `may_defer` returns true, and makes a direct write if possible.
    /// If `may_defer` is `None`, it does neither.
    pub(crate) fn push_deferring(
        &self,
        mut envelopes: std::vec::Drain<'_, Envelope>,
        may_defer: Option<&dyn Fn(&Envelope) -> bool>,
    ) -> Vec<Unsent> {
        let config = &self.common.config;
        let allows_direct_write = may_defer.is_some();
        let mut direct_write = None;
        let mut dropped = envelopes.len() as u64; // decremented for each message that is queued
        let mut to_resend = Vec::new();
        let mut state = self.state.lock();
        let is_up = state.connection.is_some();
        // The traffic counters of each message's group record it as sent if a connection is up, and else as unsent.
        self.traffic
            .count(self.node, envelopes.as_slice(), |counters, bytes| {
                counters.sent_bytes += if is_up { bytes } else { 0 };
                counters.unsent += u64::from(!is_up);
            });
        if let Some(connection) = &mut state.connection {
            let had_deadline = connection.deferral.deadline().is_some();
            while let Some(envelope) = envelopes.next() {
                // Load the following messages into the CPU cache.
                prefetch::messages(|distance| Some(&envelopes.as_slice().get(distance)?.message));
                let peer_can_decode = codec::is_known(&envelope.message, connection.peer.minor);
                let resend_if_dropped = Unsent::of(&envelope); // `None` if no resend is needed
                let enqueue = || {
                    if may_defer.is_some_and(|may_defer| may_defer(&envelope)) {
                        connection.deferral.push_deferred(
                            envelope.into(),
                            &mut connection.queue,
                            config,
                            Instant::now(),
                        )
                    } else {
                        connection.deferral.push_urgent(
                            envelope.into(),
                            &mut connection.queue,
                            config,
                        )
                    }
                };
                if peer_can_decode && enqueue().is_ok() {
                    dropped -= 1;
                } else {
                    to_resend.extend(resend_if_dropped);
                }
            }
            // For a direct write, the messages are taken under the link's lock. They are written below, after its release.
            if allows_direct_write && let Some(mut frame_writer) = connection.try_lock_writer() {
                connection.take_due(&mut frame_writer.items, config);
                direct_write = Some((frame_writer, Arc::clone(&connection.wake_task)));
            }
            // The connection's task must send the messages that are still due, or set a timer for newly deferred ones.
            let needs_timer = !had_deadline && connection.deferral.deadline().is_some();
            if connection.deferral.is_due() || needs_timer {
                connection.wake_task.notify_one();
            }
            connection.update_queue_gauge();
        } else {
            // All messages are dropped, and were counted as `unsent` above. `on_unsent` keeps a separate count of the heartbeats.
            self.traffic.on_unsent(envelopes.as_slice());
            to_resend.extend(envelopes.as_slice().iter().filter_map(Unsent::of));
        }
        drop(state);
        if let Some((mut frame_writer, wake_task)) = direct_write {
            frame_writer.encode_items(|item| self.on_oversized(item));
            // The connection's task writes whatever the socket does not accept at once.
            if !frame_writer.flush_now() {
                wake_task.notify_one();
            }
        }
        if dropped > 0 {
            let counter = &self.common.metrics.dropped;
            counter.get_or_create(&self.label).inc_by(dropped);
        }
        to_resend
    }

    /// Takes about one frame of queued messages for the connection of this generation.
    ///
    /// # Errors
    /// That connection has been replaced or closed, and the caller must end it.
    pub fn next_items(&self, generation: u64) -> Result<Next, Error> {
        let mut items = Vec::new();
        Ok(match self.take_items(generation, &mut items)? {
            TakenItems::Messages => Next::Items(items),
            TakenItems::Nothing { wake_task } => Next::Wait(wake_task),
        })
    }

    /// Like [`Self::next_items`], but puts the messages into the caller's empty buffer `items`.
    pub(crate) fn take_items(
        &self,
        generation: u64,
        items: &mut Vec<Item>,
    ) -> Result<TakenItems, Error> {
        let mut state = self.state.lock();
        let connection = state.connection_of(generation);
        let connection = connection.ok_or(Error::Replaced(self.node))?;
        connection
            .deferral
            .on_timer(&mut connection.queue, Instant::now());
        connection.take_due(items, &self.common.config);
        if items.is_empty() {
            let wake_task = Arc::clone(&connection.wake_task);
            return Ok(TakenItems::Nothing { wake_task });
        }
        connection.update_queue_gauge();
        Ok(TakenItems::Messages)
    }

    /// Lets sending threads write directly to the connection of this generation.
    pub(crate) fn set_frame_writer(
        &self,
        generation: u64,
        frame_writer: &Arc<AsyncMutex<FrameWriter>>,
    ) {
        if let Some(connection) = self.state.lock().connection_of(generation) {
            connection.frame_writer = Arc::downgrade(frame_writer);
        }
    }

    /// Returns the next time at which deferred messages may be due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.state.lock().connection.as_ref()?.deferral.deadline()
    }

    /// Frees the queue's spare memory. The connection's task calls this when it has sent nothing for a whole ping period.
    pub fn on_idle(&self) {
        if let Some(connection) = &mut self.state.lock().connection {
            connection.queue.shrink_to_fit();
        }
    }

    /// Counts and logs a message that is dropped because it is too large for any frame. Sending it would make the receiver close
    /// the connection, which all groups share. The same message would then be sent again, and close the next connection too.
    pub fn on_oversized(&self, item: &Item) {
        let oversized = &self.common.metrics.oversized;
        oversized.get_or_create(&self.label).inc();
        let (node, group, bytes) = (self.node, item.group, weight(&item.message));
        tracing::error!(%node, %group, bytes, "a message is too large for any frame: dropped");
    }

    /// Waits until the connection of this generation is replaced, or the link is closed.
    pub async fn replaced(&self, generation: u64) {
        self.wait_until(|state| state.generation != generation)
            .await;
    }

    /// Waits until a connection is up.
    pub async fn connected(&self) {
        self.wait_until(|state| state.connection.is_some()).await;
    }

    /// Waits until no connection is up.
    pub async fn disconnected(&self) {
        self.wait_until(|state| state.connection.is_none()).await;
    }

    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable(); // so that a change after the check below is not missed
            if condition(&self.state.lock()) {
                return;
            }
            changed.await;
        }
    }

    /// Closes the connection at shutdown, without notifying the observer.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.generation += 1;
        state.connection = None;
        self.update_gauges(&state);
        drop(state);
        self.changed.notify_waiters();
    }
}

/// The address of a newly connected peer, and how this node learned it.
pub enum Reached {
    /// This node dialled one of the link's stored addresses, and the peer responded. The link tries that address first next time.
    Dialled(PeerAddress),
    /// The address has a source outside the link, so the link's stored addresses do not change. There are two cases:
    ///
    /// - The peer dialled, and announced the address in its handshake.
    /// - This node dialled, and its address book supplied the address.
    Told(PeerAddress),
    /// The peer dialled, and its version does not announce where it listens. The value is the source address of its connection.
    Unknown(PeerAddress),
}

#[cfg(test)]
mod tests {
    use multiraft_engine::raft::message::Message;
    use multiraft_engine::types::{GroupId, Index, Term};

    use super::*;

    fn at(port: u16) -> PeerAddress {
        let host = "peer".to_owned();
        PeerAddress { host, port }
    }

    fn id(node: u32) -> NodeId {
        NodeId::new(node).expect("above zero")
    }

    fn peer(minor: u16) -> Peer {
        Peer {
            incarnation: 0,
            minor,
            client_address: None,
            process: None,
        }
    }

    fn link() -> Link {
        let common = Common::new(Config::new(1, id(1), 1), Credentials::None, at(1));
        Link::new(id(2), Arc::new(common))
    }

    fn send(link: &Link, request: u64) {
        link.push(vec![Envelope {
            group: GroupId(1),
            from: id(1),
            to: id(2),
            term: Term(1),
            incarnation: 0,
            message: Message::ReadIndex { request },
        }]);
    }

    fn append(group: u32) -> Envelope {
        Envelope {
            group: GroupId(group),
            from: id(1),
            to: id(2),
            term: Term(1),
            incarnation: 0,
            message: Message::AppendEntries {
                prev_index: Index(u64::from(group)),
                prev_term: Term(1),
                commit: Index(1),
                blocks: Vec::new(),
            },
        }
    }

    /// Takes the due messages and returns their number, or `None` if the connection of this generation has ended.
    fn take_due_count(link: &Link, generation: u64) -> Option<usize> {
        match link.next_items(generation) {
            Ok(Next::Items(items)) => Some(items.len()),
            Ok(Next::Wait(_)) => Some(0),
            Err(_) => None,
        }
    }

    #[test]
    fn disconnect_of_an_older_connection_does_not_close_the_newer_one() {
        let link = link();
        let older = link.connect(Reached::Told(at(1)), peer(u16::MAX));
        send(&link, 1);
        let newer = link.connect(Reached::Told(at(1)), peer(u16::MAX));
        link.disconnect(older, &Error::Closed);
        send(&link, 2);
        assert_eq!(
            take_due_count(&link, older),
            None,
            "it takes nothing any more"
        );
        assert_eq!(take_due_count(&link, newer), Some(1));
        link.disconnect(newer, &Error::Closed);
        assert_eq!(take_due_count(&link, newer), None);
        assert!(link.is_idle());
    }

    #[test]
    fn dropped_appends_are_returned() {
        let unsent = |group| Unsent {
            group: GroupId(group),
            to: id(2),
            prev: Index(u64::from(group)),
        };
        let mut link = link();
        assert_eq!(link.push(vec![append(1), append(2)]), [1, 2].map(unsent));
        let common = Arc::get_mut(&mut link.common).expect("no other link");
        common.config.queue_bytes = weight(&append(1).message);
        link.connect(Reached::Told(at(1)), peer(u16::MAX));
        assert_eq!(link.push(vec![append(1), append(2)]), [unsent(2)]);
    }

    #[test]
    fn quiesce_request_is_returned_if_the_peer_version_cannot_decode_it() {
        let link = link();
        let rest = || {
            let (commit, ticks) = (Index(1), 1);
            let message = Message::Rest { commit, ticks };
            let envelope = append(1);
            vec![Envelope {
                message,
                ..envelope
            }]
        };
        // `Message::Rest`, the request to quiesce, needs minor version 4.
        link.connect(Reached::Told(at(1)), peer(3));
        assert_eq!(link.push(rest()).len(), 1);
        link.connect(Reached::Told(at(1)), peer(4));
        assert_eq!(link.push(rest()).len(), 0);
    }

    #[test]
    fn one_dial_task_runs_while_an_address_is_known() {
        let link = link();
        assert!(link.is_idle());
        assert_eq!(link.name(vec![at(1)]), Seek::Begin);
        assert_eq!(link.name(vec![at(2)]), Seek::Nothing);
        assert_eq!(link.introduce(at(3)), Seek::Nothing);
        link.forget();
        assert_eq!(link.next_address(), Some(at(3)));
        link.on_unreachable(&at(3), &Error::Closed);
        assert!(!link.is_idle(), "the task has not ended yet");
        assert_eq!(link.next_address(), None);
        assert!(link.is_idle());
        assert_eq!(link.name(vec![at(1)]), Seek::Begin);
    }
}
