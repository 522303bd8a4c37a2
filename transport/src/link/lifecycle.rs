//! The start and the end of a link's connections, and the reports of these events.
//!
//! A **link** is this node's record of one peer. It holds the peer's addresses, and at most one connection with its send queue.
//! A connection's **generation** is its serial number.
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

use std::sync::{Arc, Weak};

use multiraft_engine::traits::{ConnectionKind, ConnectionState, PeerAddress};

use super::{Connection, Link, State};
use crate::deferral::Deferral;
use crate::error::Error;
use crate::handshake::Peer;
use crate::metrics::Metrics;
use crate::queue::Queue;

/// The address of a newly connected peer, and how this node learned it.
pub enum Reached {
    /// This node dialled one of the link's stored addresses, and the peer responded. The link tries that address first next time.
    Dialled(PeerAddress),
    /// The peer or the address book has supplied the address, so the link's stored addresses do not change. There are two cases:
    ///
    /// - The peer dialled, and announced the address in its handshake.
    /// - This node dialled, and the address came from the node-wide address book.
    Told(PeerAddress),
}

impl Link {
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
        // `report_failure` calls `notify_down` only for some errors. The end of a connection needs that call after any error: idle
        // groups pause their heartbeats, and rely on this call to notice that their leader is gone.
        self.notify_down(&mut state);
        drop(state);
        self.changed.notify_waiters();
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
        if state.has_reported_down {
            return;
        }
        state.has_reported_down = true;
        if let Some(observer) = self.common.observer() {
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
