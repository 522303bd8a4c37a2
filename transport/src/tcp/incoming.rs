//! Serves incoming connections: runs the handshake, and passes each connection to the handler of its kind.
//!
//! `Shared::serve` handles each connection. The first message is the peer's *hello*, which states its node id and the kind of the
//! connection. A connection has one of two origins:
//!
//! - A listener has accepted it (`accept_forever`).
//! - It is a *standby*: an idle connection that this node has opened in advance, for a peer that may be unable to dial it
//!   (`offer_standbys`). The peer starts to use it by sending a hello, and then counts as the dialler.
//!
//! A *link* manages the connection on which Raft messages are exchanged with one peer.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use super::Shared;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::handshake::{self, Accepted, Hello, Purpose};
use crate::link::Reached;
use crate::pending::Pending;
use crate::socket::Bound;
use crate::standby;
use crate::stream::Stream;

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
        } else if matches!(error, Error::Version { .. }) {
            // The handshake has logged the warning, once for each peer.
        } else if let Some(refused) = self.warning_throttle.pass() {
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
        let common = &self.common;
        match purpose {
            Purpose::Messages(address) => {
                self.links
                    .serve(node, Reached::Told(address), (stream, peer))
                    .await?;
            }
            Purpose::Snapshots => self.snapshots.receive(stream, node_and_incarnation).await,
            Purpose::Inquiry => self.inquiries.serve(common, node, stream).await?,
            Purpose::Tunnel => self.tunnels.serve(common, (node, from), stream).await?,
            Purpose::Discovery(address) => {
                self.visits
                    .serve(common, node_and_incarnation, &address, stream)
                    .await?;
            }
            Purpose::Standby => standby::on_offer(common, node, stream).await?,
            // The peer only tells this node the address at which it can be dialled.
            Purpose::Introduction(address) => self.links.introduce(node, address)?,
        }
        Ok(())
    }
}

/// Accepts connections on one listener, and serves each one in its own task.
pub(super) async fn accept_forever(shared: Arc<Shared>, listener: Bound, credentials: Credentials) {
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
/// One task for each peer opens that peer's standbys. See [`standby`].
pub(super) async fn offer_standbys(shared: Arc<Shared>) {
    let (mut tasks, mut peers_with_task) = (tokio::task::JoinSet::new(), BTreeSet::new());
    loop {
        while let Some(Ok(peer)) = tasks.try_join_next() {
            peers_with_task.remove(&peer);
        }
        // `named` returns the members of this node's groups. Standbys can become enabled while the node runs, so each pass checks that.
        let member_links = shared
            .links
            .named()
            .into_keys()
            .filter(|_| shared.common.admission.are_standbys_enabled())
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
