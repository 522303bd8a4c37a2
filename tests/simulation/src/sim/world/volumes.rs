//! Runs in which volumes are things of their own. A controller repeats its Bootstrap after each start.
//!
//! | Episode | Check |
//! |---|---|
//! | Any number of nodes start without their volumes, and get them back in any order. | A second founding has no leader while it reaches an original volume. Afterwards, the original history serves on all nodes. |
//! | One node starts on an earlier copy of its volume. | The original history serves on all nodes, without an operator. |
//! | A majority starts on earlier copies, and elects a leader. Its other nodes fail at once, and the minority returns. | Elections end. |
//! | Last: any nodes get empty volumes, earlier copies or former volumes, at any time. | No replica with another history follows a leader. Elections end. |
//!
//! Raft's own invariants end with the first such fault. The checks of [`Ledger`] hold throughout.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::shard::{GroupStatus, ShardInput};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_logdb::Turn;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::World;
use super::settle::SETTLE_TICKS;
use crate::sim::client::Ask;
use crate::sim::dice::Dice;
use crate::sim::ledger::{Ledger, VolumeId};
use crate::sim::machine::{Command, Value};
use crate::sim::trace::Kind;
use crate::sim::volume::Volume;

/// The most terms that a log gains in a calm cluster within [`SETTLE_TICKS`].
const MOST_CALM_TERMS: usize = 3;

/// A volume that no node has, with its number.
type Detached = (VolumeId, Volume);

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Volumes {
    pub ledger: Ledger,
    /// The volume of each node.
    pub attached: Vec<VolumeId>,
    /// The nodes that have got an earlier copy.
    pub rolled_back: BTreeSet<NodeId>,
    /// The replicas that wait for their exports, by the places of their nodes.
    pub unexported: BTreeSet<(usize, GroupId)>,
}

impl Volumes {
    pub(super) fn new(nodes: usize) -> Self {
        let mut ledger = Ledger::default();
        Self {
            attached: (0..nodes).map(|_| ledger.add_volume()).collect(),
            ledger,
            ..Self::default()
        }
    }
}

impl World {
    fn volumes(&mut self) -> &mut Volumes {
        self.volumes.as_mut().expect("a run with volumes")
    }

    pub(super) fn swap_volumes(&mut self) {
        let mut written = self.converge(&BTreeMap::new());
        self.invariants.end();
        while self.tick < self.plan.ticks / 2 {
            if self.rng.random() {
                self.start_without_volumes(&written);
            } else {
                self.roll_back_one();
            }
            written = self.converge(&written);
        }
        if self.rng.random() {
            self.interrupt_branch();
        }
        self.swap_at_random();
        self.check_followers();
        self.check_elections();
    }

    fn start_without_volumes(&mut self, written: &BTreeMap<GroupId, Value>) {
        let has_clients = self.rng.random();
        let mut originals = Vec::new();
        for at in self.some_nodes() {
            let empty = self.empty_volume(at);
            originals.push((at, self.attach(at, empty)));
        }
        // A replica that has restarted no longer knows that its founding is the newer one.
        let mut is_calm = self.rng.random_bool(0.4);
        if is_calm {
            self.pass_calmly(SETTLE_TICKS / 4);
        } else {
            self.live(300, has_clients);
        }
        for (at, original) in originals {
            let (temporary, _) = self.attach(at, original);
            self.volumes().ledger.destroy(temporary);
            if std::mem::take(&mut is_calm) {
                self.check_leaders(written);
            }
            self.live(200, has_clients);
        }
    }

    fn pass_calmly(&mut self, ticks: u64) {
        self.heal();
        for _ in 0..ticks {
            self.advance_with_ledger();
        }
    }

    /// A second founding has met an original volume, and must not keep a leader.
    fn check_leaders(&mut self, written: &BTreeMap<GroupId, Value>) {
        self.pass_calmly(SETTLE_TICKS);
        for (at, status) in self.statuses().into_iter().flatten() {
            let last = self.last_write(at, status.group);
            let history = self.volumes().ledger.history_of(last);
            assert!(
                status.leader != Some(self.nodes[at].id)
                    || history.contains(&written[&status.group]),
                "a second founding has a leader beside the original history: {status:?}"
            );
        }
    }

    fn roll_back_one(&mut self) {
        let at = self.any_node();
        self.live(100, true);
        let copy = self.copy_volume(at);
        self.live(200, true);
        self.converge(&BTreeMap::new());
        let (newer, _) = self.attach(at, copy);
        self.volumes().ledger.destroy(newer);
    }

    fn interrupt_branch(&mut self) {
        let mut places: Vec<usize> = (0..self.nodes.len()).collect();
        places.shuffle(&mut self.rng);
        let (majority, minority) = places.split_at(places.len() / 2 + 1);
        let copies: Vec<Detached> = majority.iter().map(|&at| self.copy_volume(at)).collect();
        self.converge(&BTreeMap::new());
        for &at in minority {
            self.keep_down(at);
        }
        for (&at, copy) in majority.iter().zip(copies) {
            let (newer, _) = self.attach(at, copy);
            self.volumes().ledger.destroy(newer);
        }
        let leader = (0..SETTLE_TICKS).find_map(|_| {
            self.advance_with_ledger();
            let mut replicas = self.statuses().into_iter().flatten();
            replicas.find_map(|(at, status)| (status.role == RoleName::Leader).then_some(at))
        });
        for &at in majority.iter().filter(|&&at| Some(at) != leader) {
            self.keep_down(at);
        }
        for &at in minority {
            self.nodes[at].restart_at = 0;
        }
        self.check_elections();
        self.heal();
    }

    fn keep_down(&mut self, at: usize) {
        self.crash(at);
        self.nodes[at].restart_at = u64::MAX;
    }

    fn swap_at_random(&mut self) {
        let mut detached: Vec<Vec<Detached>> = self.nodes.iter().map(|_| Vec::new()).collect();
        let end = self.tick + self.plan.ticks / 2;
        while self.tick < end {
            let (step, takes_newest) = (self.rng.random_range(0..8), self.rng.random_bool(0.7));
            for at in self.some_nodes() {
                let spares = &mut detached[at];
                let next = match step {
                    0 => self.empty_volume(at),
                    1..5 if !spares.is_empty() => {
                        let any = self.rng.random_range(0..spares.len());
                        spares.remove(if takes_newest { spares.len() - 1 } else { any })
                    }
                    _ => {
                        spares.push(self.copy_volume(at));
                        continue;
                    }
                };
                let former = self.attach(at, next);
                if self.rng.random() {
                    spares.push(former);
                } else {
                    self.volumes().ledger.destroy(former.0);
                }
            }
            self.live(250, true);
        }
    }

    fn some_nodes(&mut self) -> Vec<usize> {
        let mut places: Vec<usize> = (0..self.nodes.len()).collect();
        places.shuffle(&mut self.rng);
        places.truncate(self.rng.random_range(1..=places.len()));
        places
    }

    fn empty_volume(&mut self, at: usize) -> Detached {
        let number = self.volumes().ledger.add_volume();
        (number, Volume::empty(&self.nodes[at], 100 + number as u64))
    }

    /// Half of the copies are from a stopped node.
    fn copy_volume(&mut self, at: usize) -> Detached {
        if self.rng.random() {
            self.crash(at);
        }
        self.finish_writes(at);
        let id = self.nodes[at].id;
        let volumes = self.volumes();
        volumes.rolled_back.insert(id);
        let number = volumes.ledger.copy_volume(volumes.attached[at]);
        self.note(Some(id), Kind::Fault, || {
            format!("is copied to volume {number}")
        });
        (number, Volume::copy_of(&self.nodes[at]))
    }

    /// Stops a node, gives it a volume, and returns its former one. All peers notice the end of their connections.
    fn attach(&mut self, at: usize, (number, volume): Detached) -> Detached {
        self.crash(at);
        let id = self.nodes[at].id;
        for node in &mut self.nodes {
            node.push_all(|| ShardInput::PeerDown(id));
        }
        self.nodes[at].restart_at = self.tick + self.rng.random_range(1..60);
        self.note(Some(id), Kind::Fault, || format!("gets volume {number}"));
        let former = std::mem::replace(&mut self.volumes().attached[at], number);
        (former, volume.attach(&mut self.nodes[at]))
    }

    /// The ledger counts each write at once, so a crash or a copy in these runs has them all.
    pub(super) fn finish_writes(&mut self, at: usize) {
        if let (Some(_), Some(process)) = (&self.volumes, &mut self.nodes[at].process) {
            process.log.prepare().expect("the disk has room");
            while process.writer.turn() == Turn::Worked {
                process.log.prepare().expect("the disk has room");
            }
        }
    }

    /// Up to so many ticks pass with the plan's other faults.
    fn live(&mut self, most_ticks: u64, has_clients: bool) {
        self.faults = self.plan.faults;
        for _ in 0..self.rng.random_range(most_ticks / 5..most_ticks) {
            self.break_something();
            if has_clients && self.rng.random() {
                let group = self.any_group();
                self.put(group);
            }
            self.advance_with_ledger();
        }
    }

    fn put(&mut self, group: GroupId) {
        let (at, value) = (self.any_node(), self.clients.next_value());
        self.begin(at, group, Ask::Write(Command::Put(0, value)));
    }

    fn advance_with_ledger(&mut self) {
        self.advance();
        let volumes = self.volumes.as_mut().expect("a run with volumes");
        for (parent, write) in self.nodes.iter().flat_map(|it| it.machine.take_puts()) {
            volumes.ledger.on_applied(parent, write);
        }
        for (_, _, command) in self.clients.writes.drain(..) {
            if let Command::Put(_, write) = command {
                volumes.ledger.on_acknowledged(write);
            }
        }
        if !volumes.unexported.is_empty() && self.rng.random_bool(0.1) {
            self.export_kept();
        }
    }

    fn export_kept(&mut self) {
        for (at, status) in self.statuses().into_iter().flatten() {
            let last = self.last_write(at, status.group);
            let is_applied = self.nodes[at].machine.state(status.group).applied >= status.commit;
            let volumes = self.volumes();
            if is_applied && volumes.unexported.remove(&(at, status.group)) {
                volumes.ledger.on_export(last);
                self.nodes[at].discard_exported(status.group);
            }
        }
    }

    fn last_write(&self, at: usize, group: GroupId) -> Value {
        let state = self.nodes[at].machine.state(group);
        state.keys.get(&0).copied().unwrap_or(0)
    }

    /// The other faults end. Each group has to take a new write on all replicas, after the write in `before`. Returns the new ones.
    fn converge(&mut self, before: &BTreeMap<GroupId, Value>) -> BTreeMap<GroupId, Value> {
        self.heal();
        let (start, first) = (self.tick, self.clients.next_value());
        let mut written = BTreeMap::new();
        while written.len() < self.groups.len() {
            for _ in 0..20 {
                self.advance_with_ledger();
            }
            written.clear();
            for replicas in self.statuses() {
                let group = replicas[0].1.group;
                if let Some(last) = self.common_write(&replicas).filter(|last| *last > first) {
                    written.insert(group, last);
                    continue;
                }
                assert!(
                    self.tick < start + 10 * SETTLE_TICKS,
                    "group {group} does not heal, although all volumes are back: {replicas:#?}"
                );
                self.put(group);
                self.join_removed(&replicas);
            }
        }
        for (group, old) in before {
            let history = self.volumes().ledger.history_of(written[group]);
            assert!(
                history.contains(old),
                "group {group} serves another history than its original one"
            );
        }
        written
    }

    /// The last write of a group whose replicas are all well and equal.
    fn common_write(&self, replicas: &[(usize, GroupStatus)]) -> Option<Value> {
        let group = replicas[0].1.group;
        let last = self.last_write(replicas[0].0, group);
        let is_well = |(at, status): &(usize, GroupStatus)| {
            status.failure.is_none()
                && status.leader.is_some()
                && status.membership.members == self.groups[&group].members
                && status.membership.incarnations.len() == self.nodes.len()
                && self.forgotten_member(&status.membership).is_none()
                && status.applied == replicas[0].1.last
                && self.last_write(*at, group) == last
        };
        (replicas.len() == self.nodes.len() && replicas.iter().all(is_well)).then_some(last)
    }

    /// A node needs Join if its volume changed between its removal and its return. A replica that has stopped gets no help.
    fn join_removed(&mut self, replicas: &[(usize, GroupStatus)]) {
        let group = replicas[0].1.group;
        let wanted = self.groups[&group].clone();
        for (at, node) in self.nodes.iter_mut().enumerate() {
            let status = replicas.iter().find(|it| it.0 == at).map(|it| &it.1);
            let role = wanted.members[&node.id].role;
            let lacks_role = |it: &GroupStatus| it.is_joining || it.member_role != Some(role);
            if status.is_none_or(|it| it.failure.is_none() && lacks_role(it)) {
                node.push(
                    group,
                    ShardInput::Join(group, wanted.clone(), Box::new(drop)),
                );
            }
        }
    }

    /// No replica wins elections without end, whatever histories are left.
    ///
    /// A replica that catches up passes through the terms of earlier leaders. Only its term at the first sample and later terms count.
    fn check_elections(&mut self) {
        let mut last_terms = BTreeMap::new();
        for _ in 0..SETTLE_TICKS / 10 {
            for _ in 0..10 {
                self.advance_with_ledger();
            }
            for (at, status) in self.statuses().into_iter().flatten() {
                let last_term = status.seen.last.1;
                let (first_term, terms) = last_terms
                    .entry((at, status.group))
                    .or_insert_with(|| (status.term, BTreeSet::from([last_term])));
                terms.extend((last_term >= *first_term).then_some(last_term));
                assert!(
                    terms.len() <= 1 + MOST_CALM_TERMS,
                    "a calm group holds elections without end: {status:?}"
                );
            }
        }
    }

    fn check_followers(&mut self) {
        self.pass_calmly(SETTLE_TICKS);
        for (at, status) in self.statuses().into_iter().flatten() {
            let Some(leader) = status.leader else {
                continue;
            };
            let own = self.last_write(at, status.group);
            let led = self.last_write(leader.get() as usize - 1, status.group);
            let ledger = &self.volumes().ledger;
            assert!(
                ledger.history_of(led).contains(&own) || ledger.history_of(own).contains(&led),
                "a replica follows a leader with another history: {status:?}"
            );
        }
    }
}

/// All nodes are members. Beyond three voters, the last one may be a learner.
pub(super) fn membership(ids: &[NodeId], rng: &mut Dice) -> Membership {
    let learner = ids.last().filter(|_| ids.len() > 3 && rng.random_bool(0.3));
    let member = |id: &NodeId| {
        let role = if learner == Some(id) {
            MemberRole::Learner
        } else {
            MemberRole::Voter
        };
        let address = super::address(*id);
        (*id, Member { role, address })
    };
    Membership::new(ids.iter().map(member).collect())
}
