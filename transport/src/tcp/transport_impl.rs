//! The implementation of the engine's [`Transport`] trait. Most methods delegate to `links`, which has the connection and the send queue
//! of each peer, or to `snapshots`, which runs the snapshot transfers.
//!
//! `set_observer` registers the engine's callback for messages and connection events, and starts the background tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use multiraft_engine::raft::message::Envelope;
use multiraft_engine::traits::{PeerAddress, Transport, TransportObserver, Unsent};
use multiraft_engine::types::NodeId;

use super::TcpTransport;
use super::incoming::{accept_forever, offer_standbys};
use crate::credentials::Credentials;
use crate::socket::Bound;
use crate::twin;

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

    // A node that has lost its disk is still listed in its groups, as a member at `address`. This method returns whether the node may
    // replace that member. The replacement is safe only if no other process with the same node id (a *twin*) runs there.
    // `is_join_requested` is true if an operator has told the node to join.
    fn may_displace(&self, address: &PeerAddress, is_join_requested: bool) -> bool {
        twin::is_ruled_out(
            &self.shared.common,
            &self.shared.links,
            address,
            is_join_requested,
        )
    }

    // A peer's *pulse* is a counter that changes whenever bytes from that peer arrive, so that the engine can detect a silent peer.
    fn pulses(&self) -> BTreeMap<NodeId, u64> {
        self.shared.links.liveness_counters()
    }

    fn send_snapshot(&self, envelope: Envelope) {
        let link = self.shared.links.get(envelope.to);
        self.shared.snapshots.send(envelope, link);
    }

    fn set_peer(&self, node: NodeId, addresses: Vec<PeerAddress>) {
        let ports = &self.shared.common.admission.scheme_selector.ports;
        // `with_aliases` adds the configured alternatives of each address. `name` stores the list in the peer's link.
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
            self.start_tasks(listeners);
        }
    }

    fn shut_down(&self) {
        self.shared.snapshots.shut_down();
        *self.shared.common.observer.lock() = None;
        self.shared.links.shut_down();
    }
}

impl TcpTransport {
    /// Starts the tasks that accept connections, open standby connections, send snapshots and reload certificates. A standby is an idle
    /// connection that a peer uses if it cannot dial this node.
    fn start_tasks(&self, listeners: Vec<(Bound, Credentials)>) {
        let links = &self.shared.links;
        for (listener, credentials) in listeners {
            links.spawn(accept_forever(
                Arc::clone(&self.shared),
                listener,
                credentials,
            ));
        }
        links.spawn(offer_standbys(Arc::clone(&self.shared)));
        let shared = Arc::clone(&self.shared);
        links.spawn(async move { shared.snapshots.work().await });
        // One task periodically reloads the main certificate files. Another reloads the separate files for dialling, if any.
        if let Credentials::Certificates(certificates) = &self.shared.common.credentials {
            for files in certificates.current().dialling.iter().chain([certificates]) {
                links.spawn(Arc::clone(files).renew_forever());
            }
        }
    }
}
