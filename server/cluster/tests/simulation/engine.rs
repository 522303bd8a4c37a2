//! The replicas of one process: a real shard, apply stage and log on a simulated disk, with a small state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, mpsc};

use multiraft::testkit::Process;
use multiraft::{InMemory, State};
use multiraft_engine::config::Config;
use multiraft_engine::events::GroupEvent;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::shard::{Answer, ApplyTask, GroupStatus, ShardInput};
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_kv::fence;
use multiraft_logdb::sim::SimDisk;
use multiraft_proto::cluster::Records;
use multiraft_proto::kv_command::Fence;
use multiraft_server_cluster::internal::FIRST_DIRECTORY;
use multiraft_server_cluster::internal::steward::{LoggedSettings, Replicas};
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
                    value: value @ 1..,
                    office: 0,
                    ..
                },
            ) if fence::admits_command(self.fence, &self.name, 0, payload) => {
                self.values.push(value);
            }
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
                    value,
                },
            ) if office == self.office => {
                self.batches.push(batch);
                self.values.push(value);
            }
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
    pub process: Process<InMemory<Ledger>, Then, Then>,
    pub outbox: Vec<Envelope>,
    pub outcomes: Vec<(Then, Option<bool>)>,
    pub replicas: BTreeMap<GroupId, Replica>,
    pub connected: BTreeSet<NodeId>,
    pub is_hung: bool,
    /// The groups whose replicas a fault has halted.
    pub halted: BTreeSet<GroupId>,
    /// The groups whose replicas may report a conflict.
    pub may_conflict: BTreeSet<GroupId>,
    /// The deleted replicas that the judge has not seen yet, with their values.
    pub removed: Vec<(GroupId, Vec<u64>)>,
    node: NodeId,
    wants_turn: bool,
}

impl Deref for Engine {
    type Target = Process<InMemory<Ledger>, Then, Then>;

    fn deref(&self) -> &Self::Target {
        &self.process
    }
}

impl DerefMut for Engine {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.process
    }
}

impl Engine {
    pub fn start(node: NodeId, disks: [Arc<SimDisk>; 2], seed: u64) -> Self {
        let config = Config {
            incarnation: INCARNATION,
            shards: 1,
            ..Config::new(node)
        };
        let process = Process::start(config, disks, InMemory::default(), seed).unwrap();
        process.supervision.set_first_control_group(FIRST_DIRECTORY);
        Self {
            process,
            halted: BTreeSet::new(),
            may_conflict: BTreeSet::new(),
            removed: Vec::new(),
            outbox: Vec::new(),
            outcomes: Vec::new(),
            replicas: BTreeMap::new(),
            connected: BTreeSet::new(),
            is_hung: false,
            node,
            wants_turn: true,
        }
    }

    /// Turns until nothing is left to do here.
    pub fn run(&mut self, tick: u64) {
        while self.wants_turn || !self.inbox.is_empty() {
            self.turn(tick);
            while !self.is_hung && self.turn_writer().unwrap() {}
        }
    }

    fn turn(&mut self, tick: u64) {
        let effects = self.turn_shard(tick).unwrap();
        self.wants_turn = effects.wants_turn;
        self.outbox.extend(effects.send);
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
        for task in &effects.apply {
            if let ApplyTask::Remove(group) = *task {
                self.removed.push((group, self.values(group)));
            }
        }
        let mut tasks = effects.snapshot_tasks;
        if !effects.apply.is_empty() {
            let Ok(round) = self.applier.run(effects.apply);
            if !round.halted.is_empty() {
                self.inbox.push(ShardInput::Halted(round.halted));
            }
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
            let group = task.group();
            let done = task.run(&*self.machine, &*self.store).unwrap();
            self.inbox.push(ShardInput::SnapshotDone(group, done));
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
            GroupEvent::Halted { group, error } => {
                // A replica without client data reports a conflict as `Uncounted`, and gives way.
                let is_conflict = matches!(
                    error.withdrawal(),
                    Some(Withdrawal::Conflict | Withdrawal::Uncounted)
                );
                let is_due = self.halted.contains(&group)
                    || (is_conflict && self.may_conflict.contains(&group));
                assert!(is_due, "group {group} halts on node {}: {error}", self.node);
                self.replicas.entry(group).or_default().is_ready = false;
            }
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

    pub fn values(&self, group: GroupId) -> Vec<u64> {
        self.machine
            .peek(group, |state| state.values.clone())
            .unwrap_or_default()
    }

    pub fn status(&mut self, group: GroupId, tick: u64) -> Option<GroupStatus> {
        self.ask(tick, |reply| ShardInput::Status(vec![group], reply))?
            .pop()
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

    fn is_outcast(&self, group: GroupId) -> bool {
        self.supervision.is_outcast(group)
    }

    fn logged(&self, group: GroupId) -> LoggedSettings {
        let logged = |state: &Ledger| LoggedSettings {
            name: state.name.clone(),
            port: 0,
            fence: state.fence,
        };
        self.machine.peek(group, logged).unwrap_or_default()
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.connected.contains(&peer)
    }

    fn is_working(&self, _: GroupId, voter: NodeId) -> bool {
        self.is_connected(voter)
    }

    fn snapshot_progress(&self, _: GroupId, _: NodeId) -> Option<(u64, u64)> {
        None
    }
}
