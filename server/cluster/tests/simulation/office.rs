//! The clocks, calls and writes of a directory's leader. Its steps are those of the node's own [`Leader`].

use std::collections::VecDeque;
use std::time::Duration;

use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{Changed, Records, ReportRequest};
use multiraft_server_cluster::internal::leader::{Input, Leader, Next, ROUND_PERIOD, View};
use multiraft_server_cluster::internal::leading::{needs_reports, no_leader};
use multiraft_server_cluster::position;
use prost::Message;

use crate::engine::{Command, Ledger, Then};
use crate::world::{SECOND, World};

type Reply = Box<dyn FnOnce(&mut World, Changed)>;

/// One term of leadership.
pub struct Office {
    pub leader: Leader,
    /// The log is read and complete.
    pub is_open: bool,
    serial: u64,
    group: GroupId,
    orders: VecDeque<(Order, Reply)>,
    /// The order that is being written.
    order: Option<(Order, Reply)>,
    /// The deadline of the write, or of the round's read index, that is under way.
    deadline: Option<u64>,
    next_round: Duration,
    next_comparison: Duration,
}

impl World {
    fn view(&self, id: NodeId) -> View {
        let node = &self.nodes[&id];
        let group_and_term = node.catalog.directory().and_then(|record| {
            let group = GroupId(record.group_id);
            let replica = node.engine.replicas.get(&group)?;
            (replica.leader == Some(id)).then_some((group, replica.term))
        });
        View {
            group_and_term,
            copy: node.cluster(),
            now: self.now(),
            millis: self.clock(id),
        }
    }

    fn office(&mut self, id: NodeId) -> &mut Office {
        self.node(id).office.as_mut().unwrap()
    }

    pub fn is_open(&self, id: NodeId) -> bool {
        self.nodes[&id]
            .office
            .as_ref()
            .is_some_and(|office| office.is_open)
    }

    /// `then` gets the term, or 0 if the node does not lead.
    pub fn take_report(
        &mut self,
        id: NodeId,
        report: ReportRequest,
        then: impl FnOnce(&mut Self, u64) + 'static,
    ) {
        if !self.is_open(id) {
            return then(self, 0);
        }
        let office = self.office(id);
        if office.leader.on_report(report) {
            office.next_round = Duration::ZERO;
        }
        self.confirm_if_paused(id, move |world, is_confirmed| {
            let view = world.view(id);
            let term = world.office(id).leader.check(&view).ok();
            then(
                world,
                term.filter(|_| is_confirmed).map_or(0, |term| term.0),
            );
        });
    }

    /// Passes an order from a node to its leader. `then` runs if the order is written.
    ///
    /// The order takes no read index, as if its leader had been paused right after one.
    pub fn submit(
        &mut self,
        id: NodeId,
        order: Order,
        then: impl FnOnce(&mut Self, Changed) + 'static,
    ) {
        if let Some(leader) = self.nodes.get(&id).and_then(|node| node.leader(self.now())) {
            self.send(id, leader, move |world| {
                if let Some(office) = &mut world.node(leader).office {
                    office.orders.push_back((order, Box::new(then)));
                }
            });
        }
    }

    pub fn lead(&mut self, id: NodeId) {
        let (view, tick) = (self.view(id), self.tick);
        let office = &mut self.node(id).office;
        office.take_if(|office| match office.deadline {
            Some(deadline) => deadline < tick,
            None => !office.is_open || office.leader.check(&view).is_err(),
        });
        let Some(office) = office else {
            return self.take_office(id, &view);
        };
        if office.is_open && office.next_comparison <= view.now {
            let (peers, interval) = office.leader.next_comparison(id);
            office.next_comparison = view.now + interval;
            for peer in peers {
                self.compare(id, peer);
            }
        }
        let office = self.office(id);
        if office.deadline.is_none() && office.next_round <= view.now {
            office.next_round = view.now + ROUND_PERIOD;
            office.deadline = Some(tick + 2 * SECOND);
            self.confirm_if_paused(id, move |world, is_confirmed| {
                if is_confirmed {
                    world.step(id, Input::Round(view.now));
                }
            });
        }
        let office = self.office(id);
        let awaits_reports = office.leader.directory().awaits_reports();
        let is_ready = |(order, _): &(Order, Reply)| !(awaits_reports && needs_reports(order));
        if office.deadline.is_none()
            && let Some(at) = office.orders.iter().position(is_ready)
        {
            let (order, reply) = office.orders.remove(at).unwrap();
            office.order = Some((order.clone(), reply));
            self.note("order", format_args!("node {id}: {order:?}"));
            self.step(id, Input::Order(order.into()));
        }
    }

    fn compare(&mut self, id: NodeId, peer: NodeId) {
        self.report(
            id,
            peer,
            self.nodes[&id].report(),
            move |world, response| {
                let node = &world.nodes[&id];
                if response.copy.as_ref().map(position) < Some(position(&node.cluster())) {
                    let records = node.catalog.since(0);
                    world.send(id, peer, move |world| {
                        world.absorb(peer, records);
                        world.save(peer);
                    });
                }
            },
        );
    }

    fn take_office(&mut self, id: NodeId, view: &View) {
        let Some(group_and_term @ (group, _)) = view.group_and_term else {
            return;
        };
        self.note("office", format_args!("node {id}, {group_and_term:?}"));
        let serial = self.serial();
        self.node(id).office = Some(Office {
            leader: Leader::new(group_and_term, serial.try_into().unwrap(), self.limits),
            is_open: false,
            serial,
            group,
            orders: VecDeque::new(),
            order: None,
            deadline: None,
            next_round: Duration::ZERO,
            next_comparison: Duration::ZERO,
        });
        self.write(id, None, move |world, is_fenced| {
            let node = world.node(id);
            let copy = node.catalog.since(0);
            match node.engine.machine.peek(group, Ledger::records) {
                Some(log) if is_fenced => world.step(id, Input::Loaded { log, copy }),
                Some(_) | None => node.office = None,
            }
        });
    }

    fn step(&mut self, id: NodeId, input: Input) {
        let (view, follows_batch) = (self.view(id), matches!(input, Input::Written(_)));
        let office = self.office(id);
        let may_change = follows_batch || !office.is_open;
        let step = office.leader.step(&view, input);
        // Only these steps change the records.
        if may_change {
            office.leader.directory().check_invariants();
        }
        office.deadline = None;
        let order = office.order.take();
        let (written, next) = match step {
            Ok(step) => step,
            Err(status) => return self.note("refusal", format_args!("{}", status.message())),
        };
        if let Some(records) = written {
            self.absorb(id, records);
        }
        match next {
            Next::Write(_) if follows_batch && self.crashes_between_batches(id) => {}
            Next::Write(batch) => {
                if let Some((order, _)) = &order {
                    self.judge.on_order(order, &batch.groups);
                }
                self.judge_batch(id, order.as_ref().map(|it| &it.0), &batch);
                self.office(id).order = order;
                self.write(id, Some(batch), move |world, is_written| {
                    let outcome = is_written.then_some(()).ok_or_else(no_leader);
                    world.step(id, Input::Written(outcome));
                });
            }
            Next::Done(changed) => {
                self.office(id).is_open = true;
                if let Some((_, reply)) = order {
                    reply(self, changed);
                }
            }
        }
    }

    fn confirm_if_paused(&mut self, id: NodeId, then: impl FnOnce(&mut Self, bool) + 'static) {
        let (now, office) = (self.now(), self.office(id));
        if !office.leader.was_paused(now) {
            return then(self, true);
        }
        let read = ShardInput::Read(office.group, office.callback(id, then));
        self.node(id).engine.inbox.push(read);
    }

    fn write(
        &mut self,
        id: NodeId,
        batch: Option<Records>,
        then: impl FnOnce(&mut Self, bool) + 'static,
    ) {
        let value = self.serial();
        let (deadline, office) = (self.tick + 5 * SECOND, self.office(id));
        office.deadline = Some(deadline);
        let command = Command {
            value,
            office: office.serial,
            batch,
        };
        let then = office.callback(id, move |world, is_written| {
            world.judge.acknowledged.extend(is_written.then_some(value));
            then(world, is_written);
        });
        let proposal = ShardInput::Propose(office.group, command.encode_to_vec().into(), then);
        self.node(id).engine.inbox.push(proposal);
    }
}

impl Office {
    /// `then` learns whether a proposal or a read has succeeded, unless this office is over.
    fn callback(&self, id: NodeId, then: impl FnOnce(&mut World, bool) + 'static) -> Then {
        let serial = self.serial;
        Box::new(move |world, outcome| {
            let office = world.nodes[&id].office.as_ref();
            if office.is_some_and(|office| office.serial == serial) {
                then(world, outcome == Some(true));
            }
        })
    }
}
