//! A running node: the engine's shards and apply stages, and the queues that a host has between its threads.
//!
//! A process does nothing by itself. Each method is a piece of work that one thread of a host can do before any other.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use multiraft_engine::apply::{Applier, Completion};
use multiraft_engine::description::Description;
use multiraft_engine::error::{NodeFailure, StartError};
use multiraft_engine::raft::Group;
use multiraft_engine::shard::scenarios::{Node, Observer};
use multiraft_engine::shard::{
    ApplyTask, Fetch, Fetched, Shard, ShardInput, Supervision, TurnEffects,
};
use multiraft_engine::snapshot::{SnapshotDone, SnapshotTask};
use multiraft_engine::traits::{Log, LogError, WriteBatch};
use multiraft_engine::types::{GroupId, Index, Moment, NodeId};

use super::log::MemoryLog;
use super::storage::Storage;
use super::{Act, Flag, Job, Replica, Setup};
use crate::judge::State;

/// A shard's input. A client is the number of its request.
pub type Input = ShardInput<u64, u64>;

/// The first id of a control plane's own groups.
const FIRST_DIRECTORY: GroupId = GroupId(u32::MAX);

/// A shard, with its inbox and its apply stage.
struct Lane {
    shard: Shard<u64, u64>,
    inbox: Vec<Input>,
    /// The last time that the shard was told.
    time: u64,
    wants_turn: bool,
    applier: Applier<Storage, u64>,
}

/// Work on a snapshot.
enum Task {
    /// A snapshot is due, and no thread has asked the shard for its view yet.
    Due,
    Waiting(SnapshotTask),
    Done(SnapshotDone),
}

/// A read of the log.
enum Reading {
    Waiting(Fetch),
    Done(u32, Fetched),
}

/// See the module's documentation.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Process {
    pub log: Arc<MemoryLog>,
    pub supervision: Arc<Supervision>,
    /// The time of the next inputs, in ticks.
    pub now: u64,
    /// Its shards take no turns.
    pub is_stalled: bool,
    /// Its log has failed.
    pub is_fenced: bool,
    /// An operator has asked it to delete its replica.
    pub is_discarding: bool,
    /// The calls of `Join` and `Leave` that wait.
    pub calls: usize,
    /// The batches that are not durable.
    pub writes: usize,
    group: GroupId,
    storage: Arc<Storage>,
    lanes: Vec<Lane>,
    /// The lane that gets the group's inputs.
    home: usize,
    /// The apply tasks of each turn, with their lane. Oldest first.
    rounds: VecDeque<(usize, Vec<ApplyTask<u64>>)>,
    readings: Vec<Reading>,
    tasks: Vec<Task>,
    /// A thread has asked for a view, and the shard has not responded.
    awaits_view: bool,
}

/// What a turn leaves to the network and the clients.
pub struct Turned {
    pub effects: TurnEffects<u64, u64>,
    /// The turn has deleted the replica, by the membership with this index.
    pub deleted_by: Option<Index>,
}

impl Process {
    /// Starts a node on what it has stored.
    pub fn start(
        setup: &Setup,
        replica: &Replica,
        observer: Option<Arc<dyn Observer>>,
    ) -> Result<Self, StartError> {
        let (group, storage) = (setup.group(), Arc::clone(&replica.storage));
        let log = Arc::new(MemoryLog::open(
            group,
            &replica.disk,
            replica.node_record.clone(),
        ));
        let supervision = Arc::<Supervision>::default();
        if setup.has(Flag::Supervised) {
            supervision.set_first_control_group(FIRST_DIRECTORY);
            supervision.enable_exports();
        }
        let node = Node {
            config: &setup.config(replica),
            log: Arc::<MemoryLog>::clone(&log),
            machine: &storage,
            snapshots: &*storage,
            supervision: &supervision,
            rejoins: !setup.has(Flag::NoRejoins),
            observer,
        };
        // The seed also numbers the requests, which differ between all processes of a run.
        let shards = node.start((replica.node as u64) << 56 | replica.starts << 44)?;
        let lanes = shards.into_iter().map(|shard| Lane {
            shard,
            inbox: Vec::new(),
            time: 0,
            wants_turn: true,
            applier: Applier::new(Arc::clone(&storage)),
        });
        Ok(Self {
            lanes: lanes.collect(),
            log,
            supervision,
            now: 0,
            is_stalled: false,
            is_fenced: false,
            is_discarding: false,
            calls: 0,
            writes: 0,
            group,
            storage,
            home: 0,
            rounds: VecDeque::new(),
            readings: Vec::new(),
            tasks: Vec::new(),
            awaits_view: false,
        })
    }

    /// `None`: the node has no replica.
    pub fn core(&self) -> Option<&Group> {
        self.lanes[self.home].shard.core(self.group)
    }

    /// The applied index that the core has, or gets with its next tick.
    pub fn reported_applied(&self) -> Option<Index> {
        self.lanes[self.home].shard.reported_applied(self.group)
    }

    /// The group's shard, for a call that a host makes between two turns.
    pub fn shard(&mut self) -> &mut Shard<u64, u64> {
        let lane = &mut self.lanes[self.home];
        lane.wants_turn = true;
        &mut lane.shard
    }

    /// Gives the group's shard an input.
    pub fn push(&mut self, input: Input) {
        self.lanes[self.home].push(input, self.now);
    }

    /// Gives each shard an input.
    pub fn broadcast(&mut self, input: impl Fn() -> Input) {
        for lane in &mut self.lanes {
            lane.push(input(), self.now);
        }
    }

    pub fn on_pulses(&mut self, pulses: &BTreeMap<NodeId, u64>) {
        for lane in &mut self.lanes {
            lane.shard.on_pulses(pulses);
        }
    }

    pub fn on_peer_up(&mut self, peer: NodeId) {
        for lane in &mut self.lanes {
            lane.shard.on_peer_up(peer);
        }
    }

    /// Asks for the group's move to the next shard. Returns whether there is another shard.
    pub fn move_group(&mut self) -> bool {
        let to = (self.home + 1) % self.lanes.len();
        let moves = to != self.home;
        if moves {
            let to = u32::try_from(to).expect("there are few shards");
            self.push(ShardInput::Move(self.group, to));
        }
        moves
    }

    /// Whether the group's inputs may wait for its move.
    pub fn is_moving(&self) -> bool {
        self.lanes[self.home].shard.is_moving()
    }

    /// The log fails, and its waiting batches never become durable.
    pub fn fence(&mut self) {
        let error = LogError::Fenced(Arc::new(std::io::ErrorKind::Other.into()));
        (self.is_fenced, self.writes) = (true, 0);
        self.broadcast(|| ShardInput::Fence(NodeFailure::Log(error.clone())));
    }

    /// Queues the last writes of an orderly stop.
    pub fn write_before_stop(&mut self) {
        for at in 0..self.lanes.len() {
            if let Some(batch) = self.lanes[at].shard.write_before_stop() {
                self.append(batch);
            }
        }
    }

    /// A lane that has a reason for a turn.
    pub fn due_lane(&self) -> Option<usize> {
        let is_due = |lane: &Lane| lane.wants_turn || !lane.inbox.is_empty();
        self.lanes.iter().position(is_due)
    }

    /// Runs a turn, and queues its work.
    pub fn turn(&mut self, at: usize) -> Turned {
        let lane = &mut self.lanes[at];
        lane.tell_time(self.now);
        let mut effects = lane.shard.turn(lane.inbox.drain(..));
        lane.wants_turn = effects.wants_turn;
        let deleted_by = effects.write.as_ref().and_then(deleted_by);
        if let Some(batch) = effects.write.take() {
            self.append(batch);
        }
        for (to, input) in effects.for_shards.drain(..) {
            if matches!(input, ShardInput::Adopt(_)) {
                self.home = to as usize;
            }
            self.lanes[to as usize].push(input, self.now);
        }
        self.queue_applies(at, std::mem::take(&mut effects.apply));
        for task in effects.snapshot_tasks.drain(..) {
            self.queue_task(task);
        }
        let fetches = effects.fetches.drain(..);
        self.readings.extend(fetches.map(Reading::Waiting));
        Turned {
            effects,
            deleted_by,
        }
    }

    fn append(&mut self, batch: WriteBatch) {
        if !self.is_fenced {
            self.writes += 1;
            self.log.append(batch).expect("it refuses nothing");
        }
    }

    /// A snapshot's view is taken only when a thread has asked for it.
    fn queue_applies(&mut self, lane: usize, mut tasks: Vec<ApplyTask<u64>>) {
        tasks.retain(|task| {
            let is_due =
                matches!(task, ApplyTask::Save(..)) && !std::mem::take(&mut self.awaits_view);
            self.tasks.extend(is_due.then_some(Task::Due));
            !is_due
        });
        match self.rounds.back_mut() {
            _ if tasks.is_empty() => {}
            Some((last, round)) if *last == lane && has_only_waiters(&tasks) => round.extend(tasks),
            _ => self.rounds.push_back((lane, tasks)),
        }
    }

    fn queue_task(&mut self, task: SnapshotTask) {
        self.awaits_view &= !matches!(task, SnapshotTask::Postpone(_));
        self.tasks.push(Task::Waiting(task));
    }

    /// Takes the oldest batch, which becomes durable.
    pub fn finish_write(&mut self) -> Option<WriteBatch> {
        self.writes = self.writes.checked_sub(1)?;
        let batch = self.log.take_batch().expect("it was counted");
        self.lanes[batch.shard as usize].push(ShardInput::Durable(batch.ticket), self.now);
        Some(batch)
    }

    /// Whether the oldest round of the apply stage takes no time.
    pub fn has_trivial_round(&self) -> bool {
        let oldest = self.rounds.front();
        oldest.is_some_and(|(_, tasks)| has_only_waiters(tasks))
    }

    /// Runs the oldest round of the apply stage, and returns the responses to clients.
    pub fn apply(&mut self) -> Option<Vec<Completion<u64, State>>> {
        let (at, tasks) = self.rounds.pop_front()?;
        let lane = &mut self.lanes[at];
        let Ok(round) = lane.applier.run(tasks);
        if !round.marks.is_empty() {
            lane.push(ShardInput::Applied(round.marks), self.now);
        }
        if !round.halted.is_empty() {
            lane.push(ShardInput::Halted(round.halted), self.now);
        }
        for (group, place) in round.detached {
            lane.push(ShardInput::Detached(group, place), self.now);
        }
        for task in round.snapshots {
            self.queue_task(task);
        }
        Some(round.completions)
    }

    /// A job reads or changes what is stored, and its shard learns nothing yet. Returns whether that job was waiting.
    pub fn begin(&mut self, job: Job, at: usize) -> bool {
        match job {
            Job::Fetch if matches!(self.readings.get(at), Some(Reading::Waiting(_))) => {
                if let Reading::Waiting(fetch) = self.readings.remove(at) {
                    let done = Reading::Done(fetch.shard, fetch.run(&*self.log));
                    self.readings.insert(at, done);
                }
            }
            Job::Task if matches!(self.tasks.get(at), Some(Task::Waiting(_))) => {
                if let Task::Waiting(task) = self.tasks.remove(at) {
                    let Ok(done) = task.run(&*self.storage, &*self.storage);
                    self.tasks.insert(at, Task::Done(done));
                }
            }
            Job::Fetch | Job::Task => return false,
        }
        true
    }

    /// A job runs if it has not begun, and its shard gets the result. Returns whether there was such a job.
    pub fn end(&mut self, job: Job, at: usize) -> bool {
        self.begin(job, at);
        match job {
            Job::Fetch if at < self.readings.len() => {
                if let Reading::Done(shard, fetched) = self.readings.remove(at) {
                    self.lanes[shard as usize].push(ShardInput::Fetched(fetched), self.now);
                }
            }
            Job::Task if at < self.tasks.len() => {
                if let Task::Done(done) = self.tasks.remove(at) {
                    self.push(ShardInput::SnapshotDone(self.group, done));
                } else {
                    self.awaits_view = true;
                    self.push(ShardInput::BeginSnapshot(self.group));
                }
            }
            Job::Fetch | Job::Task => return false,
        }
        true
    }

    /// The number of jobs that have not ended.
    pub fn jobs(&self, job: Job) -> usize {
        match job {
            Job::Fetch => self.readings.len(),
            Job::Task => self.tasks.len(),
        }
    }

    /// Whether a fetch has read entries that its shard has not got yet.
    pub fn has_late_entries(&self) -> bool {
        self.readings
            .iter()
            .any(|it| matches!(it, Reading::Done(..)))
    }

    /// Whether no write, round or job waits.
    pub fn is_idle(&self) -> bool {
        self.writes == 0
            && self.rounds.is_empty()
            && self.readings.is_empty()
            && self.tasks.is_empty()
    }

    /// The steps that its threads can take. The first one ends the oldest work of its kind.
    pub fn work(&self) -> impl Iterator<Item = Act> {
        let write = (self.writes > 0).then_some(Act::Write);
        let apply = (!self.rounds.is_empty()).then_some(Act::Apply);
        let readings = self.readings.iter().enumerate();
        let readings = readings.map(|(at, it)| (Job::Fetch, at, matches!(it, Reading::Waiting(_))));
        let tasks = self.tasks.iter().enumerate();
        let tasks = tasks.map(|(at, it)| (Job::Task, at, matches!(it, Task::Waiting(_))));
        let jobs = readings.chain(tasks).flat_map(|(job, at, is_waiting)| {
            std::iter::once(Act::End(job, at)).chain(is_waiting.then_some(Act::Begin(job, at)))
        });
        write.into_iter().chain(apply).chain(jobs)
    }
}

impl Lane {
    fn push(&mut self, input: Input, now: u64) {
        self.tell_time(now);
        self.inbox.push(input);
    }

    fn tell_time(&mut self, now: u64) {
        if std::mem::replace(&mut self.time, now) != now {
            self.inbox.push(ShardInput::Time(Moment::of_tick(now)));
        }
    }
}

fn has_only_waiters(tasks: &[ApplyTask<u64>]) -> bool {
    tasks.iter().all(|it| matches!(it, ApplyTask::Await(..)))
}

fn deleted_by(batch: &WriteBatch) -> Option<Index> {
    let removal = batch.writes.iter().find(|write| write.remove)?;
    let record = removal.meta.as_deref().map(Description::decode);
    let record = record.transpose().expect("a shard has encoded it");
    Some(record.map_or(Index::ZERO, |it| it.membership.index))
}
