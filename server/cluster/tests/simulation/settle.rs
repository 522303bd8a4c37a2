//! After the faults: one directory remains, the plan comes to rest, and each tenant is served with all its writes.

use std::collections::BTreeSet;

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    DeleteGroupRequest, GroupRecord, PlanRequest, UpdateClusterRequest, UpdateGroupRequest,
};
use multiraft_server_cluster::internal::seats::{SEAT_STRIDE, check_healed};
use multiraft_server_cluster::internal::steward::Replicas;
use multiraft_server_cluster::{is_directory, is_live, members};
use rand::RngExt;
use rand::seq::IteratorRandom;

use crate::tenants::Choice;
use crate::world::{SECOND, World};

/// Long enough for a move that stalls, is undone and is tried again.
pub const PATIENCE: u64 = 900 * SECOND;

pub fn voters(record: &GroupRecord) -> impl Iterator<Item = NodeId> {
    record.nodes.iter().copied().filter_map(NodeId::new)
}

impl World {
    pub fn recover_from_faults(&mut self) {
        self.trace(format_args!("the faults have ended"));
        self.pass(10 * SECOND);
        self.forget_wiped_generation();
        self.come_to_rest();
        self.check_service(None);
    }

    /// Recovers, and then outlives a random lasting fault, which may need another recovery of the directory.
    pub fn settle(&mut self) {
        self.recover_from_faults();
        match self.rng.random_range(0..10) {
            0 | 1 => self.outlive_hung_node(),
            2 | 3 => self.outlive_wiped_seat(),
            4 => self.outlive_halted_replicas(),
            5 => self.outlive_undiallable_node(),
            6 => self.outlive_retired_majority(),
            7 => self.outlive_dropped_replica(),
            8 => self.outlive_replaced_peers(),
            _ => {}
        }
        self.pass(SECOND);
        // A move to a new node may be handing a leadership over at this moment.
        for _ in 0..10 {
            if self.groups().any(|it| self.leader_of(&it).is_none()) {
                self.pass(SECOND / 2);
            }
        }
        for record in self
            .groups()
            .filter(|record| !is_directory(record.group_id))
        {
            let group = GroupId(record.group_id);
            let leader = self
                .leader_of(&record)
                .unwrap_or_else(|| panic!("group {group} has no leader"));
            let values = self.nodes[&leader]
                .engine
                .machine
                .peek(group, |state| state.values.clone())
                .unwrap();
            let lost = self
                .judge
                .kept
                .get(&group)
                .into_iter()
                .flatten()
                .find(|value| !values.contains(value));
            self.judge_copies(group);
            assert_eq!(lost, None, "group {group} has lost an acknowledged write");
        }
        if self.rng.random_ratio(1, 4) && self.check_rest().is_ok() {
            let creations = self.rng.random_range(0..=3);
            self.outlive_rolled_back_directory(creations);
        }
    }

    pub fn groups(&self) -> std::vec::IntoIter<GroupRecord> {
        let groups = self
            .judge
            .newest
            .groups()
            .filter(|record| record.state() != State::Purged);
        groups.cloned().collect::<Vec<_>>().into_iter()
    }

    pub fn active_nodes(&self) -> Vec<NodeId> {
        let is_active = |id: &NodeId| {
            self.judge
                .newest
                .node(id.get())
                .is_none_or(|node| node.wish() == Wish::Active)
        };
        self.nodes.keys().copied().filter(is_active).collect()
    }

    pub fn leader_of(&self, record: &GroupRecord) -> Option<NodeId> {
        let leads = |id: &NodeId| {
            self.nodes
                .get(id)
                .and_then(|node| node.engine.replica(GroupId(record.group_id))?.1)
                == Some(*id)
        };
        voters(record).find(leads)
    }

    pub fn come_to_rest(&mut self) {
        let end = self.tick + PATIENCE;
        loop {
            self.repair();
            self.pass(3 * SECOND);
            self.judge_generations();
            let Err(unrest) = self.check_rest() else {
                return;
            };
            self.trace(format_args!("unrest: {unrest}"));
            if self.tick > end {
                for (id, node) in &self.nodes {
                    node.engine
                        .replicas
                        .iter()
                        .for_each(|replica| self.trace(format_args!("node {id}: {replica:?}")));
                }
                panic!("the cluster does not come to rest: {unrest}");
            }
        }
    }

    /// What the manual asks of an operator. Only a group that wipes have left without a majority is given up.
    fn repair(&mut self) {
        if self.active_nodes().len() < 6 {
            self.add_machine();
        }
        let at = self.any_node().unwrap();
        let resume = UpdateClusterRequest {
            is_paused: Some(false),
            confirms_failures: true,
            ..UpdateClusterRequest::default()
        };
        self.submit(at, Order::UpdateCluster(resume), |_, _| {});
        self.continue_without_lost_nodes();
        for record in self.groups() {
            let group = record.group_id.to_string();
            let is_abandoned = record.predecessor != 0 && record.state() == State::Creating;
            let is_dead = self.leader_of(&record).is_none() && self.is_destroyed(&record);
            if is_dead && is_directory(record.group_id) {
                self.recover_directory(at);
            } else if is_dead || is_abandoned {
                self.note("group given up", format_args!("{group}"));
                self.submit(
                    at,
                    Order::DeleteGroup(DeleteGroupRequest {
                        group,
                        is_immediate: true,
                        is_forced: true,
                    }),
                    |_, _| {},
                );
            } else if record.is_pinned {
                self.submit(
                    at,
                    Order::UpdateGroup(UpdateGroupRequest {
                        group,
                        is_pinned: Some(false),
                        ..UpdateGroupRequest::default()
                    }),
                    |_, _| {},
                );
            }
        }
    }

    /// `node continue-without`, for the nodes that are gone. A simulated crash loses no durable write, so the order loses none.
    fn continue_without_lost_nodes(&mut self) {
        let ids = self.ids.iter().copied();
        let lost: BTreeSet<NodeId> = ids.filter(|id| !self.nodes.contains_key(id)).collect();
        for node in self.nodes.values_mut() {
            let order = ShardInput::ContinueWithout(Vec::new(), lost.clone(), Box::new(drop));
            node.engine.inbox.push(order);
        }
    }

    fn is_destroyed(&self, record: &GroupRecord) -> bool {
        let group = GroupId(record.group_id);
        let is_gone = |id: &NodeId| {
            self.nodes.get(id).is_none_or(|node| {
                self.judge.destroyed.contains(&(group, *id)) && !node.engine.has_state(group)
            })
        };
        let lacks_majority = |membership: &Membership| {
            (membership.configuration().halves().iter()).any(|half| {
                !half.is_empty() && 2 * half.iter().filter(|id| is_gone(id)).count() >= half.len()
            })
        };
        let mut replicas = self
            .nodes
            .values()
            .filter_map(|node| node.engine.replicas.get(&group));
        self.judge.purged.contains(&group)
            || self.judge.crippled.contains(&group)
            || self
                .judge
                .recovered
                .get(&group)
                .is_some_and(|recovery| recovery.survivors.iter().any(is_gone))
            || 2 * voters(record).filter(is_gone).count() >= record.nodes.len()
            || replicas.any(|replica| lacks_majority(&replica.membership))
    }

    fn check_rest(&self) -> Result<(), String> {
        let directories: Vec<_> = self
            .nodes
            .values()
            .filter_map(|node| node.office.as_ref().filter(|office| office.is_open))
            .map(|office| office.leader.directory())
            .collect();
        let [directory] = directories[..] else {
            return Err(format!("{} directories", directories.len()));
        };
        if let Some((id, _)) = self
            .nodes
            .iter()
            .find(|(_, node)| node.catalog.cluster() != self.judge.newest.cluster())
        {
            return Err(format!("node {id} has other records"));
        }
        if self.judge.newest.cluster().is_some_and(|it| it.is_paused) {
            return Err("the planner is paused".to_owned());
        }
        if self
            .judge
            .newest
            .nodes()
            .any(|it| it.wish() == Wish::Maintenance)
        {
            return Err("a maintenance goes on".to_owned());
        }
        let plan = directory.plan(PlanRequest::default()).unwrap();
        if !(plan.moves.is_empty() && plan.steps.is_empty())
            || directory.awaits_reports()
            || self.active_nodes().len() < 6
        {
            return Err(format!("{plan:?}"));
        }
        for record in self.groups() {
            let (group, unrest) = (GroupId(record.group_id), |what| {
                format!("{what}: {record:?}")
            });
            if record.state() == State::Deleted
                && self.limits.retention_millis * SECOND / 1000 < PATIENCE
            {
                return Err(unrest("a deleted group outlasts its day"));
            }
            let leader = self.leader_of(&record).ok_or_else(|| unrest("no leader"))?;
            let membership = &self.nodes[&leader].engine.replicas[&group].membership;
            if record.pending.is_some()
                || record.state() == State::Creating
                || !membership
                    .configuration()
                    .voters
                    .iter()
                    .copied()
                    .eq(voters(&record))
            {
                return Err(unrest("the record differs from its group"));
            }
            let follows = |id| {
                self.nodes.get(&id).is_some_and(|node| {
                    node.engine.has_state(group)
                        && !node.engine.is_hung
                        && !self.judge.newest.is_retired(id.get())
                        && node.engine.replicas[&group].leader == Some(leader)
                })
            };
            if !record.is_pinned
                && (record.nodes.len() != record.voters as usize || !voters(&record).all(follows))
            {
                return Err(unrest("a voter is missing"));
            }
            let leaders = self.nodes.iter().filter(|(id, node)| {
                !node.engine.is_hung
                    && node
                        .engine
                        .replicas
                        .get(&group)
                        .is_some_and(|replica| replica.leader == Some(**id))
            });
            if leaders.count() > 1 {
                return Err(unrest("two leaders"));
            }
        }
        Ok(())
    }

    /// Each tenant is served through each node but the `sick` one. A hung node is not replaced within this time.
    fn check_service(&mut self, sick: Option<NodeId>) {
        let tenants = self
            .groups()
            .filter(|record| is_live(record) && !is_directory(record.group_id));
        let choices = tenants
            .flat_map(|record| [Choice::Name(record.name), Choice::Tenant(record.tenant_id)]);
        let nodes = self.nodes.keys().copied().filter(|id| Some(*id) != sick);
        let mut waiting: Vec<_> = choices
            .flat_map(|choice| nodes.clone().map(move |id| (id, choice.clone(), 0)))
            .collect();
        for _ in 0..10 {
            for (id, choice, value) in &mut waiting {
                *value = self.put(*id, choice.clone());
            }
            self.pass(SECOND);
            waiting.retain(|(_, _, value)| !self.judge.acknowledged.contains(value));
            if waiting.is_empty() {
                return;
            }
        }
        panic!("tenants are not served: {waiting:?}");
    }

    /// The nodes whose groups can all do without them.
    pub fn dispensable_nodes(&self) -> Vec<NodeId> {
        let active = self.active_nodes();
        let is_sound = |record: &GroupRecord| {
            !record.is_pinned
                && record.nodes.len() > 2
                && voters(record).all(|id| active.contains(&id))
        };
        let may_fail = |id: &NodeId| {
            self.groups()
                .all(|record| is_sound(&record) || members(&record).all(|it| it != id.get()))
        };
        active.iter().copied().filter(may_fail).collect()
    }

    pub fn dispensable_node(&mut self) -> Option<NodeId> {
        self.dispensable_nodes().into_iter().choose(&mut self.rng)
    }

    /// A seat becomes ready without a command, and each of its former groups then has all its voters again.
    fn outlive_wiped_seat(&mut self) {
        let Some(former) = self.dispensable_node() else {
            return;
        };
        let weakened: Vec<_> = self
            .groups()
            .filter(|record| is_live(record) && record.nodes.contains(&former.get()))
            .collect();
        self.remove_machine(former);
        let (id, end) = (
            self.add_machine_as(former.get() + SEAT_STRIDE),
            self.tick + PATIENCE,
        );
        while let Err(unhealed) = check_healed(&self.nodes[&id].catalog, id.get()) {
            assert!(
                self.tick < end,
                "seat {id} is never ready: {unhealed:?} in {:?}",
                self.nodes[&id].catalog.since(0)
            );
            self.pass(1);
        }
        for record in weakened {
            let replicas = self
                .nodes
                .values()
                .filter_map(|node| node.engine.replicas.get(&GroupId(record.group_id)));
            let newest = replicas
                .max_by_key(|replica| replica.membership.index)
                .unwrap();
            let voters = newest.membership.configuration().voters;
            let wanted = self
                .judge
                .newest
                .group(record.group_id)
                .unwrap()
                .voters
                .min(record.voters);
            let running = voters.iter().filter(|voter| self.nodes.contains_key(voter));
            assert!(
                running.count() >= wanted as usize,
                "the seat is ready too early: {voters:?} of {record:?}"
            );
        }
        self.await_that("the former id is retired", |world| {
            world.judge.newest.is_retired(former.get())
        });
        self.come_to_rest();
        self.note("seat healed", format_args!("node {id}"));
    }

    fn outlive_hung_node(&mut self) {
        let Some(sick) = self.dispensable_node() else {
            return;
        };
        let patient = UpdateClusterRequest {
            dead_after_millis: 15_000,
            ..UpdateClusterRequest::default()
        };
        self.submit(sick, Order::UpdateCluster(patient), |_, _| {});
        self.pass(SECOND);
        self.hang(sick);
        self.check_service(Some(sick));
        self.come_to_rest();
        self.note("hung node replaced", format_args!("node {sick}"));
    }
}
