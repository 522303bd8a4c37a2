//! Partial faults that last, in a cluster at rest. The planner must heal each one without a command.

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{GroupRecord, UpdateNodeRequest};
use multiraft_server_cluster::{is_directory, is_live};
use rand::Rng;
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
        for id in voters(&record).choose_multiple(&mut self.rng, count) {
            self.halt(id, GroupId(record.group_id));
        }
        self.come_to_rest();
        self.note("halted replica replaced", format_args!("{record:?}"));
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
