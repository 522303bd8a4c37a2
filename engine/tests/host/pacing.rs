//! How many bytes one group has ahead of the others, and what a proposal costs among many groups.

use bytes::Bytes;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::GroupId;

use super::COMMAND;
use super::driven::{Driven, pass, resting_pair, talk};

/// Both are led by the first node.
const BUSY: GroupId = GroupId(2);
const QUIET: GroupId = GroupId(4);
const LARGE: usize = 512 << 10;

fn write(nodes: &mut [Driven; 2], group: GroupId) {
    nodes[0].inbox.push(ShardInput::Propose(group, COMMAND, 0));
    talk(nodes);
}

/// Two nodes on which only the busy group has written lately.
fn pair() -> [Driven; 2] {
    let mut nodes = resting_pair(4);
    write(&mut nodes, BUSY);
    pass(&mut nodes, 20);
    nodes
}

fn flood(node: &mut Driven) {
    let large = Bytes::from(vec![1; LARGE]);
    node.inbox
        .extend((0..8).map(|request| ShardInput::Propose(BUSY, large.clone(), request)));
    node.settle();
}

/// The large entries that the node has sent, and that have not been delivered.
fn ahead(node: &Driven) -> usize {
    node.outbox
        .iter()
        .map(|sent| sent.message.payload_bytes() / LARGE)
        .sum()
}

#[test]
fn a_group_that_is_alone_sends_all_at_once() {
    let mut nodes = pair();
    flood(&mut nodes[0]);
    assert_eq!(ahead(&nodes[0]), 8);
}

#[test]
fn beside_another_writer_local_and_forwarded_proposals_go_one_by_one() {
    for proposer in 0..2 {
        let mut nodes = pair();
        write(&mut nodes, QUIET);
        let before = nodes[0].applied[&BUSY];
        flood(&mut nodes[proposer]);
        let [leader, follower] = &mut nodes;
        for _ in 0..8 {
            follower.deliver_to(leader);
            leader.settle();
            assert_eq!(ahead(leader), 1);
            leader.deliver_to(follower);
            follower.settle();
        }
        talk(&mut nodes);
        assert_eq!(nodes[0].applied[&BUSY].0, before.0 + 8);
    }
}

#[test]
fn a_slow_quorum_holds_proposals_back_for_half_an_election_timeout() {
    let mut nodes = pair();
    write(&mut nodes, QUIET);
    flood(&mut nodes[0]);
    for want in [1, 1, 1, 1, 8] {
        nodes[0].inbox.push(ShardInput::Tick);
        nodes[0].settle();
        assert_eq!(ahead(&nodes[0]), want);
    }
}

#[test]
fn pacing_pauses_on_a_link_whose_round_trip_takes_a_tick() {
    let mut nodes = pair();
    write(&mut nodes, QUIET);
    let large = || ShardInput::Propose(BUSY, Bytes::from(vec![1; LARGE]), 0);
    let [leader, follower] = &mut nodes;
    // A closed loop of three, in which no proposal waits for more than two ticks.
    let mut done = 3;
    for want in [1, 1, 1, 1, 1, 3, 3, 3] {
        leader
            .inbox
            .extend(std::iter::repeat_with(large).take(done));
        leader.inbox.push(ShardInput::Tick);
        leader.settle();
        done = ahead(leader);
        assert_eq!(done, want);
        leader.deliver_to(follower);
        follower.settle();
        follower.deliver_to(leader);
    }
    talk(&mut nodes);
    pass(&mut nodes, 100);
    write(&mut nodes, QUIET);
    flood(&mut nodes[0]);
    assert_eq!(ahead(&nodes[0]), 1, "the pause is over");
}

#[test]
fn a_proposal_among_many_groups_takes_few_visits_and_allocations() {
    const LED: u32 = 200;
    let mut nodes = resting_pair(2 * LED);
    let mut round = || {
        let before = nodes[0].visits + nodes[1].visits;
        nodes[0]
            .inbox
            .extend((1..=LED).map(|nth| ShardInput::Propose(GroupId(2 * nth), COMMAND, 0)));
        let memory = allocation_counter::measure(|| talk(&mut nodes));
        [
            nodes[0].visits + nodes[1].visits - before,
            memory.count_total,
        ]
        .map(|all| all / u64::from(LED))
    };
    round();
    let [visits, allocations] = round();
    assert!(
        visits <= 5 && allocations <= 9,
        "{visits} visits, {allocations} allocations"
    );
}
