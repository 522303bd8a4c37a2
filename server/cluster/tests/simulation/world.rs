//! Time, the network and the machines. A message is a closure that runs at its receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Arguments;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::snapshot::{SnapshotSending, Travelling};
use multiraft_engine::traits::NoteKind;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_logdb::sim::SimDisk;
use multiraft_proto::cluster::{InitRequest, Records};
use multiraft_server_cluster::founding;
use multiraft_server_cluster::internal::leader::Limits;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use crate::Counts;
use crate::engine::INCARNATION;
use crate::judge::Judge;
use crate::node::{Node, own_record};
use crate::outcasts::Export;

/// Ticks of a second.
pub const SECOND: u64 = 10;
/// Messages that can follow each other within a tick.
const HOPS: usize = 6;
/// The silence after which a connection ends.
const SILENCE: u64 = 4 * SECOND;

pub type Event = Box<dyn FnOnce(&mut World)>;

/// What outlives a process.
#[derive(Clone)]
pub struct Machine {
    pub disks: [Arc<SimDisk>; 2],
    /// The copy of the records in its file.
    pub saved: Records,
    pub exports: Vec<Export>,
    /// The values that earlier processes have applied to each replica.
    pub stored: BTreeMap<GroupId, BTreeSet<u64>>,
}

pub struct World {
    pub rng: SmallRng,
    pub tick: u64,
    /// A wiped machine is gone.
    pub machines: BTreeMap<NodeId, Machine>,
    pub nodes: BTreeMap<NodeId, Node>,
    /// The directions in which messages are lost.
    pub cuts: BTreeSet<(NodeId, NodeId)>,
    /// A node without connections for Raft, whose own calls still succeed.
    pub undiallable: Option<NodeId>,
    /// The time that has passed on the calendar without any tick.
    pub skipped: Duration,
    /// What each wrong clock would have shown at the start.
    pub clocks: BTreeMap<NodeId, Duration>,
    /// No disk has room for an export.
    pub exports_fail: bool,
    /// The share of messages that are late.
    pub lateness: f64,
    /// Tenants get authorities of their own.
    pub has_authorities: bool,
    pub limits: Limits,
    /// The chance that a leader crashes between two transactions of one change.
    pub batch_crashes: f64,
    pub judge: Judge,
    pub counts: Counts,
    /// By tick, and then in the order of their creation.
    events: BTreeMap<(u64, u64), Event>,
    /// When each node last heard from each peer.
    heard: BTreeMap<(NodeId, NodeId), u64>,
    serial: u64,
    /// All ids that a machine has had.
    pub ids: Vec<NodeId>,
    is_traced: bool,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let usual = Limits::default();
        let mut world = Self {
            rng: SmallRng::seed_from_u64(seed),
            tick: 0,
            machines: BTreeMap::new(),
            nodes: BTreeMap::new(),
            cuts: BTreeSet::new(),
            undiallable: None,
            skipped: Duration::ZERO,
            clocks: BTreeMap::new(),
            exports_fail: false,
            lateness: 0.0,
            limits: Limits {
                batch_records: [2, 2, 2, 3, usual.batch_records][(seed % 5) as usize],
                retention_millis: [usual.retention_millis, 10_000, 35_000][(seed % 3) as usize],
            },
            batch_crashes: 0.0,
            judge: Judge::default(),
            counts: Counts::new(),
            events: BTreeMap::new(),
            heard: BTreeMap::new(),
            serial: 0,
            ids: Vec::new(),
            has_authorities: seed.is_multiple_of(2),
            is_traced: std::env::var_os("TRACE").is_some(),
        };
        let nodes = (0..world.rng.random_range(4..=7))
            .map(|_| own_record(world.add_machine()))
            .collect();
        let request = InitRequest {
            dead_after_millis: world.rng.random_range(5_000..30_000),
            ..InitRequest::default()
        };
        world.absorb(
            NodeId::new(1).unwrap(),
            founding::found(NonZeroU64::MIN, &request, 1, nodes).unwrap(),
        );
        world.pass(5 * SECOND);
        world
    }

    pub fn now(&self) -> Duration {
        Duration::from_millis(self.tick * 1000 / SECOND)
    }

    pub fn date(&self) -> Duration {
        self.now() + self.skipped
    }

    /// A number above 0 that is never given again.
    pub fn serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub fn trace(&self, what: Arguments) {
        if self.is_traced {
            println!("{:5} {what}", self.tick);
        }
    }

    pub fn note(&mut self, event: &'static str, what: Arguments) {
        self.trace(format_args!("{event}: {what}"));
        *self.counts.entry(event).or_default() += 1;
    }

    pub fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub fn any_node(&mut self) -> Option<NodeId> {
        self.nodes.keys().copied().choose(&mut self.rng)
    }

    pub fn is_awake(&self, id: NodeId) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|node| node.paused_until <= self.tick)
    }

    /// Whether a call from one node to another gets a response now.
    pub fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        self.is_awake(to) && !self.cuts.contains(&(from, to)) && !self.cuts.contains(&(to, from))
    }

    /// The same for the messages of Raft.
    pub fn connects(&self, from: NodeId, to: NodeId) -> bool {
        self.reaches(from, to) && !self.is_blocked(from, to)
    }

    fn is_blocked(&self, from: NodeId, to: NodeId) -> bool {
        from != to && self.undiallable.is_some_and(|id| id == from || id == to)
    }

    pub fn add_machine(&mut self) -> NodeId {
        self.add_machine_as(u32::try_from(self.ids.len()).unwrap() + 1)
    }

    pub fn add_machine_as(&mut self, id: u32) -> NodeId {
        let id = NodeId::new(id).unwrap();
        self.ids.push(id);
        self.machines.insert(
            id,
            Machine {
                disks: [SimDisk::new(), SimDisk::new()],
                saved: Records::default(),
                exports: Vec::new(),
                stored: BTreeMap::new(),
            },
        );
        self.start(id);
        id
    }

    pub fn start(&mut self, id: NodeId) {
        let life = self.serial();
        if let Some(machine) = self
            .machines
            .get(&id)
            .filter(|_| !self.nodes.contains_key(&id))
        {
            self.nodes
                .insert(id, Node::start(id, machine, life, self.rng.random()));
            self.judge.on_start(id, machine.stored.keys());
            self.note("start", format_args!("node {id}"));
        }
    }

    pub fn crash(&mut self, id: NodeId) {
        if self.nodes.contains_key(&id) {
            self.judge_removals(id);
            // The crash undoes each drop that a hung disk has not stored.
            self.judge.delayed_drops.retain(|(_, node)| *node != id);
            self.note_stored(id);
            let node = self.nodes.remove(&id);
            let disks = &self.machines[&id].disks;
            disks[0].fail_from(disks[0].operations());
            drop(node);
            for disk in disks {
                disk.crash(self.rng.random());
            }
            self.heard
                .retain(|(one, other), _| *one != id && *other != id);
            self.note("crash", format_args!("node {id}"));
            self.connect();
        }
    }

    pub fn after(&mut self, ticks: u64, event: impl FnOnce(&mut Self) + 'static) {
        let at = (self.tick + ticks, self.serial());
        self.events.insert(at, Box::new(event));
    }

    pub fn cancel_events(&mut self) {
        self.events.clear();
    }

    /// Runs an event in a node's present process. A paused process runs it when it resumes.
    pub fn at(&mut self, id: NodeId, ticks: u64, event: impl FnOnce(&mut Self) + 'static) {
        let life = self.nodes.get(&id).map(|node| node.life);
        self.after(ticks, move |world| {
            match world
                .nodes
                .get_mut(&id)
                .filter(|node| Some(node.life) == life)
            {
                Some(node) if node.paused_until > world.tick => node.held.push(Box::new(event)),
                Some(_) => event(world),
                None => {}
            }
        });
    }

    pub fn send(&mut self, from: NodeId, to: NodeId, event: impl FnOnce(&mut Self) + 'static) {
        let is_late = from != to && self.rng.random_bool(self.lateness);
        let delay = if is_late {
            1 << self.rng.random_range(0..6)
        } else {
            0
        };
        if !self.cuts.contains(&(from, to)) {
            self.at(to, delay, event);
        }
    }

    pub fn pass(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.tick += 1;
            if self.tick.is_multiple_of(SECOND / 2) {
                self.connect();
            }
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            for &id in &ids {
                if self.is_awake(id) {
                    self.tick_node(id);
                }
            }
            for _ in 0..HOPS {
                while let Some(event) = self
                    .events
                    .first_entry()
                    .filter(|event| event.key().0 <= self.tick)
                {
                    event.remove()(self);
                }
                for &id in &ids {
                    self.run_engine(id);
                }
            }
        }
    }

    /// Opens and ends connections as the transport does.
    fn connect(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            for peer in self.ids.clone().into_iter().filter(|peer| *peer != id) {
                if self.is_awake(id) && self.connects(id, peer) {
                    self.heard.insert((id, peer), self.tick);
                    self.meet(id, peer);
                }
                let is_open = self
                    .heard
                    .get(&(id, peer))
                    .is_some_and(|at| self.tick < at + SILENCE);
                let engine = &mut self.node(id).engine;
                if is_open {
                    engine.connected.insert(peer);
                } else if engine.connected.remove(&peer) {
                    engine.inbox.push(ShardInput::PeerDown(peer));
                }
            }
        }
    }

    /// Gives a node the first note of its peer, with which a connection begins.
    fn meet(&self, id: NodeId, peer: NodeId) {
        let (own, other) = (&self.nodes[&id].engine, &self.nodes[&peer].engine);
        if !own.connected.contains(&peer) {
            let note = other.supervision.meetings.note_for(id, NoteKind::First);
            own.supervision.meetings.on_note(peer, INCARNATION, &note);
        }
    }

    fn run_engine(&mut self, id: NodeId) {
        let Some(node) = self
            .nodes
            .get_mut(&id)
            .filter(|node| node.paused_until <= self.tick)
        else {
            return;
        };
        self.judge.note_finished_recoveries(id, &node.engine);
        node.engine.may_conflict = self.judge.conflicts_at(id, &node.engine);
        node.engine.run(self.tick);
        let (envelopes, outcomes) = (
            std::mem::take(&mut node.engine.outbox),
            std::mem::take(&mut node.engine.outcomes),
        );
        self.judge_removals(id);
        for mut envelope in envelopes {
            envelope.incarnation = INCARNATION;
            self.transmit(envelope);
        }
        for (then, outcome) in outcomes {
            // An earlier outcome may have crashed the process.
            if self.nodes.contains_key(&id) {
                then(self, outcome);
            }
        }
    }

    fn transmit(&mut self, envelope: Envelope) {
        let (group, from, to) = (envelope.group, envelope.from, envelope.to);
        let Message::InstallSnapshot { snapshot } = &envelope.message else {
            if self.is_blocked(from, to) {
                return;
            }
            return self.send(from, to, move |world| {
                world
                    .node(to)
                    .engine
                    .inbox
                    .push(ShardInput::Messages(vec![envelope]));
            });
        };
        let sent = Travelling {
            group,
            to,
            index: snapshot.index,
        };
        let receiver = self
            .nodes
            .get(&to)
            .filter(|node| self.connects(from, to) && !node.engine.is_hung);
        let sender = &self.nodes[&from].engine;
        let outcome = receiver.map_or(SnapshotSending::Aborted, |node| {
            sender.send_snapshot(&node.engine, group, snapshot)
        });
        if outcome == SnapshotSending::Completed {
            let input = ShardInput::SnapshotReceived(envelope);
            self.node(to).engine.inbox.push(input);
        }
        self.node(from)
            .engine
            .inbox
            .push(ShardInput::SnapshotSending(sent, outcome));
    }
}
