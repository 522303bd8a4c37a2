//! Whoever asks is answered, also where no quorum, no leader or no other entry comes any more.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::config::Config;
use multiraft_engine::error::{ChangeMembershipError, ProposeError};
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::effects::Refusal;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{DoubtMark, Envelope, JoinRequest, Message, Report};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index, Term};

use super::driven::{Driven, talk};
use super::requests::{TERM, follower, lead, say};
use super::support::{Step, World, id};
use super::turns::leader_and_learner;
use super::{COMMAND, GROUP, address, learner, led, voters};

type Changed = Result<Membership, ChangeMembershipError>;

/// A node that has begun its part of the group.
fn started(node: u32, membership: &Membership) -> Driven {
    let mut driven = Driven::new(Config::new(id(node)));
    let start = ShardInput::Bootstrap(GROUP, membership.clone(), Box::new(drop));
    driven.inbox.push(start);
    driven.settle();
    driven
}

fn tick(nodes: &mut [Driven; 2]) {
    for node in &mut *nodes {
        node.inbox.push(ShardInput::Tick);
    }
    talk(nodes);
}

fn ticks(driven: &mut Driven, count: usize) {
    for _ in 0..count {
        driven.inbox.push(ShardInput::Tick);
        driven.settle();
    }
}

fn change(driven: &mut Driven, change: ConfChange) -> Receiver<Changed> {
    let (told, answer) = channel();
    let reply = Box::new(move |result| told.send(result).unwrap());
    let input = ShardInput::ChangeMembership(GROUP, change, reply);
    driven.inbox.push(input);
    answer
}

fn from_two(driven: &mut Driven, term: u64, message: Message) {
    let envelope = Envelope {
        group: GROUP,
        from: id(2),
        to: id(1),
        term: Term(term),
        incarnation: 0,
        message,
    };
    driven.inbox.push(ShardInput::Messages(vec![envelope]));
    driven.settle();
}

const HEARTBEAT: Message = Message::Heartbeat {
    commit: Index::ZERO,
    read_round: 0,
};

/// Fails where nobody would ever answer.
async fn soon<T>(answer: impl Future<Output = T>) -> T {
    let answer = tokio::time::timeout(Duration::from_secs(60), answer);
    answer.await.expect("an answer")
}

#[test]
fn the_second_of_two_changes_at_once_is_refused_and_nobody_waits_for_the_next_entry() {
    let mut node = started(1, &voters([1]));
    ticks(&mut node, 3);
    let first = change(&mut node, learner(2));
    let second = change(&mut node, learner(3));
    node.settle();
    assert!(first.try_recv().unwrap().is_ok());
    let second = second.try_recv().expect("it is answered");
    assert!(matches!(second, Err(ChangeMembershipError::Refused)));
}

#[test]
fn a_change_whose_entry_is_cut_is_unknown_after_a_while() {
    let mut node = started(1, &voters([1, 2, 3]));
    from_two(&mut node, 5, HEARTBEAT);
    let answer = change(&mut node, learner(4));
    node.settle();
    let ask = |message: &Message| match message {
        Message::ProposeConfChange { request, .. } => Some(*request),
        _ => None,
    };
    let first_request = node.outbox.iter().find_map(|e| ask(&e.message)).unwrap();
    let logged = Message::ProposeResponse {
        first_request,
        count: 1,
        outcome: Ok(Index(9)),
    };
    from_two(&mut node, 5, logged);
    assert!(answer.try_recv().is_err(), "the entry may still come");
    for _ in 0..30 {
        from_two(&mut node, 6, HEARTBEAT); // its log ends before that entry
        ticks(&mut node, 10);
    }
    let told = answer.try_recv().expect("it is answered");
    assert!(matches!(told, Err(ChangeMembershipError::Unknown)));
}

#[test]
fn every_read_expires_when_the_leader_does_not_answer() {
    for early in 0..10 {
        let mut node = started(1, &voters([1, 2, 3]));
        from_two(&mut node, 5, HEARTBEAT);
        ticks(&mut node, early);
        node.inbox.push(ShardInput::Read(GROUP, 77));
        node.settle();
        for _ in 0..60 {
            from_two(&mut node, 5, HEARTBEAT); // it lives, but cannot commit
            ticks(&mut node, 5);
        }
        assert_eq!(node.lost_reads, [77], "asked in tick {early}");
    }
}

#[test]
fn who_cannot_lead_forgets_a_leader_that_is_silent() {
    let mut node = started(2, &leader_and_learner());
    let heartbeat = Envelope {
        group: GROUP,
        from: id(1),
        to: id(2),
        term: Term(5),
        incarnation: 0,
        message: HEARTBEAT,
    };
    node.inbox.push(ShardInput::Messages(vec![heartbeat]));
    assert_eq!(node.status()[0].leader, Some(id(1)));
    ticks(&mut node, 50);
    assert_eq!(node.status()[0].leader, None, "or it cannot be recovered");
}

/// The leader goes on, whatever was asked.
fn still_writes(node: &mut Driven) {
    let before = node.applied[&GROUP];
    let proposal = ShardInput::Propose(GROUP, Bytes::from_static(b"x"), 1);
    node.inbox.push(proposal);
    node.settle();
    assert!(node.applied[&GROUP] > before, "nothing is committed");
}

#[test]
fn a_learner_that_is_not_there_gets_no_vote() {
    let promote = || ConfChange::new(Transition::Auto, vec![Change::Voter(id(2))]);
    let mut node = started(1, &leader_and_learner());
    ticks(&mut node, 3);
    let never_heard = change(&mut node, promote());
    node.settle();
    let refused = never_heard.try_recv().unwrap();
    assert!(matches!(refused, Err(ChangeMembershipError::Refused)));
    still_writes(&mut node);

    // One that has the log, and is gone since.
    let learner = started(2, &leader_and_learner());
    let mut nodes = [node, learner];
    for _ in 0..3 {
        tick(&mut nodes);
    }
    let [mut node, learner] = nodes;
    node.inbox.push(ShardInput::PeerDown(id(2))); // a rest hides it from nobody
    let gone = change(&mut node, promote());
    node.settle();
    let refused = gone.try_recv().unwrap();
    assert!(matches!(refused, Err(ChangeMembershipError::Refused)));
    ticks(&mut node, 50);
    let silent = change(&mut node, promote());
    node.settle();
    let refused = silent.try_recv().unwrap();
    assert!(matches!(refused, Err(ChangeMembershipError::Refused)));
    still_writes(&mut node);

    // It is back.
    node.outbox.clear();
    let mut nodes = [node, learner];
    for _ in 0..3 {
        tick(&mut nodes);
    }
    for _ in 0..50 {
        tick(&mut nodes); // both rest: neither is silent for want of life
    }
    let there = change(&mut nodes[0], promote());
    for _ in 0..3 {
        tick(&mut nodes);
    }
    assert!(there.try_recv().unwrap().is_ok());
}

/// A replica that has lost its part of the log asks to be removed, and comes back. Else a copy of its request that was late
/// in the network would remove it again.
#[test]
fn a_request_to_be_removed_does_not_outlive_the_next_return() {
    let mut node = started(1, &voters([1]));
    ticks(&mut node, 3);
    let joined = change(&mut node, learner(2));
    node.settle();
    let joined = joined.try_recv().unwrap().unwrap().index;
    let remove_up_to = |node: &mut Driven, known| {
        let change = ConfChange {
            expected: Some(known),
            ..ConfChange::new(Transition::Auto, vec![Change::Remove(id(2))])
        };
        let request = 7;
        from_two(
            node,
            1,
            Message::ProposeConfChange {
                request,
                change: Box::new(change),
            },
        );
        node.status()[0].membership.members.contains_key(&id(2))
    };
    assert!(remove_up_to(&mut node, joined.prev()), "it came back later");
    let end = node.status()[0].commit;
    assert!(end > joined);
    assert!(
        !remove_up_to(&mut node, end),
        "it knows how far the group is, and not where the last change was"
    );
}

/// The members that the first call has named may all have been replaced.
#[test]
fn a_repeated_join_asks_the_members_that_it_names() {
    let mut node = Driven::new(Config::new(id(2)));
    for member in [1, 3, 4] {
        let join = ShardInput::Join(GROUP, super::voters([2, member]), Box::new(drop));
        node.inbox.push(join);
        ticks(&mut node, 50);
        let is_request =
            |sent: &Envelope| sent.to == id(member) && matches!(sent.message, Message::Join(_));
        assert!(node.outbox.iter().any(is_request), "node {member}");
    }
}

/// Else the group counts for ever on a witness that is not there.
#[test]
fn a_joining_replica_to_which_a_leader_speaks_leaves_by_a_change_of_the_group() {
    let mut node = Driven::new(Config::new(id(2)));
    let mut members = leader_and_learner();
    members.members.get_mut(&id(2)).unwrap().role = MemberRole::Witness;
    let join = ShardInput::Join(GROUP, members, Box::new(drop));
    node.inbox.push(join);
    let say = |node: &mut Driven, message| {
        let envelope = Envelope {
            group: GROUP,
            from: id(1),
            to: id(2),
            term: Term(5),
            incarnation: 0,
            message,
        };
        node.inbox.push(ShardInput::Messages(vec![envelope]));
        node.settle();
    };
    let append = Message::AppendEntries {
        prev_index: Index(6),
        prev_term: Term(5),
        commit: Index(7),
        blocks: Vec::new(),
    };
    say(&mut node, append);
    // Also when the leader has died, and whoever wanted it here has gone.
    ticks(&mut node, 50);
    assert_eq!(node.status()[0].leader, None);
    node.inbox.push(ShardInput::GiveUp(GROUP));
    node.settle();
    let heartbeat = Message::Heartbeat {
        commit: Index::ZERO,
        read_round: 0,
    };
    say(&mut node, heartbeat);
    let (told, left) = channel();
    let reply = Box::new(move |result| told.send(result).unwrap());
    node.inbox.push(ShardInput::Leave(GROUP, reply));
    node.settle();
    assert_eq!(node.status().len(), 1, "it counts in the group");
    let asked = node
        .outbox
        .iter()
        .find_map(|envelope| match &envelope.message {
            Message::ProposeConfChange { change, .. } => Some(change.clone()),
            _ => None,
        });
    let asked = asked.expect("it asks for its removal");
    assert_eq!(asked.changes, [Change::Remove(id(2))]);
    assert_eq!(
        asked.expected,
        Some(Index(7)),
        "of the group that it joined"
    );
    let mut membership = voters([1]);
    membership.index = Index(8);
    let applied = Index(8);
    let removed = Message::RemovalNotice(Report {
        membership: membership.into(),
        applied,
        history: None,
    });
    say(&mut node, removed);
    assert_eq!(node.status(), []);
    assert!(left.try_recv().is_err(), "its data is deleted first");
}

/// Else it would take what it stored as a witness, or still gets as one, for data.
#[test]
fn a_witness_does_not_turn_into_a_voter_with_data_in_one_change() {
    let mut members = leader_and_learner();
    members.members.get_mut(&id(2)).unwrap().role = MemberRole::Witness;
    let mut nodes = [1, 2].map(|node| started(node, &members));
    for _ in 0..5 {
        tick(&mut nodes);
    }
    let steps = vec![Change::Remove(id(2)), Change::Voter(id(2))];
    let turned = change(&mut nodes[0], ConfChange::new(Transition::Auto, steps));
    talk(&mut nodes);
    let refused = turned.try_recv().unwrap();
    assert!(matches!(refused, Err(ChangeMembershipError::Refused)));
    still_writes_to(&mut nodes);
}

/// One request may be a late copy of somebody's who has given up, and a witness has its vote at once.
#[test]
fn a_witness_is_added_when_it_asks_again() {
    let mut node = started(1, &voters([1]));
    ticks(&mut node, 3);
    let ask = |node: &mut Driven| {
        let member = Member {
            role: MemberRole::Witness,
            address: address(2),
        };
        let request = JoinRequest {
            doubt: None,
            node: id(2),
            incarnation: 0,
            member,
        };
        from_two(node, 1, Message::Join(Box::new(request)));
        node.status()[0].membership.members.contains_key(&id(2))
    };
    assert!(!ask(&mut node));
    assert!(!ask(&mut node), "a copy");
    ticks(&mut node, 100);
    assert!(!ask(&mut node), "the first one has given up");
    ticks(&mut node, 6);
    assert!(ask(&mut node));
}

/// Its replica as a witness is not gone yet. Else it would go on with the log of that time, in which nothing of what clients
/// wrote is left, and serve without it.
#[test]
fn a_witness_that_is_removed_and_comes_back_with_data_gets_the_state() {
    let mut members = leader_and_learner();
    members.members.get_mut(&id(2)).unwrap().role = MemberRole::Witness;
    let mut nodes = [1, 2].map(|node| started(node, &members));
    for _ in 0..5 {
        tick(&mut nodes);
    }
    still_writes_to(&mut nodes);
    let remove = ConfChange::new(Transition::Auto, vec![Change::Remove(id(2))]);
    let removed = change(&mut nodes[0], remove);
    talk(&mut nodes);
    removed.try_recv().unwrap().unwrap();
    let added = change(&mut nodes[0], learner(2));
    talk(&mut nodes);
    added.try_recv().unwrap().unwrap();
    for _ in 0..5 {
        tick(&mut nodes);
    }
    still_writes_to(&mut nodes);
    tick(&mut nodes);
    tick(&mut nodes); // the second tick tells the commit index
    let [leader, learner] = nodes.each_mut().map(|node| node.status().remove(0));
    assert_eq!(learner.membership, leader.membership);
    assert_eq!(learner.applied, leader.applied);
    assert!(
        learner.snapshot >= leader.membership.index,
        "its state came"
    );
}

/// What is written to the first node is committed.
fn still_writes_to(nodes: &mut [Driven; 2]) {
    let before = nodes[0].applied.get(&GROUP).copied();
    let proposal = ShardInput::Propose(GROUP, Bytes::from_static(b"x"), 1);
    nodes[0].inbox.push(proposal);
    talk(nodes);
    assert!(
        nodes[0].applied.get(&GROUP).copied() > before,
        "nothing is committed"
    );
}

/// A node was wiped and has joined again. Else a request of its former life that was late on its way would remove it.
#[test]
fn a_request_to_join_does_not_outlive_the_next_life() {
    let mut config = Config::new(id(1));
    config.incarnation = 1;
    config.sole_voter_delay = std::time::Duration::ZERO;
    let mut node = Driven::new(config);
    let start = ShardInput::Bootstrap(GROUP, voters([1]), Box::new(drop));
    node.inbox.push(start);
    ticks(&mut node, 3);
    let joined = change(&mut node, learner(2));
    node.settle();
    let member = joined.try_recv().unwrap().unwrap().members[&id(2)].clone();
    let say = |node: &mut Driven, incarnation, message| {
        let envelope = Envelope {
            group: GROUP,
            from: id(2),
            to: id(1),
            term: Term(1),
            incarnation,
            message,
        };
        node.inbox.push(ShardInput::Messages(vec![envelope]));
        node.settle();
    };
    for _ in 0..20 {
        ticks(&mut node, 1);
        say(&mut node, 22, Message::HeartbeatResponse { read_round: 0 });
    }
    let incarnations = |node: &mut Driven| node.status()[0].membership.incarnations.clone();
    assert_eq!(incarnations(&mut node)[&id(2)], 22, "the group knows it");
    let join = |incarnation| {
        Message::Join(Box::new(JoinRequest {
            doubt: Some(DoubtMark {
                nonce: 7,
                is_newcomer: true,
            }),
            node: id(2),
            incarnation,
            member: member.clone(),
        }))
    };
    say(&mut node, 11, join(11));
    assert_eq!(incarnations(&mut node)[&id(2)], 22, "it speaks");
    ticks(&mut node, 20);
    say(&mut node, 33, join(33));
    assert_eq!(incarnations(&mut node)[&id(2)], 22, "it has asked once");
    ticks(&mut node, 2);
    say(&mut node, 33, join(33));
    assert_eq!(incarnations(&mut node)[&id(2)], 33, "it is replaced");
}

#[test]
fn nobody_is_removed_whom_the_group_needs() {
    let mut nodes = [1, 2].map(|node| started(node, &voters([1, 2, 3])));
    let mut leader = None;
    while leader.is_none() {
        tick(&mut nodes);
        leader = nodes[0].status()[0].leader;
    }
    for _ in 0..3 {
        tick(&mut nodes);
    }
    let leader = leader.unwrap();
    let at = leader.get() as usize - 1;
    let other = nodes[1 - at].status()[0].clone();
    let remove = |node| ConfChange::new(Transition::Auto, vec![Change::Remove(node)]);
    let needed = change(&mut nodes[at], remove(id(if at == 0 { 2 } else { 1 })));
    talk(&mut nodes);
    let refused = needed.try_recv().unwrap();
    assert!(matches!(refused, Err(ChangeMembershipError::Refused)));
    assert_eq!(other.leader, Some(leader));
    let dead = change(&mut nodes[at], remove(id(3)));
    for _ in 0..3 {
        tick(&mut nodes);
    }
    assert!(dead.try_recv().unwrap().is_ok());
    let stranger = change(&mut nodes[at], remove(id(3)));
    for _ in 0..3 {
        tick(&mut nodes);
    }
    let refused = stranger.try_recv().unwrap();
    assert!(matches!(refused, Err(ChangeMembershipError::Refused)));
}

#[tokio::test]
async fn a_group_without_quorum_takes_nothing_from_the_others_when_its_clients_have_gone() {
    let mut world = World::new();
    world.config.queue_bytes = 10;
    let host = follower(&mut world).await;
    lead(&world, 2, TERM, |_| Some(())).await;
    let logged = async {
        let forwarded = |message: &Message| match message {
            Message::Propose { first_request, .. } => Some(*first_request),
            _ => None,
        };
        let first_request = lead(&world, 2, TERM, forwarded).await;
        let response = Message::ProposeResponse {
            first_request,
            count: 1,
            outcome: Ok(Index(9)),
        };
        say(&world, 2, TERM, response);
        host.status(&[GROUP]).await; // it has heard of it
    };
    tokio::select! {
        result = host.propose(GROUP, Bytes::from_static(b"ten bytes!")) => panic!("{result:?}"),
        () = logged => {} // and the client gives up
    }
    let other = GroupId(8);
    host.bootstrap(other, voters([1])).await.unwrap();
    let served = async {
        loop {
            match host.propose(other, COMMAND).await {
                Ok(_) => break,
                Err(ProposeError::Refused(Refusal::NoLeader)) => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    };
    soon(served).await;
}

#[tokio::test]
async fn leaving_again_is_answered_although_the_state_could_not_be_deleted() {
    let mut world = World::new();
    let host = led(&mut world).await;
    *world.machine.fails.lock() = Some(Step::Remove);
    host.leave(GROUP).await.expect("the log has forgotten it");
    soon(host.leave(GROUP)).await.expect("it has left");
}
