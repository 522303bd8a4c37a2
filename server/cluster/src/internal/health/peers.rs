//! Decides which peers get a health check, and concludes from the outcomes which peers are healthy and whether this node is isolated.
//! The node's periodic health evaluation (`Health::step`) calls it.
//!
//! A *health check* and its response are padded, so each needs several packets. After a failed check, the node sends a minimal
//! request, the *probe*. The network path to a peer is *lossy* if the probes succeed but the health checks keep failing.
//!
//! Without the padding, this failure would go unnoticed:
//! 1. A wrong MTU drops large packets.
//! 2. Each new connection succeeds, and carries a few heartbeats.
//! 3. The node counts as healthy, but serves no call.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::{PeerHealth, PeerRequest};

use super::{Action, StepContext};

/// The interval between two requests to a peer.
const CHECK_INTERVAL: Duration = Duration::from_millis(800);
/// The padding of a health check. The transport accepts requests of up to 4 KiB.
const REQUEST_PADDING_BYTES: usize = 4000;
/// The padding makes a response larger than a jumbo frame.
const RESPONSE_PADDING_BYTES: usize = 9500;
/// A path is lossy after this many *lossy rounds*. In such a round, a probe succeeds and the following health check fails.
/// The shortest sequence is: check fails, probe succeeds, check fails (round 1), probe succeeds, check fails (round 2).
const LOSSY_ROUNDS: u32 = 2;
/// A peer counts as down, and not as lossy, after this many probes have failed in a row.
const MAX_FAILED_PROBES: u32 = 3;

/// The kind of request that is sent to a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CheckKind {
    /// A request for the peer's health. It is padded, and so is its response.
    #[default]
    Health,
    /// The smallest request, with an empty response.
    Probe,
}

impl CheckKind {
    /// Returns the request that makes this check.
    pub fn request(self) -> PeerRequest {
        match self {
            Self::Health => PeerRequest {
                health: true,
                padding: vec![0; REQUEST_PADDING_BYTES],
                ..PeerRequest::default()
            },
            Self::Probe => PeerRequest {
                is_probe: true,
                ..PeerRequest::default()
            },
        }
    }
}

/// Returns the padding for the response to a request.
pub fn padding_for(request: &PeerRequest) -> Vec<u8> {
    if request.padding.is_empty() {
        Vec::new()
    } else {
        vec![0; RESPONSE_PADDING_BYTES]
    }
}

/// The peers that are being checked. Checks are sent only after a sign of trouble, so the map is normally empty.
#[derive(Debug, Default)]
pub(super) struct Peers {
    by_node: BTreeMap<NodeId, Peer>,
}

/// The state of the checks of one peer.
#[derive(Debug, Default)]
struct Peer {
    /// The kind of the request in flight, or of the next request if none is in flight.
    check: CheckKind,
    in_flight_since: Option<Duration>,
    /// The earliest time of the next request.
    next_request_at: Duration,
    /// The response to the last health check.
    response: Option<Response>,
    /// Set if a health check has failed, and none has succeeded since.
    failure: Option<Failure>,
}

/// The failed requests to one peer since its last successful health check.
#[derive(Debug, Default, Clone, Copy)]
struct Failure {
    /// The number of lossy rounds. The first failed health check is not one, because no probe precedes it.
    lossy_rounds: u32,
    /// The number of probes that have failed in a row.
    failed_probes: u32,
}

/// A peer's response to a health check.
#[derive(Debug)]
struct Response {
    /// The time at which this node sent the check.
    sent_at: Duration,
    health: PeerHealth,
}

impl Peers {
    pub fn on_response(&mut self, now: Duration, node: NodeId, health: Option<PeerHealth>) {
        let (peer, sent_at) = self.finish_request(node);
        match peer.check {
            CheckKind::Health => {
                *peer = Peer {
                    next_request_at: peer.next_request_at,
                    response: Some(Response {
                        sent_at,
                        health: health.unwrap_or_default(),
                    }),
                    ..Peer::default()
                };
            }
            // The peer responds to small requests, so a full health check follows at once.
            CheckKind::Probe => {
                peer.check = CheckKind::Health;
                peer.next_request_at = now;
            }
        }
    }

    /// Records a failed request. The next request to that peer is a probe.
    pub fn on_no_response(&mut self, node: NodeId) {
        let (peer, _) = self.finish_request(node);
        match (&mut peer.failure, peer.check) {
            (None, _) => peer.failure = Some(Failure::default()),
            // After a failure, a health check is sent only when a probe has succeeded.
            (Some(failure), CheckKind::Health) => {
                failure.lossy_rounds = failure.lossy_rounds.saturating_add(1);
                failure.failed_probes = 0;
            }
            (Some(failure), CheckKind::Probe) => {
                failure.failed_probes = failure.failed_probes.saturating_add(1);
                if failure.failed_probes >= MAX_FAILED_PROBES {
                    failure.lossy_rounds = 0;
                }
            }
        }
        peer.response = None;
        peer.check = CheckKind::Probe;
    }

    /// Ends a peer's request in flight. Returns the peer, and the time at which the request was sent.
    fn finish_request(&mut self, node: NodeId) -> (&mut Peer, Duration) {
        let peer = self
            .by_node
            .get_mut(&node)
            .expect("a peer stays while its request is in flight");
        let sent_at = peer
            .in_flight_since
            .take()
            .expect("a request has one outcome");
        (peer, sent_at)
    }

    /// Checks all nodes that share a group with this one, and a sample of the nodes to which it would forward calls (`recorded_nodes`).
    pub fn check_all(&mut self, context: StepContext, actions: &mut Vec<Action>) {
        let all = &context.observed.peers | &context.observed.lookups.recorded_nodes();
        self.send_requests(context.now, &all, actions);
    }

    /// Checks the connected `suspects` (the nodes with a voter that makes no progress), and each peer whose path may be lossy.
    ///
    /// A lossy path is still checked after the failed calls that exposed it have ended. Otherwise:
    /// 1. This node reports that it is not ready, and so gets no calls.
    /// 2. No call fails, so the path is no longer checked.
    /// 3. The node reports that it is ready again, although the path is still lossy.
    pub fn check_suspects(
        &mut self,
        context: StepContext,
        suspects: &BTreeSet<NodeId>,
        actions: &mut Vec<Action>,
    ) {
        let mut wanted = suspects & &context.observed.connected;
        // A path may be lossy if a health check has failed, and the peer does not count as down yet.
        wanted.extend(self.select_peers(|peer| {
            peer.failure
                .is_some_and(|it| it.failed_probes < MAX_FAILED_PROBES)
        }));
        if !self.lossy().is_empty() {
            // This node is not isolated if one peer passes its health check and knows a leader. All peers are checked until such a
            // peer is found, and then only that peer is added.
            let Some((working_peer, _)) = self.responses().find(|(_, it)| it.health.knows_leader)
            else {
                return self.check_all(context, actions);
            };
            wanted.insert(working_peer);
        }
        self.send_requests(context.now, &wanted, actions);
    }

    /// Sends a request to each `wanted` peer whose interval has passed, and drops the state of the other peers.
    fn send_requests(
        &mut self,
        now: Duration,
        wanted: &BTreeSet<NodeId>,
        actions: &mut Vec<Action>,
    ) {
        self.by_node
            .retain(|node, peer| wanted.contains(node) || peer.in_flight_since.is_some());
        for &node in wanted {
            let peer = self.by_node.entry(node).or_default();
            if peer.in_flight_since.is_none() && now >= peer.next_request_at {
                peer.in_flight_since = Some(now);
                peer.next_request_at = now + CHECK_INTERVAL;
                actions.push(Action::CheckPeer(node, peer.check));
            }
        }
    }

    /// Returns the peers that respond, and whose disks are healthy.
    pub fn healthy(&self) -> BTreeSet<NodeId> {
        let is_healthy = |response: &Response| !response.health.is_sick;
        self.select_peers(|peer| peer.response.as_ref().is_some_and(is_healthy))
    }

    /// Whether a sick (full, slow or failed) disk could explain why a peer's replicas make no progress.
    ///
    /// The result is true if the peer reports such a disk, or has not been checked yet. It is false if the peer reports a healthy disk,
    /// or if its last health check has failed.
    pub fn may_have_sick_disk(&self, node: NodeId) -> bool {
        let has_failed = self
            .by_node
            .get(&node)
            .is_some_and(|peer| peer.failure.is_some());
        !has_failed && !self.healthy().contains(&node)
    }

    /// Returns the peers whose path is lossy.
    pub fn lossy(&self) -> BTreeSet<NodeId> {
        self.select_peers(|peer| {
            peer.failure
                .is_some_and(|it| it.lossy_rounds >= LOSSY_ROUNDS)
        })
    }

    /// Whether this node seems isolated, which takes two conditions:
    /// - Fewer than half of the checked peers respond. Even with this node, they then lack a majority.
    /// - None of the responding peers knows a leader.
    pub fn is_leaderless_minority(&self) -> bool {
        2 * self.responses().count() < self.by_node.len()
            && !self
                .responses()
                .any(|(_, response)| response.health.knows_leader)
    }

    /// Whether another member has reported a leader of the group, in response to a check that was sent at or after `at`.
    ///
    /// A response lists only the groups that have lost their leader, in the sorted list `leaderless`.
    pub fn any_knows_leader(&self, group: GroupId, members: &Configuration, at: Duration) -> bool {
        self.responses()
            .filter(|(node, response)| members.contains(*node) && response.sent_at >= at)
            .map(|(_, response)| &response.health)
            .any(|health| health.knows_leader && health.leaderless.binary_search(&group.0).is_err())
    }

    fn responses(&self) -> impl Iterator<Item = (NodeId, &Response)> {
        self.by_node
            .iter()
            .filter_map(|(node, peer)| Some((*node, peer.response.as_ref()?)))
    }

    fn select_peers(&self, is_wanted: impl Fn(&Peer) -> bool) -> BTreeSet<NodeId> {
        let found = self.by_node.iter().filter(|(_, peer)| is_wanted(peer));
        found.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state after one health check of nodes 2, 3 and so on. Each character gives the outcome for one node:
    /// - `L`: the node knows the leader of group 7.
    /// - `o`: it knows only the leaders of other groups.
    /// - `-`: it knows no leader.
    /// - `.`: it does not respond.
    fn peers_after_check(kinds: &str) -> Peers {
        let mut peers = Peers::default();
        let nodes = (2..9).filter_map(NodeId::new).take(kinds.len()).collect();
        peers.send_requests(Duration::ZERO, &nodes, &mut Vec::new());
        for (node, kind) in nodes.into_iter().zip(kinds.chars()) {
            let health = Some(PeerHealth {
                is_sick: false,
                knows_leader: kind != '-',
                leaderless: if kind == 'L' { vec![3] } else { vec![3, 7] },
            });
            match kind {
                '.' => peers.on_no_response(node),
                _ => peers.on_response(Duration::ZERO, node, health),
            }
        }
        peers
    }

    #[test]
    fn only_a_fresh_response_of_a_member_proves_a_leader() {
        let members = Configuration {
            voters: (1..=3).filter_map(NodeId::new).collect(),
            ..Configuration::default()
        };
        for (kinds, age, want) in [("oL", 0, true), ("oL", 1, false), ("o-L", 0, false)] {
            let found = peers_after_check(kinds).any_knows_leader(
                GroupId(7),
                &members,
                Duration::from_secs(age),
            );
            assert_eq!(found, want, "{kinds}");
        }
    }

    #[test]
    fn only_a_minority_without_any_leader_is_alone() {
        for (kinds, want) in [
            ("", false),
            (".", true),
            ("-.", false),
            ("-...", true),
            ("o...", false),
            ("--..", false),
        ] {
            assert_eq!(
                peers_after_check(kinds).is_leaderless_minority(),
                want,
                "{kinds}"
            );
        }
    }

    #[test]
    fn a_path_is_lossy_if_probes_succeed_and_health_checks_keep_failing() {
        let node = NodeId::new(2).expect("not 0");
        // Each character is one request: `+` gets a response, and `-` gets none. A probe follows each failure, and a health check
        // follows each success.
        for (outcomes, want) in [
            ("-----", false),
            ("-+-+", false),
            ("-+-+-", true),
            ("-+-+-+", true),
            ("-+-+-++", false),
            ("-+-+---", true),
            ("-+-+----", false),
            ("-+----+-", false),
        ] {
            let (mut peers, mut now) = (Peers::default(), Duration::ZERO);
            for outcome in outcomes.chars() {
                now += CHECK_INTERVAL;
                peers.send_requests(now, &[node].into(), &mut Vec::new());
                match outcome {
                    '+' => peers.on_response(now, node, None),
                    _ => peers.on_no_response(node),
                }
            }
            assert_eq!(peers.lossy().contains(&node), want, "{outcomes}");
        }
    }
}
