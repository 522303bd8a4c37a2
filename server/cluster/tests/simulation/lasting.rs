//! Partial faults that last, in a cluster at rest. The planner must heal each one without a command.

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    GroupRecord, UpdateClusterRequest, UpdateGroupRequest, UpdateNodeRequest,
};
use multiraft_server_cluster::{is_directory, is_live};
use rand::RngExt;
use rand::seq::IteratorRandom;

use crate::settle::{PATIENCE, voters};
use crate::world::{SECOND, World};

impl World {
    pub fn await_that(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let end = self.tick + PATIENCE;
        while !is_so(self) {
            assert!(self.tick < end, "it never holds that {what}");
            self.pass(SECOND);
        }
    }

    fn tenant_of_three(&mut self) -> Option<GroupRecord> {
        let tenants = self
            .groups()
            .filter(|it| is_live(it) && !is_directory(it.group_id));
        tenants
            .filter(|it| !it.is_pinned && it.nodes.len() == 3)
            .choose(&mut self.rng)
    }

    pub fn outlive_halted_replicas(&mut self) {
        let Some(record) = self.tenant_of_three() else {
            return;
        };
        let count = self.rng.random_range(1..=2);
        for id in voters(&record).sample(&mut self.rng, count) {
            self.halt(id, GroupId(record.group_id));
        }
        self.come_to_rest();
        self.note("halted replica replaced", format_args!("{record:?}"));
    }

    /// Sets the time after which a silent node or an unfit voter is replaced, and returns the former time.
    fn set_dead_after(&mut self, dead_after_millis: u64) -> u64 {
        let former = self.judge.newest.cluster().unwrap().dead_after_millis;
        self.carry_out(Order::UpdateCluster(UpdateClusterRequest {
            dead_after_millis,
            ..UpdateClusterRequest::default()
        }));
        former
    }

    /// The node reports the loss, so the repair does not wait until the voter counts as failed.
    pub fn outlive_dropped_replica(&mut self) {
        let Some(record) = self.tenant_of_three() else {
            return;
        };
        let former = self.set_dead_after(2 * PATIENCE * 1000 / SECOND);
        let id = voters(&record).choose(&mut self.rng).unwrap();
        self.drop_replica(id, GroupId(record.group_id));
        self.come_to_rest();
        self.set_dead_after(former);
        self.note("dropped replica refilled", format_args!("{record:?}"));
    }

    /// A node is away while a group moves to other nodes. All nodes that its replica knows are then lost, and the group moves back.
    pub fn outlive_replaced_peers(&mut self) {
        let Some(record) = self.tenant_of_three() else {
            return;
        };
        let (group, former): (_, Vec<_>) = (record.group_id, voters(&record).collect());
        let dispensable = self.dispensable_nodes();
        if !former.iter().all(|id| dispensable.contains(id)) {
            return;
        }
        let (absent, peers) = (former[0], &former[1..]);
        let mut others: Vec<u32> = self.active_nodes().iter().map(|id| id.get()).collect();
        others.retain(|id| !record.nodes.contains(id));
        let move_to = |world: &mut Self, nodes: &[u32]| {
            world.carry_out(Order::UpdateGroup(UpdateGroupRequest {
                group: group.to_string(),
                destination: nodes.to_vec(),
                ..UpdateGroupRequest::default()
            }));
        };
        let has_voter = |world: &Self, id: NodeId| {
            let record = world.judge.newest.group(group).unwrap();
            record.nodes.contains(&id.get())
        };
        self.crash(absent);
        move_to(self, &others[..3]);
        self.await_that("the group has moved", |world| {
            former.iter().all(|id| !has_voter(world, *id))
        });
        self.come_to_rest();
        for &peer in peers {
            self.crash(peer);
            self.come_to_rest();
        }
        self.start(absent);
        self.pass(5 * SECOND);
        move_to(self, &[absent.get(), others[0], others[1]]);
        self.pass(60 * SECOND);
        assert!(has_voter(self, absent), "a stale replica blocks the move");
        for &peer in peers {
            self.start(peer);
        }
        self.come_to_rest();
        self.note("stale replica replaced", format_args!("{record:?}"));
    }

    /// The operator also tries to recover each group at that node.
    pub fn outlive_undiallable_node(&mut self) {
        let Some(id) = self.dispensable_node() else {
            return;
        };
        self.trace(format_args!("node {id} cannot be dialled"));
        self.undiallable = Some(id);
        self.pass(10 * SECOND);
        self.await_that("the node hears the directory", |world| {
            world.nodes[&id].leader(world.now()).is_some()
        });
        self.pass(SECOND);
        let before = self.counts.get("quorum recovery").copied();
        for record in self.groups().filter(|it| it.nodes.contains(&id.get())) {
            self.recover_quorum(id, GroupId(record.group_id));
        }
        assert_eq!(
            self.counts.get("quorum recovery").copied(),
            before,
            "a working majority is cast out"
        );
        self.await_that("the unreached voters are replaced", |world| {
            world.groups().all(|it| !it.nodes.contains(&id.get()))
        });
        self.undiallable = None;
        self.come_to_rest();
        self.note("unreached voter replaced", format_args!("node {id}"));
    }

    /// Two of three voters are retired while they are down, and return.
    pub fn outlive_retired_majority(&mut self) {
        let Some(record) = self.tenant_of_three() else {
            return;
        };
        let ids: Vec<NodeId> = voters(&record).collect();
        for &id in &ids[1..] {
            self.stop(id, 6 * SECOND);
        }
        self.pass(4 * SECOND);
        for id in &ids[1..] {
            let request = UpdateNodeRequest {
                node_id: id.get(),
                wish: Wish::Retired.into(),
                maintenance_millis: 0,
            };
            self.submit(ids[0], Order::UpdateNode(request), |_, _| {});
        }
        self.come_to_rest();
        if ids[1..]
            .iter()
            .all(|id| self.judge.newest.is_retired(id.get()))
        {
            self.note("retired majority replaced", format_args!("{ids:?}"));
        }
    }
}
