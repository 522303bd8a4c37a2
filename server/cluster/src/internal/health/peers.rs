//! Sends health checks to peers, and draws conclusions from their outcomes.
//!
//! A health check and its response are padded, so each needs several packets. After a failed check, the node sends a minimal
//! probe. A path is **lossy** if it passes the probes and none of the checks. Without that test: 1. a wrong MTU drops large
//! packets; 2. each new connection succeeds, and carries a few heartbeats; 3. the node counts as healthy, but serves no call.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::{PeerHealth, PeerRequest};

use super::{Action, StepContext};

/// The interval between two requests to a peer.
const CHECK_INTERVAL: Duration = Duration::from_millis(800);
/// The transport accepts requests of up to 4 KiB.
const REQUEST_PADDING_BYTES: usize = 4000;
/// The padding makes a response larger than a jumbo frame.
const RESPONSE_PADDING_BYTES: usize = 9500;
/// A path is lossy after this many health checks have each failed right after a successful probe.
const LOSSY_ROUNDS: u32 = 2;
/// A peer counts as down, and not as lossy, after this many probes have failed in a row.
const MAX_FAILED_PROBES: u32 = 3;

/// The kind of request that is sent to a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CheckKind {
    #[default]
    Health,
    /// The smallest request, with an empty response.
    Probe,
}

impl CheckKind {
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

/// The peers that are being checked. The map is empty on a node without trouble.
#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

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
    /// The number of further health checks that have failed, each after a successful probe.
    rounds: u32,
    /// The number of probes that have failed in a row.
    failed_probes: u32,
}

#[derive(Debug)]
struct Response {
    sent_at: Duration,
    /// `None` if the peer runs an older release.
    health: Option<PeerHealth>,
}

impl Response {
    fn may_know_leader(&self) -> bool {
        self.health
            .as_ref()
            .is_none_or(|health| health.knows_leader)
    }
}

impl Peers {
    pub fn on_response(&mut self, now: Duration, node: NodeId, health: Option<PeerHealth>) {
        let (peer, sent_at) = self.finish_request(node);
        match peer.check {
            CheckKind::Health => {
                *peer = Peer {
                    next_request_at: peer.next_request_at,
                    response: Some(Response { sent_at, health }),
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

    pub fn on_no_response(&mut self, node: NodeId) {
        let (peer, _) = self.finish_request(node);
        match (&mut peer.failure, peer.check) {
            (None, _) => peer.failure = Some(Failure::default()),
            (Some(failure), CheckKind::Health) => {
                failure.rounds = failure.rounds.saturating_add(1);
                failure.failed_probes = 0;
            }
            (Some(failure), CheckKind::Probe) => {
                failure.failed_probes = failure.failed_probes.saturating_add(1);
                if failure.failed_probes >= MAX_FAILED_PROBES {
                    failure.rounds = 0;
                }
            }
        }
        peer.response = None;
        peer.check = CheckKind::Probe;
    }

    /// Ends a peer's request in flight. Returns the peer, and the time at which the request was sent.
    fn finish_request(&mut self, node: NodeId) -> (&mut Peer, Duration) {
        let peer = self
            .0
            .get_mut(&node)
            .expect("a peer stays while its request is in flight");
        let sent_at = peer
            .in_flight_since
            .take()
            .expect("a request has one outcome");
        (peer, sent_at)
    }

    /// Checks all nodes that share a group with this one, and the nodes to which it would forward calls.
    pub fn check_all(&mut self, context: StepContext, actions: &mut Vec<Action>) {
        let all = &context.observed.peers | &context.observed.lookups.recorded_nodes();
        self.send_requests(context.now, &all, actions);
    }

    /// Checks the connected `suspects` (the nodes with a voter that makes no progress), and each peer whose path may be lossy.
    ///
    /// Such a path is still checked after the trouble that exposed it has ended. Otherwise: 1. an unready node gets no calls;
    /// 2. no call fails; 3. the node becomes ready again.
    pub fn check_suspects(
        &mut self,
        context: StepContext,
        suspects: &BTreeSet<NodeId>,
        actions: &mut Vec<Action>,
    ) {
        let mut wanted = suspects & &context.observed.connected;
        wanted.extend(self.select_peers(|peer| {
            peer.failure
                .is_some_and(|it| it.failed_probes < MAX_FAILED_PROBES)
        }));
        if !self.lossy().is_empty() {
            // One working path to a peer with a leader shows that this node is not isolated.
            let Some((working, _)) = self.responses().find(|(_, it)| it.may_know_leader()) else {
                return self.check_all(context, actions);
            };
            wanted.insert(working);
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
        self.0
            .retain(|node, peer| wanted.contains(node) || peer.in_flight_since.is_some());
        for &node in wanted {
            let peer = self.0.entry(node).or_default();
            if peer.in_flight_since.is_none() && now >= peer.next_request_at {
                peer.in_flight_since = Some(now);
                peer.next_request_at = now + CHECK_INTERVAL;
                actions.push(Action::Ask(node, peer.check));
            }
        }
    }

    /// Returns the peers that respond, and whose disks are healthy.
    pub fn healthy(&self) -> BTreeSet<NodeId> {
        let is_healthy =
            |response: &Response| response.health.as_ref().is_none_or(|it| !it.is_sick);
        self.select_peers(|peer| peer.response.as_ref().is_some_and(is_healthy))
    }

    /// Whether a peer reports an unhealthy disk, or has not been checked yet.
    pub fn may_be_unhealthy(&self, node: NodeId) -> bool {
        let has_failed = self.0.get(&node).is_some_and(|peer| peer.failure.is_some());
        !has_failed && !self.healthy().contains(&node)
    }

    pub fn lossy(&self) -> BTreeSet<NodeId> {
        self.select_peers(|peer| peer.failure.is_some_and(|it| it.rounds >= LOSSY_ROUNDS))
    }

    /// Whether this node and the responding peers are a minority, in which no peer knows a leader.
    pub fn is_alone(&self) -> bool {
        2 * self.responses().count() < self.0.len()
            && !self
                .responses()
                .any(|(_, response)| response.may_know_leader())
    }

    /// Whether another member has reported a leader of the group, in response to a check that was sent at or after `at`.
    pub fn any_knows_leader(&self, group: GroupId, members: &Configuration, at: Duration) -> bool {
        self.responses()
            .filter(|(node, response)| members.contains(*node) && response.sent_at >= at)
            .filter_map(|(_, response)| response.health.as_ref())
            .any(|health| health.knows_leader && health.leaderless.binary_search(&group.0).is_err())
    }

    fn responses(&self) -> impl Iterator<Item = (NodeId, &Response)> {
        self.0
            .iter()
            .filter_map(|(node, peer)| Some((*node, peer.response.as_ref()?)))
    }

    fn select_peers(&self, is_wanted: impl Fn(&Peer) -> bool) -> BTreeSet<NodeId> {
        let found = self.0.iter().filter(|(_, peer)| is_wanted(peer));
        found.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nodes from 2 on know the leader of group 7 (`L`), only other leaders (`o`) or none (`-`), are of an older release
    /// (`?`), or are silent (`.`).
    fn asked(kinds: &str) -> Peers {
        let mut peers = Peers::default();
        let nodes = (2..9).filter_map(NodeId::new).take(kinds.len()).collect();
        peers.send_requests(Duration::ZERO, &nodes, &mut Vec::new());
        for (node, kind) in nodes.into_iter().zip(kinds.chars()) {
            let health = (kind != '?').then(|| PeerHealth {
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
        for (kinds, age, want) in [
            ("oL", 0, true),
            ("oL", 1, false),
            ("o-L", 0, false),
            ("?", 0, false),
        ] {
            let found =
                asked(kinds).any_knows_leader(GroupId(7), &members, Duration::from_secs(age));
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
            ("?...", false),
            ("--..", false),
        ] {
            assert_eq!(asked(kinds).is_alone(), want, "{kinds}");
        }
    }

    #[test]
    fn only_a_path_that_keeps_passing_probes_and_failing_questions_is_lossy() {
        let node = NodeId::new(2).expect("not 0");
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
