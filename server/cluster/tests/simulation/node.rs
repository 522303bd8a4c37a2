//! The clocks and calls of one node, in the place of `server/service/src/cluster`.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{ClusterRecord, NodeRecord, Records, ReportRequest, ReportResponse};
use multiraft_server_cluster::Catalog;
use multiraft_server_cluster::internal::follow::{self, Contact, GroupUpdate};
use multiraft_server_cluster::internal::seats::SEAT_STRIDE;
use multiraft_server_cluster::internal::steward::{
    Action, JOIN_TIMEOUT, Steward, Task, changed_groups,
};
use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};

use crate::engine::{Engine, INCARNATION};
use crate::office::Office;
use crate::world::{Event, Machine, SECOND, World};

/// The ticks between two reports.
const REPORT_PERIOD: u64 = SECOND / 2;
/// How long a step waits for a read index.
const PATIENCE: Duration = Duration::from_secs(2);

pub struct Node {
    id: NodeId,
    /// Tells this process from others of its node.
    pub life: u64,
    pub engine: Engine,
    pub catalog: Catalog,
    pub office: Option<Office>,
    pub condition: NodeCondition,
    pub paused_until: u64,
    /// What has arrived during a pause.
    pub held: Vec<Event>,
    contact: Option<Contact>,
    /// Each task with the time of its next step.
    tasks: BTreeMap<GroupId, (Task, Duration)>,
    /// The ends of attempts to join.
    joins: BTreeMap<GroupId, Duration>,
    updates: BTreeMap<GroupId, GroupUpdate>,
    seen: (u32, u64),
}

pub fn own_record(id: NodeId) -> NodeRecord {
    NodeRecord {
        node_id: id.get(),
        incarnation: INCARNATION,
        raft_address: format!("node-{}:1", id.get() % SEAT_STRIDE),
        ..NodeRecord::default()
    }
}

impl Node {
    pub fn start(id: NodeId, machine: &Machine, life: u64, seed: u64) -> Self {
        let (mut catalog, mut engine) = (
            Catalog::default(),
            Engine::start(id, machine.disks.clone(), seed),
        );
        catalog.apply(machine.saved.clone());
        engine.run(0);
        Self {
            id,
            life,
            engine,
            catalog,
            office: None,
            condition: NodeCondition::Serving,
            paused_until: 0,
            held: Vec::new(),
            contact: None,
            tasks: BTreeMap::new(),
            joins: BTreeMap::new(),
            updates: BTreeMap::new(),
            seen: (0, 0),
        }
    }

    pub fn cluster(&self) -> ClusterRecord {
        self.catalog.cluster().copied().unwrap_or_default()
    }

    pub fn leader(&self, now: Duration) -> Option<NodeId> {
        self.contact
            .filter(|contact| contact.is_current(now))
            .map(|contact| contact.leader)
    }

    fn steward(&self, now: Duration) -> Steward<'_> {
        Steward {
            node: self.id,
            catalog: &self.catalog,
            is_catalog_current: self.leader(now).is_some(),
            replicas: &self.engine,
        }
    }

    pub fn report(&self) -> ReportRequest {
        let report = ReportRequest {
            node: Some(own_record(self.id)),
            copy: Some(self.cluster()),
            ..ReportRequest::default()
        };
        follow::with_condition(report, self.condition)
    }
}

impl World {
    pub fn tick_node(&mut self, id: NodeId) {
        // The sockets of a process that resumes are read in any order.
        let mut held = std::mem::take(&mut self.node(id).held);
        held.shuffle(&mut self.rng);
        for event in held {
            event(self);
        }
        self.node(id).engine.inbox.push(ShardInput::Tick);
        let phase = self.tick + u64::from(id.get());
        if phase.is_multiple_of(SECOND) {
            self.each_second(id);
            self.expire_exports(id);
        }
        if self.nodes[&id].catalog.cluster().is_some() {
            self.tend(id, phase);
            self.lead(id);
            self.follow(id, phase);
        }
    }

    fn each_second(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).unwrap();
        if node.condition == NodeCondition::Stuck {
            for (group, replica) in node
                .engine
                .replicas
                .iter()
                .filter(|(_, replica)| replica.leader == Some(id))
            {
                let heir = replica.membership.members.keys().choose(&mut self.rng);
                (node.engine.process.inbox)
                    .extend(heir.map(|heir| ShardInput::TransferLeadership(*group, *heir)));
            }
        }
        if node.catalog.node(id.get()).is_some() {
            if !node.engine.is_hung {
                self.save(id);
            }
        } else if let Some(peer) = self.any_node() {
            self.send(id, peer, move |world| {
                world.submit(peer, Order::Enrol(own_record(id)), move |world, _| {
                    // The leader does not seek a node that was retired before it had any records.
                    if let Some(node) = world
                        .nodes
                        .get(&peer)
                        .filter(|it| it.catalog.node(id.get()).is_some())
                    {
                        let records = node.catalog.introduction();
                        world.send(peer, id, move |world| world.absorb(id, records));
                    }
                });
            });
        }
    }

    pub fn save(&mut self, id: NodeId) {
        let (catalog, saved) = (
            &self.nodes[&id].catalog,
            &mut self.machines.get_mut(&id).unwrap().saved,
        );
        if saved.cluster.as_ref() != catalog.cluster() {
            *saved = catalog.since(0);
        }
    }

    pub fn absorb(&mut self, id: NodeId, records: Records) {
        let before = self.nodes[&id].cluster();
        if !self.nodes[&id].catalog.contradicts(&records) {
            self.judge_origins(&records);
        }
        if self.node(id).catalog.apply(records) {
            self.judge_successor(id, &before);
            self.judge_copy(id);
            self.judge_authorities();
        }
    }

    fn follow(&mut self, id: NodeId, phase: u64) {
        let (now, node) = (self.now(), self.nodes.get_mut(&id).unwrap());
        let updates = std::mem::take(&mut node.updates);
        if updates.is_empty() && !phase.is_multiple_of(REPORT_PERIOD) {
            return;
        }
        let mut report = node.report();
        if let Some(leader) = node.leader(now) {
            if phase.is_multiple_of(follow::UNFIT_REPORT_PERIOD.as_secs() * SECOND) {
                report.unfit = node.steward(now).unfit_voters();
            }
            return self.exchange(id, leader, follow::with_updates(report, updates), 0);
        }
        for peer in follow::search_targets(&node.catalog, id, self.rng.random::<u16>().into()) {
            self.exchange(id, peer, report.clone(), 1);
        }
    }

    /// `hops` is how often a named leader is asked in turn.
    fn exchange(&mut self, id: NodeId, peer: NodeId, report: ReportRequest, hops: u32) {
        let sent = self.now();
        self.report(id, peer, report, move |world, response| {
            let node = world.node(id);
            match (
                Contact::of(peer, &response, &node.catalog, sent),
                NodeId::new(response.leader),
            ) {
                (Some(new), _) => {
                    node.contact = node.contact.filter(|old| old.at > new.at).or(Some(new));
                }
                (None, Some(named)) if hops > 0 => {
                    let report = node.report();
                    world.exchange(id, named, report, hops - 1);
                }
                (None, _) => {}
            }
        });
    }

    /// The call `Peer.Report`. The caller has taken the records of the response when `then` runs.
    pub fn report(
        &mut self,
        id: NodeId,
        peer: NodeId,
        report: ReportRequest,
        then: impl FnOnce(&mut Self, ReportResponse) + 'static,
    ) {
        let life = self.nodes[&id].life;
        self.send(id, peer, move |world| {
            let copy = report.copy.unwrap_or_default();
            world.take_report(peer, report, move |world, term| {
                let (node, now) = (&world.nodes[&peer], world.now());
                let mut response = follow::response(&node.catalog, &copy, node.leader(now), term);
                world.send(peer, id, move |world| {
                    if world.nodes[&id].life == life {
                        if let Some(records) = response.records.take() {
                            world.absorb(id, records);
                        }
                        then(world, response);
                    }
                });
            });
        });
    }

    fn tend(&mut self, id: NodeId, phase: u64) {
        let (now, node) = (self.now(), self.node(id));
        let mut groups = changed_groups(&node.catalog, &mut node.seen);
        if phase.is_multiple_of(SECOND) {
            let local = node.engine.replicas.keys().copied().collect();
            groups.extend(node.steward(now).groups_to_scan(local));
        }
        for group in groups {
            if let Some(task) = Task::new(&node.steward(now), group) {
                node.tasks.entry(group).or_insert((task, now));
            }
        }
        node.joins.retain(|group, end| {
            let replica = node.engine.replicas.get(group);
            let is_over = *end <= now
                || replica.is_some_and(|replica| {
                    replica.is_ready && replica.membership.members.contains_key(&id)
                });
            node.engine
                .inbox
                .extend(is_over.then_some(ShardInput::GiveUp(*group)));
            !is_over
        });
        let due = node
            .tasks
            .iter()
            .filter(|(group, (_, at))| *at <= now && !node.joins.contains_key(group));
        for group in due.map(|(group, _)| *group).collect::<Vec<_>>() {
            let (date, node) = (self.date(), self.node(id));
            let (mut task, _) = node.tasks.remove(&group).unwrap();
            if let Some(action) = task.next(&node.steward(now), date) {
                let wait = if matches!(action, Action::ConfirmLeadership) {
                    PATIENCE
                } else {
                    task.pause()
                };
                node.tasks.insert(group, (task, now + wait));
                self.act(id, group, action);
            }
        }
    }

    fn act(&mut self, id: NodeId, group: GroupId, action: Action) {
        if !matches!(action, Action::Wait | Action::ConfirmLeadership) {
            self.trace(format_args!("node {id}, group {group}: {action:?}"));
        }
        let (now, tick, node) = (self.now(), self.tick, self.node(id));
        let input = match action {
            Action::Wait => return,
            Action::Bootstrap(founders) => ShardInput::Bootstrap(group, founders, Box::new(drop)),
            Action::Join(membership) => {
                node.joins.insert(group, now + JOIN_TIMEOUT);
                ShardInput::Join(group, membership, Box::new(drop))
            }
            Action::ConfirmLeadership => {
                let then = move |world: &mut Self, read: Option<bool>| {
                    if let Some(action) =
                        read.and_then(|_| world.confirmed(id, group, now + PATIENCE))
                    {
                        world.act(id, group, action);
                    }
                };
                return node
                    .engine
                    .inbox
                    .push(ShardInput::Read(group, Box::new(then)));
            }
            Action::Propose(command) => {
                return node.engine.inbox.push(ShardInput::Propose(
                    group,
                    command,
                    Box::new(|_, _| {}),
                ));
            }
            Action::Change(change, refusal) => {
                let answer = node.engine.ask(tick, |reply| {
                    ShardInput::ChangeMembership(group, *change, reply)
                });
                return node.updates.extend(
                    refusal
                        .filter(|_| matches!(answer, Some(Err(_))))
                        .map(|update| (group, update)),
                );
            }
            Action::TransferLeadership(heir) => ShardInput::TransferLeadership(group, heir),
            Action::Report(update) => return node.updates.extend([(group, update)]),
            Action::Stop => {
                node.engine.shard.stop_replica_for_export(group);
                return self.judge.on_stop(id, group);
            }
            Action::ExportAndDiscard => {
                if self.export(id, group) {
                    self.act(id, group, Action::Discard);
                }
                return;
            }
            Action::Discard => {
                node.engine.shard.discard(group);
                return self.judge_discard(id, group);
            }
        };
        node.engine.inbox.push(input);
    }

    /// The step after a read index, if the task still waits for it with this deadline.
    fn confirmed(&mut self, id: NodeId, group: GroupId, deadline: Duration) -> Option<Action> {
        let (now, tick, node) = (self.now(), self.tick, self.node(id));
        let (task, at) = node
            .tasks
            .get_mut(&group)
            .filter(|(_, at)| *at == deadline)?;
        *at = now + task.pause();
        let status = node.engine.status(group, tick)?;
        let (date, node) = (self.date(), &self.nodes[&id]);
        Some(node.tasks[&group].0.lead(&node.steward(now), &status, date))
    }
}
