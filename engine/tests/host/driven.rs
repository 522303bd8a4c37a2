//! Shards without threads: a test turns them, and sees what each turn asks for.

use std::collections::BTreeMap;
use std::sync::Arc;

use multiraft_engine::config::Config;
use multiraft_engine::error::{ProposeError, ReadError};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::{ApplyTask, GroupStatus, Shard, ShardInput, TurnEffects};
use multiraft_engine::snapshot::{SnapshotDone, SnapshotSending, Travelling};
use multiraft_engine::traits::{Log, LogError, LogObserver, Unsent};
use multiraft_engine::types::{GroupId, Index};
use parking_lot::Mutex;

use super::support::{MemoryLog, id};
use super::voters;

pub type Input = ShardInput<u64, u64>;

/// The sender's input when this message has arrived, if it carries a snapshot.
pub fn completion(envelope: &Envelope) -> Option<Input> {
    let Message::InstallSnapshot { snapshot } = &envelope.message else {
        return None;
    };
    let sent = Travelling {
        group: envelope.group,
        to: envelope.to,
        index: snapshot.index,
    };
    Some(ShardInput::SnapshotSending(
        sent,
        SnapshotSending::Completed,
    ))
}

/// What the log tells, for the next turn.
#[derive(Default)]
struct Marks(Mutex<Vec<u64>>);

impl LogObserver for Marks {
    fn on_durable(&self, _: u32, ticket: u64) {
        self.0.lock().push(ticket);
    }

    fn on_fenced(&self, error: &LogError) {
        panic!("{error}");
    }

    fn on_reclaimed(&self, _: GroupId, _: Index) {}

    fn on_unreadable(&self, _: GroupId, _: Index) {}
}

/// A shard whose log and apply stage are always ready.
pub struct Driven {
    pub shard: Shard<u64, u64>,
    pub log: Arc<MemoryLog>,
    pub inbox: Vec<Input>,
    /// To other nodes.
    pub outbox: Vec<Envelope>,
    /// The same with the snapshots that they name.
    pub snapshots: Vec<Envelope>,
    /// For each message of `outbox`, whether it may be deferred. Only [`Self::defers`] fills it.
    pub may_wait: Vec<bool>,
    pub defers: bool,
    /// Whether the deletion of a state ends by itself.
    pub deletes: bool,
    pub last_read: Option<Index>,
    /// Appends that the transport has dropped; `None`: it drops none.
    pub dropped: Option<usize>,
    /// How often turns looked at a replica.
    pub visits: u64,
    pub applied: BTreeMap<GroupId, Index>,
    /// Groups that want to go to another shard.
    pub detached: Vec<GroupId>,
    /// What it has for other shards.
    pub for_shards: Vec<Input>,
    /// Reads that nobody will answer.
    pub lost_reads: Vec<u64>,
    /// The errors of the failed proposals.
    pub refused: Vec<ProposeError>,
    /// States that a machine that keeps its own is to flush, up to which entry.
    pub flushing: Vec<(GroupId, Index)>,
    /// The flushes were to delete the snapshot files before this index.
    pub deleted_before: Index,
    /// Bytes of entries that were read from the log since the last turn, and the most for one turn.
    pub fetched: (usize, usize),
    /// Bytes that one turn gave the apply stage, at most.
    pub most_at_apply: usize,
    marks: Arc<Marks>,
}

impl Driven {
    pub fn new(config: Config) -> Self {
        Self::with(config, false)
    }

    /// With a state machine that keeps its state by itself, or one that does not.
    pub fn with(config: Config, keeps_state: bool) -> Self {
        let log = Arc::<MemoryLog>::default();
        let marks = Arc::<Marks>::default();
        log.set_observer(marks.clone());
        Self {
            shard: Shard::new(0, config, log.clone(), keeps_state, 1),
            log,
            marks,
            inbox: Vec::new(),
            outbox: Vec::new(),
            snapshots: Vec::new(),
            may_wait: Vec::new(),
            defers: false,
            deletes: false,
            last_read: None,
            dropped: None,
            visits: 0,
            applied: BTreeMap::new(),
            detached: Vec::new(),
            for_shards: Vec::new(),
            lost_reads: Vec::new(),
            refused: Vec::new(),
            flushing: Vec::new(),
            deleted_before: Index::ZERO,
            fetched: (0, 0),
            most_at_apply: 0,
        }
    }

    /// Turns until there is nothing left to do.
    pub fn settle(&mut self) {
        let mut wants_turn = true;
        let mut turns = 0;
        while wants_turn || !self.inbox.is_empty() {
            turns += 1;
            assert!(turns < 10_000, "it wants turns without end");
            self.fetched.1 = self.fetched.1.max(std::mem::take(&mut self.fetched.0));
            let effects = self.shard.turn(std::mem::take(&mut self.inbox));
            wants_turn = effects.wants_turn;
            self.visits += effects.visits;
            self.carry_out(effects);
        }
    }

    fn carry_out(&mut self, effects: TurnEffects<u64, u64>) {
        if let Some(batch) = effects.write {
            self.log.append(batch).unwrap();
        }
        let tickets = std::mem::take(&mut *self.marks.0.lock()).into_iter();
        self.inbox.extend(tickets.map(ShardInput::Durable));
        if let Some(dropped) = &mut self.dropped {
            let unsent: Vec<_> = effects.send.iter().filter_map(Unsent::of).collect();
            *dropped += unsent.len();
            if !unsent.is_empty() {
                self.inbox.push(ShardInput::Unsent(unsent));
            }
        } else {
            let judged = effects.send.iter().filter(|_| self.defers);
            self.may_wait
                .extend(judged.map(|envelope| self.shard.may_defer(envelope)));
            self.outbox.extend(effects.send);
        }
        self.for_shards
            .extend(effects.for_shards.into_iter().map(|(_, input)| input));
        self.snapshots.extend(effects.send_snapshots);
        for fetch in effects.fetches {
            let fetched = fetch.run(&*self.log);
            self.fetched.0 += fetched.bytes();
            self.inbox.push(ShardInput::Fetched(fetched));
        }
        for (read, result) in effects.reads {
            if matches!(result, Err(ReadError::Lost)) {
                self.lost_reads.push(read);
            }
            self.last_read = result.ok();
        }
        (self.refused).extend(effects.refused.into_iter().map(|(_, error)| error));
        for answer in effects.answers {
            answer.deliver();
        }
        let mut marks = Vec::new();
        let mut at_apply = 0;
        for task in effects.apply {
            match task {
                ApplyTask::Apply(group, blocks) => {
                    let last = blocks.last().unwrap().last();
                    at_apply += blocks.iter().map(|b| b.bytes().len()).sum::<usize>();
                    self.applied.insert(group, last);
                    marks.push((group, last));
                }
                ApplyTask::Keep(group, index, begin) => {
                    self.flushing.push((group, index));
                    self.deleted_before = self.deleted_before.max(begin);
                }
                ApplyTask::Save(group, snapshot) => {
                    let removed = Vec::new();
                    let saved = SnapshotDone::Saved { snapshot, removed };
                    self.inbox.push(ShardInput::SnapshotDone(group, saved));
                }
                ApplyTask::Restore(group, snapshot) => {
                    let removed = Vec::new();
                    self.applied.insert(group, snapshot.index);
                    let restored = SnapshotDone::Restored { snapshot, removed };
                    self.inbox.push(ShardInput::SnapshotDone(group, restored));
                }
                ApplyTask::Remove(group) if self.deletes => {
                    let removed = SnapshotDone::Removed(Vec::new());
                    self.inbox.push(ShardInput::SnapshotDone(group, removed));
                }
                ApplyTask::Detach(group) => self.detached.push(group),
                ApplyTask::Attach(..)
                | ApplyTask::Await(..)
                | ApplyTask::Pass(..)
                | ApplyTask::Remove(_)
                | ApplyTask::Stop(..)
                | ApplyTask::Resume(_)
                | ApplyTask::GiveUp => {}
            }
        }
        self.most_at_apply = self.most_at_apply.max(at_apply);
        if !marks.is_empty() {
            self.inbox.push(ShardInput::Applied(marks));
        }
    }

    /// What it has said arrives, and its snapshots too.
    pub fn deliver_to(&mut self, to: &mut Self) {
        let messages = std::mem::take(&mut self.outbox);
        to.inbox.push(ShardInput::Messages(messages));
        for envelope in std::mem::take(&mut self.snapshots) {
            self.inbox.extend(completion(&envelope));
            to.inbox.push(ShardInput::SnapshotReceived(envelope));
        }
    }

    /// The state of all groups.
    pub fn status(&mut self) -> Vec<GroupStatus> {
        let (told, status) = std::sync::mpsc::channel();
        let reply = Box::new(move |status| told.send(status).unwrap());
        self.inbox.push(ShardInput::Status(Vec::new(), reply));
        self.settle();
        status.recv().unwrap()
    }
}

/// Lets nodes talk until they are silent; each gets what another has said in one frame.
pub fn talk(nodes: &mut [Driven; 2]) {
    loop {
        nodes.iter_mut().for_each(Driven::settle);
        let is_silent = |node: &Driven| node.outbox.is_empty() && node.snapshots.is_empty();
        if nodes.iter().all(is_silent) {
            return;
        }
        let [one, two] = nodes;
        one.deliver_to(two);
        two.deliver_to(one);
    }
}

/// Lets ticks pass on both nodes, which talk after each.
pub fn pass(nodes: &mut [Driven; 2], ticks: u32) {
    for _ in 0..ticks {
        for node in &mut *nodes {
            node.inbox.push(ShardInput::Tick);
        }
        talk(nodes);
    }
}

/// Two nodes with a node's default settings, and groups from 1 on that rest. The first node leads the even ones.
pub fn resting_pair(groups: u32) -> [Driven; 2] {
    let mut nodes = [1, 2].map(|node| {
        let mut driven = Driven::new(Config {
            shards: 2,
            ..Config::new(id(node))
        });
        let start = |group| ShardInput::Bootstrap(GroupId(group), voters([1, 2]), Box::new(drop));
        driven.inbox.extend((1..=groups).map(start));
        driven
    });
    pass(&mut nodes, 10);
    for node in &mut nodes {
        assert!(node.status().iter().all(|status| status.is_resting));
    }
    nodes
}
