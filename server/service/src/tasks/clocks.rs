//! Polls the clocks of some peers, so that a majority can correct a wrong local clock. The result is the
//! [agreed time](multiraft_kv::clock). The node uses that time to check the expiry of tokens and certificates.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_kv::clock::{self, Reading};
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::peer::peer_request::Subject;
use multiraft_proto::peer::{Clock, PeerRequest};
use multiraft_server_cluster::address;
use prost::Message;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::groups::NodeParts;

/// The number of peers that are asked. With the local clock that makes five, so three correct clocks outvote two wrong ones.
const POLLED_PEERS: usize = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two requests to a peer whose clock differs from the local one, or to a connected peer that has not responded.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// The pause between two requests to any other peer.
const PERIOD: Duration = Duration::from_secs(30);
/// How long the last reading of an unresponsive peer still counts. The drift in this time is far below the tolerated difference.
const MAX_READING_AGE: Duration = Duration::from_secs(600);

/// The polling state of one peer.
#[derive(Default)]
struct Peer {
    requested_at: Option<Instant>,
    has_responded: bool,
    /// The last reading of the peer's clock.
    reading: Option<Reading>,
}

/// Returns the response to a peer's poll, with the time of the local clock.
///
/// The agreed time is not reported, because it may come from another node's clock, which would then get several votes.
pub fn own() -> Clock {
    Clock {
        micros: clock::local().as_micros().try_into().ok(),
    }
}

/// Spawns the task. The returned channel closes after the first round of requests.
pub fn spawn(node: &NodeParts, tasks: &mut JoinSet<()>) -> oneshot::Receiver<()> {
    let (first_round, first_round_done) = oneshot::channel();
    tasks.spawn(poll_forever(node.clone(), first_round));
    first_round_done
}

async fn poll_forever(node: NodeParts, first_round: oneshot::Sender<()>) {
    let mut peers = BTreeMap::new();
    poll_peers(&node, &mut peers).await;
    drop(first_round);
    loop {
        tokio::time::sleep(RETRY_PERIOD).await;
        poll_peers(&node, &mut peers).await;
    }
}

/// Reads the clocks of the chosen peers whose last reading is missing, is old or disagrees with the local clock.
/// Then updates the agreed time.
async fn poll_peers(node: &NodeParts, peers: &mut BTreeMap<NodeId, Peer>) {
    let connected = &node.events.connected();
    let requests = choose_peers(node, connected)
        .into_iter()
        .map(|(id, address)| {
            let mut peer = peers.remove(&id).unwrap_or_default();
            peer.reading
                .take_if(|it| it.requested_at.elapsed() > MAX_READING_AGE);
            let needs_request = peer.requested_at.is_none_or(|at| at.elapsed() > PERIOD)
                || peer.reading.is_some_and(|it| !it.agrees())
                || (!peer.has_responded && connected.contains(&id));
            async move {
                if needs_request {
                    peer.read_clock(node, id, &address).await;
                }
                (id, peer)
            }
        });
    *peers = join_all(requests).await.into_iter().collect();
    clock::set_peers(peers.values().filter_map(|peer| peer.reading).collect());
}

/// Chooses the peers to ask, connected ones first. Each node starts with the ids above its own, which spreads the requests in a
/// large cluster.
fn choose_peers(node: &NodeParts, connected: &[NodeId]) -> Vec<(NodeId, PeerAddress)> {
    let (mut addresses, own_id) = (node.transport.peers(), node.about.node);
    let catalog = node.gate.backend().catalog();
    // The catalog has the records of the cluster's nodes. `Wish::Retired` marks a node that the operator has removed for good.
    let enrolled = catalog.nodes().filter(|it| it.wish() != Wish::Retired);
    addresses
        .extend(enrolled.filter_map(|it| NodeId::new(it.node_id).zip(address(&it.raft_address))));
    addresses.remove(&own_id);
    let mut chosen = Vec::from_iter(addresses);
    chosen.sort_by_key(|(id, _)| (!connected.contains(id), *id < own_id));
    chosen.truncate(POLLED_PEERS);
    chosen
}

impl Peer {
    async fn read_clock(&mut self, node: &NodeParts, id: NodeId, address: &PeerAddress) {
        let request = PeerRequest {
            subject: Some(Subject::Clock(true)),
            ..PeerRequest::default()
        };
        let (request, requested_at) = (request.encode_to_vec(), Instant::now());
        let response = node
            .transport
            .inquire(id, address, &request, REQUEST_TIMEOUT)
            .await;
        (self.requested_at, self.has_responded) = (Some(requested_at), response.is_ok());
        if let Ok(response) = response {
            let micros = Clock::decode(&response[..]).unwrap_or_default().micros;
            self.reading = micros.map(|micros| Reading {
                shown: Duration::from_micros(micros),
                requested_at,
                responded_at: Instant::now(),
            });
        }
    }
}
