//! Standby connections reach a node that can dial but cannot be dialled, for example behind a host firewall.
//!
//! Such a node opens an idle connection to its peer in advance: it *offers* the connection. If the peer's own dial fails, the peer
//! runs its handshake on that connection instead, in the role of the dialler:
//!
//! ```text
//! node that cannot be dialled                 peer
//!   dials, and runs the handshake       ─▶
//!                                       ◀─    responds with KEPT, and keeps the connection
//!                                       ◀─    when its own dial has failed: sends its hello, the first message of a handshake
//!   completes the handshake, and offers a new connection
//! ```
//! A node does not know in advance whether it can be dialled. It offers one connection to each peer if it is registered in a cluster
//! ([`multiraft_engine::enrolment`]), or if it listens on etcd peer URLs ([`PeerPorts`](crate::ports::PeerPorts)). A peer keeps
//! the connection under the same conditions. Any other peer responds with `DECLINED`.
//!
//! [`offer_forever`] is the offering side, and [`Standbys`] is the side that keeps and uses the offers. Each side calls the other
//! node `peer`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::address_book::staggered;
use crate::error::Error;
use crate::handshake::{self, Hello, Kind};
use crate::link::{Common, Link};
use crate::stream::Stream;

/// The responses to an offer.
const DECLINED: u8 = 0;
const KEPT: u8 = 1;
/// The offering side replaces an unused connection after this time, because a firewall may have dropped it silently.
const LIFETIME: Duration = Duration::from_secs(10);
/// How long a direct dial runs before the standby connection is tried too.
const HEAD_START: Duration = Duration::from_secs(1);
/// Replaces [`HEAD_START`] if the last dial to the peer had to use a standby connection.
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
    /// `None` once a dial has taken the connection. The rest of the offer stays, so that `last_dial_used_standby` is not lost.
    stream: Option<Stream>,
    /// When the offer arrived.
    arrived_at: Instant,
    /// Whether the last dial to the peer succeeded on a standby connection. The peer's next offer inherits this flag.
    last_dial_used_standby: bool,
}

/// The way in which a dial has reached the peer.
enum Route {
    Direct,
    Standby,
}

impl Standbys {
    /// Stores the connection that a peer has offered, and drops the expired ones.
    fn keep(&self, peer: NodeId, stream: Stream) {
        let mut offers = self.offers.lock();
        let last_dial_used_standby = offers
            .remove(&peer)
            .is_some_and(|old| old.last_dial_used_standby);
        // A peer renews its offer after one `LIFETIME`. An offer of twice that age is from a peer that has stopped offering.
        offers.retain(|_, offer| offer.arrived_at.elapsed() < 2 * LIFETIME);
        if offers.len() < MAX_PEERS {
            offers.insert(
                peer,
                Offer {
                    stream: Some(stream),
                    arrived_at: Instant::now(),
                    last_dial_used_standby,
                },
            );
        }
        self.offered.notify_waiters();
    }

    /// Takes the peer's standby connection, or returns `None` if there is none.
    ///
    /// A peer offers a new connection as soon as a dial has used the previous one. If the last dial succeeded on a standby connection,
    /// this method therefore waits for the next offer instead of returning `None`. The caller must apply a timeout.
    async fn take(&self, peer: NodeId) -> Option<Stream> {
        loop {
            let offered = self.offered.notified();
            let (stream, waits_for_next_offer) = self
                .offers
                .lock()
                .get_mut(&peer)
                .map(|offer| (offer.stream.take(), offer.last_dial_used_standby))?;
            if stream.is_some() || !waits_for_next_offer {
                return stream;
            }
            offered.await;
        }
    }

    /// Connects to a peer. Runs the `direct` dial first. If that fails or is slow, also runs `run_handshake`, the dialler's side of the
    /// handshake, on the peer's standby connection. `address` is used only in the warning.
    pub async fn dial_with_fallback<T, F: Future<Output = Result<T, Error>>>(
        &self,
        (peer, address): (NodeId, &PeerAddress),
        direct: impl Future<Output = Result<T, Error>>,
        run_handshake: impl FnOnce(Stream) -> F,
    ) -> Result<T, Error> {
        let last_dial_used_standby = self
            .offers
            .lock()
            .get(&peer)
            .is_some_and(|offer| offer.last_dial_used_standby);
        let via_standby = async {
            // The errors of this attempt are never reported: if both attempts fail, `staggered` returns the error of `direct`.
            let handshaking = async {
                let standby = self.take(peer).await.ok_or(Error::Closed)?;
                run_handshake(standby).await
            };
            let result = timeout(HANDSHAKE_TIMEOUT, handshaking)
                .await
                .unwrap_or(Err(Error::Silent));
            result.map(|connection| (connection, Route::Standby))
        };
        let direct = async { direct.await.map(|connection| (connection, Route::Direct)) };
        let head_start = if last_dial_used_standby {
            SHORT_HEAD_START
        } else {
            HEAD_START
        };
        // The first success wins. The second attempt starts when the first fails, or after the head start.
        let result = staggered(head_start, direct, via_standby).await;
        let uses_standby = matches!(result, Ok((_, Route::Standby)));
        if let Some(offer) = self.offers.lock().get_mut(&peer) {
            offer.last_dial_used_standby = uses_standby;
        }
        if uses_standby && !last_dial_used_standby {
            tracing::warn!(%peer, %address, "the peer cannot be dialled, so its own connections are used: check its peer address, certificate and firewall");
        }
        result.map(|(connection, _)| connection)
    }
}

/// Responds to a peer's offer, and keeps the connection if this node uses standbys.
pub(crate) async fn on_offer(
    common: &Common,
    peer: NodeId,
    mut stream: Stream,
) -> Result<(), Error> {
    if !common.admission.are_standbys_enabled() {
        return Ok(stream.writer.send(&[DECLINED]).await?);
    }
    stream.writer.send(&[KEPT]).await?;
    common.admission.standbys.keep(peer, stream);
    Ok(())
}

/// Keeps a standby connection open to the peer of `link`, for as long as one of this node's groups lists that peer as a member
/// (`is_named`). Each connection that the peer uses is passed to `accept`, with the peer's hello.
pub(crate) async fn offer_forever(link: Arc<Link>, accept: impl Fn(Stream, Hello)) {
    let (common, peer) = (&link.common, link.node);
    let (mut backoff, mut warned_at) = (common.config.backoff(), None::<Instant>);
    // A result of true starts the next `WARNING_INTERVAL`, so the caller must then log its warning.
    let mut claim_warning = || {
        let is_due = warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL);
        if is_due {
            warned_at = Some(Instant::now());
        }
        is_due
    };
    while link.is_named() {
        for address in link.addresses() {
            // The offers go to one address until it fails. The next address is tried then.
            let error = loop {
                match offer_once(common, peer, &address).await {
                    Ok(Some((stream, hello))) => {
                        if claim_warning() {
                            tracing::warn!(%peer, "the peer cannot dial this member: check this member's peer address, certificate and firewall");
                        }
                        accept(stream, hello);
                    }
                    Ok(None) if link.is_named() => {} // the peer has not used the connection, which is replaced
                    Ok(None) => return,               // the peer has left this node's groups
                    Err(error) => break error,
                }
                backoff.reset();
            };
            if matches!(error, Error::Cluster { .. }) && claim_warning() {
                // Scripts search the log for this error text, which is the same as in etcd.
                tracing::warn!(%peer, %address, error = "cluster ID mismatch", "the peer belongs to another cluster");
            }
            tracing::debug!(%peer, %address, %error, "no standby connection");
        }
        backoff.pause().await;
    }
}

/// Offers one standby connection, and waits for the peer's hello on it. Returns `None` if the peer did not use it in time.
async fn offer_once(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<Option<(Stream, Hello)>, Error> {
    let offering = async {
        let mut stream = handshake::connect_directly(common, peer, address, Kind::Standby).await?;
        let response = stream.reader.read_u8().await?;
        Ok((stream, response))
    };
    let offered = timeout(common.config.handshake_timeout, offering).await;
    let (mut stream, response) = offered.unwrap_or(Err(Error::Silent))?;
    if response != KEPT {
        // The wait limits the rate of further offers.
        sleep(LIFETIME).await;
        return Ok(None);
    }
    let Ok(hello) = timeout(LIFETIME, handshake::read(&mut stream)).await else {
        return Ok(None); // the connection has expired unused
    };
    Ok(Some((stream, hello?)))
}
