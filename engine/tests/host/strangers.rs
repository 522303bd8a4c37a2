//! What a node of the cluster can do to a group of which it is no member.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::config::Config;
use multiraft_engine::raft::Joins;
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::{
    Envelope, JoinRefusal, JoinRequest, Message, Report, VoteRequest,
};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index, Term};

use super::driven::{Driven, Input, pass, resting_pair};
use super::support::{World, id};
use super::{COMMAND, GROUP, learner, member, voters};

const HEARTBEAT: Message = Message::Heartbeat {
    commit: Index::ZERO,
    read_round: 0,
};
const INCARNATION: u64 = 99;

fn envelope(to: u32, term: u64, message: Message) -> Envelope {
    Envelope {
        group: GroupId(1),
        from: id(9),
        to: id(to),
        term: Term(term),
        incarnation: INCARNATION,
        message,
    }
}

fn from_stranger(to: u32, term: u64, message: Message) -> Input {
    let envelope = envelope(to, term, message);
    match envelope.message {
        Message::InstallSnapshot { .. } => ShardInput::SnapshotReceived(envelope),
        _ => ShardInput::Messages(vec![envelope]),
    }
}

#[test]
fn a_stranger_writes_nothing_moves_no_leader_and_removes_no_replica() {
    let remove = ConfChange::new(Transition::Auto, vec![Change::Remove(id(1))]);
    let alone = Membership {
        index: Index(100),
        ..voters([9])
    };
    let other = JoinRequest {
        doubt: None,
        node: id(8),
        incarnation: 0,
        member: voters([8]).members[&id(8)].clone(),
    };
    for message in [
        Message::Propose {
            first_request: 1,
            payloads: vec![COMMAND],
        },
        Message::ProposeConfChange {
            request: 1,
            change: Box::new(remove),
        },
        Message::TransferLeadership { to: id(1) },
        Message::TimeoutNow,
        Message::Join(Box::new(other)),
        Message::RemovalNotice(Report {
            membership: alone.into(),
            applied: Index(100),
            history: None,
        }),
    ] {
        let mut nodes = resting_pair(1);
        let before = nodes.each_mut().map(Driven::status);
        for (node, to) in nodes.iter_mut().zip(1..) {
            node.inbox.push(from_stranger(to, 1, message.clone()));
        }
        pass(&mut nodes, 10);
        assert_eq!(nodes.each_mut().map(Driven::status), before, "{message:?}");
    }
}

#[test]
fn a_stranger_neither_leads_nor_campaigns_in_a_group_that_has_a_leader() {
    let vote = VoteRequest {
        last_index: Index(100),
        last_term: Term(4),
        transfer: true,
        configuration: Index(100),
    };
    let snapshot = Snapshot {
        index: Index(100),
        term: Term(5),
        membership: Box::new(voters([1, 2, 9])),
    };
    for message in [
        HEARTBEAT,
        Message::Quiesce {
            commit: Index(1),
            ticks: 1000,
        },
        Message::AppendEntries {
            prev_index: Index(1),
            prev_term: Term(1),
            commit: Index(2),
            blocks: vec![Block::encode(
                Index(2),
                Term(5),
                &[(EntryKind::Normal, COMMAND)],
            )],
        },
        Message::InstallSnapshot { snapshot },
        Message::RequestVote(vote),
    ] {
        // A resting leader is silent: an attack on its follower alone must not outlast it.
        for targets in [&[1][..], &[2], &[1, 2]] {
            let mut nodes = resting_pair(1);
            let before = nodes.each_mut().map(Driven::status);
            for _ in 0..50 {
                for &to in targets {
                    let node = &mut nodes[to as usize - 1];
                    node.inbox.push(from_stranger(to, 5, message.clone()));
                    node.settle();
                    node.outbox.retain(|sent| sent.to != id(9));
                }
                pass(&mut nodes, 1);
            }
            pass(&mut nodes, 10);
            assert_eq!(
                nodes.each_mut().map(Driven::status),
                before,
                "{targets:?} {message:?}"
            );
        }
    }
}

#[test]
fn a_replica_that_was_left_behind_follows_a_leader_that_it_does_not_know() {
    // The former leader first has to notice that it has no quorum.
    let [follower, leader] = resting_pair(1);
    for (mut node, to, expected) in [(follower, 1, 19..=21), (leader, 2, 20..=41)] {
        let ticks = (0..100).find(|_| {
            node.inbox
                .extend([from_stranger(to, 5, HEARTBEAT), ShardInput::Tick]);
            node.status()[0].leader == Some(id(9))
        });
        assert!(expected.contains(&ticks.unwrap()), "node {to}: {ticks:?}");
        let keeps_awake = |sent: &Envelope| sent.to == id(9) && sent.message == Message::WakeUp;
        assert!(node.outbox.iter().any(keeps_awake));
    }
}

fn lone_leader(joins: Joins) -> Driven {
    let mut config = Config::new(id(1));
    config.limits.joins = joins;
    let mut node = Driven::new(config);
    node.inbox.push(ShardInput::Bootstrap(
        GroupId(1),
        voters([1]),
        Box::new(drop),
    ));
    for _ in 0..5 {
        node.inbox.push(ShardInput::Tick);
        node.settle();
    }
    node
}

/// The stranger asks to join. Returns whether it is a member then.
fn join(node: &mut Driven, incarnation: u64) -> bool {
    let request = JoinRequest {
        doubt: None,
        node: id(9),
        incarnation,
        member: member(9),
    };
    node.outbox.clear();
    node.inbox
        .push(from_stranger(1, 0, Message::Join(Box::new(request))));
    node.settle();
    node.status()[0].membership.members.contains_key(&id(9))
}

#[test]
fn a_joiner_names_the_incarnation_of_its_connection() {
    let mut node = lone_leader(Joins::Open);
    assert!(!join(&mut node, 0) && !join(&mut node, INCARNATION + 1));
    assert!(join(&mut node, INCARNATION));
}

#[test]
fn a_closed_group_takes_only_a_node_that_a_member_has_added() {
    let refusal = Message::JoinRefused(JoinRefusal::NotInvited);
    let is_refused = |node: &Driven| node.outbox.iter().any(|sent| sent.message == refusal);
    let mut node = lone_leader(Joins::Invited);
    assert!(!join(&mut node, INCARNATION) && is_refused(&node));
    node.inbox.push(ShardInput::ChangeMembership(
        GroupId(1),
        learner(9),
        Box::new(drop),
    ));
    node.settle();
    assert!(join(&mut node, INCARNATION) && !is_refused(&node));
}

#[tokio::test]
async fn a_snapshot_is_stored_only_for_a_member_or_the_leader_of_its_group() {
    let world = World::new();
    let host = world.start().unwrap();
    host.bootstrap(GROUP, voters([1, 2, 3])).await.unwrap();
    let observer = world.network.observer();
    assert!(observer.admits_snapshot(GROUP, id(2)));
    assert!(!observer.admits_snapshot(GROUP, id(9)));
    assert!(
        !observer.admits_snapshot(GroupId(1), id(2)),
        "no such group"
    );
    // A joiner need not have been told of the leader. Its election timeout may pass at any moment.
    let led = async {
        for _ in 0..1000 {
            observer.on_messages(vec![envelope(1, 5, HEARTBEAT)]);
            if observer.admits_snapshot(GroupId(1), id(9)) {
                return;
            }
        }
        panic!("the leader's snapshot is refused");
    };
    tokio::select! {
        biased;
        joined = host.join(GroupId(1), voters([1, 2])) => panic!("{joined:?}"),
        () = led => {}
    }
}

#[test]
fn a_host_that_is_too_long_or_unprintable_is_neither_forwarded_nor_logged() {
    for (host, is_taken) in [
        ("h".repeat(255), true),
        ("h".repeat(256), false),
        ("h\n".to_owned(), false),
    ] {
        let mut member = voters([9]).members[&id(9)].clone();
        member.address.host = host;
        let change = ConfChange {
            addresses: [(id(9), member.address.clone())].into(),
            ..ConfChange::new(Transition::Auto, vec![Change::Learner(id(9))])
        };
        let change = Message::ProposeConfChange {
            request: 1,
            change: Box::new(change),
        };
        let join = Message::Join(Box::new(JoinRequest {
            doubt: None,
            node: id(9),
            incarnation: INCARNATION,
            member,
        }));
        let of_member = Envelope {
            from: id(1),
            incarnation: 0,
            ..envelope(2, 1, change)
        };
        for sent in [envelope(1, 1, join), of_member] {
            let mut nodes = resting_pair(1);
            let last = nodes[1].status()[0].last;
            let to = &mut nodes[sent.to.get() as usize - 1];
            to.inbox.push(ShardInput::Messages(vec![sent.clone()]));
            pass(&mut nodes, 2);
            assert_eq!(nodes[1].status()[0].last > last, is_taken, "{sent:?}");
        }
    }
}

#[test]
fn a_flood_of_questions_makes_no_copy_of_the_membership() {
    let [_, mut leader] = resting_pair(1);
    let questions = vec![envelope(2, 1, Message::MembershipRequest); 1000];
    leader.inbox.push(ShardInput::Messages(questions));
    leader.settle();
    let told = leader.outbox.iter().filter_map(|sent| match &sent.message {
        Message::RemovalNotice(report) => Some(Arc::as_ptr(&report.membership)),
        _ => None,
    });
    assert_eq!(told.collect::<BTreeSet<_>>().len(), 1);
}
