//! Requests whose leader is another node, changes, or takes nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use multiraft_engine::error::ProposeError;
use multiraft_engine::host::Host;
use multiraft_engine::raft::effects::Refusal;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::types::{Index, Term};

use super::support::{Disk, Machine, World, id};
use super::{COMMAND, GROUP, led, propose, voters};

/// In which node 2 leads.
pub const TERM: u64 = 7;

/// Longer than any test takes.
const FOR_EVER: u32 = 1 << 20;

/// A member of a group of three whose other members are this test. It follows whoever speaks.
pub async fn follower(world: &mut World) -> Host<Machine> {
    world.config.limits.election_ticks = FOR_EVER;
    world.config.forward_ticks = FOR_EVER;
    let host = world.start().unwrap();
    host.bootstrap(GROUP, voters([1, 2, 3])).await.unwrap();
    host
}

pub fn say(world: &World, from: u32, term: u64, message: Message) {
    let envelope = Envelope {
        group: GROUP,
        from: id(from),
        to: id(1),
        term: Term(term),
        incarnation: 0,
        message,
    };
    world.network.observer().on_messages(vec![envelope]);
}

/// Leads in this term until node 1 sends something like that; gives it.
pub async fn lead<T>(
    world: &World,
    from: u32,
    term: u64,
    wanted: impl Fn(&Message) -> Option<T>,
) -> T {
    loop {
        let heartbeat = Message::Heartbeat {
            commit: Index::ZERO,
            read_round: 0,
        };
        say(world, from, term, heartbeat);
        tokio::task::yield_now().await;
        let sent = std::mem::take(&mut *world.network.sent.lock());
        let to_us = sent.iter().filter(|envelope| envelope.to == id(from));
        if let Some(found) = to_us.map(|envelope| &envelope.message).find_map(&wanted) {
            return found;
        }
    }
}

fn question(message: &Message) -> Option<u64> {
    match message {
        Message::ReadIndex { request } => Some(*request),
        _ => None,
    }
}

#[tokio::test]
async fn a_read_is_asked_again_when_its_answer_is_lost_or_its_leader_is_gone() {
    let mut world = World::new();
    let host = follower(&mut world).await;
    lead(&world, 2, TERM, |_| Some(())).await; // it knows a leader
    let asked = async {
        let mut numbers = BTreeSet::new();
        for (leader, term) in [(2, TERM), (2, TERM), (3, TERM + 1)] {
            let number = lead(&world, leader, term, question).await;
            assert!(numbers.insert(number), "each question has its own number");
        }
        let request = *numbers.last().unwrap();
        let index = Some(Index::ZERO);
        say(&world, 3, 0, Message::ReadIndexResponse { request, index });
        // Also an answer that came too late is followed by another question.
        loop {
            let request = lead(&world, 3, TERM + 1, question).await;
            say(&world, 3, 0, Message::ReadIndexResponse { request, index });
        }
    };
    tokio::select! {
        read = host.read_index(GROUP) => assert_eq!(read.unwrap(), Index::ZERO),
        () = asked => {}
    }
}

#[tokio::test]
async fn a_proposal_is_unknown_at_once_when_the_connection_to_its_leader_ends() {
    let mut world = World::new();
    let host = follower(&mut world).await;
    lead(&world, 2, TERM, |_| Some(())).await;
    let forwarded = |message: &Message| matches!(message, Message::Propose { .. }).then_some(());
    let lost = async {
        lead(&world, 2, TERM, forwarded).await;
        world.network.observer().on_peer_down(id(2));
    };
    let (outcome, ()) = tokio::join!(propose(&host), lost);
    assert!(matches!(outcome, Err(ProposeError::Unknown)), "{outcome:?}");
}

#[tokio::test]
async fn a_client_is_told_why_the_leader_did_not_take_its_proposal() {
    let mut world = World::new();
    let host = follower(&mut world).await;
    lead(&world, 2, TERM, |_| Some(())).await;
    for reason in [Refusal::Busy, Refusal::Transferring, Refusal::DiskFull] {
        let refused = async {
            let forwarded = |message: &Message| match message {
                Message::Propose { first_request, .. } => Some(*first_request),
                _ => None,
            };
            let refusal = Message::ProposeResponse {
                first_request: lead(&world, 2, TERM, forwarded).await,
                count: 1,
                outcome: Err(reason),
            };
            say(&world, 2, TERM, refusal);
        };
        let (proposed, ()) = tokio::join!(propose(&host), refused);
        let error = proposed.unwrap_err();
        assert_eq!(error.to_string(), ProposeError::from(reason).to_string());
    }
}

/// What a leader answers to two proposals of node 2's clients.
async fn answers(world: &World, payloads: [Bytes; 2]) -> Vec<(u32, Result<Index, Refusal>)> {
    world.network.sent.lock().clear();
    let forwarded = Message::Propose {
        first_request: 5,
        payloads: payloads.into(),
    };
    say(world, 2, 0, forwarded);
    loop {
        let sent = std::mem::take(&mut *world.network.sent.lock());
        let answer = |envelope: Envelope| match envelope.message {
            Message::ProposeResponse { count, outcome, .. } => Some((count, outcome)),
            _ => None,
        };
        let answers: Vec<_> = sent.into_iter().filter_map(answer).collect();
        if !answers.is_empty() {
            return answers;
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_leader_tells_peers_why_it_takes_nothing() {
    let mut world = World::new();
    world.config.limits.proposal_bytes = 100;
    world.config.queue_bytes = 2 * 150;
    let host = led(&mut world).await;
    propose(&host).await.unwrap();
    host.change_membership(GROUP, super::learner(2))
        .await
        .unwrap();
    let (small, large) = (COMMAND, Bytes::from_static(&[0; 101]));
    let told = answers(&world, [small.clone(), large]).await;
    assert_eq!(told, [(1, Ok(Index(4))), (1, Err(Refusal::TooLarge))]);
    *world.log.is_full.lock() = true;
    let told = answers(&world, [small.clone(), small.clone()]).await;
    assert_eq!(told, [(2, Err(Refusal::DiskFull))]);
    *world.log.is_full.lock() = false;
    // Nothing is committed any more: what the node holds for all its groups is bounded.
    *world.log.disk.lock() = Disk::Hangs;
    let most = Bytes::from_static(&[0; 100]);
    let told = answers(&world, [most.clone(), most]).await;
    assert!(matches!(told[..], [(2, Ok(_))]), "{told:?}");
    let told = answers(&world, [small.clone(), small]).await;
    assert_eq!(told, [(2, Err(Refusal::Busy))]);
}

#[tokio::test]
async fn proposals_that_wait_for_their_results_are_bounded_in_bytes() {
    let mut world = World::new();
    world.config.shards = 1;
    world.config.queue_bytes = 2 * COMMAND.len();
    let host = led(&mut world).await;
    propose(&host).await.unwrap();
    *world.log.disk.lock() = Disk::Hangs;
    let third = async {
        let third = propose(&host).await;
        assert!(matches!(third, Err(ProposeError::Refused(Refusal::Busy))));
    };
    tokio::select! {
        biased;
        result = propose(&host) => panic!("nothing is durable: {result:?}"),
        result = propose(&host) => panic!("nothing is durable: {result:?}"),
        () = third => {}
    }
}

#[tokio::test]
async fn two_messages_with_the_last_terms_do_not_end_a_group() {
    let mut world = World::new();
    let host = led(&mut world).await;
    propose(&host).await.unwrap();
    for message in [
        Message::Heartbeat {
            commit: Index::ZERO,
            read_round: 0,
        },
        Message::TimeoutNow,
    ] {
        say(&world, 2, u64::MAX - 1, message);
    }
    assert!(host.status(&[GROUP]).await[0].term < Term(u64::MAX / 2));
    drop(host);
    for _ in 0..2 {
        let host = world.start().unwrap();
        while let Err(error) = propose(&host).await {
            let is_election = matches!(error, ProposeError::Refused(Refusal::NoLeader));
            assert!(is_election, "{error}");
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn requests_are_on_their_way_before_anybody_waits_and_arrive_in_the_order_of_the_calls() {
    let mut world = World::new();
    let host = led(&mut world).await;
    let sent = ["a", "b", "c"].map(|command| host.propose(GROUP, command.into()));
    host.propose(GROUP, COMMAND).await.unwrap();
    let status = &host.status(&[GROUP]).await[0];
    assert_eq!(
        status.commit,
        Index(5),
        "the leader's entry, and four commands"
    );
    for (sent, command) in sent.into_iter().zip(["a", "b", "c"]) {
        assert_eq!(sent.await.unwrap(), command);
    }
}
