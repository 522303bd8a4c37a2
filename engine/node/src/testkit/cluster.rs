//! A simulated cluster that tests a user's state machine. It controls the network, the faults, the clients, and the order in
//! which the nodes run.
//!
//! Time advances in *ticks*. In each tick, every node runs a few *turns*, which are iterations of its engine's event loop. The
//! *oracle* checks each replica against a reference copy of the state machine, and reports a [`Violation`] if they differ.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::config::Config;
use multiraft_engine::events::{GroupEvent, SnapshotEvent};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::{ApplyTask, ShardInput};
use multiraft_engine::snapshot::{SnapshotDone, SnapshotSending, SnapshotTask, Travelling};
use multiraft_engine::state_machine::{StateMachine, Withdrawal};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_logdb::sim::SimDisk;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::oracle::{Oracle, Replica};
use super::process::{Disks, Process};
use super::recorder::Recorder;
use super::simulation::{Report, Rule, Simulation, Violation};
use crate::groups::membership;

/// The id of each node's data directory. It is constant, because disks are never replaced.
const INCARNATION: u64 = 1;
const TICK: Duration = Duration::from_millis(100);
/// The number of turns of each node in a tick.
const TURNS: u32 = 4;
/// Ticks between two calls of [`StateMachine::on_time`], in which a leader's state machine may propose commands of its own.
const ON_TIME_TICKS: u32 = 5;
/// Ticks between two proposals of an empty command. A state machine must not fail on such a command.
const EMPTY_COMMAND_TICKS: u32 = 50;
/// Ticks without faults at the start, in which the groups can elect their first leaders.
const WARM_UP_TICKS: u32 = 40;
/// Ticks in which all replicas must catch up after the last fault.
const RECOVERY_TICKS: u32 = 3_000;

/// A client's request: the group and the command. The engine returns it with the result, which is then checked against the command.
type ClientRequest = (GroupId, Bytes);

/// A running node, and the queued tasks of its background workers. The simulation runs those tasks at random times.
struct RunningNode<M: StateMachine> {
    /// The node's engine. `Recorder` wraps the user's state machine, and records its calls for the oracle.
    process: Process<Recorder<M>, ClientRequest, ()>,
    apply_tasks: Vec<ApplyTask<ClientRequest>>,
    snapshot_tasks: Vec<SnapshotTask>,
    /// The groups that this node leads, each with the tick at which it became leader.
    leading: BTreeMap<GroupId, u32>,
}

/// The subject of the test: the user's state machine, and the commands for it.
pub(super) struct Subject<'a, M, V> {
    /// The parent of the state machines' directories.
    pub dir: &'a Path,
    /// Opens a state machine in a directory.
    pub open: &'a dyn Fn(&Path) -> M,
    /// Returns a group's state in a form that can be compared.
    pub inspect: &'a dyn Fn(&M, GroupId) -> V,
    /// Generates a command for a group from a random number.
    pub workload: &'a mut dyn FnMut(GroupId, u64) -> Bytes,
}

impl<M, V> Subject<'_, M, V> {
    fn open_in(&self, name: &str) -> M {
        let dir = self.dir.join(name);
        std::fs::create_dir_all(&dir).expect("there is a directory for tests");
        (self.open)(&dir)
    }
}

/// A split of the network into two sides, between which all messages are lost.
#[derive(Default)]
struct Partition {
    /// The nodes on one side. All other nodes are on the other side.
    side: BTreeSet<NodeId>,
    /// The tick from which messages pass again.
    heal_tick: u32,
}

/// The simulated nodes, their disks and the network between them.
pub(super) struct Cluster<'a, M: StateMachine, V> {
    subject: Subject<'a, M, V>,
    oracle: Oracle<'a, M, V>,
    report: &'a mut Report,
    /// The generator for faults and commands. It is separate from `rng`, so that a seed gives the same faults and commands even if
    /// the state machine's own threads make the rest of the run nondeterministic.
    fault_rng: SmallRng,
    /// The generator for everything else, such as delays, message losses and the scheduling of tasks.
    rng: SmallRng,
    tick: u32,
    /// The tick at which workload and faults end.
    end_tick: u32,
    nodes: Vec<NodeId>,
    groups: Vec<GroupId>,
    /// The two simulated disks of each node: one for the log, and one for snapshots.
    disks: BTreeMap<NodeId, Disks>,
    running: BTreeMap<NodeId, RunningNode<M>>,
    /// The nodes that are down, each with the tick at which it will start.
    start_ticks: BTreeMap<NodeId, u32>,
    /// Messages in flight, and the ticks at which they arrive.
    network: Vec<(u32, Envelope)>,
    /// The latest partition, which may have healed.
    partition: Partition,
}

impl<'a, M: StateMachine<Output: PartialEq + Debug>, V: PartialEq + Debug> Cluster<'a, M, V> {
    pub fn new(settings: Simulation, subject: Subject<'a, M, V>, report: &'a mut Report) -> Self {
        let nodes: Vec<_> = (1..=settings.nodes).filter_map(NodeId::new).collect();
        let groups: Vec<_> = (1..=settings.groups).map(GroupId).collect();
        let new_disks = |&node| (node, [SimDisk::new(), SimDisk::new()]);
        let mut fault_rng = SmallRng::seed_from_u64(settings.seed);
        Self {
            oracle: Oracle::new(subject.open_in("reference"), subject.inspect, &groups),
            rng: SmallRng::from_rng(&mut fault_rng),
            tick: 0,
            end_tick: settings.ticks,
            disks: nodes.iter().map(new_disks).collect(),
            running: BTreeMap::new(),
            start_ticks: nodes.iter().map(|&node| (node, 0)).collect(),
            network: Vec::new(),
            partition: Partition::default(),
            subject,
            report,
            fault_rng,
            nodes,
            groups,
        }
    }

    /// Runs the workload with faults, and then checks that the cluster recovers from a crash of all nodes.
    pub fn run(mut self) -> Result<(), Violation> {
        while self.tick < self.end_tick {
            if self.has_faults() {
                self.inject_fault();
            }
            self.propose();
            self.run_tick()?;
        }
        if self.report.acknowledged == 0 {
            return Err((Rule::Settings, "no command was acknowledged".to_owned()));
        }
        self.crash_all_and_check_recovery()
    }

    /// Crashes all nodes. Each replica must then apply all committed entries, and at least one new entry, such as a new leader's no-op.
    fn crash_all_and_check_recovery(&mut self) -> Result<(), Violation> {
        let committed = self.oracle.committed();
        // Heal the partition, and restart each node at once.
        self.partition.heal_tick = self.tick;
        for node in self.nodes.clone() {
            self.crash(node, self.tick);
        }
        loop {
            self.run_tick()?;
            let progress = self.oracle.check_progress(&committed);
            if progress.is_ok() || self.tick - self.end_tick > RECOVERY_TICKS {
                return progress;
            }
        }
    }

    /// Whether faults are injected in the current tick.
    fn has_faults(&self) -> bool {
        (WARM_UP_TICKS..self.end_tick).contains(&self.tick)
    }

    fn trace(&mut self, node: NodeId, what: impl Display) {
        let line = format!("tick {}: node {node} {what}", self.tick);
        self.report.trace.push(line);
    }

    /// Queues an input for a node's next turn. The input is lost if the node is down.
    fn push(&mut self, node: NodeId, input: ShardInput<ClientRequest, ()>) {
        if let Some(running) = self.running.get_mut(&node) {
            running.process.inbox.push(input);
        }
    }

    fn random_replica(&mut self) -> Replica {
        let node = self.nodes.choose(&mut self.fault_rng).expect("not empty");
        let group = self.groups.choose(&mut self.fault_rng).expect("not empty");
        Replica {
            node: *node,
            group: *group,
        }
    }

    /// Submits up to two client commands. Some ticks add an empty command, or the commands that [`StateMachine::on_time`] returns.
    fn propose(&mut self) {
        for _ in 0..self.fault_rng.random_range(0..=2) {
            let Replica { node, group } = self.random_replica();
            let command = (self.subject.workload)(group, self.fault_rng.random());
            self.push(node, proposal((group, command)));
        }
        if self.tick.is_multiple_of(EMPTY_COMMAND_TICKS) {
            let Replica { node, group } = self.random_replica();
            self.push(node, proposal((group, Bytes::new())));
        }
        if !self.tick.is_multiple_of(ON_TIME_TICKS) {
            return;
        }
        for running in self.running.values_mut() {
            let (process, leading) = (&mut running.process, running.leading.iter());
            // `on_time` gets each group that the node leads, with the time for which it has led that group.
            let led_for = leading.map(|(&group, since)| (group, TICK * (self.tick - since)));
            let recorder = &process.machine;
            let commands = recorder.machine.on_time(&led_for.collect());
            process.inbox.extend(commands.into_iter().map(proposal));
        }
    }

    /// Injects at most one random fault. In each tick, a crash, a partition and a leadership transfer have a chance of 1 % each,
    /// and a requested snapshot has 2 %. A crash or a partition lasts for less than 80 ticks.
    fn inject_fault(&mut self) {
        let Replica { node, group } = self.random_replica();
        let until = self.tick + self.fault_rng.random_range(1..80);
        match self.fault_rng.random_range(0..100) {
            0 => self.crash(node, until),
            1 if self.partition.heal_tick <= self.tick => {
                let count = self
                    .fault_rng
                    .random_range(1..=(self.nodes.len() / 2).max(1));
                let side = self.nodes.sample(&mut self.fault_rng, count);
                self.partition = Partition {
                    side: side.copied().collect(),
                    heal_tick: until,
                };
                self.report.partitions += 1;
                for node in self.partition.side.clone() {
                    self.trace(node, format!("is cut off until tick {until}"));
                }
            }
            2 => self.push(node, ShardInput::TransferLeadership(group, node)),
            3 | 4 => self.push(node, ShardInput::MakeSnapshot(group)),
            _ => {}
        }
    }

    /// Cuts a node's power until tick `until`, perhaps in the middle of a log write.
    fn crash(&mut self, node: NodeId, until: u32) {
        self.start_ticks.insert(node, until);
        let Some(mut running) = self.running.remove(&node) else {
            return;
        };
        self.trace(node, "crashes");
        self.report.crashes += 1;
        let [log, snapshots] = &self.disks[&node];
        // The log's disk fails after up to two more operations, which may interrupt the last write that `turn_writer` attempts.
        log.fail_from(log.operations() + self.rng.random_range(0..3));
        drop(running.process.turn_writer());
        drop(running);
        // `SimDisk::crash` takes a seed, which decides what survives of the unsynced data.
        log.crash(self.rng.random());
        snapshots.crash(self.rng.random());
        self.network.retain(|(_, envelope)| envelope.from != node);
        for peer in self.running.values_mut() {
            peer.process.inbox.push(ShardInput::PeerDown(node));
        }
    }

    /// Starts or restarts a node from its disks, and bootstraps all groups on it. A group that already exists is not affected.
    fn start(&mut self, node: NodeId) -> Result<(), Violation> {
        self.trace(node, "starts");
        let machine = self.subject.open_in(&format!("node-{node}"));
        self.oracle.check_opened(node, &machine)?;
        // Logs are compacted often, so that lagging replicas need snapshots.
        let config = Config {
            incarnation: INCARNATION,
            shards: 1,
            snapshot_entries: self.rng.random_range(5..40),
            retain_entries: self.rng.random_range(0..8),
            ..Config::new(node)
        };
        let disks = self.disks[&node].clone();
        let process = Process::start(config, disks, Recorder::new(machine), self.rng.random());
        let mut process = process.map_err(to_violation(Rule::NoFailure, node))?;
        self.oracle.check_calls(node, &process.machine)?;
        let member = |id: &NodeId| (id.get(), format!("node-{id}:1"));
        let members = membership(self.nodes.iter().map(member)).expect("valid addresses");
        // The last field is the callback for the result, which is ignored.
        let create = |&group| ShardInput::Bootstrap(group, members.clone(), Box::new(drop));
        process.inbox.extend(self.groups.iter().map(create));
        self.start_ticks.remove(&node);
        let running = RunningNode {
            process,
            apply_tasks: Vec::new(),
            snapshot_tasks: Vec::new(),
            leading: BTreeMap::new(),
        };
        self.running.insert(node, running);
        Ok(())
    }

    /// Simulates one tick: starts the nodes whose downtime is over, delivers messages, and runs each process.
    fn run_tick(&mut self) -> Result<(), Violation> {
        let (nodes, tick) = (self.nodes.clone(), self.tick);
        for &node in &nodes {
            if self.start_ticks.get(&node).is_some_and(|&at| at <= tick) {
                self.start(node)?;
            }
            self.push(node, ShardInput::Tick);
        }
        for _ in 0..TURNS {
            let arrived: Vec<_> = self
                .network
                .extract_if(.., |(arrival_tick, _)| *arrival_tick <= tick)
                .collect();
            for (_, envelope) in arrived {
                self.deliver(envelope);
            }
            for &node in &nodes {
                if let Some(mut running) = self.running.remove(&node) {
                    self.turn(node, &mut running)?;
                    self.running.insert(node, running);
                }
            }
        }
        self.tick += 1;
        Ok(())
    }

    /// Delivers a message, unless a partition or a random loss drops it. A snapshot's file travels with its message.
    fn deliver(&mut self, envelope: Envelope) {
        let (group, from, to) = (envelope.group, envelope.from, envelope.to);
        let Partition { side, heal_tick } = &self.partition;
        let is_cut = self.tick < *heal_tick && side.contains(&from) != side.contains(&to);
        let is_dropped = is_cut || (self.has_faults() && self.rng.random_bool(0.02));
        if let Message::InstallSnapshot { snapshot } = &envelope.message {
            let index = snapshot.index;
            let endpoints = self.running.get(&from).zip(self.running.get(&to));
            let outcome = match endpoints.filter(|_| !is_dropped) {
                Some((sender, receiver)) => {
                    sender
                        .process
                        .send_snapshot(&receiver.process, group, snapshot)
                }
                None => SnapshotSending::Aborted,
            };
            if outcome == SnapshotSending::Completed {
                self.push(to, ShardInput::SnapshotReceived(envelope));
            }
            // Tell the sender how its transfer has ended.
            let transfer = Travelling { group, to, index };
            self.push(from, ShardInput::SnapshotSending(transfer, outcome));
        } else if !is_dropped {
            self.push(to, ShardInput::Messages(vec![envelope]));
        }
    }

    /// Runs one turn of a node. The log write, the apply tasks and the snapshot tasks each run only with some probability. Batch sizes
    /// therefore vary, and further entries are applied between taking a snapshot and writing it.
    fn turn(&mut self, node: NodeId, running: &mut RunningNode<M>) -> Result<(), Violation> {
        let turn = running.process.turn_shard(self.tick.into());
        let effects = turn.map_err(to_violation(Rule::Replication, node))?;
        running.apply_tasks.extend(effects.apply);
        running.snapshot_tasks.extend(effects.snapshot_tasks);
        for mut envelope in effects.send {
            envelope.incarnation = INCARNATION;
            let is_delayed = self.has_faults() && self.rng.random_bool(0.05);
            let delay = u32::from(is_delayed) * self.rng.random_range(1..8);
            self.network.push((self.tick + delay, envelope));
        }
        for event in effects.events {
            self.on_event(node, running, &event)?;
        }
        if self.rng.random_bool(0.7) {
            (running.process.turn_writer()).map_err(to_violation(Rule::Replication, node))?;
        }
        if self.rng.random_bool(0.4) {
            self.run_apply_tasks(node, running)?;
        }
        if self.rng.random_bool(0.1) {
            for task in std::mem::take(&mut running.snapshot_tasks) {
                self.run_snapshot_task(node, running, task)?;
            }
        }
        Ok(())
    }

    fn on_event(
        &mut self,
        node: NodeId,
        running: &mut RunningNode<M>,
        event: &GroupEvent,
    ) -> Result<(), Violation> {
        match *event {
            GroupEvent::LeaderUpdated { group, leader, .. } if leader == Some(node) => {
                self.trace(node, format!("leads group {group}"));
                running.leading.insert(group, self.tick);
            }
            GroupEvent::LeaderUpdated { group, .. } => drop(running.leading.remove(&group)),
            // A crash may tear the log's last write, which is no fault of the machine.
            GroupEvent::Halted { group, ref error } if *error == Withdrawal::InDoubt.into() => {
                self.trace(node, format!("is in doubt in group {group}"));
            }
            GroupEvent::Halted { group, ref error } => {
                return Err(Replica { node, group }.violation(Rule::NoFailure, error));
            }
            GroupEvent::Snapshot {
                group,
                index,
                event: SnapshotEvent::Received(from),
            } => {
                let what = format!("gets group {group} at entry {index} from node {from}");
                self.trace(node, what);
            }
            // These events need no check and no trace.
            GroupEvent::Snapshot { .. }
            | GroupEvent::MemberReady { .. }
            | GroupEvent::MembershipChanged { .. }
            | GroupEvent::Left { .. } => {}
        }
        Ok(())
    }

    /// Runs the queued apply tasks, and checks that each client gets the output of its own command.
    fn run_apply_tasks(
        &mut self,
        node: NodeId,
        running: &mut RunningNode<M>,
    ) -> Result<(), Violation> {
        let (process, tasks) = (&mut running.process, &mut running.apply_tasks);
        let round = process.applier.run(std::mem::take(tasks));
        let round = round.map_err(to_violation(Rule::NoFailure, node))?;
        self.oracle.check_calls(node, &process.machine)?;
        // The recorder returns the applied entry in place of the output. That entry's payload must be the client's own command.
        for ((group, command), result) in round.completions {
            let Ok(entry) = result else { continue };
            if entry.payload != command {
                let what = format!("the client of {command:?} gets the output of {entry:?}");
                return Err(Replica { node, group }.violation(Rule::Replication, what));
            }
            self.report.acknowledged += 1;
        }
        // Report the new applied indexes (`marks`), and the groups whose state machine has failed.
        process.inbox.push(ShardInput::Applied(round.marks));
        process.inbox.push(ShardInput::Halted(round.halted));
        running.snapshot_tasks.extend(round.snapshots);
        Ok(())
    }

    fn run_snapshot_task(
        &mut self,
        node: NodeId,
        running: &mut RunningNode<M>,
        task: SnapshotTask,
    ) -> Result<(), Violation> {
        let process = &mut running.process;
        let (group, is_save) = (task.group(), matches!(task, SnapshotTask::Save(..)));
        let done = task.run(&*process.machine, &*process.store);
        let done = done.map_err(to_violation(Rule::NoFailure, node))?;
        self.oracle.check_calls(node, &process.machine)?;
        if let SnapshotDone::Saved { snapshot, .. } = &done {
            let index = snapshot.index;
            self.trace(node, format!("saves group {group} at entry {index}"));
            self.report.snapshots += 1;
        } else if is_save {
            let what = format!("`SnapshotView::write_to` fails: {done:?}");
            return Err(Replica { node, group }.violation(Rule::NoFailure, what));
        }
        self.report.installs += u64::from(matches!(done, SnapshotDone::Restored { .. }));
        process.inbox.push(ShardInput::SnapshotDone(group, done));
        Ok(())
    }
}

/// Returns the input that proposes a command. Its last field is the request itself, which the engine returns with the result.
fn proposal((group, command): ClientRequest) -> ShardInput<ClientRequest, ()> {
    ShardInput::Propose(group, command.clone(), (group, command))
}

/// Returns a function that converts a node's error into a violation of `rule`.
fn to_violation<E: Display>(rule: Rule, node: NodeId) -> impl Fn(E) -> Violation {
    move |error| (rule, format!("node {node}: {error}"))
}
