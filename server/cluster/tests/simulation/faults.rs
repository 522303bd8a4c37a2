//! The faults that a seed draws. Each ends by itself, except a wipe and some wrong clocks.

use multiraft_engine::shard::ShardInput;
use multiraft_engine::state_machine::GroupError;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::admin::NodeCondition;
use multiraft_server_cluster::is_directory;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::operator::NAMES;
use crate::outcasts::DAY;
use crate::settle::voters;
use crate::tenants::Choice;
use crate::world::{SECOND, World};

/// The time in which faults begin, and the longest of them.
const FAULT_TIME: u64 = 60 * SECOND;
const LONGEST: u64 = 25 * SECOND;

impl World {
    /// Each seed has its own kinds and rate of faults, so that some clusters work most of the time.
    pub fn suffer(&mut self) {
        let first = NodeId::new(1).unwrap();
        self.batch_crashes = 0.4;
        if self.rng.random() {
            self.create_all(first, &NAMES);
        } else {
            for name in &NAMES[1..] {
                self.create(first, name);
            }
        }
        self.pass(2 * SECOND);
        self.lateness = *[0.0, 0.01, 0.1].choose(&mut self.rng).unwrap();
        let kinds = (0..13).sample(&mut self.rng, 4);
        self.exports_fail = self.rng.random_ratio(1, 4);
        let has_wrong_clocks: bool = self.rng.random();
        let period = self.rng.random_range(40..200);
        for tick in 0..FAULT_TIME + LONGEST {
            if tick == FAULT_TIME {
                self.batch_crashes = 0.0;
            }
            self.pass(1);
            self.judge_generations();
            let Some(node) = self.any_node() else {
                continue;
            };
            match self.rng.random_range(0..20) {
                0..4 => {
                    let name = self.any_name();
                    self.put(node, Choice::Name(name));
                }
                4 | 5 => {
                    let tenant = self.any_group().tenant_id;
                    self.put(node, Choice::Tenant(tenant));
                }
                6 if self.is_awake(node) => self.any_command(node),
                7 if self.has_authorities && self.is_awake(node) => self.issue_credentials(node),
                _ => {}
            }
            if has_wrong_clocks && self.rng.random_ratio(1, period) {
                let length = self.rng.random_range(1..LONGEST);
                self.misset_clock(node, length);
            }
            if tick < FAULT_TIME && self.rng.random_ratio(1, period) {
                let kind = *kinds.choose(&mut self.rng).unwrap();
                self.inflict(kind, node);
            }
        }
        self.lateness = 0.0;
        if self.exports_fail {
            // The disks stay full for longer than an export would be kept.
            self.skipped += DAY;
            self.pass(SECOND);
            self.exports_fail = false;
        }
    }

    fn inflict(&mut self, kind: u32, id: NodeId) {
        let length = self.rng.random_range(SECOND..LONGEST);
        match kind {
            0 => self.stop(id, length),
            1 => {
                self.note("pause", format_args!("node {id} for {length}"));
                self.node(id).paused_until = self.tick + length;
            }
            2 | 3 => self.partition(length),
            4 => {
                self.hang(id);
                self.at(id, length, move |world| world.end_hang(id));
            }
            5 if self.rng.random()
                && self
                    .machines
                    .values()
                    .filter(|machine| machine.saved.cluster.is_some())
                    .count()
                    > 3 =>
            {
                self.wipe(id);
            }
            5 => self.lose_replica(id),
            6 | 7 => self.lose_majority(),
            8 => {
                let peer = self.any_node().filter(|peer| *peer != id);
                self.cut(peer.map(|peer| (id, peer)).into_iter().collect(), length);
            }
            9 => self.cut_off_voter(length),
            10 => {
                let groups = self.nodes[&id].engine.replicas.keys().copied();
                if let Some(group) = groups.choose(&mut self.rng) {
                    self.halt(id, group);
                    self.at(id, length, move |world| {
                        world.after(0, move |world| world.stop(id, 1));
                    });
                }
            }
            11 => self.roll_back_after(length),
            _ => {
                let hours = self.rng.random_range(1..36);
                self.skipped += DAY / 24 * hours;
                self.note("hours", format_args!("{hours}"));
            }
        }
    }

    pub fn wipe(&mut self, id: NodeId) {
        for group in self.nodes[&id]
            .engine
            .replicas
            .keys()
            .copied()
            .collect::<Vec<_>>()
        {
            self.note_destroyed(group, id);
        }
        self.remove_machine(id);
        self.note("wipe", format_args!("node {id}"));
        self.add_machine();
    }

    /// Draws whether a leader that has written a batch crashes before the next one, and inflicts that.
    pub fn crashes_between_batches(&mut self, id: NodeId) -> bool {
        let crashes = self.rng.random_bool(self.batch_crashes);
        if crashes {
            let event = if self.is_open(id) {
                "partial change"
            } else {
                "partial first write"
            };
            self.note(event, format_args!("node {id}"));
            let length = self.rng.random_range(1..5 * SECOND);
            self.stop(id, length);
        }
        crashes
    }

    pub fn stop(&mut self, id: NodeId, length: u64) {
        self.crash(id);
        self.after(length, move |world| world.start(id));
    }

    /// The replica applies nothing until its node restarts.
    pub fn halt(&mut self, id: NodeId, group: GroupId) {
        self.note("halt", format_args!("node {id}, group {group}"));
        let (engine, error) = (
            &mut self.node(id).engine,
            GroupError::NewerVersion("a fault".to_owned()),
        );
        engine.halted.insert(group);
        engine.inbox.push(ShardInput::Damaged(group, error));
    }

    /// One voter loses its links to the others, and the operator takes them for lost.
    fn cut_off_voter(&mut self, length: u64) {
        let record = self.any_group();
        let id = voters(&record).choose(&mut self.rng).unwrap();
        let others = voters(&record).filter(|other| *other != id);
        self.cut(others.map(|other| (id, other)).collect(), length);
        self.after(length - 1, move |world| {
            world.recover_quorum(id, GroupId(record.group_id));
        });
    }

    fn partition(&mut self, length: u64) {
        let count = self.rng.random_range(1..=3);
        let side = self.machines.keys().copied().sample(&mut self.rng, count);
        let others = self
            .machines
            .keys()
            .copied()
            .filter(|other| !side.contains(other));
        let cuts = others
            .flat_map(|other| side.iter().map(move |id| (*id, other)))
            .collect();
        self.cut(cuts, length);
    }

    /// One cut in three loses the messages of one direction only.
    pub fn cut(&mut self, mut cuts: Vec<(NodeId, NodeId)>, length: u64) {
        if self.rng.random_ratio(2, 3) {
            cuts.extend(cuts.clone().into_iter().map(|(from, to)| (to, from)));
        }
        self.note("cut", format_args!("{cuts:?} for {length}"));
        self.cuts.extend(&cuts);
        self.after(length, move |world| {
            world.cuts.retain(|cut| !cuts.contains(cut));
            // A connection that has lost bytes has ended.
            for (id, peer) in cuts
                .into_iter()
                .flat_map(|(from, to)| [(from, to), (to, from)])
            {
                world.at(id, 0, move |world| {
                    world.node(id).engine.inbox.push(ShardInput::PeerDown(peer));
                });
            }
        });
    }

    pub fn hang(&mut self, id: NodeId) {
        self.note("hang", format_args!("node {id}"));
        self.node(id).engine.is_hung = true;
        self.at(id, SECOND, move |world| {
            let node = world.node(id);
            if node.engine.is_hung {
                node.condition = NodeCondition::Stuck;
                node.engine.inbox.push(ShardInput::GiveWay);
            }
        });
    }

    pub fn end_hang(&mut self, id: NodeId) {
        self.trace(format_args!("the disk of node {id} goes on"));
        let node = self.node(id);
        (node.engine.is_hung, node.condition) = (false, NodeCondition::Serving);
        node.engine.inbox.push(ShardInput::LeadAgain);
    }

    fn note_destroyed(&mut self, group: GroupId, id: NodeId) {
        let voters = self.nodes[&id].engine.replicas[&group]
            .membership
            .configuration()
            .voters;
        self.judge
            .released
            .extend(self.nodes[&id].engine.values(group));
        self.judge.destroyed.insert((group, id));
        self.judge
            .crippled
            .extend((voters.contains(&id) && voters.len() < 3).then_some(group));
    }

    /// A node loses one of its replicas, with or without a restart.
    fn lose_replica(&mut self, id: NodeId) {
        let groups = self.nodes[&id].engine.replicas.keys().copied();
        if let Some(group) = groups.choose(&mut self.rng) {
            self.drop_replica(id, group);
            if self.rng.random() {
                self.stop(id, 1);
            }
        }
    }

    /// Deletes a replica without telling its group, as `group leave` does after a conflict.
    pub fn drop_replica(&mut self, id: NodeId, group: GroupId) {
        self.note_destroyed(group, id);
        let engine = &mut self.nodes.get_mut(&id).unwrap().engine;
        engine.shard.discard(group);
        engine.status(group, self.tick);
        let is_hung = engine.is_hung;
        // The deletion is a fault, and no action of the node.
        if self.take_removed(id).is_empty() && is_hung {
            self.judge.delayed_drops.insert((group, id));
        }
        self.note("lost replica", format_args!("node {id}, group {group}"));
    }

    /// One voter falls behind, the others fail, the operator recovers in one way or the other, and they return.
    fn lose_majority(&mut self) {
        let record = self.any_group();
        let group = GroupId(record.group_id);
        let mut voters: Vec<NodeId> = record
            .nodes
            .iter()
            .copied()
            .filter_map(NodeId::new)
            .collect();
        let survivor = voters.swap_remove(self.rng.random_range(0..voters.len()));
        let lag = self.rng.random_range(1..10 * SECOND);
        self.stop(survivor, lag + 1);
        self.after(lag, move |world| {
            let length = world.rng.random_range(5 * SECOND..LONGEST - lag);
            for voter in voters {
                world.stop(voter, length);
            }
        });
        self.after(lag + 3 * SECOND, move |world| {
            world.recover_quorum(survivor, group);
        });
        if is_directory(group.0) {
            self.after(lag + 4 * SECOND, move |world| {
                world.recover_directory(survivor);
            });
        }
    }
}
