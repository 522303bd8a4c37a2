//! Finds a node's peers after a start, when any of them may have a new address.
//!
//! This applies to a node that is registered in a cluster. Such a node has a *roster*, which lists each node id of the cluster with
//! its incarnation (the id of its data directory). It also has an [address book](crate::address_book), with the last known address of
//! each node.
//!
//! The node *visits* each address at which a peer might listen: it opens a connection of the kind `Discovery` to whichever node is
//! there. The handshake ends with the visitor's address, and the transport of that node sends one response:
//!
//! ```text
//! response  u32 length | u32 crc32 | the responder's address | for each node in its address book: u32 id | address
//! ```
//! [`crate::introduce`] defines the encoding of an address. Each end adds only the other end's own address to its address book, and
//! only if the roster lists that node with its incarnation. The address of a third node may be outdated, so it is only used for
//! another visit.
//!
//! Discovery needs no quorum. Otherwise a cluster whose nodes have all moved would deadlock: committing the new addresses to a Raft
//! log needs connections to those addresses.
//!
//! The visits repeat in rounds, at intervals that grow to 8 s, until the node has reached each peer in its address book. The first
//! round tries the addresses in that book. Later rounds also try the *seeds*: further addresses that the application supplies, and
//! this node's own former address.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use rand::seq::IteratorRandom;
use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::error::Error;
use crate::handshake::{self, Kind, to_dialable};
use crate::link::Common;
use crate::slots::Slots;
use crate::stream::Stream;
use crate::{inquiry, introduce};

/// The interval after the first round of visits. It doubles with each round.
const FIRST_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum interval between two rounds of visits.
const MAX_INTERVAL: Duration = Duration::from_secs(8);
/// The maximum number of visits in one round. A round needs a limit because each response can name further addresses.
const MAX_VISITS: usize = 1024;
/// The maximum number of visits that are served concurrently, in total and for one peer.
const MAX_OPEN: usize = 64;
const MAX_OPEN_PER_PEER: usize = 8;

/// The result of a visit.
struct Visit {
    /// The responding node, or `None` if the roster does not list it with its incarnation.
    responder: Option<NodeId>,
    /// The addresses in the responder's address book.
    others: BTreeMap<NodeId, PeerAddress>,
}

/// Visits addresses until each node in the address book has been reached. `seeds` are further addresses to try.
pub(crate) async fn find_peers(common: Arc<Common>, mut seeds: Vec<PeerAddress>) {
    let (book, own_id) = (&common.admission.address_book, common.config.node);
    let mut unreached: BTreeSet<NodeId> = book
        .all()
        .into_keys()
        .filter(|node| *node != own_id)
        .collect();
    seeds.extend(book.best(own_id)); // a peer may now listen at this node's former address
    let (mut visits, mut tried_in_round) = (JoinSet::new(), Vec::new());
    let (mut next_round_at, mut interval) = (Instant::now(), FIRST_INTERVAL);
    while !unreached.is_empty() {
        let mut addresses = Vec::new();
        tokio::select! {
            () = sleep_until(next_round_at) => {
                // A new round visits each unreached peer, and one random reached peer, which may know newer addresses.
                let mut peers = book.all();
                peers.remove(&own_id);
                unreached.retain(|node| peers.contains_key(node)); // a peer may have left the book
                addresses.extend(unreached.iter().filter_map(|node| peers.remove(node)));
                let reached_peers = peers; // the unreached ones were just removed
                addresses.extend(reached_peers.into_values().choose(&mut rand::rng()));
                // The first round skips the seeds, because they are needed only if a node has moved or is down.
                let is_first_round = interval == FIRST_INTERVAL;
                if !is_first_round {
                    addresses.extend(seeds.iter().cloned());
                }
                tried_in_round = vec![common.own.clone()]; // this node's own address counts as tried, so that it is never visited
                next_round_at = Instant::now() + interval;
                interval = (2 * interval).min(MAX_INTERVAL);
            }
            Some(finished_visit) = visits.join_next() => {
                // The responder counts as reached. Its addresses of unreached peers are visited in the same round.
                if let Ok(Some(Visit { responder, others })) = finished_visit {
                    unreached.retain(|node| Some(*node) != responder);
                    addresses.extend(unreached.iter().filter_map(|node| others.get(node).cloned()));
                }
            }
        }
        for address in addresses {
            if !tried_in_round.contains(&address) && tried_in_round.len() < MAX_VISITS {
                tried_in_round.push(address.clone());
                visits.spawn(try_visit(Arc::clone(&common), address));
            }
        }
    }
}

/// Visits `address` with a timeout. Logs a failure, and returns `None` for it.
async fn try_visit(common: Arc<Common>, address: PeerAddress) -> Option<Visit> {
    let result = timeout(common.config.handshake_timeout, visit(&common, &address)).await;
    let result = result.unwrap_or(Err(Error::Silent));
    result
        .inspect_err(|error| tracing::debug!(%address, %error, "no peer is found"))
        .ok()
}

/// Exchanges addresses with the node at `address`. Stores that node's own address in the book, if the roster lists the node.
async fn visit(common: &Common, address: &PeerAddress) -> Result<Visit, Error> {
    let (mut stream, node, peer) =
        handshake::connect_to_any(common, address, Kind::Discovery).await?;
    stream.writer.send(&introduce::encode(&common.own)).await?;
    let response = inquiry::read_message(&mut stream, inquiry::MAX_RESPONSE_BYTES).await?;
    let mut rest = response.as_slice();
    // `to_dialable` fills in an empty host with the connection's remote IP address, and returns `None` for port 0.
    let announced = to_dialable(introduce::read(&mut rest).await?, stream.remote);
    let responder_address = announced.unwrap_or_else(|| address.clone());
    let mut others = BTreeMap::new();
    while !rest.is_empty() {
        let other = NodeId::new(rest.read_u32_le().await?);
        others.insert(
            other.ok_or(Error::Malformed("an address of node 0"))?,
            introduce::read(&mut rest).await?,
        );
    }
    let is_listed = common.admission.is_in_roster(node, peer.incarnation);
    if is_listed {
        common
            .admission
            .address_book
            .on_announced(node, &responder_address);
    }
    Ok(Visit {
        responder: is_listed.then_some(node),
        others,
    })
}

/// The serving side of visits.
pub(crate) struct Visits {
    slots: Slots,
}

impl Visits {
    pub fn new() -> Self {
        Self {
            slots: Slots::new(MAX_OPEN, MAX_OPEN_PER_PEER),
        }
    }

    /// Responds to a visit from `node`, which has announced `address`.
    pub async fn serve(
        &self,
        common: &Common,
        (node, incarnation): (NodeId, u64),
        address: &PeerAddress,
        mut stream: Stream,
    ) -> Result<(), Error> {
        let _slot = self
            .slots
            .take(node)
            .ok_or(Error::Refused("too many visits"))?;
        let book = &common.admission.address_book;
        if common.admission.is_in_roster(node, incarnation) {
            book.on_announced(node, address);
        }
        let mut response = introduce::encode(&common.own).to_vec();
        for (node, address) in book.all() {
            response.extend(node.get().to_le_bytes());
            response.extend(introduce::encode(&address));
        }
        let writing = inquiry::write_message(&mut stream, &response);
        let written = timeout(common.config.handshake_timeout, writing).await;
        written.unwrap_or(Err(Error::Silent))
    }
}
