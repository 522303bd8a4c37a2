//! What resting groups cost, and what wakes them.

use std::time::Duration;

use multiraft_engine::error::NodeFailure;
use multiraft_engine::host::Host;
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index};

use super::driven::{Driven, pass, resting_pair, talk};
use super::requests::{follower, say};
use super::support::{Disk, EVENT_PATIENCE, Machine, World, failed, id};
use super::turns::leader_and_learner;
use super::{COMMAND, from_leader, is_led};

/// Led by the first node.
const GROUP: GroupId = GroupId(2);

fn rests(node: &mut Driven) -> bool {
    node.status()
        .iter()
        .any(|status| status.group == GROUP && status.is_resting)
}

#[test]
fn resting_groups_take_no_time_for_an_hour_and_little_memory() {
    const GROUPS: u32 = 1000;
    let mut nodes = resting_pair(GROUPS);
    for group in 1..=GROUPS {
        let burst = (0..20).map(|request| ShardInput::Propose(GroupId(group), COMMAND, request));
        nodes[0].inbox.extend(burst);
    }
    pass(&mut nodes, 10);
    let before = nodes.each_ref().map(|node| node.visits);
    pass(&mut nodes, 36_000);
    assert_eq!(nodes.each_ref().map(|node| node.visits), before);
    let [Driven { shard, .. }, _] = nodes;
    let freed = -allocation_counter::measure(|| drop(shard)).bytes_current;
    let each = freed / i64::from(GROUPS);
    // Of 8 KiB for three replicas, a quarter is for the log and the state machine.
    assert!((500..2048).contains(&each), "{each} bytes a replica");
}

#[test]
fn a_follower_whose_log_fails_wakes_its_leader() {
    for is_awake in [false, true] {
        let mut nodes = resting_pair(2);
        if is_awake {
            nodes[0].inbox.push(ShardInput::Propose(GROUP, COMMAND, 0));
            talk(&mut nodes);
        }
        nodes[1]
            .inbox
            .push(ShardInput::Fence(NodeFailure::Log(failed())));
        talk(&mut nodes);
        pass(&mut nodes, 30);
        let status = nodes[0].status();
        assert!(
            status.iter().all(|s| s.leader.is_none()),
            "no quorum is left: {status:?}"
        );
    }
}

#[test]
fn a_rest_that_evidence_has_overtaken_is_refused() {
    let mut nodes = resting_pair(2);
    nodes[0].inbox.push(ShardInput::Propose(GROUP, COMMAND, 0));
    talk(&mut nodes);
    let [leader, follower] = &mut nodes;
    leader.inbox.extend([ShardInput::Tick, ShardInput::Tick]);
    leader.settle();
    assert!(rests(leader));
    follower.inbox.push(ShardInput::PeerDown(id(1)));
    leader.deliver_to(follower);
    assert!(!rests(follower));
}

#[test]
fn a_removed_member_that_gets_no_append_learns_of_it() {
    let mut nodes = resting_pair(2);
    let change = |change| {
        let change = ConfChange::new(Transition::Auto, vec![change]);
        ShardInput::ChangeMembership(GROUP, change, Box::new(|result| drop(result.unwrap())))
    };
    nodes[0].inbox.push(change(Change::Learner(id(2))));
    pass(&mut nodes, 10);
    assert!(rests(&mut nodes[1]));
    nodes[0].inbox.push(change(Change::Remove(id(2))));
    nodes[0].settle();
    nodes[0]
        .outbox
        .retain(|sent| !matches!(sent.message, Message::AppendEntries { .. }));
    pass(&mut nodes, 40);
    assert!(nodes[1].status().iter().all(|status| status.group != GROUP));
}

#[test]
fn appends_stand_in_for_two_heartbeats_in_a_row() {
    let [mut leader, _] = resting_pair(2);
    let beats = [0, 1, 2, 3, 4, 5].map(|request| {
        for input in [
            ShardInput::Propose(GROUP, COMMAND, request),
            ShardInput::Tick,
        ] {
            leader.inbox.push(input);
            leader.settle();
        }
        leader
            .outbox
            .drain(..)
            .any(|sent| matches!(sent.message, Message::Heartbeat { .. }))
    });
    assert_eq!(beats, [false, false, true, false, false, true]);
}

/// Before each tick, the group commits a proposal and is idle again.
#[test]
fn a_busy_group_stays_awake_and_needs_one_heartbeat_in_an_election_timeout() {
    let mut nodes = resting_pair(2);
    let mut sent = Vec::new();
    for request in 0..18 {
        nodes[0]
            .inbox
            .push(ShardInput::Propose(GROUP, COMMAND, request));
        talk(&mut nodes);
        nodes[0].inbox.push(ShardInput::Tick);
        nodes[0].settle();
        sent.extend(nodes[0].outbox.iter().map(|sent| sent.message.clone()));
    }
    assert!(
        matches!(
            sent[..],
            [Message::Heartbeat { .. }, Message::Heartbeat { .. }]
        ),
        "{sent:?}"
    );
    pass(&mut nodes, 3);
    assert!(nodes.iter_mut().all(rests));
}

/// One of them may have removed the follower, and no leader would wake it again (seed 10002230).
#[test]
fn a_rest_that_entries_have_overtaken_is_refused() {
    let mut nodes = resting_pair(2);
    nodes[0].inbox.push(ShardInput::Propose(GROUP, COMMAND, 0));
    talk(&mut nodes);
    nodes[0].inbox.extend([ShardInput::Tick, ShardInput::Tick]);
    nodes[0].settle();
    assert!(rests(&mut nodes[0]));
    let late = std::mem::take(&mut nodes[0].outbox);
    nodes[0].inbox.push(ShardInput::Propose(GROUP, COMMAND, 1));
    talk(&mut nodes);
    nodes[1].inbox.push(ShardInput::Messages(late));
    nodes[1].settle();
    assert!(!rests(&mut nodes[1]));
}

#[test]
fn a_discarded_leader_wakes_its_follower() {
    let mut nodes = resting_pair(2);
    nodes[0].shard.discard(GROUP);
    talk(&mut nodes);
    assert!(!rests(&mut nodes[1]));
}

/// A host that leads a learner.
async fn leader(world: &mut World) -> Host<Machine> {
    let host = world.start().unwrap();
    host.bootstrap(GROUP, leader_and_learner()).await.unwrap();
    world.event(is_led).await;
    host.propose(GROUP, COMMAND).await.unwrap();
    host
}

async fn await_sent(world: &World, is_it: fn(&Envelope) -> bool) {
    let sent = async {
        while !world.network.sent.lock().iter().any(is_it) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let sent = tokio::time::timeout(EVENT_PATIENCE, sent).await;
    sent.expect("the message is sent");
}

#[tokio::test]
async fn a_wake_up_call_passes_a_full_inbox() {
    let mut world = World::new();
    world.config.inbox_messages = 3;
    let (host, group) = (follower(&mut world).await, super::GROUP);
    let (commit, read_round, ticks) = (Index::ZERO, 0, u32::MAX);
    say(&world, 2, 5, Message::Heartbeat { commit, read_round });
    say(&world, 2, 5, Message::Quiesce { commit, ticks });
    while !host.status(&[group]).await[0].is_resting {
        tokio::task::yield_now().await;
    }
    let mut frame = vec![from_leader(group, Message::HeartbeatResponse { read_round }); 3];
    frame.push(from_leader(group, Message::WakeUp));
    world.network.observer().on_messages(frame);
    await_sent(&world, |sent| sent.message == Message::WakeUp).await; // a woken follower wakes its leader
    assert_eq!(host.metrics().dropped_messages.get(), 3);
}

#[tokio::test]
async fn a_leader_whose_log_fails_at_a_removal_wakes_the_removed_member() {
    let mut world = World::new();
    let host = leader(&mut world).await;
    let gate = world.log.gate();
    let remove = ConfChange::new(Transition::Auto, vec![Change::Remove(id(2))]);
    let fail = async {
        gate.reached(); // the log takes the entry, and refuses the new membership
        *world.log.disk.lock() = Disk::Refuses;
        drop(gate);
    };
    drop(tokio::join!(biased; host.change_membership(GROUP, remove), fail));
    await_sent(&world, |sent| sent.message == Message::WakeUp).await;
}
