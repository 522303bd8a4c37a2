//! Disks go back to an earlier moment, so the directory gives out its revisions and ids again.
//!
//! The judge goes back with them. It thus forgets exactly the writes of which no disk knows any more.

use std::collections::BTreeMap;
use std::sync::Arc;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_logdb::Disk;
use multiraft_logdb::sim::SimDisk;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{CreateGroupsRequest, DeleteGroupRequest, UpdateClusterRequest};
use multiraft_server_cluster::is_directory;

use crate::judge::{Judge, OWNER};
use crate::tenants::Choice;
use crate::world::{Machine, SECOND, World};

/// A cluster while all its nodes were down.
struct Moment {
    machines: BTreeMap<NodeId, Machine>,
    judge: Judge,
}

fn copy_of(disk: &Arc<SimDisk>) -> Arc<SimDisk> {
    let copy = SimDisk::new();
    for name in disk.names() {
        let bytes = disk.bytes(&name);
        copy.create(&name, bytes.len() as u64).unwrap();
        copy.set_bytes(&name, &bytes);
    }
    copy.sync_dir().unwrap();
    copy
}

/// The order for a group with one voter.
pub fn creation_alone(name: &str) -> Order {
    Order::CreateGroups(CreateGroupsRequest {
        names: vec![name.to_owned()],
        voters: 1,
        labels: [(OWNER.to_owned(), name.to_owned())].into(),
        ..CreateGroupsRequest::default()
    })
}

impl World {
    fn for_all_machines(&mut self, action: fn(&mut Self, NodeId)) {
        for id in self.machines.keys().copied().collect::<Vec<_>>() {
            action(self, id);
        }
    }

    fn copy_disks(&mut self) -> Moment {
        self.for_all_machines(Self::crash);
        let (mut machines, judge) = (self.machines.clone(), self.judge.clone());
        for machine in machines.values_mut() {
            machine.disks = machine.disks.each_ref().map(copy_of);
        }
        self.for_all_machines(Self::start);
        Moment { machines, judge }
    }

    /// The commands and the faults that are under way end too.
    fn roll_back(&mut self, moment: Moment) {
        self.for_all_machines(Self::crash);
        self.cancel_events();
        self.cuts.clear();
        (self.machines, self.judge) = (moment.machines, moment.judge);
        let newest = self.judge.newest.cluster().copied();
        self.note("rollback", format_args!("to {newest:?}"));
        self.for_all_machines(Self::start);
    }

    /// All disks are copied now, and put back later.
    pub fn roll_back_after(&mut self, length: u64) {
        let moment = self.copy_disks();
        self.after(length, |world| world.roll_back(moment));
    }

    /// Submits an order when the directory has a leader again.
    pub fn carry_out(&mut self, order: Order) {
        let leader = |world: &Self| {
            let mut ids = world.nodes.keys().copied();
            ids.find(|id| world.is_open(*id) && world.nodes[id].leader(world.now()) == Some(*id))
        };
        self.await_that("the directory has a leader", |world| {
            leader(world).is_some()
        });
        let at = leader(self).unwrap();
        self.submit(at, order, |_, _| {});
        self.pass(4 * SECOND);
    }

    /// Creates a group with one voter, and writes to it through each node.
    pub fn create_alone(&mut self, name: &str) {
        self.carry_out(creation_alone(name));
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.put(id, Choice::Name(name.to_owned()));
        }
        self.pass(SECOND);
    }

    /// All disks go back, except that of a node whose only replica is a later group. That group must stay as it is.
    ///
    /// The node returns after up to three `creations`, with a copy that is ahead, as far on, or behind.
    pub fn outlive_rolled_back_directory(&mut self, creations: usize) {
        self.carry_out(Order::UpdateCluster(UpdateClusterRequest {
            is_paused: Some(true),
            ..UpdateClusterRequest::default()
        }));
        let id = self.add_machine();
        self.pass(3 * SECOND);
        let mut moment = self.copy_disks();
        self.create_alone("bank");
        let groups: Vec<GroupId> = self.nodes[&id].engine.replicas.keys().copied().collect();
        let [group] = groups[..] else {
            return; // the planner has chosen another node
        };
        if is_directory(group.0) {
            return; // the same, and this replica would be a true second history of the directory
        }
        let values = self.nodes[&id].engine.values(group);
        self.crash(id);
        let machine = self.machines.remove(&id).unwrap();
        moment.machines.remove(&id);
        self.roll_back(moment);
        let names = &["shop", "mill", "farm"][..creations];
        for name in names {
            self.create_alone(name);
        }
        self.machines.insert(id, machine);
        self.start(id);
        self.pass(8 * SECOND);
        if names.is_empty() {
            self.recover_directory(id);
            self.pass(3 * SECOND);
        }
        self.create_alone("shop");
        let shop = self.judge.newest.find("shop");
        let shop = shop.expect("the directory works again").group_id;
        self.carry_out(Order::DeleteGroup(DeleteGroupRequest {
            group: shop.to_string(),
            is_immediate: true,
            is_forced: false,
        }));
        let left = self.nodes[&id].engine.values(group);
        assert_eq!(
            left, values,
            "another tenant with its id changes group {group}"
        );
        let event = if shop == group.0 {
            "second history"
        } else {
            "noticed rollback"
        };
        self.note(event, format_args!("node {id}, group {group}"));
    }
}
