//! Groups that go from one shard of a node to another, and leaders that go back to where they belong.

use bytes::Bytes;
use multiraft_engine::apply::ApplyState;
use multiraft_engine::config::Config;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index, Term};

use super::driven::{Driven, pass, resting_pair, talk};
use super::requests::{TERM, lead, say};
use super::support::{World, id};
use super::{COMMAND, GROUP, led, propose, voters};

#[tokio::test]
async fn a_group_serves_while_it_goes_from_shard_to_shard() {
    let mut world = World::new();
    let host = led(&mut world).await;
    let moved = || host.metrics().moved.get();
    let home = GROUP.0 % world.config.shards;
    let mut proposed = 0;
    while moved() < 20 {
        let to = (home + 1 + u32::try_from(moved()).unwrap()) % world.config.shards;
        host.move_to_shard(GROUP, to);
        let proposals = async { tokio::join!(propose(&host), propose(&host), propose(&host)) };
        let all = [GROUP];
        let (outputs, read, status) =
            tokio::join!(proposals, host.read_index(GROUP), host.status(&all));
        for output in [outputs.0, outputs.1, outputs.2] {
            assert_eq!(output.unwrap(), COMMAND);
            proposed += 1;
        }
        assert!(read.unwrap() > Index::ZERO);
        assert_eq!(status.len(), 1, "it is never nowhere");
        assert_eq!(status[0].role, RoleName::Leader);
    }
    let applied = host.machine().applied.lock()[&GROUP];
    assert_eq!(applied, Index(1 + proposed), "each once, behind a no-op");
    host.leave(GROUP).await.unwrap();
    host.bootstrap(GroupId(GROUP.0 + 2), voters([1]))
        .await
        .unwrap();
    assert_eq!(host.status(&[]).await.len(), 1);
}

/// Of a busy and a very busy group it is the one that leaves both shards with the same.
#[test]
fn a_shard_gives_away_the_group_that_helps_most() {
    let mut config = Config::new(id(1));
    config.shards = 2;
    let mut driven = Driven::new(config);
    for group in 1..=3 {
        let start = ShardInput::Bootstrap(GroupId(group), voters([1]), Box::new(drop));
        driven.inbox.push(start);
    }
    driven.settle();
    for _ in 0..3 {
        driven.inbox.push(ShardInput::Tick);
        driven.settle();
    }
    for (group, proposals) in [(1, 600), (2, 300), (3, 10)] {
        for request in 0..proposals {
            let proposal = ShardInput::Propose(GroupId(group), COMMAND, request);
            driven.inbox.push(proposal);
            driven.settle();
        }
    }
    driven.inbox.push(ShardInput::Relieve(1, 300));
    driven.settle();
    assert_eq!(driven.detached, [GroupId(2)]);
}

#[tokio::test]
async fn a_node_that_is_back_asks_for_the_groups_that_it_is_to_lead() {
    let mut world = World::new();
    world.config.limits.election_ticks = 1 << 20; // it only listens
    world.config.lead_again_ticks = 2;
    let host = world.start().unwrap();
    // Of seven the seventh group's is the first.
    let members = voters([1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(members.first_candidate(GROUP.0), Some(id(1)));
    host.bootstrap(GROUP, members).await.unwrap();
    let wants = |message: &Message| (*message == Message::LeadershipRequest).then_some(());
    lead(&world, 2, TERM, wants).await;
    say(&world, 2, TERM, Message::TimeoutNow);
    let asks = |message: &Message| matches!(message, Message::RequestVote(_)).then_some(());
    lead(&world, 2, TERM, asks).await;
}

#[tokio::test]
async fn proposals_keep_their_order_while_their_group_moves() {
    let mut world = World::new();
    let host = led(&mut world).await;
    let mut numbers = 0_u64..;
    let mut pending = std::collections::VecDeque::new();
    while host.metrics().moved.get() < 200 {
        let shard = u32::try_from(numbers.start / 8).unwrap() % world.config.shards;
        host.move_to_shard(GROUP, shard);
        for number in numbers.by_ref().take(8) {
            pending.push_back(host.propose(GROUP, Bytes::copy_from_slice(&number.to_be_bytes())));
        }
        while pending.len() > 256 {
            pending.pop_front().unwrap().await.unwrap();
        }
    }
    assert!(
        host.machine()
            .seen
            .lock()
            .iter()
            .is_sorted_by_key(|seen| &seen.0)
    );
}

/// The answer to one read has the replica ask for another turn, in the very turn in which it moves.
#[test]
fn a_group_that_moves_between_two_reads_goes_on() {
    let group = GroupId(2);
    let mut nodes = resting_pair(2);
    let [leader, follower] = &mut nodes;
    leader.inbox.push(ShardInput::Read(group, 1));
    leader.settle();
    leader
        .inbox
        .extend([ShardInput::Read(group, 2), ShardInput::Move(group, 1)]);
    leader.deliver_to(follower);
    follower.settle();
    follower.deliver_to(leader);
    leader
        .inbox
        .push(ShardInput::Detached(group, ApplyState::default()));
    leader.settle();
    let adopt = leader.for_shards.pop().expect("it has moved");
    let before = leader.applied[&group];
    leader
        .inbox
        .extend([adopt, ShardInput::Propose(group, COMMAND, 3)]);
    talk(&mut nodes);
    assert_eq!(nodes[0].applied[&group], before.next());
}

#[test]
fn a_node_that_gives_way_asks_for_no_group() {
    let mut nodes = resting_pair(1);
    nodes[1]
        .inbox
        .push(ShardInput::TransferLeadership(GroupId(1), id(1)));
    pass(&mut nodes, 5);
    nodes[1]
        .inbox
        .extend([ShardInput::LeadAgain, ShardInput::GiveWay]);
    pass(&mut nodes, 300);
    assert_eq!(nodes[0].status()[0].role, RoleName::Leader);
    nodes[1].inbox.push(ShardInput::LeadAgain);
    pass(&mut nodes, 300);
    assert_eq!(nodes[1].status()[0].role, RoleName::Leader);
}

/// Seen in simulation: the pause after its last request outlived its leadership.
#[test]
fn a_preferred_leader_that_loses_its_place_again_asks_after_its_probation() {
    let mut nodes = resting_pair(1);
    let transfer = ShardInput::TransferLeadership(GroupId(1), id(1));
    nodes[1].inbox.push(transfer);
    pass(&mut nodes, 5);
    nodes[1].inbox.push(ShardInput::LeadAgain);
    pass(&mut nodes, Config::new(id(2)).lead_again_ticks + 5);
    // Only a relapse makes the node wait longer.
    for factor in [1, 2, 4] {
        assert_eq!(nodes[1].status()[0].role, RoleName::Leader);
        let term = nodes[0].status()[0].term;
        let usurp = Envelope {
            group: GroupId(1),
            from: id(2),
            to: id(1),
            term,
            incarnation: 0,
            message: Message::TimeoutNow,
        };
        nodes[0].inbox.push(ShardInput::Messages(vec![usurp]));
        pass(&mut nodes, factor * Config::new(id(2)).lead_again_ticks - 5);
        assert_eq!(nodes[0].status()[0].role, RoleName::Leader);
        pass(&mut nodes, 10);
        assert_eq!(nodes[1].status()[0].role, RoleName::Leader);
    }
}

/// The preferred leader reaches the leader, but no quorum. Each of its requests therefore costs the group an election.
/// It hears of the next leader only after its next request was due, which must not reset its count.
#[test]
fn a_preferred_leader_that_cannot_win_asks_less_and_less_often() {
    let (group, config) = (GroupId(3), Config::new(id(1)));
    let first = config.lead_again_ticks;
    let mut node = Driven::new(config);
    let founding = ShardInput::Bootstrap(group, voters([1, 2, 3]), Box::new(drop));
    node.inbox.push(founding);
    let from_leader = |term, message| {
        ShardInput::Messages(vec![Envelope {
            group,
            from: id(2),
            to: id(1),
            term: Term(term),
            incarnation: 0,
            message,
        }])
    };
    let heartbeat = Message::Heartbeat {
        commit: Index::ZERO,
        read_round: 0,
    };
    let (mut term, mut silent_until, mut requests) = (1, 0, Vec::new());
    for tick in 1..=30 * first {
        if tick > silent_until {
            node.inbox.push(from_leader(term, heartbeat.clone()));
        }
        node.inbox.push(ShardInput::Tick);
        node.settle();
        let sent = std::mem::take(&mut node.outbox);
        if sent
            .iter()
            .any(|it| it.message == Message::LeadershipRequest)
        {
            requests.push(tick);
            node.inbox.push(from_leader(term, Message::TimeoutNow));
            node.settle();
            assert_eq!(node.status()[0].role, RoleName::Candidate);
            term += 2; // the former leader wins the election after that one
            silent_until = tick + (first << requests.len());
        }
    }
    let pauses: Vec<_> = requests.windows(2).map(|it| it[1] - it[0]).collect();
    assert_eq!(pauses, [4 * first, 8 * first, 16 * first]);
}

/// A repeated append needs no write, and its answer waits for the write of another group (seed 10001000).
#[test]
fn a_group_that_moves_leaves_no_answer_behind() {
    let group = GroupId(2);
    let [mut leader, mut follower] = resting_pair(2);
    leader.inbox.push(ShardInput::Propose(group, COMMAND, 1));
    leader.settle();
    let append = leader.outbox.clone();
    leader.deliver_to(&mut follower);
    follower.settle();
    follower.inbox.push(ShardInput::Move(group, 1));
    follower.settle();
    let held = follower.shard.turn(vec![
        ShardInput::Bootstrap(GroupId(100), voters([1, 2]), Box::new(drop)),
        ShardInput::Messages(append),
        ShardInput::Detached(group, ApplyState::default()),
    ]);
    assert!(held.for_shards.is_empty());
    let durable = ShardInput::Durable(held.write.unwrap().ticket);
    let gone = follower.shard.turn(vec![durable]);
    assert!(gone.send.iter().any(|envelope| envelope.group == group));
    assert_eq!(gone.for_shards.len(), 1);
}
