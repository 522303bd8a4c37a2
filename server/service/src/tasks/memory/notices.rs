//! Notifies peers of the groups that must stop growing because this node is short of memory.
//!
//! The restriction of one group is called a *stop*. `Stop::Large` refuses only large requests that add data, and `Stop::All` refuses
//! all of them. A *notice* is a message that lists these two kinds as `limited_groups` and `stopped_groups`.
//!
//! A node with enough memory sends no notices, except empty ones that end its earlier stops. The task in `memory.rs` sends the
//! notices, and `peers.rs` passes received ones to `on_notice`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::peer_request::Subject;
use multiraft_proto::peer::{MemoryNotice, PeerRequest};
use multiraft_transport::{Error, TcpTransport};
use prost::Message;
use tokio::task::JoinSet;

use super::log_stops;
use crate::admission::growth::policy::{Stop, Stops};
use crate::groups::{Backend, NodeParts};

/// The time after which a notice is repeated, because its receiver may have restarted.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of groups in a notice. A request on the Raft port has at most 4 KiB, and an id takes up to five bytes.
const GROUPS_PER_NOTICE: usize = 800;

/// Keeps at most one notice in flight to each peer, so a slow peer delays no other.
#[derive(Default)]
pub(super) struct Notifier {
    /// The last notice to each peer that may still enforce a stop.
    sent: BTreeMap<NodeId, SentNotice>,
    /// The notices in flight.
    deliveries: JoinSet<Delivery>,
}

/// The outcome of sending the current stops to one peer.
struct Delivery {
    peer: NodeId,
    /// Whether the peer has confirmed a notice without stops, and so enforces none any more.
    has_confirmed_end: bool,
}

struct SentNotice {
    at: Instant,
    stops: Stops,
    is_in_flight: bool,
}

impl Notifier {
    /// Starts sending the current stops to each peer whose last notice is outdated or due for a repeat.
    pub fn send(&mut self, node: &NodeParts, stops: &Stops) {
        self.collect_outcomes();
        if stops.is_empty() && self.sent.is_empty() {
            return;
        }
        for (peer, address) in node.transport.peers() {
            if !self.needs_notice(peer, stops) {
                continue;
            }
            let sent = SentNotice {
                at: Instant::now(),
                stops: stops.clone(),
                is_in_flight: true,
            };
            self.sent.insert(peer, sent);
            let transport = Arc::clone(&node.transport);
            let notices = split(stops);
            let ends_all_stops = stops.is_empty();
            self.deliveries.spawn(async move {
                let outcome = deliver(&transport, peer, &address, notices).await;
                if let Err(error) = &outcome {
                    tracing::debug!(%peer, %error, "a peer has missed a notice about memory");
                }
                Delivery {
                    peer,
                    has_confirmed_end: ends_all_stops && outcome.is_ok(),
                }
            });
        }
    }

    /// Handles the finished deliveries. A peer is forgotten once it has confirmed that all stops have ended.
    fn collect_outcomes(&mut self) {
        while let Some(Ok(delivery)) = self.deliveries.try_join_next() {
            if delivery.has_confirmed_end {
                self.sent.remove(&delivery.peer);
            } else if let Some(sent) = self.sent.get_mut(&delivery.peer) {
                sent.is_in_flight = false;
            }
        }
    }

    fn needs_notice(&self, peer: NodeId, stops: &Stops) -> bool {
        match self.sent.get(&peer) {
            Some(sent) if sent.is_in_flight => false,
            Some(sent) => sent.stops != *stops || sent.at.elapsed() >= REPEAT_INTERVAL,
            None => !stops.is_empty(),
        }
    }
}

/// Splits the stops into notices of limited size. Each notice has a range of group ids, and replaces all earlier stops in that
/// range. The ranges together cover all ids, so that no outdated stop remains.
fn split(stops: &Stops) -> Vec<MemoryNotice> {
    let notice_from = |first_group| MemoryNotice {
        first_group,
        last_group: u32::MAX,
        ..MemoryNotice::default()
    };
    let mut notices = Vec::new();
    let mut notice = notice_from(0);
    for (&GroupId(id), stop) in stops {
        if notice.limited_groups.len() + notice.stopped_groups.len() == GROUPS_PER_NOTICE {
            notice.last_group = id - 1;
            notices.push(std::mem::replace(&mut notice, notice_from(id)));
        }
        match stop {
            Stop::Large => notice.limited_groups.push(id),
            Stop::All => notice.stopped_groups.push(id),
        }
    }
    notices.push(notice);
    notices
}

fn encode(notice: MemoryNotice) -> Vec<u8> {
    let request = PeerRequest {
        subject: Some(Subject::Memory(notice)),
        ..PeerRequest::default()
    };
    request.encode_to_vec()
}

async fn deliver(
    transport: &TcpTransport,
    peer: NodeId,
    address: &PeerAddress,
    notices: Vec<MemoryNotice>,
) -> Result<(), Error> {
    for notice in notices {
        transport
            .inquire(peer, address, &encode(notice), TIMEOUT)
            .await?;
    }
    Ok(())
}

/// Applies a peer's notice. A peer can stop only the groups of which it is a member.
pub(crate) fn on_notice(node: &NodeParts, from: NodeId, notice: &MemoryNotice) {
    let limited = notice
        .limited_groups
        .iter()
        .map(|id| (GroupId(*id), Stop::Large));
    let stopped = notice
        .stopped_groups
        .iter()
        .map(|id| (GroupId(*id), Stop::All));
    let stops = limited
        .chain(stopped)
        .filter(|(group, _)| node.gate.backend().is_member(*group, from.get().into()))
        .collect();
    let ids = notice.first_group..=notice.last_group;
    let growth = &node.gate.admission.growth;
    if let Some(stops) = growth.on_notice(Instant::now(), from, ids, stops) {
        log_stops(from, &stops);
    }
}

#[cfg(test)]
#[test]
fn the_notices_for_many_groups_fit_their_inquiries_and_cover_all_ids() {
    for count in [0, 1, 800, 801, 10_000] {
        let ids: Vec<u32> = (0..count).map(|it| 1_000_000_000 + 3 * it).collect();
        let stops = ids.iter().map(|id| (GroupId(*id), Stop::All)).collect();
        let mut named = Vec::<u32>::new();
        let mut next = Some(0);
        for notice in split(&stops) {
            assert_eq!(Some(notice.first_group), next);
            next = notice.last_group.checked_add(1);
            let range = notice.first_group..=notice.last_group;
            named.extend(notice.stopped_groups.iter().filter(|id| range.contains(id)));
            assert!(encode(notice).len() <= 4 << 10);
        }
        assert_eq!((named, next), (ids, None));
    }
}
