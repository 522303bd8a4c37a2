//! A deterministic simulation of the control plane: the node's own decisions, on real shards and logs.
//!
//! ```text
//! founding ─▶ faults, operator commands and tenants' writes ─▶ the faults end ─▶ rest ─▶ one lasting fault ─▶ rest
//! ```
//! `SEEDS=FROM..TO` chooses the seeds, and `TRACE=1` prints what happens.
//!
//! A seed draws crashes, pauses, partitions, single broken links, late messages, hung disks, wipes, lost and halted replicas,
//! lost majorities that return, the passing of days, wrong clocks, exports that fail, and rollbacks of all disks. Operator commands
//! come at any node and time, including restorations and both recoveries. Most seeds limit the directory's transactions to two
//! or three records, and crash its leader between them. Most seeds keep a deleted group for seconds instead of a day.
//!
//! Each run makes these checks:
//!
//! | Check | Exception |
//! |---|---|
//! | `Directory::check_invariants` holds after each step of the leader. | |
//! | An id has one tenant for ever. | |
//! | A name or a tenant has one writable group at a time, and a deleted group takes no write. | A forced command, a recovered quorum, or two directories that have not met yet |
//! | No needed replica is deleted, and no acknowledged write is lost. | After a quorum recovery, a write may be in an outcast's export instead, until its day ends or a fault destroys it. |
//! | No node removes the last copy of an acknowledged write of a tenant or of the directory. | A purged tenant, and an export after its day |
//! | No replica reports a conflict. | A recovery from an empty log has founded its group a second time. Or an outcast has applied its whole log, has restarted before its export, and meets another outcast. |
//! | A deletion has an order. No purge and no end of a maintenance is early. | |
//! | A copy of the records never goes back, and equals every other copy of its revision. | |
//! | A group that a rolled-back directory has forgotten keeps its data, and gets no other tenant's. | |
//! | One directory remains, each group has one leader and all its voters, and the plan comes to rest. | Groups whose majority was wiped |
//! | Halted, unreached and retired voters are replaced. A recovery beside a working majority is refused. | |
//! | Each tenant is served through each healthy node, and a hung node is replaced. | |
//! | A tenant has exactly the authorities that it was given and has not revoked. | A recovered directory may lack the newest, and so may a tenant that is restored from a record before its purge. |
//! | A replica that is dropped at any time is refilled, without the wait for `--dead-after`. | |
//! | A replica that has missed its removal does not block a move back to its node. | |
//! | A wiped seat becomes ready, but not before its groups have all their voters. | |
//! | Orders at any blank seats found exactly one cluster. This check has a model of its own, without Raft. | |
//!
//! The simulator has its own timers, calls and state machine. It has no reads, streams, witnesses or groups made by hand.

#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

mod authorities;
mod copies;
mod deadlines;
mod engine;
mod faults;
mod founding;
mod judge;
mod lasting;
mod node;
mod office;
mod operator;
mod outcasts;
mod recoveries;
mod rollbacks;
mod settle;
mod tenants;
mod world;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{DeleteGroupRequest, UndeleteGroupRequest, UpdateClusterRequest};
use multiraft_tests_seeds::{self as seeds, Counts};
use world::{SECOND, World};

fn run(seed: u64) -> Counts {
    let mut world = World::new(seed);
    world.suffer();
    world.settle();
    world.counts
}

#[test]
fn the_control_plane_survives_faults_and_operators() {
    let common = [
        "write",
        "replacement",
        "quorum recovery",
        "discard",
        "export",
        "hours",
        "wrong clock",
        "rollback",
        "authority",
    ];
    let rare = [
        "fenced write",
        "restoration",
        "restoration at a quorum",
        "wipe",
        "directory recovery",
        "group given up",
        "hung node replaced",
        "seat healed",
        "halted replica replaced",
        "dropped replica refilled",
        "stale replica replaced",
        "unreached voter replaced",
        "retired majority replaced",
        "refused recovery",
        "failed export",
        "partial change",
    ];
    seeds::check_events(seeds::sweep(0..64, run), &common, &rare);
}

#[test]
fn a_rolled_back_directory_leaves_a_forgotten_group_alone() {
    for (creations, event) in [
        (0, "noticed rollback"),
        (1, "second history"),
        (3, "second history"),
    ] {
        let mut world = World::new(0);
        world.come_to_rest();
        // Each node gets a replica, so the next group goes to a new node.
        for number in 0..world.nodes.len() {
            world.create_alone(&format!("t{number}"));
        }
        world.outlive_rolled_back_directory(creations);
        assert!(world.counts.contains_key(event), "{creations}");
    }
}

#[test]
fn an_undeleted_group_outlives_the_time_of_its_purge() {
    let (mut world, name) = (World::new(1), operator::NAMES[0]);
    world.create_alone(name);
    let group = world.judge.newest.named(name)[0].to_string();
    world.carry_out(Order::DeleteGroup(DeleteGroupRequest {
        group: group.clone(),
        ..DeleteGroupRequest::default()
    }));
    assert!(world.judge.newest.named(name).is_empty());
    world.carry_out(Order::UndeleteGroup(UndeleteGroupRequest {
        group,
        ..UndeleteGroupRequest::default()
    }));
    world.pass(world.limits.retention_millis * SECOND / 1000);
    assert_eq!(world.judge.newest.named(name).len(), 1);
}

#[test]
fn a_recovered_directory_and_the_old_one_give_out_different_ids() {
    let (mut world, founder) = recovered_in_isolation();
    world.pass(5 * SECOND);
    let sides = [(NodeId::new(1).unwrap(), "old"), (founder, "new")];
    let [old, new] = sides.map(|(at, name)| {
        world.submit(at, rollbacks::creation_alone(name), |_, _| {});
        world.pass(5 * SECOND);
        world.nodes[&at].catalog.find(name).unwrap().group_id
    });
    assert_ne!(old, new);
}

#[test]
fn the_old_directory_goes_on_when_the_only_copy_of_a_recovered_one_is_wiped() {
    let (mut world, founder) = recovered_in_isolation();
    world.wipe(founder);
    world.cuts.clear();
    world.recover_from_faults();
    assert_eq!(world.judge.newest.cluster().unwrap().generation, 0);
    world.settle();
}

#[test]
fn a_founder_that_crashes_while_it_fills_the_log_fills_it_again() {
    let (mut world, founder) = recovered_in_isolation();
    let nodes = world.nodes[&founder].catalog.nodes().count();
    world.batch_crashes = 1.0;
    world.pass(10 * SECOND);
    assert!(world.counts.contains_key("partial first write"));
    world.batch_crashes = 0.0;
    world.pass(10 * SECOND);
    let leader = &world.nodes[&founder].office.as_ref().unwrap().leader;
    assert_eq!(leader.directory().catalog().nodes().count(), nodes);
}

/// A cluster in which one node was cut off, and has just recovered the directory alone.
fn recovered_in_isolation() -> (World, NodeId) {
    let (mut world, founder) = (World::new(0), NodeId::new(4).unwrap());
    world.create_with_voters(NodeId::new(1).unwrap(), &operator::NAMES[..1], 3);
    world.pass(10 * SECOND);
    for &other in world.machines.keys().filter(|id| **id != founder) {
        world.cuts.extend([(founder, other), (other, founder)]);
    }
    world.pass(10 * SECOND);
    world.recover_directory(founder);
    assert!(world.counts.contains_key("directory recovery"));
    (world, founder)
}

#[test]
fn a_restoration_needs_neither_the_planner_nor_more_than_a_quorum() {
    let (mut world, at) = (World::new(0), NodeId::new(1).unwrap());
    let pause = UpdateClusterRequest {
        is_paused: Some(true),
        ..UpdateClusterRequest::default()
    };
    world.pass(10 * SECOND);
    world.submit(at, Order::UpdateCluster(pause), |_, _| {});
    world.pass(SECOND);
    world.restore(at, operator::NAMES[0].to_owned());
    world.pass(12 * SECOND);
    assert_eq!(world.judge.newest.named(operator::NAMES[0]).len(), 1);
}

#[test]
fn a_halted_leader_finds_the_only_voter_that_works() {
    let (mut world, at) = (World::new(0), NodeId::new(1).unwrap());
    world.create_with_voters(at, &operator::NAMES[..1], 3);
    world.come_to_rest();
    let record = world.judge.newest.directory().unwrap().clone();
    let leader = world.leader_of(&record);
    let working = settle::voters(&record).find(|id| Some(*id) != leader);
    for id in settle::voters(&record).filter(|id| Some(*id) != working) {
        world.halt(id, GroupId(record.group_id));
    }
    world.come_to_rest();
}

#[test]
fn a_dropped_replica_is_refilled() {
    let mut world = World::new(0);
    world.create_with_voters(NodeId::new(1).unwrap(), &operator::NAMES[..1], 3);
    world.come_to_rest();
    world.outlive_dropped_replica();
    assert!(world.counts.contains_key("dropped replica refilled"));
}

#[test]
fn a_stale_replica_gives_way_to_a_move_to_its_node() {
    let mut world = World::new(0);
    world.create_with_voters(NodeId::new(1).unwrap(), &operator::NAMES[..1], 3);
    world.come_to_rest();
    world.outlive_replaced_peers();
    assert!(world.counts.contains_key("export"));
}

#[test]
fn a_seed_replays() {
    assert_eq!(run(1), run(1));
}
