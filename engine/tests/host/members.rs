//! A host whose node joins groups and leaves them: what it answers, and what it keeps.

use std::time::Duration;

use super::support::{Machine, World, failed, id};
use super::{GROUP, arrived, from_leader, leave_behind};
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::error::{BootstrapError, JoinError, LeaveError, ProposeError, ReadError};
use multiraft_engine::events::GroupEvent;
use multiraft_engine::host::Host;
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{Envelope, JoinRefusal, Message};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, Index, Term};

fn members(roles: &[(u32, MemberRole)]) -> Membership {
    let member = |&(node, role): &(u32, MemberRole)| {
        let address = PeerAddress {
            host: format!("n{node}"),
            port: 5000,
        };
        (id(node), Member { role, address })
    };
    Membership::new(roles.iter().map(member).collect())
}

/// This node's role, and another voter.
fn with(role: MemberRole) -> Membership {
    members(&[(1, role), (2, MemberRole::Voter)])
}

/// A group of this node alone, or with others that do not run, if it can lead it.
async fn led(world: &mut World, membership: Membership) -> Host<Machine> {
    let host = world.start().unwrap();
    host.bootstrap(GROUP, membership).await.unwrap();
    let is_led = |event: &GroupEvent| matches!(event, GroupEvent::LeaderUpdated { leader, .. } if leader.is_some());
    world.event(is_led).await;
    host
}

/// Until nothing of the group is here.
async fn gone(world: &mut World, host: &Host<Machine>) {
    world
        .event(|event| matches!(event, GroupEvent::Left { group: GROUP }))
        .await;
    assert_eq!(host.status(&[GROUP]).await, []);
}

#[tokio::test]
async fn the_last_member_ends_the_group_and_remembers_that() {
    let mut world = World::new();
    let host = led(&mut world, members(&[(1, MemberRole::Voter)])).await;
    host.propose(GROUP, "x".into()).await.unwrap();
    host.leave(GROUP).await.unwrap();
    gone(&mut world, &host).await;
    assert!(
        !world.machine.applied.lock().contains_key(&GROUP),
        "its state is deleted"
    );
    host.leave(GROUP).await.expect("it has left");
    drop(host);
    let host = world.start().unwrap();
    host.leave(GROUP)
        .await
        .expect("it has left, after a restart too");
    let again = host
        .bootstrap(GROUP, members(&[(1, MemberRole::Voter)]))
        .await;
    assert!(matches!(again, Err(BootstrapError::HasLeft(GROUP))));
    let other = host.leave(GroupId(8)).await;
    assert!(matches!(other, Err(LeaveError::NotAMember(GroupId(8)))));
}

#[tokio::test]
async fn the_last_one_with_data_and_a_vote_stays_while_others_need_it() {
    let mut world = World::new();
    let learner = members(&[(1, MemberRole::Voter), (2, MemberRole::Learner)]);
    let host = led(&mut world, learner).await;
    assert!(matches!(
        host.leave(GROUP).await,
        Err(LeaveError::LastVoter)
    ));
    host.propose(GROUP, "x".into()).await.expect("it serves");
}

#[tokio::test]
async fn a_join_that_is_given_up_leaves_nothing_behind() {
    let mut world = World::new();
    let host = world.start().unwrap();
    let asking = async {
        while !world.network.peers.lock().contains_key(&id(2)) {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        result = host.join(GROUP, with(MemberRole::Voter)) => panic!("nobody is there: {result:?}"),
        () = asking => {}
    }
    gone(&mut world, &host).await;
    assert!(world.network.peers.lock().is_empty(), "nobody names it");
    // It has promised nothing: the group may begin here.
    loop {
        match host
            .bootstrap(GROUP, members(&[(1, MemberRole::Voter)]))
            .await
        {
            Err(BootstrapError::Leaving(GROUP)) => tokio::task::yield_now().await,
            result => break result.unwrap(),
        }
    }
}

#[tokio::test]
async fn who_leaves_while_it_joins_is_out_at_once() {
    let mut world = World::new();
    let host = world.start().unwrap();
    let leaving = async {
        while host.status(&[GROUP]).await.is_empty() {
            tokio::task::yield_now().await;
        }
        host.leave(GROUP).await
    };
    let (joined, left) = tokio::join!(host.join(GROUP, with(MemberRole::Learner)), leaving);
    assert!(
        matches!(joined, Err(JoinError::Removed(GROUP))),
        "{joined:?}"
    );
    left.unwrap();
    gone(&mut world, &host).await;
}

#[tokio::test]
async fn each_join_that_cannot_be_is_refused_with_its_reason() {
    let mut world = World::new();
    let host = led(&mut world, members(&[(1, MemberRole::Voter)])).await;
    let other = GroupId(8);
    for (group, membership, reason) in [
        (
            other,
            members(&[(2, MemberRole::Voter)]),
            "this node is not among the members",
        ),
        (
            other,
            members(&[(1, MemberRole::Voter)]),
            "no member to ask is named besides this node",
        ),
        (
            other,
            members(&[(1, MemberRole::Learner), (2, MemberRole::Witness)]),
            "a group needs at least one voting member with data",
        ),
        (
            GROUP,
            with(MemberRole::Learner),
            "cannot join: it is a member in another role: leave first",
        ),
    ] {
        let error = host.join(group, membership).await.expect_err(reason);
        assert_eq!(error.to_string(), reason);
    }
    assert!(matches!(
        host.join(GROUP, with(MemberRole::Witness)).await,
        Err(JoinError::Refused(JoinRefusal::OtherRole))
    ));
    host.join(GROUP, with(MemberRole::Voter))
        .await
        .expect("it is one");
    *world.log.is_full.lock() = true;
    let full = host.join(other, with(MemberRole::Voter)).await;
    assert!(matches!(full, Err(JoinError::DiskFull)));
    world.log.observer().on_fenced(&failed());
    let fenced = host.join(other, with(MemberRole::Voter)).await;
    assert!(matches!(fenced, Err(JoinError::Fenced(_))));
    let fenced = host.leave(GROUP).await;
    assert!(matches!(fenced, Err(LeaveError::Fenced(_))));
}

#[tokio::test]
async fn a_witness_refuses_clients_at_once_and_says_who_has_the_data() {
    let world = World::new();
    let host = world.start().unwrap();
    let membership = members(&[
        (1, MemberRole::Witness),
        (2, MemberRole::Voter),
        (3, MemberRole::Learner),
        (4, MemberRole::Witness),
    ]);
    host.bootstrap(GROUP, membership).await.unwrap();
    let read = host.read_index(GROUP).await.unwrap_err();
    assert!(matches!(read, ReadError::Witness(_)), "{read}");
    assert!(
        read.to_string().ends_with("ask node 2, or node 3"),
        "{read}"
    );
    // It knows a leader: that one first.
    let heartbeat = Message::Heartbeat {
        commit: Index::ZERO,
        read_round: 0,
    };
    from_two(&world, heartbeat);
    let proposed = host.propose(GROUP, "x".into()).await.unwrap_err();
    assert!(matches!(proposed, ProposeError::Witness(_)), "{proposed}");
    let text = proposed.to_string();
    assert!(
        text.ends_with("ask node 2, the leader, or node 3"),
        "{text}"
    );
    assert_eq!(host.status(&[GROUP]).await[0].last, Index::ZERO);
}

/// Node 2 leads term 5 and says something.
fn from_two(world: &World, message: Message) {
    let envelope = Envelope {
        group: GROUP,
        from: id(2),
        to: id(1),
        term: Term(5),
        incarnation: 0,
        message,
    };
    world.network.observer().on_messages(vec![envelope]);
}

/// Node 2 names the barrier of the joining replica, in the term of the snapshot that follows.
async fn name_barrier(world: &World, term: Term) {
    let nonce_of = |envelope: &Envelope| match &envelope.message {
        Message::Join(request) => Some(request.doubt?.nonce),
        _ => None,
    };
    let nonce = loop {
        if let Some(nonce) = world.network.sent.lock().iter().find_map(nonce_of) {
            break nonce;
        }
        tokio::task::yield_now().await;
    };
    let index = Index(8);
    let barrier = Envelope {
        term,
        ..from_leader(GROUP, Message::Barrier { nonce, index })
    };
    world.network.observer().on_messages(vec![barrier]);
}

#[tokio::test]
async fn a_witness_that_has_joined_says_that_it_is_ready() {
    let mut world = World::new();
    let host = world.start().unwrap();
    let mut membership = with(MemberRole::Witness);
    let taken = async {
        name_barrier(&world, Term(5)).await;
        let members = Membership {
            index: Index(9),
            ..with(MemberRole::Witness)
        };
        let snapshot = Snapshot {
            index: Index(9),
            term: Term(5),
            membership: Box::new(members.clone()),
        };
        from_two(&world, Message::InstallSnapshot { snapshot });
        membership = members;
    };
    let (joined, ()) = tokio::join!(host.join(GROUP, with(MemberRole::Witness)), taken);
    joined.unwrap();
    let is_ready = |event: &GroupEvent| matches!(event, GroupEvent::MemberReady { .. });
    let ready = GroupEvent::MemberReady {
        group: GROUP,
        membership: membership.into(),
    };
    assert_eq!(world.event(is_ready).await, ready);
}

#[tokio::test]
async fn a_join_is_refused_when_a_later_one_has_reached_another_role() {
    let world = World::new();
    let host = world.start().unwrap();
    let admitting = async {
        name_barrier(&world, crate::snapshot(crate::voters([1, 2])).term).await;
        arrived(&world, GROUP);
    };
    let join = |role| host.join(GROUP, with(role));
    let joins = async {
        tokio::join!(
            join(MemberRole::Learner),
            join(MemberRole::Voter),
            admitting
        )
    };
    let answered = tokio::time::timeout(Duration::from_secs(60), joins).await;
    let (learner, voter, ()) = answered.expect("both are answered");
    voter.unwrap();
    assert!(
        matches!(learner, Err(JoinError::Refused(JoinRefusal::OtherRole))),
        "{learner:?}"
    );
}

#[test]
fn what_a_crash_left_of_a_group_goes_with_the_next_start() {
    let world = World::new();
    let left = Description::new(Standing::Left, members(&[(2, MemberRole::Voter)]));
    leave_behind(&world, left.encode());
    world.machine.applied.lock().insert(GROUP, Index(5));
    let host = world.start().unwrap();
    assert!(!world.machine.applied.lock().contains_key(&GROUP));
    drop(host);
}

#[tokio::test]
async fn the_survey_of_a_joint_configuration_needs_a_quorum_of_each_half() {
    let world = World::new();
    let removal = ConfChange::new(Transition::Explicit, vec![Change::Remove(id(2))]);
    let joint = with(MemberRole::Voter).enter_joint(&removal).unwrap();
    leave_behind(&world, Description::member(joint, id(1)).encode());
    let host = world.start().unwrap();
    assert!(!host.survey(&[]).await[0].has_quorum);
    assert!(host.survey(&[id(2)]).await[0].has_quorum);
}

#[test]
fn descriptions_come_back_and_nothing_else_is_one() {
    for standing in [
        Standing::Member,
        Standing::Joining,
        Standing::Left,
        Standing::Quarantined,
    ] {
        for is_witness in [false, true] {
            let description = Description {
                is_witness,
                ..Description::new(standing, with(MemberRole::Learner))
            };
            let bytes = description.encode();
            assert_eq!(Description::decode(&bytes), Ok(description));
            assert!(Description::decode(&bytes[..bytes.len() - 1]).is_err());
        }
    }
    let bytes = Description::member(with(MemberRole::Voter), id(1)).encode();
    // The version, the standing, a flag, the stop, the certainty, and another flag
    for (at, byte) in [
        (0, 0),
        (0, 1),
        (0, 3),
        (1, 0),
        (1, 5),
        (2, 2),
        (3, 3),
        (4, 0),
        (4, 5),
        (9, 2),
    ] {
        let mut damaged = bytes.to_vec();
        damaged[at] = byte;
        assert!(Description::decode(&damaged).is_err(), "{byte} at {at}");
    }
    assert!(Description::decode(b"").is_err());
}
