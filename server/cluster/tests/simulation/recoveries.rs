//! Rare recoveries, played step by step. A seed that reaches one of them by chance loses it with the next change of timing.

use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_proto::cluster::CreateGroupsRequest;
use multiraft_proto::cluster::submit_request::Order;

use crate::judge::OWNER;
use crate::operator::NAMES;
use crate::settle::voters;
use crate::world::{SECOND, World};

/// A cluster whose directory has just recorded a group of three. Voters outside the directory come first.
fn with_new_group() -> (World, GroupId, Vec<NodeId>) {
    let mut world = World::new(0);
    world.come_to_rest();
    let request = CreateGroupsRequest {
        names: vec![NAMES[0].to_owned()],
        voters: 3,
        labels: [(OWNER.to_owned(), world.serial().to_string())].into(),
        ..CreateGroupsRequest::default()
    };
    world.submit(
        NodeId::new(1).unwrap(),
        Order::CreateGroups(request),
        |_, _| {},
    );
    let directory = world.judge.newest.directory().unwrap().clone();
    let record = first_tick_with(&mut world, |world| {
        world.groups().find(|it| it.group_id != directory.group_id)
    });
    let mut members: Vec<_> = voters(&record).collect();
    members.sort_by_key(|id| directory.nodes.contains(&id.get()));
    (world, GroupId(record.group_id), members)
}

fn first_tick_with<T>(world: &mut World, find: impl Fn(&mut World) -> Option<T>) -> T {
    let step = |_| {
        world.pass(1);
        find(world)
    };
    (0..60 * SECOND)
        .find_map(step)
        .expect("it happens within a minute")
}

/// These nodes reach only each other.
fn isolate(world: &mut World, side: &[NodeId]) {
    world.cuts.clear();
    for &other in world.machines.keys().filter(|id| !side.contains(id)) {
        for &id in side {
            world.cuts.extend([(id, other), (other, id)]);
        }
    }
}

fn recover_alone(world: &mut World, group: GroupId, survivor: NodeId) {
    isolate(world, &[survivor]);
    world.pass(6 * SECOND);
    let before = world.counts.get("quorum recovery").copied();
    world.recover_quorum(survivor, group);
    assert!(world.counts.get("quorum recovery").copied() > before);
}

fn heal(world: &mut World) {
    world.cuts.clear();
    world.exports_fail = false;
    world.settle();
}

/// The outcasts are alive, and meet the new leader before their removal.
#[test]
fn a_recovery_beside_its_outcasts_is_no_conflict() {
    for ticks in 0..4 {
        let (mut world, group, members) = with_new_group();
        world.come_to_rest();
        recover_alone(&mut world, group, members[0]);
        world.pass(ticks);
        heal(&mut world);
        assert!(world.counts.contains_key("export"), "after {ticks} ticks");
    }
}

/// The survivor is an outcast of a recovery that the directory has never recorded.
#[test]
fn an_outcast_that_the_record_counts_can_recover_its_group() {
    let (mut world, group, members) = with_new_group();
    world.come_to_rest();
    world.exports_fail = true;
    recover_alone(&mut world, group, members[0]);
    isolate(&mut world, &members[..2]);
    world.await_that("the second voter is cast out", |world| {
        world.nodes[&members[1]]
            .engine
            .supervision
            .is_outcast(group)
    });
    world.wipe(members[0]);
    recover_alone(&mut world, group, members[1]);
    world.cuts.clear();
    world.exports_fail = false;
    world.pass(10 * SECOND);
    world.come_to_rest();
    assert!(!world.counts.contains_key("group given up"));
    world.settle(); // It draws further faults, after which a group may be given up.
}

/// The survivor has never heard of its group's first leader, so its recovery is a second founding.
#[test]
fn a_recovery_from_an_empty_log_comes_to_rest() {
    let (mut world, group, members) = with_new_group();
    let survivor = members[0];
    for &other in &members[1..] {
        world.cuts.extend([(survivor, other), (other, survivor)]);
    }
    let status = first_tick_with(&mut world, |world| {
        let tick = world.tick;
        world.node(survivor).engine.status(group, tick)
    });
    assert_eq!(status.seen.last.0, Index::ZERO);
    recover_alone(&mut world, group, survivor);
    assert!(world.judge.refounded.contains(&group));
    heal(&mut world);
}
