//! One group's trouble: its replica stops and is mended, and the others go on.

use multiraft_engine::raft::message::AppendResponse;
use multiraft_engine::state_machine::GroupError;

use super::*;

const OTHER: GroupId = GroupId(8);
const BAD: Bytes = Bytes::from_static(b"bad");

fn is_halted(event: &GroupEvent) -> bool {
    matches!(event, GroupEvent::Halted { group: GROUP, .. })
}

fn is_ready(event: &GroupEvent) -> bool {
    matches!(event, GroupEvent::MemberReady { group: GROUP, .. })
}

/// Two groups, each of this node alone.
async fn two_led(world: &mut World) -> Host<Machine> {
    let host = led(world).await;
    host.bootstrap(OTHER, voters([1])).await.unwrap();
    world.event(is_led).await;
    host
}

async fn assert_other_serves(host: &Host<Machine>) {
    let no_leader = Refusal::NoLeader; // right after a start
    loop {
        match host.propose(OTHER, COMMAND).await {
            Err(ProposeError::Refused(reason)) if reason == no_leader => {}
            proposed => break assert_eq!(proposed.unwrap(), COMMAND),
        }
    }
    host.read_index(OTHER).await.unwrap();
}

#[tokio::test]
async fn a_damaged_state_is_replaced_while_other_groups_serve() {
    for has_snapshot in [false, true] {
        let mut world = World::new();
        world.config.retain_entries = 0;
        let host = two_led(&mut world).await;
        assert_eq!(propose(&host).await.unwrap(), COMMAND);
        if has_snapshot {
            host.make_snapshot(GROUP);
            let created = |event: &GroupEvent| is_snapshot(event, SnapshotEvent::Created);
            world.event(created).await;
        }
        let damaged = GroupError::Damaged("a row".to_owned());
        world.machine.refusals.lock().insert(BAD, damaged);
        let lost = host.propose(GROUP, BAD).await;
        assert!(
            matches!(lost, Err(ProposeError::Unknown)),
            "it is committed"
        );
        assert_other_serves(&host).await;
        world.event(is_halted).await;
        world.event(is_ready).await;
        assert_eq!(host.metrics().halted.get(), 1);
        assert_eq!(propose(&host).await.unwrap(), COMMAND);
        let status = host.status(&[GROUP]).await.remove(0);
        assert_eq!(status.failure, None);
        assert_eq!(host.machine().applied.lock()[&GROUP], Index(4));
    }
}

#[tokio::test]
async fn a_replica_whose_remedies_have_failed_tries_its_own_state_again() {
    let mut world = World::new();
    let host = two_led(&mut world).await;
    propose(&host).await.unwrap();
    // The second failure asks for a peer's state, which nobody sends.
    for _ in 0..3 {
        host.report_damage(GROUP, "a row".to_owned());
        world.event(is_halted).await;
        world.event(is_ready).await;
        host.read_index(GROUP).await.unwrap();
    }
    assert_eq!(propose(&host).await.unwrap(), COMMAND);
}

#[tokio::test]
async fn a_halted_replica_stays_halted_as_an_outcast() {
    let mut world = World::new();
    let host = two_led(&mut world).await;
    let newer = GroupError::NewerVersion("a command".to_owned());
    world.machine.refusals.lock().insert(BAD, newer.clone());
    assert!(host.propose(GROUP, BAD).await.is_err());
    world.event(is_halted).await;
    host.stop_replica_for_export(GROUP);
    while !host.supervision().is_outcast(GROUP) {
        host.status(&[]).await;
    }
    host.status(&[]).await; // ends the turn that has stopped the replica
    assert_eq!(host.status(&[GROUP]).await[0].failure, Some(newer));
}

#[tokio::test]
async fn a_command_of_a_newer_version_waits_for_it_and_is_never_skipped() {
    let mut world = World::new();
    let host = two_led(&mut world).await;
    let newer = GroupError::NewerVersion("a command".to_owned());
    world.machine.refusals.lock().insert(BAD, newer.clone());
    assert!(host.propose(GROUP, BAD).await.is_err());
    world.event(is_halted).await;
    for _ in 0..2 {
        let refused = propose(&host).await;
        assert!(
            matches!(refused, Err(ProposeError::Stateless(GROUP))),
            "{refused:?}"
        );
        let refused = host.read_index(GROUP).await;
        assert!(
            matches!(refused, Err(ReadError::Stateless(GROUP))),
            "{refused:?}"
        );
        assert_other_serves(&host).await;
    }
    let status = host.status(&[GROUP]).await.remove(0);
    assert_eq!((status.applied, status.failure), (Index(1), Some(newer)));
    drop(host);
    // Another start of the same version changes nothing, and hurts nobody.
    let host = world.start().unwrap();
    world.event(is_halted).await;
    assert_other_serves(&host).await;
    drop(host);
    world.machine.refusals.lock().clear(); // the node is upgraded
    let host = world.start().unwrap();
    while propose(&host).await.is_err() {} // no leader yet
    let applied = host.machine().applied.lock()[&GROUP];
    assert_eq!(applied, host.status(&[GROUP]).await[0].last, "BAD too");
}

#[tokio::test]
async fn what_cannot_be_told_at_the_start_hurts_its_group_alone() {
    let mut world = World::new();
    let host = two_led(&mut world).await;
    propose(&host).await.unwrap();
    drop(host);
    *world.machine.damaged.lock() = Some(GROUP);
    let host = world.start().unwrap();
    while propose(&host).await.is_err() {} // no leader yet
    assert_other_serves(&host).await;
    let applied = host.machine().applied.lock()[&GROUP];
    assert_eq!(
        applied,
        host.status(&[GROUP]).await[0].last,
        "from the first entry on"
    );
}

#[tokio::test]
async fn a_replica_that_cannot_read_what_it_has_to_apply_is_sent_the_state() {
    let mut world = World::new();
    world.config.limits.election_ticks = 1_000_000; // node 2 leads, however long this takes
    let compacted = (Index(10), Term(4));
    let block = Block::encode(Index(11), Term(4), &[(EntryKind::Normal, COMMAND)]);
    let meta = Description::member(voters([1, 2]), id(1)).encode();
    world.log.leave_behind(GROUP, meta, compacted, vec![block]);
    world.machine.applied.lock().insert(GROUP, Index(10));
    world.log.damaged.lock().insert(GROUP, Index(11));
    let host = world.start().unwrap();
    host.bootstrap(OTHER, voters([1])).await.unwrap();
    let beat = Message::Heartbeat {
        commit: Index(11),
        read_round: 0,
    };
    let network = world.network.observer();
    network.on_messages(vec![from_leader(GROUP, beat.clone())]);
    world.event(is_halted).await;
    let refused = host.read_index(GROUP).await;
    assert!(
        matches!(refused, Err(ReadError::Stateless(GROUP))),
        "{refused:?}"
    );
    network.on_messages(vec![from_leader(GROUP, beat)]);
    host.status(&[]).await; // behind the message
    host.status(&[]).await; // behind what came of it
    let missing = AppendResponse::StateMissing { from: Index(11) };
    let missing = Message::AppendEntriesResponse(missing);
    let sent = world
        .network
        .sent
        .lock()
        .iter()
        .any(|e| e.message == missing);
    assert!(sent, "a snapshot that covers entry 11");
    arrived(&world, GROUP);
    world.event(is_ready).await;
    let status = host.status(&[GROUP]).await.remove(0);
    assert_eq!((status.applied, status.failure), (Index(20), None));
}

#[tokio::test]
async fn an_old_entry_that_cannot_be_read_is_given_up_behind_a_snapshot() {
    let mut world = World::new();
    let host = two_led(&mut world).await;
    for _ in 0..3 {
        propose(&host).await.unwrap();
    }
    world.log.damaged.lock().insert(GROUP, Index(3));
    world.log.observer().on_unreadable(GROUP, Index(3));
    let compacted = |event: &GroupEvent| is_snapshot(event, SnapshotEvent::LogCompacted);
    world.event(compacted).await;
    let status = host.status(&[GROUP]).await.remove(0);
    assert_eq!((status.first, status.failure), (Index(4), None));
    assert_eq!(host.metrics().halted.get(), 0, "it serves all the time");
    assert_eq!(propose(&host).await.unwrap(), COMMAND);
}

#[tokio::test]
async fn a_state_that_a_reader_or_a_snapshot_finds_damaged_is_replaced_too() {
    let mut world = World::new();
    let host = two_led(&mut world).await;
    propose(&host).await.unwrap();
    host.report_damage(GROUP, "a row".to_owned());
    world.event(is_halted).await;
    world.event(is_ready).await;
    assert_eq!(propose(&host).await.unwrap(), COMMAND);
    *world.store.is_damaged_view.lock() = true;
    host.make_snapshot(GROUP);
    world.event(is_halted).await;
    world.event(is_ready).await;
    assert_eq!(propose(&host).await.unwrap(), COMMAND);
    assert_other_serves(&host).await;
    let applied = host.machine().applied.lock()[&GROUP];
    assert_eq!(applied, host.status(&[GROUP]).await[0].last);
}
