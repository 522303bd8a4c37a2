//! Runs in which a rest outlasts the run, as it does with a node's defaults: only evidence wakes a group.
//!
//! The network then keeps the transport's promises. It tells both ends of each connection that has ended, and otherwise delivers
//! each wake-up call behind the last `Rest`. The rules:
//!
//! - No lost wake-up: no replica rests for long under a leader that has ceased to lead.
//! - No group stays without a leader while a quorum is connected, though no client asks for anything.
//! - No lone sleeper: a replica that has missed entries gets them without a client's help.
//! - A settled group comes to rest on all its replicas.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::config::Config;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::read_index::ReadMode;
use multiraft_engine::shard::{GroupStatus, ShardInput};
use multiraft_engine::types::{GroupId, NodeId, Term};
use rand::RngExt;

use super::World;
use super::settle::SETTLE_TICKS;
use crate::sim::client::Ask;
use crate::sim::dice::Dice;
use crate::sim::faults::{Fault, FaultSet};
use crate::sim::machine::Command;
use crate::sim::node::Node;

/// The transport notices a silent connection within so many ticks.
const SILENCE_TICKS: u64 = 30;
/// Ticks between two looks for lost wake-ups: more than pauses, delays and silence take together.
const LOOK_TICKS: u64 = 400;
/// Outages that the settled cluster meets at rest.
const OUTAGES: usize = 2;

/// The replicas of one group, each with the place of its node.
type Replicas = [(usize, GroupStatus)];

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Rests {
    /// Connections that have ended, by the node that will notice it and its peer, and the tick in which it does.
    ended: BTreeMap<(NodeId, NodeId), u64>,
    /// Replicas that rested without a leader at the last look.
    orphans: BTreeSet<(GroupId, usize, Term)>,
}

impl Rests {
    /// Gives the nodes of some runs a node's default settings for rests and elections.
    pub(super) fn draw(nodes: &mut [Node], rng: &mut Dice) -> Option<Self> {
        if nodes[0].config.limits.reads != ReadMode::Index || !rng.random_bool(0.7) {
            return None;
        }
        for node in nodes {
            let (limits, default) = (&mut node.config.limits, Config::new(node.id).limits);
            limits.rest_ticks = default.rest_ticks;
            limits.pre_vote = default.pre_vote;
            limits.check_quorum = default.check_quorum;
        }
        Some(Self::default())
    }
}

impl World {
    /// The connection between two nodes has ended: each will notice it.
    pub(super) fn end_connection(&mut self, one: NodeId, other: NodeId) {
        if let Some(rests) = self.rests.as_mut().filter(|_| one != other) {
            for ends in [(one, other), (other, one)] {
                let noticed = self.tick + self.rng.random_range(1..=SILENCE_TICKS);
                rests.ended.entry(ends).or_insert(noticed);
            }
        }
    }

    /// The heal leaves no evidence for later: it would be a fault in a cluster that counts as healthy.
    pub(super) fn notice_ended_connections(&mut self) {
        let ended = self
            .rests
            .iter_mut()
            .flat_map(|rests| rests.ended.values_mut());
        ended.for_each(|noticed| *noticed = 0);
    }

    pub(super) fn tell_ended_connections(&mut self) {
        let Some(rests) = &mut self.rests else {
            return;
        };
        rests.ended.retain(|&(id, peer), &mut noticed| {
            if noticed <= self.tick {
                self.network.lose(peer, id);
                self.nodes[id.get() as usize - 1].push_all(|| ShardInput::PeerDown(peer));
            }
            noticed > self.tick
        });
    }

    /// A peer's pulse stands still while it is down, paused or cut off.
    pub(super) fn tell_pulses(&mut self) {
        if self.rests.is_none() {
            return;
        }
        for at in 0..self.nodes.len() {
            let id = self.nodes[at].id;
            let pulse = |peer: &Node| {
                let runs = peer.process.is_some() && peer.is_awake(self.tick);
                let is_heard = runs && self.network.is_open(peer.id, id);
                (peer.id, if is_heard { self.tick } else { 0 })
            };
            let pulses = self
                .nodes
                .iter()
                .filter(|peer| peer.id != id)
                .map(pulse)
                .collect();
            for shard in self.nodes[at]
                .process
                .iter_mut()
                .flat_map(|it| &mut it.shards)
            {
                shard.on_pulses(&pulses);
            }
        }
    }

    /// No replica rests at two looks in a row under a leader that does not lead it.
    pub(super) fn check_sleepers(&mut self) {
        if self.rests.is_none() || !self.tick.is_multiple_of(LOOK_TICKS) {
            return;
        }
        let mut orphans = BTreeSet::new();
        for replicas in self.statuses() {
            let lone = self.orphans(&replicas);
            orphans.extend(lone.map(|(at, status)| (status.group, *at, status.term)));
        }
        let rests = self.rests.as_mut().expect("looked at above");
        if let Some((group, at, term)) = orphans.intersection(&rests.orphans).next() {
            panic!(
                "a lost wake-up: n{} rests in g{group}, whose term {term} has no leader",
                at + 1
            );
        }
        rests.orphans = orphans;
    }

    /// The replicas that rest under a leader that does not lead them.
    fn orphans<'a>(
        &'a self,
        replicas: &'a Replicas,
    ) -> impl Iterator<Item = &'a (usize, GroupStatus)> {
        let is_led = move |at: usize, term| {
            leaders(replicas).any(|(_, leader)| {
                let members = leader.membership.configuration();
                leader.term == term && members.contains(self.nodes[at].id)
            })
        };
        let replicas = replicas.iter();
        replicas.filter(move |(at, status)| status.is_resting && !is_led(*at, status.term))
    }

    /// All leaders hand over to one node, which does not reach another one. Only their wake-up calls reach that node's followers.
    fn hand_over_at_rest(&mut self) {
        self.expect_rest();
        let (successor, other) = (self.any_node(), self.any_node());
        let (successor, other) = (self.nodes[successor].id, self.nodes[other].id);
        if successor != other {
            self.network
                .cut
                .extend([(successor, other), (other, successor)]);
            self.end_connection(successor, other);
        }
        self.fault(Fault::Transfer, Some(successor), || {
            format!("of all groups at rest, without a link to n{other}")
        });
        let is_lossy = |fault: &Fault| self.plan.faults.has(*fault);
        let losses = [Fault::Drop, Fault::Delay, Fault::Duplicate].into_iter();
        self.faults = FaultSet::of(&losses.filter(is_lossy).collect::<Vec<_>>());
        for replicas in self.statuses() {
            for (at, status) in leaders(&replicas) {
                let transfer = ShardInput::TransferLeadership(status.group, successor);
                self.nodes[*at].push(status.group, transfer);
            }
        }
        for _ in 0..SILENCE_TICKS {
            self.advance();
        }
        self.faults = FaultSet::of(&[]);
        self.expect_soon("a lost wake-up", |world, replicas| {
            world.orphans(replicas).next().is_none()
        });
        self.network.heal();
        self.agree_anew();
    }

    fn expect_rest(&mut self) {
        self.expect_soon("a settled group does not rest", |_, replicas| {
            replicas.iter().all(|(_, status)| status.is_resting)
        });
    }

    /// The settled cluster rests, and meets outages while no client asks for anything.
    pub(super) fn disturb_rests(&mut self) {
        if self.rests.is_none() {
            return;
        }
        self.hand_over_at_rest();
        for _ in 0..OUTAGES {
            self.expect_rest();
            let at = self.any_node();
            let id = self.nodes[at].id;
            let fault =
                [Fault::Crash, Fault::Partition, Fault::Partial][self.rng.random_range(0..3)];
            if fault == Fault::Crash {
                self.crash(at);
                self.nodes[at].restart_at = if self.rng.random() { 0 } else { u64::MAX };
            } else {
                self.cut_links(fault, id);
            }
            self.fault(fault, Some(id), || "at rest".to_owned());
            self.expect_soon("a connected quorum has no leader", |world, replicas| {
                world.is_led(replicas) || !world.can_elect(replicas)
            });
            for (leader, status) in self
                .statuses()
                .iter()
                .flat_map(|replicas| leaders(replicas))
            {
                if self.rng.random_bool(0.3) {
                    let write = Ask::Write(Command::Put(0, self.clients.next_value()));
                    self.begin(*leader, status.group, write); // the others miss it
                }
            }
            for _ in 0..self.rng.random_range(0..2 * SILENCE_TICKS) {
                self.advance(); // the majority may come to rest without the others
            }
            self.network.cut.clear();
            self.nodes[at].restart_at = 0;
            if fault == Fault::Partial {
                // A preferred leader without a quorum has asked in vain, and may wait long by now.
                self.agree_anew();
            } else {
                self.agree_soon();
            }
        }
        if self.rng.random_ratio(1, 4) {
            self.flap();
        }
    }

    /// Each group comes to a moment in which this holds.
    fn expect_soon(&mut self, broken: &str, holds: impl Fn(&Self, &Replicas) -> bool) {
        let end = self.tick + SETTLE_TICKS;
        let mut done = BTreeSet::new();
        loop {
            for _ in 0..10 {
                self.advance();
            }
            let mut open = self.statuses();
            done.extend(
                open.iter()
                    .filter(|replicas| holds(self, replicas))
                    .map(|replicas| replicas[0].1.group),
            );
            open.retain(|replicas| !done.contains(&replicas[0].1.group));
            let Some(first) = open.first() else {
                return;
            };
            let cut = &self.network.cut;
            let show = |(at, s): &(usize, GroupStatus)| {
                format!(
                    "g{} n{} {:?} {:?} term={} leader={:?} last={} resting={}",
                    s.group,
                    at + 1,
                    s.member_role,
                    s.role,
                    s.term,
                    s.leader,
                    s.last,
                    s.is_resting
                )
            };
            assert!(
                self.tick < end,
                "{broken}: {:?}, cut links {cut:?}",
                first.iter().map(show).collect::<Vec<_>>()
            );
        }
    }

    /// Whether a leader reaches a quorum that follows it.
    fn is_led(&self, replicas: &Replicas) -> bool {
        leaders(replicas)
            .any(|leader| self.reaches_quorum(leader, replicas, |s| s.term == leader.1.term))
    }

    /// Whether a voter with its data reaches a quorum whose logs are no newer than its own.
    fn can_elect(&self, replicas: &Replicas) -> bool {
        replicas.iter().any(|candidate @ (at, status)| {
            let end = |s: &GroupStatus| (s.seen.last.1, s.last);
            status
                .membership
                .configuration()
                .may_lead(self.nodes[*at].id)
                && self.reaches_quorum(candidate, replicas, |s| end(s) <= end(status))
        })
    }

    fn reaches_quorum(
        &self,
        (from, status): &(usize, GroupStatus),
        replicas: &Replicas,
        counts: impl Fn(&GroupStatus) -> bool,
    ) -> bool {
        let voters = status.membership.configuration().voters;
        let reached = replicas.iter().filter(|(to, status)| {
            let (from, to) = (self.nodes[*from].id, self.nodes[*to].id);
            voters.contains(&to) && self.network.is_open(from, to) && counts(status)
        });
        2 * reached.count() > voters.len()
    }
}

fn leaders(replicas: &Replicas) -> impl Iterator<Item = &(usize, GroupStatus)> {
    replicas
        .iter()
        .filter(|(_, status)| status.role == RoleName::Leader)
}
