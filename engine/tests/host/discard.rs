//! A host that deletes a replica without the consent of its group.

use super::support::{Machine, World, id};
use super::{GROUP, is_led, led, propose, voters};
use multiraft_engine::error::{BootstrapError, JoinError, ProposeError};
use multiraft_engine::events::GroupEvent;
use multiraft_engine::host::Host;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::types::{GroupId, Index, Term};

/// Discards the replica, and waits until the log and the state machine have deleted it.
async fn discard(world: &mut World, host: &Host<Machine>) {
    host.discard(GROUP);
    let is_left = |event: &GroupEvent| matches!(event, GroupEvent::Left { group: GROUP });
    world.event(is_left).await;
    assert_eq!(host.status(&[GROUP]).await, []);
    drop(host.leave(GROUP).await); // it is answered when the deletion has ended
    assert!(!world.machine.applied.lock().contains_key(&GROUP));
}

#[tokio::test]
async fn a_discarded_leader_stays_away_after_a_restart_and_other_groups_go_on() {
    let mut world = World::new();
    let host = led(&mut world).await;
    propose(&host).await.unwrap();
    let other = GroupId(GROUP.0 + 2); // on the same shard
    host.bootstrap(other, voters([1])).await.unwrap();
    world.event(is_led).await;
    host.discard(GroupId(99)); // unknown: nothing happens
    discard(&mut world, &host).await;
    host.discard(GROUP);
    let refused = propose(&host).await;
    assert!(matches!(refused, Err(ProposeError::UnknownGroup(GROUP))));
    host.propose(other, "x".into()).await.unwrap();
    drop(host);

    let host = world.start().unwrap();
    let groups = host
        .status(&[])
        .await
        .into_iter()
        .map(|status| status.group);
    assert_eq!(groups.collect::<Vec<_>>(), [other]);
    let again = host.bootstrap(GROUP, voters([1])).await;
    assert!(matches!(again, Err(BootstrapError::HasLeft(GROUP))));
}

#[tokio::test]
async fn a_discarded_joiner_tells_its_caller_and_leaves_nothing_behind() {
    let mut world = World::new();
    let host = world.start().unwrap();
    let discarding = async {
        while host.status(&[GROUP]).await.is_empty() {
            tokio::task::yield_now().await;
        }
        discard(&mut world, &host).await;
    };
    let (joined, ()) = tokio::join!(host.join(GROUP, voters([1, 2])), discarding);
    assert!(
        matches!(joined, Err(JoinError::Removed(GROUP))),
        "{joined:?}"
    );
    assert!(world.network.peers.lock().is_empty());
    drop(host);

    let host = world.start().unwrap();
    assert_eq!(host.status(&[]).await, []);
    let begun = host.bootstrap(GROUP, voters([1])).await;
    begun.expect("it has promised nothing");
}

#[tokio::test]
async fn a_discarded_follower_keeps_its_term_across_a_restart() {
    let mut world = World::new();
    let host = world.start().unwrap();
    host.bootstrap(GROUP, voters([1, 2, 3])).await.unwrap();
    let heartbeat = Envelope {
        group: GROUP,
        from: id(2),
        to: id(1),
        term: Term(50),
        incarnation: 0,
        message: Message::Heartbeat {
            commit: Index::ZERO,
            read_round: 0,
        },
    };
    world.network.observer().on_messages(vec![heartbeat]);
    world.event(is_led).await;
    discard(&mut world, &host).await;
    drop(host);

    let host = world.start().unwrap();
    let joining = async {
        loop {
            if let Some(status) = host.status(&[GROUP]).await.pop() {
                return status;
            }
        }
    };
    tokio::select! {
        joined = host.join(GROUP, voters([1, 2, 3])) => panic!("nobody is there: {joined:?}"),
        status = joining => assert!(status.is_joining && status.term >= Term(50), "{status:?}"),
    }
}
