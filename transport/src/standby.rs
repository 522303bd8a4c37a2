//! Standby connections reach a node that can dial but cannot be dialled, for example behind a host firewall.
//!
//! Such a node opens an idle connection to its peer in advance: it *offers* the connection. If the peer's own dial fails, the peer
//! runs its handshake on that connection instead, in the role of the dialler:
//!
//! ```text
//! node that cannot be dialled                 peer
//!   dials, and sends TAG                ─▶
//!                                       ◀─    responds with TAG, and keeps the connection
//!                                       ◀─    when its own dial has failed: sends its hello, the first message of a handshake
//!   accepts, and offers a new connection
//! ```
//! A node does not know in advance whether it can be dialled. It offers one connection to each peer if it is registered in a cluster
//! ([`multiraft_engine::enrolment`]), or if it listens on etcd peer URLs ([`PeerPorts`](crate::ports::PeerPorts)). A peer with an
//! older version does not respond with `TAG`, and does not keep the connection.
//!
//! [`offer_forever`] is the offering side, and [`Standbys`] is the peer's side.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::address_book::staggered;
use crate::error::Error;
use crate::handshake::{self, Hello};
use crate::inquiry;
use crate::link::{Common, Link};
use crate::stream::Stream;

/// The request that offers a connection, and also the response that accepts it.
pub(crate) const TAG: &[u8] = b"\0standby";
/// An unused connection is replaced after this time, because a firewall may have dropped it silently.
const LIFETIME: Duration = Duration::from_secs(10);
/// How long a direct dial runs before the standby connection is tried too.
const HEAD_START: Duration = Duration::from_secs(1);
/// Replaces [`HEAD_START`] if the last connection to the peer had to use a standby connection.
const SHORT_HEAD_START: Duration = Duration::from_millis(50);
/// The timeout for obtaining a standby connection and completing the handshake on it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time between two warnings about the offers to one peer.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of peers whose standby connections are kept.
const MAX_PEERS: usize = 64;

/// The connections that peers have offered.
#[derive(Default)]
pub(crate) struct Standbys {
    offers: Mutex<BTreeMap<NodeId, Offer>>,
    /// Signalled at each new offer.
    offered: Notify,
}

/// A peer's latest standby connection.
struct Offer {
    /// `None` once a dial has used the connection.
    stream: Option<Stream>,
    /// When the offer arrived.
    at: Instant,
    /// Whether the last connection to the peer used a standby connection.
    is_needed: bool,
}

impl Standbys {
    /// Stores the connection that a peer has offered, and drops the expired ones.
    pub fn keep(&self, peer: NodeId, stream: Stream) {
        let mut offers = self.offers.lock();
        let is_needed = offers.remove(&peer).is_some_and(|old| old.is_needed);
        offers.retain(|_, offer| offer.at.elapsed() < 2 * LIFETIME);
        if offers.len() < MAX_PEERS {
            offers.insert(
                peer,
                Offer {
                    stream: Some(stream),
                    at: Instant::now(),
                    is_needed,
                },
            );
        }
        self.offered.notify_waiters();
    }

    /// Takes the peer's standby connection. If a dial has already taken it, and the peer was last reached that way, waits for the
    /// peer's next offer.
    async fn take(&self, peer: NodeId) -> Option<Stream> {
        loop {
            let offered = self.offered.notified();
            let found = self
                .offers
                .lock()
                .get_mut(&peer)
                .map(|offer| (offer.stream.take(), offer.is_needed));
            match found? {
                (None, true) => offered.await,
                (stream, _) => return stream,
            }
        }
    }

    /// Connects to a peer. Runs the `direct` dial first. If that fails or is slow, also runs `initiate`, the dialler's side of the
    /// handshake, on the peer's standby connection. `address` is used only in the warning.
    pub async fn dial_with_fallback<T, F: Future<Output = Result<T, Error>>>(
        &self,
        (peer, address): (NodeId, &PeerAddress),
        direct: impl Future<Output = Result<T, Error>>,
        initiate: impl FnOnce(Stream) -> F,
    ) -> Result<T, Error> {
        let was_needed = self
            .offers
            .lock()
            .get(&peer)
            .is_some_and(|offer| offer.is_needed);
        // Each attempt returns its connection, and whether that is a standby connection.
        let via_standby = async {
            let initiating = async { initiate(self.take(peer).await.ok_or(Error::Closed)?).await };
            let initiated = timeout(HANDSHAKE_TIMEOUT, initiating)
                .await
                .unwrap_or(Err(Error::Silent));
            initiated.map(|connection| (connection, true))
        };
        let direct = async { direct.await.map(|connection| (connection, false)) };
        let head_start = if was_needed {
            SHORT_HEAD_START
        } else {
            HEAD_START
        };
        // The first success wins. The second attempt starts when the first fails, or after the head start.
        let result = staggered(head_start, direct, via_standby).await;
        let is_needed = matches!(result, Ok((_, true)));
        if let Some(offer) = self.offers.lock().get_mut(&peer) {
            offer.is_needed = is_needed;
        }
        if is_needed && !was_needed {
            tracing::warn!(%peer, %address, "the peer cannot be dialled, so its own connections are used: check its peer address, certificate and firewall");
        }
        result.map(|(connection, _)| connection)
    }
}

/// Keeps a standby connection open to the peer of `link`, for as long as one of this node's groups lists that peer as a member
/// (`is_named`). Each connection that the peer uses is passed to `accept`, with the peer's hello.
pub(crate) async fn offer_forever(link: Arc<Link>, accept: impl Fn(Stream, Hello)) {
    let (common, peer) = (&link.common, link.node);
    let (mut backoff, mut warned) = (common.config.backoff(), None::<Instant>);
    let mut may_warn = || {
        let is_due = warned.is_none_or(|at| at.elapsed() > WARNING_INTERVAL);
        if is_due {
            warned = Some(Instant::now());
        }
        is_due
    };
    while link.is_named() {
        for address in link.addresses() {
            let error = loop {
                match offer(common, peer, &address).await {
                    Ok(Some((stream, hello))) => {
                        if may_warn() {
                            tracing::warn!(%peer, "the peer cannot dial this member: check this member's peer address, certificate and firewall");
                        }
                        accept(stream, hello);
                    }
                    Ok(None) if link.is_named() => {} // the connection has expired unused, and is replaced
                    Ok(None) => return,
                    Err(error) => break error,
                }
                backoff.reset();
            };
            if matches!(error, Error::Cluster { .. }) && may_warn() {
                // Scripts search the log for this error text, which is the same as in etcd.
                tracing::warn!(%peer, %address, error = "cluster ID mismatch", "the peer belongs to another cluster");
            }
            tracing::debug!(%peer, %address, %error, "no standby connection");
        }
        backoff.pause().await;
    }
}

/// Offers one standby connection, and waits for the peer's hello on it. Returns `None` if the peer did not use it in time.
async fn offer(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<Option<(Stream, Hello)>, Error> {
    let offering = async {
        let mut stream = handshake::connect_to_offer(common, peer, address).await?;
        let response = inquiry::exchange(&mut stream, TAG).await?;
        Ok((stream, response))
    };
    let offered = timeout(common.config.handshake_timeout, offering).await;
    let (mut stream, response) = offered.unwrap_or(Err(Error::Silent))?;
    if response != TAG {
        // The peer has an older version. The wait limits the rate of further offers.
        sleep(LIFETIME).await;
        return Ok(None);
    }
    let hello = timeout(LIFETIME, handshake::read(&mut stream))
        .await
        .ok()
        .transpose()?;
    Ok(hello.map(|hello| (stream, hello)))
}
