//! The replicas of one process: a real shard, apply stage and log on a simulated disk, with a small state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};

use multiraft::{InMemory, State};
use multiraft_engine::apply::Applier;
use multiraft_engine::config::Config;
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::events::GroupEvent;
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::shard::{Answer, GroupStatus, Shard, ShardInput};
use multiraft_engine::snapshot::SnapshotStore;
use multiraft_engine::start::{forget_left, load};
use multiraft_engine::traits::Log;
use multiraft_engine::types::{GroupId, Moment, NodeId, Term};
use multiraft_kv::fence;
use multiraft_logdb::sim::{Marks, SimDisk};
use multiraft_logdb::{Identity, LogDb, Options, SnapshotDir, Turn, Writer};
use multiraft_proto::cluster::Records;
use multiraft_proto::kv_command::Fence;
use multiraft_server_cluster::internal::steward::{Logged, Replicas};
use prost::Message;

use crate::world::World;

/// A wiped node returns under a new id.
pub const INCARNATION: u64 = 1;

/// What follows a proposal or a read: it was applied, or refused by the state machine, or has no outcome.
pub type Then = Box<dyn FnOnce(&mut World, Option<bool>)>;

/// A tenant's write, or one of a directory's leader. A leader's first write has no batch, and makes those of others fail.
#[derive(Clone, PartialEq, Message)]
pub struct Command {
    #[prost(uint64, tag = "1")]
    pub value: u64,
    #[prost(uint64, tag = "2")]
    pub office: u64,
    #[prost(message, optional, tag = "3")]
    pub batch: Option<Records>,
}

/// The state of a tenant's group, or of a directory.
#[derive(Clone, PartialEq, Message)]
pub struct Ledger {
    #[prost(uint64, repeated, tag = "1")]
    pub values: Vec<u64>,
    #[prost(uint64, tag = "2")]
    office: u64,
    #[prost(message, repeated, tag = "3")]
    batches: Vec<Records>,
    #[prost(string, tag = "4")]
    name: String,
    #[prost(message, optional, tag = "5")]
    fence: Option<Fence>,
}

impl Ledger {
    /// The last version of each of a directory's records, as the node reads them from its keys.
    pub fn records(&self) -> Records {
        let (mut all, mut nodes, mut groups) =
            (Records::default(), BTreeMap::new(), BTreeMap::new());
        for batch in &self.batches {
            let revision = all.cluster.map_or(0, |cluster| cluster.revision);
            assert_eq!(batch.since, revision, "a directory's log has no gap");
            all.cluster = batch.cluster;
            nodes.extend(batch.nodes.iter().map(|node| (node.node_id, node)));
            groups.extend(batch.groups.iter().map(|group| (group.group_id, group)));
        }
        all.nodes = nodes.into_values().cloned().collect();
        all.groups = groups.into_values().cloned().collect();
        all
    }
}

impl State for Ledger {
    type Output = bool;

    fn apply(&mut self, payload: &[u8]) -> bool {
        match (fence::decode(payload), Command::decode(payload).unwrap()) {
            (Some((new, name)), _) if fence::is_newer(new, self.fence) => {
                (self.fence, self.name) = (Some(new), name);
            }
            (
                None,
                Command {
                    value: value @ 1.., ..
                },
            ) if fence::admits_command(self.fence, &self.name, payload) => self.values.push(value),
            (
                None,
                Command {
                    office: office @ 1..,
                    batch: None,
                    ..
                },
            ) => self.office = office,
            (
                None,
                Command {
                    office,
                    batch: Some(batch),
                    ..
                },
            ) if office == self.office => self.batches.push(batch),
            _ => return false,
        }
        true
    }

    fn save(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        Self::decode(saved).ok()
    }
}

/// A replica, as its events describe it.
#[derive(Debug, Default)]
pub struct Replica {
    pub membership: Arc<Membership>,
    pub term: Term,
    pub leader: Option<NodeId>,
    pub is_ready: bool,
}

pub struct Engine {
    pub inbox: Vec<ShardInput<Then, Then>>,
    pub outbox: Vec<Envelope>,
    pub outcomes: Vec<(Then, Option<bool>)>,
    pub replicas: BTreeMap<GroupId, Replica>,
    pub connected: BTreeSet<NodeId>,
    pub machine: Arc<InMemory<Ledger>>,
    pub shard: Shard<Then, Then>,
    pub is_hung: bool,
    left: BTreeSet<GroupId>,
    has_unwritten: bool,
    wants_turn: bool,
    applier: Applier<InMemory<Ledger>, Then>,
    store: Arc<SnapshotDir>,
    log: (Arc<LogDb>, Writer, Arc<Marks>),
}

impl Engine {
    pub fn start(node: NodeId, [log, snapshots]: [Arc<SimDisk>; 2], seed: u64) -> Self {
        let mut options = Options::new(
            "",
            Identity {
                cluster_id: 1,
                node,
            },
        );
        (options.segment_bytes, options.min_free_bytes) = (64 << 10, 1);
        let (log, writer) = LogDb::open_on(log, INCARNATION, options).unwrap();
        let (marks, machine) = (Arc::new(Marks::default()), Arc::new(InMemory::default()));
        log.set_observer(marks.clone());
        let store = SnapshotDir::open(snapshots, INCARNATION).unwrap();
        let config = Config {
            incarnation: INCARNATION,
            shards: 1,
            ..Config::new(node)
        };
        let (mut shard, mut left) = (
            Shard::new(0, config, log.clone(), false, seed),
            BTreeSet::new(),
        );
        for stored in log.take_stored_groups() {
            let description = Description::decode(&stored.meta).unwrap();
            if description.standing == Standing::Left {
                forget_left(stored.group, &*machine, &*store).unwrap();
                shard.restore_left(&stored, description.membership);
                left.insert(stored.group);
            } else {
                shard.restore(
                    &stored,
                    load(&stored, description, &*machine, &*store).unwrap(),
                );
            }
        }
        Self {
            inbox: Vec::new(),
            outbox: Vec::new(),
            outcomes: Vec::new(),
            replicas: BTreeMap::new(),
            connected: BTreeSet::new(),
            applier: Applier::new(Arc::clone(&machine)),
            is_hung: false,
            has_unwritten: false,
            wants_turn: true,
            log: (log, writer, marks),
            machine,
            shard,
            left,
            store,
        }
    }

    /// Turns until nothing is left to do here.
    pub fn run(&mut self, tick: u64) {
        while self.wants_turn || !self.inbox.is_empty() {
            self.turn(tick);
            if !self.is_hung && std::mem::take(&mut self.has_unwritten) {
                let (_, writer, marks) = &mut self.log;
                while matches!(writer.turn(), Turn::Worked) {}
                self.inbox.extend(
                    marks
                        .take_durable()
                        .into_iter()
                        .map(|(_, ticket)| ShardInput::Durable(ticket)),
                );
            }
        }
    }

    fn turn(&mut self, tick: u64) {
        let time = ShardInput::Time(Moment(1 + 1000 * tick));
        let effects = self
            .shard
            .turn([time].into_iter().chain(self.inbox.drain(..)));
        self.wants_turn = effects.wants_turn;
        if let Some(batch) = effects.write {
            self.log.0.append(batch).unwrap();
            self.has_unwritten = true;
        }
        self.inbox.extend(
            effects
                .fetches
                .into_iter()
                .map(|fetch| ShardInput::Fetched(fetch.run(&*self.log.0))),
        );
        self.outbox
            .extend(effects.send.into_iter().chain(effects.send_snapshots));
        self.outcomes
            .extend(effects.refused.into_iter().map(|(then, _)| (then, None)));
        self.outcomes.extend(
            effects
                .reads
                .into_iter()
                .map(|(then, read)| (then, read.ok().map(|_| true))),
        );
        effects.answers.into_iter().for_each(Answer::deliver);
        for event in effects.events {
            self.note(event);
        }
        let mut tasks = effects.snapshot_tasks;
        if !effects.apply.is_empty() {
            let Ok(round) = self.applier.run(effects.apply);
            assert_eq!(round.halted, []);
            self.outcomes.extend(
                round
                    .completions
                    .into_iter()
                    .map(|(then, output)| (then, output.ok().flatten())),
            );
            self.inbox.push(ShardInput::Applied(round.marks));
            tasks.extend(round.snapshots);
        }
        for task in tasks {
            self.inbox.push(ShardInput::SnapshotDone(
                task.group(),
                task.run(&*self.machine, &*self.store).unwrap(),
            ));
        }
    }

    fn note(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::MemberReady { group, membership } => {
                let replica = self.replicas.entry(group).or_default();
                (replica.membership, replica.is_ready) = (membership, true);
            }
            GroupEvent::MembershipChanged {
                group, membership, ..
            } => self.replicas.entry(group).or_default().membership = membership,
            GroupEvent::LeaderUpdated {
                group,
                term,
                leader,
            } => {
                let replica = self.replicas.entry(group).or_default();
                (replica.term, replica.leader) = (term, leader);
            }
            GroupEvent::Left { group } => {
                self.replicas.remove(&group);
                self.left.insert(group);
            }
            GroupEvent::Halted { group, error } => panic!("group {group} halts: {error}"),
            GroupEvent::Snapshot { .. } => {}
        }
    }

    /// The answer to an input that the shard answers in one turn.
    pub fn ask<T: Send + 'static>(
        &mut self,
        tick: u64,
        input: impl FnOnce(Box<dyn FnOnce(T) + Send>) -> ShardInput<Then, Then>,
    ) -> Option<T> {
        let (sender, receiver) = mpsc::channel();
        self.inbox
            .push(input(Box::new(move |answer| drop(sender.send(answer)))));
        self.run(tick);
        receiver.try_recv().ok()
    }

    pub fn status(&mut self, group: GroupId, tick: u64) -> Option<GroupStatus> {
        self.ask(tick, |reply| ShardInput::Status(vec![group], reply))?
            .pop()
    }

    /// The bytes and the checksum of a snapshot's file.
    pub fn snapshot_file(&self, group: GroupId, snapshot: &Snapshot) -> Option<(Vec<u8>, u32)> {
        let file = self.store.open(group, snapshot.index).ok()?;
        let mut bytes = vec![0; usize::try_from(file.bytes()).unwrap()];
        file.read_exact_at(&mut bytes, 0).unwrap();
        Some((bytes, file.checksum()))
    }

    pub fn receive(
        &self,
        group: GroupId,
        snapshot: &Snapshot,
        (bytes, checksum): &(Vec<u8>, u32),
    ) -> Option<()> {
        let mut file = self
            .store
            .receive(group, snapshot, bytes.len() as u64, *checksum)
            .ok()?;
        file.append(bytes).ok()?;
        file.finish().ok()
    }
}

impl Replicas for Engine {
    fn replica(&self, group: GroupId) -> Option<(Arc<Membership>, Option<NodeId>)> {
        self.replicas
            .get(&group)
            .map(|replica| (Arc::clone(&replica.membership), replica.leader))
    }

    fn has_state(&self, group: GroupId) -> bool {
        self.replicas
            .get(&group)
            .is_some_and(|replica| replica.is_ready)
    }

    fn has_left(&self, group: GroupId) -> bool {
        self.left.contains(&group)
    }

    fn logged(&self, group: GroupId) -> Logged {
        let logged = |state: &Ledger| Logged {
            name: state.name.clone(),
            port: 0,
            fence: state.fence,
        };
        self.machine.peek(group, logged).unwrap_or_default()
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.connected.contains(&peer)
    }

    fn copied(&self, _: GroupId, _: NodeId) -> Option<(u64, u64)> {
        None
    }
}
