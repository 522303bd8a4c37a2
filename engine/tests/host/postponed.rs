//! The inputs that wait for a replica's next visit. Nothing that a client needs may wait for a tick.

use bytes::Bytes;
use multiraft_engine::config::Config;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index};

use super::driven::{Driven, pass, talk};
use super::support::id;
use super::trio::Trio;
use super::{COMMAND, voters};

/// The first node leads it, in a pair and in a trio.
const GROUP: GroupId = GroupId(6);

/// Proposes a command, and returns the two followers' acknowledgements, which the leader has not received.
fn propose(trio: &mut Trio) -> [Envelope; 2] {
    trio.give(0, ShardInput::Propose(GROUP, COMMAND, 0));
    trio.hop(0);
    [1, 2].map(|at| trio.nodes[at].outbox.pop().unwrap())
}

fn acknowledge(trio: &mut Trio, acknowledgement: Envelope) {
    trio.give(0, ShardInput::Messages(vec![acknowledgement]));
}

/// Two nodes whose first leads these groups.
fn pair(groups: &[GroupId], configure: impl Fn(&mut Config)) -> [Driven; 2] {
    let mut nodes = [1, 2].map(|node| {
        let mut config = Config::new(id(node));
        config.shards = 1;
        configure(&mut config);
        let mut driven = Driven::new(config);
        let start = |&group| ShardInput::Bootstrap(group, voters([1, 2]), Box::new(drop));
        driven.inbox.extend(groups.iter().map(start));
        driven
    });
    pass(&mut nodes, 20);
    nodes
}

#[test]
fn a_proposal_costs_two_visits_at_the_leader_and_one_at_each_follower() {
    let mut trio = Trio::resting(&[GROUP]);
    let visits = |trio: &Trio| trio.nodes.each_ref().map(|node| node.visits);
    let (visits_before, applied_before) = (visits(&trio), trio.nodes[0].applied[&GROUP]);
    for _ in 0..100 {
        for acknowledgement in propose(&mut trio) {
            acknowledge(&mut trio, acknowledgement);
        }
    }
    assert_eq!(trio.nodes[0].applied[&GROUP].0, applied_before.0 + 100);
    let [leader, second, third] = visits_before;
    assert_eq!(visits(&trio), [leader + 200, second + 100, third + 100]);
}

#[test]
fn a_status_includes_the_postponed_inputs() {
    let mut trio = Trio::resting(&[GROUP]);
    for acknowledgement in propose(&mut trio) {
        acknowledge(&mut trio, acknowledgement);
    }
    let applied = trio.nodes[0].applied[&GROUP];
    let status = trio.nodes[0].status().remove(0);
    let matched: Vec<Index> = status.followers.iter().map(|peer| peer.matched).collect();
    assert_eq!((status.applied, matched), (applied, vec![applied; 2]));
}

#[test]
fn a_transfer_gets_the_acknowledgement_of_its_target() {
    let mut trio = Trio::resting(&[GROUP]);
    let [second, third] = propose(&mut trio);
    acknowledge(&mut trio, second);
    trio.give(0, ShardInput::TransferLeadership(GROUP, id(3)));
    acknowledge(&mut trio, third);
    let sent = &trio.nodes[0].outbox;
    assert!(sent.iter().any(|sent| sent.message == Message::TimeoutNow));
}

#[test]
fn a_read_gets_the_applied_index_that_it_waits_for() {
    let mut nodes = pair(&[GROUP], |_| {});
    nodes[0].inbox.push(ShardInput::Propose(GROUP, COMMAND, 0));
    talk(&mut nodes);
    // The follower learns of the commit together with the read index.
    nodes[1].inbox.push(ShardInput::Read(GROUP, 1));
    talk(&mut nodes);
    assert_eq!(nodes[1].last_read, Some(nodes[0].applied[&GROUP]));
}

#[test]
fn entries_beyond_a_groups_limit_are_applied_without_a_tick() {
    let mut nodes = pair(&[GROUP], |config| config.limits.apply_bytes = 1);
    let before = nodes[0].applied[&GROUP];
    for request in 0..5 {
        let proposal = ShardInput::Propose(GROUP, COMMAND, request);
        nodes[0].inbox.push(proposal);
        nodes[0].settle(); // each proposal gets a block of its own
    }
    talk(&mut nodes);
    assert_eq!(nodes[0].applied[&GROUP], Index(before.0 + 5));
}

#[test]
fn applied_entries_do_not_use_up_the_budgets_of_other_groups() {
    let groups: Vec<GroupId> = (1..=20).map(|number| GroupId(2 * number)).collect();
    let limits: [fn(&mut Config); 2] = [
        |config| config.apply_bytes = 4 << 10,
        |config| config.queue_bytes = 4 << 10,
    ];
    for limit in limits {
        let mut nodes = pair(&groups, limit);
        for &group in &groups {
            let before = nodes[0].applied[&group];
            let command = Bytes::from(vec![7; 1 << 10]);
            nodes[0].inbox.push(ShardInput::Propose(group, command, 0));
            talk(&mut nodes);
            assert_eq!(nodes[0].applied[&group], before.next(), "group {group}");
        }
    }
}

#[test]
fn postponed_entries_leave_a_budget_that_fills_later() {
    let groups = [GroupId(2), GroupId(4), GroupId(6)];
    let mut nodes = pair(&groups, |config| config.queue_bytes = 16 << 10);
    let proposal = |group, bytes| ShardInput::Propose(group, Bytes::from(vec![7; bytes]), 0);
    nodes[0].inbox.push(proposal(groups[0], 1 << 10));
    talk(&mut nodes);
    // With the applied entry, this one would fill the budget.
    nodes[0].inbox.push(proposal(groups[1], 15 << 10));
    nodes[0].settle();
    let before = nodes[0].applied[&groups[2]];
    nodes[0].inbox.push(proposal(groups[2], 1));
    talk(&mut nodes);
    assert_eq!(nodes[0].applied[&groups[2]], before.next());
}

#[test]
fn a_preferred_leader_asks_for_its_leadership_right_after_a_large_batch() {
    let mut nodes = pair(&[GROUP], |config| config.lead_again_ticks = 5);
    nodes[0].inbox.push(ShardInput::GiveWay);
    nodes[0]
        .inbox
        .push(ShardInput::TransferLeadership(GROUP, id(2)));
    pass(&mut nodes, 3);
    assert_eq!(nodes[0].status()[0].leader, Some(id(2)));
    nodes[0].inbox.push(ShardInput::LeadAgain);
    for _ in 0..30 {
        // The second batch brings the commit of the first.
        for _ in 0..2 {
            let batch = (0..1100).map(|request| ShardInput::Propose(GROUP, COMMAND, request));
            nodes[1].inbox.extend(batch);
            talk(&mut nodes);
        }
        pass(&mut nodes, 1);
    }
    assert_eq!(nodes[0].status()[0].leader, Some(id(1)));
}
