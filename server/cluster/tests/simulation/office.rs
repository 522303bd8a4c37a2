//! The node that leads a directory: its writes, its rounds and its orders.

use std::collections::VecDeque;
use std::time::Duration;

use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{Changed, Records, ReportRequest};
use multiraft_server_cluster::internal::leading;
use multiraft_server_cluster::{Catalog, Directory, Now, position};
use prost::Message;

use crate::engine::Command;
use crate::world::{SECOND, World};

type Reply = Box<dyn FnOnce(&mut World, Changed)>;

/// One term of leadership.
pub struct Office {
    serial: u64,
    mandate: (GroupId, Term),
    /// `None` until the log is read.
    pub directory: Option<Directory>,
    orders: VecDeque<(Order, Reply)>,
    /// The deadline of the write that is under way.
    writing: Option<u64>,
    /// The ticks for which it has run.
    ticks: u64,
}

impl World {
    fn mandate(&self, id: NodeId) -> Option<(GroupId, Term)> {
        let node = &self.nodes[&id];
        let group = GroupId(node.catalog.directory()?.group_id);
        let replica = node.engine.replicas.get(&group)?;
        (replica.leader == Some(id)).then_some((group, replica.term))
    }

    /// A node's office, unless that is over.
    fn office(&mut self, id: NodeId) -> Option<&mut Office> {
        self.nodes[&id].office.as_ref()?;
        let (mandate, tick, node) = (self.mandate(id), self.tick, self.node(id));
        let copy = node.cluster();
        node.office.take_if(|office| {
            let is_outdated = |directory: &Directory| {
                leading::check_log(office.mandate.0, &directory.cluster(), &copy).is_err()
            };
            Some(office.mandate) != mandate
                || office.directory.as_ref().is_some_and(is_outdated)
                || office.writing.is_some_and(|end| end < tick)
        });
        node.office.as_mut()
    }

    pub fn take_report(&mut self, id: NodeId, report: ReportRequest) -> u64 {
        let Some(Office {
            directory: Some(directory),
            mandate,
            ..
        }) = self.office(id)
        else {
            return 0;
        };
        directory.observe(report);
        mandate.1.0
    }

    /// Passes an order from a node to its leader. `then` runs if the order is written.
    pub fn submit(
        &mut self,
        id: NodeId,
        order: Order,
        then: impl FnOnce(&mut Self, Changed) + 'static,
    ) {
        if let Some(leader) = self.nodes.get(&id).and_then(|node| node.leader(self.now())) {
            self.send(id, leader, move |world| {
                if let Some(office) = world.office(leader) {
                    office.orders.push_back((order, Box::new(then)));
                }
            });
        }
    }

    pub fn lead(&mut self, id: NodeId) {
        let millis = self.tick * 1000 / SECOND;
        let Some(office) = self.office(id) else {
            return self.take_office(id);
        };
        office.ticks += 1;
        let Some(directory) = office
            .directory
            .as_mut()
            .filter(|_| office.writing.is_none())
        else {
            return;
        };
        let (present, ticks) = (directory.cluster(), office.ticks);
        let strangers = if ticks % (2 * SECOND) == 2 {
            leading::strangers(directory, id)
        } else {
            Vec::new()
        };
        if ticks.is_multiple_of(2) {
            let led = Duration::from_millis(ticks * 1000 / SECOND);
            let batch = directory.tick(Now { led, millis }).batches(&present).pop();
            self.change(id, batch, |_| {});
        } else if !directory.awaits_reports()
            && let Some((order, reply)) = office.orders.pop_front()
        {
            match leading::decide(directory, &order) {
                Ok(mut change) => {
                    self.note("order", format_args!("node {id}: {order:?}"));
                    self.judge.on_order(&order, &change.groups);
                    self.change(id, change.batches(&present).pop(), |world| {
                        reply(world, change.response);
                    });
                }
                Err(status) => self.note("refused order", format_args!("{}", status.message())),
            }
        }
        for peer in strangers {
            self.compare(id, peer);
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

    fn take_office(&mut self, id: NodeId) {
        let Some(mandate @ (group, _)) = self.mandate(id) else {
            return;
        };
        let serial = self.serial();
        self.node(id).office = Some(Office {
            serial,
            mandate,
            directory: None,
            orders: VecDeque::new(),
            writing: None,
            ticks: 0,
        });
        let open = move |world: &mut Self, records: Records| {
            world.note("office", format_args!("node {id}, {mandate:?}"));
            let now = Now {
                led: Duration::ZERO,
                millis: world.tick * 1000 / SECOND,
            };
            world.office(id).unwrap().directory = Some(Directory::new(records.clone(), now));
            world.absorb(id, records);
        };
        self.write(id, None, move |world| {
            let (node, mut logged) = (&world.nodes[&id], Catalog::default());
            for batch in node
                .engine
                .machine
                .peek(group, |state| state.batches.clone())
                .unwrap()
            {
                assert!(logged.apply(batch), "a directory's log has no gap");
            }
            if logged.cluster().is_some() {
                return open(world, logged.since(0));
            }
            let seed = node.catalog.since(0);
            world.write(id, Some(seed.clone()), move |world| open(world, seed));
        });
    }

    fn change(
        &mut self,
        id: NodeId,
        batch: Option<Records>,
        then: impl FnOnce(&mut Self) + 'static,
    ) {
        let Some(batch) = batch else {
            return then(self);
        };
        self.write(id, Some(batch.clone()), move |world| {
            world
                .office(id)
                .unwrap()
                .directory
                .as_mut()
                .unwrap()
                .apply(batch.clone());
            world.absorb(id, batch);
            then(world);
        });
    }

    /// A failed write ends the office at its deadline.
    fn write(
        &mut self,
        id: NodeId,
        batch: Option<Records>,
        then: impl FnOnce(&mut Self) + 'static,
    ) {
        let (deadline, node) = (self.tick + 5 * SECOND, self.node(id));
        let office = node.office.as_mut().unwrap();
        office.writing = Some(deadline);
        let serial = office.serial;
        let command = Command {
            value: 0,
            office: serial,
            batch,
        }
        .encode_to_vec();
        let written = move |world: &mut Self, outcome| {
            if let Some(office) = world
                .office(id)
                .filter(|office| office.serial == serial && outcome == Some(true))
            {
                office.writing = None;
                then(world);
            }
        };
        node.engine.inbox.push(ShardInput::Propose(
            office.mandate.0,
            command.into(),
            Box::new(written),
        ));
    }
}
