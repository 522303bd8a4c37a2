//! A node in trouble asks its peers how they fare, and so tells its own fault from one that all share.
//!
//! | Here | At the peers | Consequence |
//! |---|---|---|
//! | The disk is sick. | One is well. | That peer takes the leadership. A stuck node is not ready. |
//! | A replica has no leader. | A member has one, or no quorum is connected. | The replica is cut off, and its streams end. |
//! | No replica has a leader. | No majority responds, and none has a leader. | The node is isolated, and not ready. |
//!
//! A node without trouble asks nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::raft::quorum::{VoteResult, joint_vote};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::peer::{PeerHealth, PeerRequest};
use multiraft_server_cluster::address;
use multiraft_server_cluster::internal::follow::search_targets;
use multiraft_transport::TcpTransport;
use tokio::task::JoinSet;

use super::HostBackend;
use super::peers::inquire;
use crate::groups::Backend;
use crate::groups::condition::LOOK_PERIOD;

/// Looks between two questions to a peer.
const LOOKS_PER_QUESTION: u32 = 4;

/// The last response of each peer that responds, and the time of its question. An older release gives no health.
type Responses = BTreeMap<NodeId, (Instant, Option<PeerHealth>)>;

/// The result of the last comparison.
#[derive(Default)]
pub(super) struct Comparison {
    well_peers: BTreeSet<NodeId>,
    pub cut_off: BTreeSet<GroupId>,
    isolated_since: Option<Instant>,
    /// When the node last fell sick, or had another replica cut off.
    pub worsened_at: Option<Instant>,
    condition: NodeCondition,
}

impl HostBackend {
    /// What a peer is told.
    pub(super) fn health(&self) -> PeerHealth {
        PeerHealth {
            is_sick: self.is_sick(),
            knows_leader: self.events.knows_leader(),
            leaderless: self.events.leaderless().keys().map(|id| id.0).collect(),
        }
    }

    fn is_sick(&self) -> bool {
        self.condition() != NodeCondition::Serving || self.host.is_slow()
    }

    /// The peers whose disks are well. They are known only while this node is in trouble.
    pub(crate) fn well_peers(&self) -> BTreeSet<NodeId> {
        self.comparison.read().well_peers.clone()
    }

    /// Why a load balancer is to send its clients to other nodes.
    pub(super) fn uselessness(&self) -> Option<&'static str> {
        let (condition, comparison) = (self.condition(), self.comparison.read());
        let has_lasted = |since: Instant| since.elapsed() > self.settling_time();
        match condition {
            NodeCondition::Failed => Some(condition.as_str_name()),
            NodeCondition::Stuck if !comparison.well_peers.is_empty() => {
                Some(condition.as_str_name())
            }
            NodeCondition::Serving | NodeCondition::DiskFull | NodeCondition::Stuck => {
                let is_isolated = comparison.isolated_since.is_some_and(has_lasted);
                is_isolated.then_some(
                    "ISOLATED: this node reaches no leader, and no majority of its peers",
                )
            }
        }
    }

    /// Keeps the comparison up to date. Never ends.
    pub(crate) async fn compare_with_peers(&self) {
        let Some(transport) = &self.transport else {
            return;
        };
        let (mut responses, mut asked) = (Responses::new(), BTreeSet::new());
        let (mut questions, mut looks) = (JoinSet::new(), 0_u32);
        loop {
            tokio::time::sleep(LOOK_PERIOD).await;
            let other_leader = |group| {
                self.events
                    .leader(group)
                    .filter(|id| *id != self.about.node)
            };
            for group in self.machine().look_at_reads(other_leader) {
                self.hand_over(group, &BTreeSet::new());
            }
            while let Some(Ok((peer, response))) = questions.try_join_next() {
                asked.remove(&peer);
                match response {
                    Some(response) => responses.insert(peer, response),
                    None => responses.remove(&peer),
                };
            }
            let mut leaderless = self.events.leaderless();
            leaderless.retain(|_, since| since.elapsed() > self.election_time());
            let is_adrift = self.is_adrift(&leaderless);
            let is_in_trouble = is_adrift || self.is_sick() || !leaderless.is_empty();
            let peers = if is_in_trouble {
                self.neighbours(transport)
            } else {
                BTreeMap::new()
            };
            responses.retain(|peer, _| peers.contains_key(peer));
            let is_isolated = is_adrift && is_isolated(peers.len(), &responses);
            self.compare(leaderless, &responses, is_isolated);
            for (peer, address) in peers {
                if looks == 0 && asked.insert(peer) {
                    let question = ask(Arc::clone(transport), peer, address);
                    questions.spawn(async move { (peer, question.await) });
                }
            }
            looks = if is_in_trouble {
                (looks + 1) % LOOKS_PER_QUESTION
            } else {
                0
            };
        }
    }

    /// Whether the node hears no leader at all, although it should. A group that is still being created does not count.
    fn is_adrift(&self, leaderless: &BTreeMap<GroupId, Instant>) -> bool {
        !self.events.knows_leader()
            && self.records.current_leader().is_none()
            && (self.records.is_enrolled() || leaderless.keys().any(|id| self.is_current(*id)))
    }

    /// The nodes that share a group with this one, and some that it would forward to.
    fn neighbours(&self, transport: &TcpTransport) -> BTreeMap<NodeId, PeerAddress> {
        let (peers, catalog, own) = (transport.peers(), self.catalog(), self.about.node);
        let located = |id: NodeId| Some((id, address(&catalog.node(id.get())?.raft_address)?));
        let recorded = search_targets(&catalog, own, 0).into_iter();
        let recorded = recorded.filter(|id| *id != own).filter_map(located);
        recorded.chain(peers).collect()
    }

    fn compare(
        &self,
        mut leaderless: BTreeMap<GroupId, Instant>,
        responses: &Responses,
        is_isolated: bool,
    ) {
        let (mut connected, now) = (self.events.connected(), Instant::now());
        connected.push(self.about.node);
        leaderless.retain(|&group, since| {
            self.events.replica(group).is_some_and(|(members, _)| {
                let members = members.configuration();
                // A member of etcd keeps its streams in a minority.
                (!self.is_etcd_member && !has_quorum(&members, &connected))
                    || is_led(group, &members, responses, *since + self.election_time())
            })
        });
        let is_well = |health: &Option<PeerHealth>| !health.as_ref().is_some_and(|it| it.is_sick);
        let well = responses.iter().filter(|(_, (_, health))| is_well(health));
        let (cut_off, condition): (BTreeSet<_>, _) =
            (leaderless.into_keys().collect(), self.condition());
        let mut last = self.comparison.write();
        let is_worse = !cut_off.is_subset(&last.cut_off)
            || (last.condition == NodeCondition::Serving && condition != last.condition);
        *last = Comparison {
            well_peers: well.map(|(peer, _)| *peer).collect(),
            cut_off,
            isolated_since: is_isolated.then(|| last.isolated_since.unwrap_or(now)),
            worsened_at: is_worse.then_some(now).or(last.worsened_at),
            condition,
        };
    }
}

async fn ask(
    transport: Arc<TcpTransport>,
    peer: NodeId,
    address: PeerAddress,
) -> Option<(Instant, Option<PeerHealth>)> {
    let question = PeerRequest {
        health: true,
        ..PeerRequest::default()
    };
    let asked_at = Instant::now();
    let response = inquire(&transport, peer, &address, &question).await;
    Some((asked_at, response.ok()?.health))
}

fn has_quorum(members: &Configuration, nodes: &[NodeId]) -> bool {
    joint_vote(members.halves(), |id| Some(nodes.contains(&id))) == VoteResult::Won
}

/// Whether another member has known a leader of the group at this time, or later.
fn is_led(group: GroupId, members: &Configuration, responses: &Responses, at: Instant) -> bool {
    let fresh = responses
        .iter()
        .filter(|(peer, (asked_at, _))| members.contains(**peer) && *asked_at >= at);
    let mut healths = fresh.flat_map(|(_, (_, health))| health);
    healths.any(|it| it.knows_leader && it.leaderless.binary_search(&group.0).is_err())
}

fn is_isolated(peers: usize, responses: &Responses) -> bool {
    let mut healths = responses.values().map(|(_, health)| health.as_ref());
    2 * responses.len() < peers && healths.all(|it| it.is_some_and(|it| !it.knows_leader))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The nodes from 2 on know the leader of group 7 (`L`), only other leaders (`o`) or none (`-`), or are of an older release.
    fn responses(kinds: &str, at: Instant) -> Responses {
        let health = |kind| {
            (kind != '?').then(|| PeerHealth {
                is_sick: false,
                knows_leader: kind != '-',
                leaderless: if kind == 'L' { vec![3] } else { vec![3, 7] },
            })
        };
        let responses = kinds.chars().map(|kind| (at, health(kind)));
        (2..9).filter_map(NodeId::new).zip(responses).collect()
    }

    #[test]
    fn only_a_fresh_response_of_a_member_proves_a_leader() {
        let members = Configuration {
            voters: (1..=3).filter_map(NodeId::new).collect(),
            ..Configuration::default()
        };
        let now = Instant::now();
        for (kinds, age, want) in [
            ("oL", 0, true),
            ("oL", 1, false),
            ("o-L", 0, false),
            ("?", 0, false),
        ] {
            let (responses, at) = (responses(kinds, now), now + Duration::from_secs(age));
            assert_eq!(
                is_led(GroupId(7), &members, &responses, at),
                want,
                "{kinds}"
            );
        }
    }

    #[test]
    fn only_a_minority_without_any_leader_is_isolated() {
        for case @ (peers, kinds, want) in [
            (0, "", false),
            (1, "", true),
            (2, "-", false),
            (4, "-", true),
            (4, "o", false),
            (4, "?", false),
            (4, "--", false),
        ] {
            let responses = responses(kinds, Instant::now());
            assert_eq!(is_isolated(peers, &responses), want, "{case:?}");
        }
    }
}
