//! A cluster and its time.

mod asking;
mod bootstrap;
mod chaos;
mod doubt;
mod enrolment;
mod flapping;
mod halts;
mod import;
mod joining;
mod recovery;
mod replacing;
mod replies;
mod rests;
mod settle;
mod snapshots;
mod spread;
mod volumes;
mod wipe;

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::error::{NodeFailure, ProposeError};
use multiraft_engine::events::GroupEvent;
use multiraft_engine::raft::effects::Refusal;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::{ApplyTask, ShardInput, TurnEffects};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::{Log, PeerAddress, Unsent};
use multiraft_engine::types::{GroupId, Index, NodeId, Term};
use multiraft_judges_wire::codec::Item;
use rand::RngExt;
use rand::seq::SliceRandom;

pub use self::enrolment::Cases;
use self::enrolment::Directory;
use self::import::Import;
use self::joining::Request;
use self::recovery::Recovery;
use self::replies::Replies;
use self::rests::Rests;
use self::volumes::Volumes;
use super::client::{Clients, Judged, OpId};
use super::dice::Dice;
use super::faults::{Counters, Fault, FaultSet};
use super::invariants::Invariants;
use super::network::Network;
use super::node::{Node, Task, rates, read_mode};
use super::trace::{Kind, Trace};
use super::transfers::Transfers;
use super::{Enrolment, Outcome, Plan};

/// A shard that wants more turns in a row than this would keep its node from all else.
const MOST_TURNS: usize = 10_000;

/// See the module's documentation.
pub struct World {
    plan: Plan,
    rng: Dice,
    tick: u64,
    nodes: Vec<Node>,
    /// The memberships that the operators want.
    groups: BTreeMap<GroupId, Membership>,
    /// The memberships with which groups are bootstrapped.
    founders: BTreeMap<GroupId, Membership>,
    directory: Directory,
    network: Network,
    transfers: Transfers,
    /// Replicas that have forgotten everything, and are not back yet.
    missing: BTreeSet<(GroupId, NodeId)>,
    /// Of these, or of earlier ones: who was bootstrapped again.
    begins_again: BTreeSet<(GroupId, NodeId)>,
    /// Replicas that know that they are not counted, with the number of their node's wipes.
    uncounted: BTreeSet<(GroupId, NodeId, u32)>,
    rejoined: u64,
    /// Replicas whose log has reported a cut at some start.
    cut: BTreeSet<(GroupId, NodeId)>,
    /// Changes of the memberships that may still come.
    requests: BTreeMap<GroupId, Vec<Request>>,
    /// Groups that began with the state of another one.
    imports: BTreeMap<GroupId, Import>,
    /// Groups without a quorum.
    recoveries: BTreeMap<GroupId, Recovery>,
    /// Replicas one of whose snapshots has rotted, and the newest one of these, until there is a newer one.
    rotten: BTreeMap<(GroupId, NodeId), Index>,
    /// `None`: rests are short, and evidence against a node may be missing.
    rests: Option<Rests>,
    /// `None`: a volume belongs to its node until it is wiped.
    volumes: Option<Volumes>,
    replies: Replies,
    refused: bootstrap::Refused,
    clients: Clients,
    /// Who thinks that it leads a group, and in which term.
    leaders: BTreeMap<GroupId, BTreeMap<NodeId, Term>>,
    invariants: Invariants,
    counters: Counters,
    faults: FaultSet,
    hash: u64,
    trace: Trace,
    healed_ticks: u64,
}

impl World {
    /// Draws everything that a plan leaves open.
    pub fn new(plan: &Plan, traces: bool) -> Self {
        Self::with_dice(plan, Dice::seeded(plan.seed), traces)
    }

    /// The same, drawn from elsewhere.
    pub fn with_dice(plan: &Plan, mut rng: Dice, traces: bool) -> Self {
        let reads = read_mode(&mut rng);
        let ids: Vec<NodeId> = (1..=plan.nodes).filter_map(NodeId::new).collect();
        let mut nodes: Vec<Node> = ids
            .iter()
            .map(|&id| Node::new(id, &mut rng, reads))
            .collect();
        if plan.faults.has(Fault::ClockRate) {
            for node in &mut nodes {
                node.clock.rate = rng.random_range(rates(reads));
            }
        }
        if plan.faults.has(Fault::Busy) {
            for node in &mut nodes {
                // Less than a burst, and more than the single operations of the end.
                node.config.limits.uncommitted_bytes = rng.random_range(100..200);
            }
        }
        let rests = Rests::draw(&mut nodes, &mut rng);
        let members = if plan.swaps_volumes {
            volumes::membership
        } else {
            membership
        };
        let draw = |group| (GroupId(group), members(&ids, &mut rng));
        let groups: BTreeMap<GroupId, Membership> = (1..=plan.groups).map(draw).collect();
        Self {
            invariants: Invariants::new(&groups, plan.enrolment != Enrolment::Off),
            plan: plan.clone(),
            rng,
            tick: 0,
            nodes,
            founders: groups.clone(),
            groups,
            directory: Directory::default(),
            network: rests
                .as_ref()
                .map_or_else(Network::default, |_| Network::keeping_calls()),
            transfers: Transfers::default(),
            missing: BTreeSet::new(),
            begins_again: BTreeSet::new(),
            uncounted: BTreeSet::new(),
            rejoined: 0,
            cut: BTreeSet::new(),
            requests: BTreeMap::new(),
            imports: BTreeMap::new(),
            recoveries: BTreeMap::new(),
            rotten: BTreeMap::new(),
            rests,
            volumes: plan.swaps_volumes.then(|| Volumes::new(ids.len())),
            replies: Replies::default(),
            refused: bootstrap::Refused::default(),
            clients: Clients::default(),
            leaders: BTreeMap::new(),
            counters: Counters::default(),
            faults: plan.faults,
            hash: 0xcbf2_9ce4_8422_2325,
            trace: Trace::new(traces),
            healed_ticks: 0,
        }
    }

    /// Runs, and gives all messages that one node sent another in one turn.
    pub fn run_and_listen(&mut self) -> Vec<Vec<Item>> {
        self.network.heard = Some(Vec::new());
        self.run();
        self.network.heard.take().unwrap_or_default()
    }

    /// What was noted.
    pub fn take_trace(&mut self) -> Trace {
        std::mem::take(&mut self.trace)
    }

    /// The whole run; panics when a rule is broken.
    pub fn run(&mut self) -> Outcome {
        self.found_directory();
        for at in 0..self.nodes.len() {
            self.start(at);
        }
        let judged = if self.plan.swaps_volumes {
            self.swap_volumes();
            Judged::default()
        } else {
            self.bear_faults()
        };
        Outcome {
            hash: self.hash,
            counters: self.counters.clone(),
            cases: self.directory.cases,
            committed: self.invariants.committed,
            acknowledged: self.clients.acknowledged,
            judged,
            healed_ticks: self.healed_ticks,
            rejoined: self.rejoined,
        }
    }

    fn bear_faults(&mut self) -> Judged {
        for _ in 0..self.plan.ticks {
            self.advance();
            self.break_something();
            self.tend_enrolled();
            self.repair_sometimes();
            self.recover_sometimes();
            self.ask_something();
            self.check_sleepers();
        }
        self.heal();
        self.settle();
        self.check_end()
    }

    fn mix(&mut self, value: u64) {
        self.hash = (self.hash ^ value).wrapping_mul(0x0100_0000_01b3);
    }

    fn note(&mut self, node: Option<NodeId>, kind: Kind, text: impl FnOnce() -> String) {
        self.trace.note(self.tick, node, kind, text);
    }

    fn fault(&mut self, fault: Fault, node: Option<NodeId>, text: impl FnOnce() -> String) {
        self.counters.count(fault);
        self.mix(fault as u64 + 1000);
        self.note(node, Kind::Fault, || format!("{fault} {}", text()));
    }

    /// One tick: frames arrive, then each node does its work, in any order.
    fn advance(&mut self) {
        self.tick += 1;
        for envelopes in self.network.arrivals(self.tick) {
            let Some((from, to)) = envelopes.first().map(|e| (e.from, e.to)) else {
                continue;
            };
            if !Node::connect(&self.nodes, from, to) {
                self.directory.cases.refused_frames += 1;
                continue;
            }
            self.mix(u64::from(to.get()) << 32 | envelopes.len() as u64);
            self.pass_note(from, to);
            self.node(to).receive(envelopes);
        }
        self.tell_ended_connections();
        self.tell_pulses();
        self.turn_transfers();
        self.continue_waiting_groups();
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.shuffle(&mut self.rng);
        for at in order {
            self.nodes[at].free_disk(self.tick);
            self.nodes[at].pass_time(self.tick);
            if self.nodes[at].process.is_none() && self.tick >= self.nodes[at].restart_at {
                self.start(at);
            }
            if self.nodes[at].is_awake(self.tick) {
                self.work(at);
            }
        }
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        &mut self.nodes[id.get() as usize - 1]
    }

    /// The place of a node that may still run.
    fn any_node(&mut self) -> usize {
        let places = (0..self.nodes.len()).filter(|&at| !self.nodes[at].is_retired);
        let places: Vec<usize> = places.collect();
        places[self.rng.random_range(0..places.len())]
    }

    fn start(&mut self, at: usize) {
        if self.nodes[at].is_retired {
            return;
        }
        let seed = self.rng.random();
        let node = &mut self.nodes[at];
        let Some(stored) = node.start(seed) else {
            node.restart_at = self.tick + 5;
            return;
        };
        let id = node.id;
        let incarnation = self.nodes[at].incarnation;
        self.invariants.on_restart(id, incarnation, &stored);
        let cut = stored.iter().filter(|it| it.may_have_forgotten);
        self.cut.extend(cut.map(|it| (it.group, id)));
        self.mix(stored.len() as u64 + 2000);
        self.note(Some(id), Kind::Fault, || "starts".to_owned());
        self.bootstrap(at, &stored);
    }

    /// A node's share of a tick.
    fn work(&mut self, at: usize) {
        for _ in 0..self.rng.random_range(1..4) {
            self.turn_shards(at);
            self.turn_disk(at);
            self.turn_machine(at);
            self.turn_snapshots(at);
            self.turn_reader(at);
        }
    }

    fn turn_shards(&mut self, at: usize) {
        let count = self.nodes[at]
            .process
            .as_ref()
            .map_or(0, |p| p.shards.len());
        let now = self.nodes[at].moment();
        for shard in 0..count {
            // As in the host: without an input no turn.
            let process = self.nodes[at].process.as_ref();
            let mut wants_turn = process.is_some_and(|p| !p.inboxes[shard].is_empty());
            let mut turns = 0;
            while wants_turn {
                turns += 1;
                assert!(
                    turns < MOST_TURNS,
                    "shard {shard} of node {at} wants turns without end"
                );
                let Some(process) = &mut self.nodes[at].process else {
                    return;
                };
                let inbox = std::mem::take(&mut process.inboxes[shard]);
                let messages = inbox.iter().map(|input| match input {
                    ShardInput::Messages(envelopes) => envelopes.len(),
                    _ => 0,
                });
                process.waiting_messages -= messages.sum::<usize>();
                let time = ShardInput::Time(now);
                let inbox = std::iter::once(time).chain(inbox);
                let effects = process.shards[shard].turn(inbox);
                wants_turn = effects.wants_turn;
                self.carry_out(at, shard, effects);
            }
        }
    }

    /// A transport without a connection says so at once, at times: else what it sends is lost.
    fn return_unsent(&mut self, at: usize, shard: usize, sent: &[Envelope]) {
        let is_down = |to: NodeId| {
            let mut nodes = self.nodes.iter();
            nodes.any(|node| node.id == to && node.process.is_none())
        };
        let unsent = sent.iter().filter(|envelope| is_down(envelope.to));
        let unsent: Vec<Unsent> = unsent.filter_map(Unsent::of).collect();
        if !unsent.is_empty()
            && self.rng.random_bool(0.7)
            && let Some(process) = &mut self.nodes[at].process
        {
            process.inboxes[shard].insert(0, ShardInput::Unsent(unsent));
        }
    }

    /// In runs with delays, each message that may be deferred leaves a tick late: ten times as late as in the transport.
    fn send(&mut self, at: usize, shard: usize, envelopes: Vec<Envelope>) {
        let (node, faults) = (&self.nodes[at], self.faults);
        let process = node.process.as_ref().filter(|_| faults.has(Fault::Delay));
        let may_defer = |envelope: &Envelope| {
            process.is_some_and(|process| process.shards[shard].may_defer(envelope))
        };
        let (deferred, urgent): (Vec<_>, _) = envelopes.into_iter().partition(may_defer);
        for (tick, envelopes) in [(self.tick, urgent), (self.tick + 1, deferred)] {
            self.network.send(
                tick,
                node.incarnation,
                envelopes,
                faults,
                &mut self.rng,
                &mut self.counters,
            );
        }
    }

    /// As the host does it, in the same order.
    fn carry_out(&mut self, at: usize, shard: usize, effects: TurnEffects<OpId, OpId>) {
        let id = self.nodes[at].id;
        if self.nodes[at].process.is_none() {
            return;
        }
        if let Some(batch) = effects.write {
            self.invariants.on_write(id, &batch);
            if let Some(volumes) = &mut self.volumes {
                for write in &batch.writes {
                    volumes.ledger.on_write(volumes.attached[at], write);
                }
            }
            let bytes = batch
                .writes
                .iter()
                .flat_map(|w| &w.blocks)
                .map(|b| b.bytes().len());
            let bytes: usize = bytes.sum();
            self.check_compaction(at, &batch.writes);
            let Some(process) = &mut self.nodes[at].process else {
                return;
            };
            if let Err(error) = process.log.append(batch) {
                process.is_fenced = true;
                self.nodes[at].push_all(|| ShardInput::Fence(NodeFailure::Log(error.clone())));
                let calls = effects.send.into_iter();
                let calls = calls.filter(|it| it.message == Message::WakeUp);
                return self.send(at, shard, calls.collect());
            }
            self.mix(bytes as u64);
        }
        for envelope in &effects.send {
            self.invariants.on_send(envelope);
        }
        self.return_unsent(at, shard, &effects.send);
        self.send(at, shard, effects.send);
        self.send_snapshots(at, effects.send_snapshots);
        for task in &effects.apply {
            match task {
                ApplyTask::Apply(group, blocks) => self.invariants.on_apply(id, *group, blocks),
                ApplyTask::Restore(group, snapshot) => {
                    self.invariants.on_restore(id, *group, snapshot);
                }
                ApplyTask::Pass(..)
                | ApplyTask::Stop(..)
                | ApplyTask::Resume(_)
                | ApplyTask::Save(..)
                | ApplyTask::Keep(..)
                | ApplyTask::Remove(..)
                | ApplyTask::Await(..)
                | ApplyTask::Detach(_)
                | ApplyTask::Attach(..)
                | ApplyTask::GiveUp => {}
            }
        }
        self.add_snapshot_tasks(at, effects.snapshot_tasks);
        if let Some(process) = &mut self.nodes[at].process {
            for (to, input) in effects.for_shards {
                process.pass_on(to, input);
            }
            process.fetches.extend(effects.fetches);
            process.tasks[shard].extend(effects.apply);
        }
        for (operation, error) in effects.refused {
            self.on_refused(operation, &error);
        }
        for (operation, result) in effects.reads {
            match result {
                Ok(index) => self.serve(at, operation, index),
                Err(error) => self.clients.on_failed(operation, error.to_string()),
            }
        }
        for event in effects.events {
            self.on_event(id, &event);
        }
        for answer in effects.answers {
            answer.deliver();
        }
    }

    fn on_event(&mut self, id: NodeId, event: &GroupEvent) {
        match event {
            GroupEvent::LeaderUpdated {
                group,
                term,
                leader,
            } => {
                self.mix(term.0 << 8 | u64::from(leader.map_or(0, NodeId::get)));
                let leaders = self.leaders.entry(*group).or_default();
                if *leader == Some(id) {
                    leaders.insert(id, *term);
                } else {
                    leaders.remove(&id);
                }
                self.note(Some(id), Kind::Election, || {
                    let leader = leader.map_or("nobody".to_owned(), |l| format!("n{l}"));
                    format!("g{group} term {term}: {leader} leads")
                });
            }
            GroupEvent::MembershipChanged {
                group, membership, ..
            } => self.note(Some(id), Kind::Election, || {
                format!(
                    "g{group} membership {}: {:?}",
                    membership.index,
                    membership.configuration()
                )
            }),
            GroupEvent::Snapshot {
                group,
                index,
                event,
            } => {
                self.mix(u64::from(group.0) << 50 | index.0);
                self.note(Some(id), Kind::Snapshot, || {
                    format!("g{group} {event:?} {index}")
                });
            }
            GroupEvent::Left { group } => {
                self.mix(u64::from(group.0) + 7000);
                self.leaders.entry(*group).or_default().remove(&id);
                self.note(Some(id), Kind::Election, || format!("g{group} is left"));
            }
            GroupEvent::Halted { group, error } => self.on_halted(id, *group, error),
            GroupEvent::MemberReady { group, .. } => {
                let has_rejoined = self
                    .uncounted
                    .remove(&(*group, id, self.invariants.wipes(id)));
                self.rejoined += u64::from(has_rejoined);
            }
        }
    }

    fn on_refused(&mut self, operation: OpId, error: &ProposeError) {
        if matches!(error, ProposeError::Refused(Refusal::Busy)) {
            self.counters.count(Fault::Busy);
        }
        match error {
            ProposeError::Unknown | ProposeError::Stopped => self.clients.on_unknown(operation),
            _ => self.clients.on_failed(operation, error.to_string()),
        }
    }

    fn turn_disk(&mut self, at: usize) {
        let is_slow = self.faults.has(Fault::SlowDisk) && at.is_multiple_of(2);
        let chance = if is_slow { 0.08 } else { 0.9 };
        let tick = self.tick;
        let is_turned = self.rng.random_bool(chance);
        let node = &mut self.nodes[at];
        if !is_turned {
            if is_slow {
                self.counters.count(Fault::SlowDisk);
            }
            return;
        }
        if tick < node.stuck_until {
            return;
        }
        if let Some(process) = &node.process {
            // A disk without room says so; the log goes on with what it has.
            process.log.prepare().ok();
        }
        let id = node.id;
        for (shard, ticket) in node.turn_writer() {
            self.invariants.on_durable(id, shard, ticket);
        }
    }

    /// Reads entries that the shards have no longer in memory; the log may have gone on meanwhile.
    fn turn_reader(&mut self, at: usize) {
        if !self.rng.random_bool(0.9) {
            return;
        }
        let Some(process) = &mut self.nodes[at].process else {
            return;
        };
        for fetch in std::mem::take(&mut process.fetches) {
            let shard = fetch.shard as usize;
            let fetched = fetch.run(&*process.log);
            process.inboxes[shard].push(ShardInput::Fetched(fetched));
        }
    }

    fn turn_machine(&mut self, at: usize) {
        if self.faults.has(Fault::SlowApply) && self.rng.random_bool(0.7) {
            self.counters.count(Fault::SlowApply);
            return;
        }
        if self.rng.random_bool(0.05) {
            let Ok(()) = self.nodes[at].machine.flush();
        }
        let count = self.nodes[at]
            .process
            .as_ref()
            .map_or(0, |p| p.shards.len());
        for shard in 0..count {
            let Some(process) = &mut self.nodes[at].process else {
                return;
            };
            let tasks = std::mem::take(&mut process.tasks[shard]);
            if tasks.is_empty() {
                continue;
            }
            self.apply(at, shard, tasks);
        }
    }

    fn apply(&mut self, at: usize, shard: usize, tasks: Vec<Task>) {
        let Some(process) = &mut self.nodes[at].process else {
            return;
        };
        let Ok(round) = process.appliers[shard].run(tasks);
        for &(group, index) in &round.marks {
            self.mix(u64::from(group.0) << 40 | index.0);
            let id = self.nodes[at].id;
            self.note(Some(id), Kind::Commit, || {
                format!("g{group} applied {index}")
            });
        }
        for (operation, result) in round.completions {
            match result {
                Ok(output) => {
                    let id = self.nodes[at].id;
                    let text = || format!("operation {operation} done: {output:?}");
                    self.note(Some(id), Kind::Client, text);
                    self.clients.on_written(operation, output);
                }
                Err(error) => self.on_refused(operation, &error),
            }
        }
        if let Some(process) = &mut self.nodes[at].process {
            if !round.marks.is_empty() {
                process.inboxes[shard].push(ShardInput::Applied(round.marks));
            }
            if !round.halted.is_empty() {
                process.inboxes[shard].push(ShardInput::Halted(round.halted));
            }
            for (group, place) in round.detached {
                process.inboxes[shard].push(ShardInput::Detached(group, place));
            }
        }
        self.add_snapshot_tasks(at, round.snapshots);
    }

    fn check_end(&mut self) -> Judged {
        for &(group, index, command) in &self.clients.writes {
            self.invariants.check_write(group, index, command);
        }
        let judged = self.clients.check();
        let committed = self.invariants.committed;
        self.mix(committed);
        judged
    }
}

/// On all nodes or a part of them: voters first, then perhaps a learner and a witness.
fn membership(ids: &[NodeId], rng: &mut Dice) -> Membership {
    let count = if rng.random() {
        ids.len()
    } else {
        rng.random_range(1..=ids.len())
    };
    let mut ids = ids.to_vec();
    ids.shuffle(rng);
    ids.truncate(count);
    let mut roles = vec![MemberRole::Voter; ids.len()];
    let last = roles.len() - 1;
    if ids.len() > 3 && rng.random_bool(0.3) {
        roles[last] = MemberRole::Learner;
    }
    if ids.len() > 2 && rng.random_bool(0.25) {
        roles[last - 1] = MemberRole::Witness;
    }
    let member = |(&id, role): (&NodeId, MemberRole)| {
        let address = address(id);
        (id, Member { role, address })
    };
    Membership::new(ids.iter().zip(roles).map(member).collect())
}

fn address(id: NodeId) -> PeerAddress {
    PeerAddress {
        host: format!("n{id}"),
        port: 1,
    }
}
