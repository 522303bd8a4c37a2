//! Snapshots through a whole host: made, taken over, found wanting, and what a start does with them.

use multiraft_engine::config::Config;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::message::AppendResponse;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::snapshot::{SnapshotDone, SnapshotTask};

use super::driven::{Driven, talk};
use super::*;

/// Else: 1. a node leaves a group, and a snapshot of it still comes; 2. that is to be deleted, some time; 3. the node
/// joins again and gets the same snapshot, which is deleted with the old one.
#[test]
fn a_group_begins_only_when_what_came_for_it_before_is_deleted() {
    let mut driven = Driven::new(Config::new(id(1)));
    let snapshot = Snapshot {
        index: Index(5),
        term: Term(1),
        membership: Box::new(voters([2])),
    };
    let late = Envelope {
        group: GROUP,
        from: id(2),
        to: id(1),
        term: Term(1),
        incarnation: 0,
        message: Message::InstallSnapshot { snapshot },
    };
    driven.inbox.push(ShardInput::SnapshotReceived(late));
    driven.settle();
    let begin = |driven: &mut Driven| {
        let (sender, receiver) = std::sync::mpsc::channel();
        let reply = Box::new(move |result| sender.send(result).unwrap());
        let start = ShardInput::Bootstrap(GROUP, voters([1]), reply);
        driven.inbox.push(start);
        driven.settle();
        receiver.try_recv().unwrap()
    };
    let refused = begin(&mut driven);
    assert!(matches!(refused, Err(BootstrapError::Leaving(GROUP))));
    let forgotten = ShardInput::SnapshotDone(GROUP, SnapshotDone::Forgotten);
    driven.inbox.push(forgotten);
    begin(&mut driven).unwrap();
}

/// Else: 1. a machine still loads a group, and takes entries for later; 2. it is flushed without them; 3. the log forgets
/// them; 4. the node starts anew, and nobody here has them.
#[test]
fn the_log_is_not_compacted_ahead_of_the_state() {
    let world = World::new();
    let keep = || {
        let task = SnapshotTask::Keep(GROUP, Index(5), Index::ZERO);
        task.run(&*world.machine, &*world.store).unwrap()
    };
    let applied = |index| world.machine.applied.lock().insert(GROUP, Index(index));
    applied(4);
    assert_eq!(keep(), SnapshotDone::NotSaved);
    *world.machine.damaged.lock() = Some(GROUP);
    assert_eq!(keep(), SnapshotDone::NotSaved);
    *world.machine.damaged.lock() = None;
    applied(5);
    let removed = Vec::new();
    let index = Index(5);
    assert_eq!(keep(), SnapshotDone::Kept { index, removed });
}

#[tokio::test]
async fn a_snapshot_is_made_when_it_is_asked_for_and_there_is_room() {
    let mut world = World::new();
    world.config.retain_entries = 0;
    // A snapshot that could not be made is tried again soon.
    world.config.limits.election_ticks = 3;
    let host = led(&mut world).await;
    propose(&host).await.unwrap();
    *world.store.is_full.lock() = true;
    host.make_snapshot(GROUP);
    assert_eq!(world.next_done().await, Some(Done::Refused(GROUP)));
    assert_eq!(propose(&host).await.unwrap(), COMMAND, "it goes on without");
    assert_eq!(host.status(&[]).await[0].snapshot, Index::ZERO);
    *world.store.is_full.lock() = false;
    while host.status(&[]).await[0].snapshot == Index::ZERO {
        host.make_snapshot(GROUP);
    }
    let status = host.status(&[]).await.remove(0);
    assert_eq!((status.snapshot, status.first), (Index(3), Index(4)));
    world
        .event(|e| is_snapshot(e, SnapshotEvent::Created))
        .await;
    world
        .event(|e| is_snapshot(e, SnapshotEvent::LogCompacted))
        .await;
}

/// A view may hold memory: thousands of snapshots that are due at once must not each have one.
#[tokio::test]
async fn no_more_views_are_open_than_threads_write() {
    let mut world = World::new();
    world.config.snapshot_threads = 1;
    let host = world.start().unwrap();
    let groups = [GroupId(1), GroupId(2), GroupId(3)];
    let gate = world.store.gate();
    for (at, group) in groups.into_iter().enumerate() {
        host.bootstrap(group, voters([1])).await.unwrap();
        world.event(is_led).await;
        host.propose(group, COMMAND).await.unwrap();
        host.make_snapshot(group);
        if at == 0 {
            gate.reached();
        }
        // What was asked for before it has been through the apply stage.
        host.propose(group, COMMAND).await.unwrap();
        assert_eq!(world.machine.open_views(), 1, "{group}");
    }
    drop(gate);
    for _ in groups {
        let created = |event: &GroupEvent| is_snapshot(event, SnapshotEvent::Created);
        world.event(created).await;
    }
    let status = host.status(&[]).await;
    let made: Vec<_> = status.iter().map(|group| group.snapshot).collect();
    assert_eq!(
        made,
        [Index(2), Index(3), Index(3)],
        "of the state as it is when it is written"
    );
}

/// Else: 1. a thread has time for a group's snapshot, just when the membership changes; 2. the next one that the group
/// makes waits for a thread that nobody has called; 3. a peer that joins needs it, and never gets it.
#[tokio::test]
async fn a_snapshot_that_could_not_begin_is_made_later() {
    let mut world = World::new();
    world.config.snapshot_threads = 1;
    let host = world.start().unwrap();
    let [first, second, third] = [GroupId(1), GroupId(2), GroupId(3)];
    for group in [first, second, third] {
        host.bootstrap(group, voters([1])).await.unwrap();
        world.event(is_led).await;
        host.propose(group, COMMAND).await.unwrap();
    }
    let is_made = |wanted| {
        move |event: &GroupEvent| {
            let created = is_snapshot(event, SnapshotEvent::Created);
            created && matches!(event, GroupEvent::Snapshot { group, .. } if *group == wanted)
        }
    };
    let writing = world.store.gate();
    host.make_snapshot(first);
    writing.reached();
    host.make_snapshot(second);
    // The change is durable, but not yet the membership after it.
    let logging = world.log.gate();
    let change = host.change_membership(second, learner(2));
    let watch = async {
        logging.reached();
        *world.log.disk.lock() = Disk::Hangs;
        drop(logging);
        let is_changed = |event: &GroupEvent| matches!(event, GroupEvent::MembershipChanged { .. });
        world.event(is_changed).await;
        drop(writing);
        world.event(is_made(first)).await;
        host.make_snapshot(third);
        world.event(is_made(third)).await;
        *world.log.disk.lock() = Disk::Works;
        world.log.observer().on_durable(0, u64::MAX);
        host.make_snapshot(second);
        world.event(is_made(second)).await;
    };
    let (changed, ()) = tokio::join!(biased; change, watch);
    changed.unwrap();
}

/// Such a group has always something to flush. Else a peer that needs its state would wait until it is quiet.
#[test]
fn a_busy_group_makes_the_snapshot_that_a_peer_needs() {
    let mut nodes = [1, 2].map(|node| {
        let mut config = Config::new(id(node));
        config.snapshot_entries = 4;
        let mut driven = Driven::with(config, true);
        let start = ShardInput::Bootstrap(GROUP, voters([1, 2, 3]), Box::new(drop));
        driven.inbox.push(start);
        driven
    });
    while nodes[0].status()[0].role != RoleName::Leader {
        nodes[0].inbox.push(ShardInput::Tick); // the other one only votes
        talk(&mut nodes);
    }
    let is_busy = |nodes: &mut [Driven; 2]| {
        for request in 0..5 {
            let proposal = ShardInput::Propose(GROUP, COMMAND, request);
            nodes[0].inbox.push(proposal);
            talk(nodes);
        }
    };
    is_busy(&mut nodes);
    let (group, index) = nodes[0].flushing.pop().expect("the state is flushed");
    let from = Index(1);
    let missing = Message::AppendEntriesResponse(AppendResponse::StateMissing { from });
    let term = nodes[0].status()[0].term;
    let says = |message| Envelope {
        group,
        from: id(3),
        to: id(1),
        term,
        incarnation: 0,
        message,
    };
    let alive = Message::HeartbeatResponse { read_round: 0 };
    let said = [missing, alive].map(says);
    nodes[0].inbox.push(ShardInput::Messages(said.into()));
    is_busy(&mut nodes);
    assert_eq!(nodes[0].status()[0].snapshot, Index::ZERO);
    let removed = Vec::new();
    let kept = ShardInput::SnapshotDone(group, SnapshotDone::Kept { index, removed });
    nodes[0].inbox.push(kept);
    nodes[0].settle();
    let made = nodes[0].status()[0].snapshot;
    assert!(made > index);
    // Once: when it is deleted behind a flush nobody needs another one.
    for _ in 0..2 {
        is_busy(&mut nodes);
        let (group, index) = nodes[0].flushing.pop().expect("the state is flushed");
        let removed = vec![made];
        let kept = ShardInput::SnapshotDone(group, SnapshotDone::Kept { index, removed });
        nodes[0].inbox.push(kept);
        nodes[0].settle();
    }
    assert_eq!(nodes[0].status()[0].snapshot, Index::ZERO);
}

/// Either of the two thresholds is enough.
#[tokio::test]
async fn a_snapshot_is_made_after_so_many_entries_or_so_many_bytes() {
    for (entries, bytes, is_made) in [
        (4, u64::MAX, true),
        (u64::MAX / 2, 200, true),
        (u64::MAX / 2, u64::MAX, false),
    ] {
        let mut world = World::new();
        world.config.snapshot_entries = entries;
        world.config.snapshot_bytes = bytes;
        let host = led(&mut world).await;
        for _ in 0..8 {
            propose(&host).await.unwrap();
        }
        if is_made {
            let created = |event: &GroupEvent| is_snapshot(event, SnapshotEvent::Created);
            world.event(created).await;
        }
        let has_one = host.status(&[]).await[0].snapshot > Index::ZERO;
        assert_eq!(has_one, is_made, "{entries} entries or {bytes} bytes");
    }
}

#[tokio::test]
async fn a_snapshot_of_a_leader_takes_the_place_of_log_and_state() {
    let mut world = World::new();
    let host = world.start().unwrap();
    host.bootstrap(GROUP, voters([1, 2])).await.unwrap();
    arrived(&world, GROUP);
    world
        .event(|e| is_snapshot(e, SnapshotEvent::Received(id(2))))
        .await;
    world
        .event(|e| is_snapshot(e, SnapshotEvent::Recovered))
        .await;
    let status = host.status(&[]).await.remove(0);
    assert_eq!((status.applied, status.snapshot), (Index(20), Index(20)));
    assert_eq!(host.machine().applied.lock()[&GROUP], Index(20));
    // News of one on its way out is told in pairs.
    let sent = Travelling {
        group: GROUP,
        to: id(2),
        index: Index(20),
    };
    let network = world.network.observer();
    network.on_snapshot_sending(sent, SnapshotSending::Started);
    network.on_snapshot_sending(sent, SnapshotSending::Completed);
    for kind in [
        SnapshotEvent::SendStarted(id(2)),
        SnapshotEvent::SendCompleted(id(2)),
    ] {
        world.event(|event| is_snapshot(event, kind)).await;
    }
}

#[tokio::test]
async fn snapshots_of_groups_that_are_not_here_are_forgotten() {
    let mut world = World::new();
    let left = snapshot(voters([1]));
    world.store.snapshots.lock().insert(GroupId(9), vec![left]);
    let host = world.start().unwrap();
    assert_eq!(world.next_done().await, Some(Done::Forgot(GroupId(9))));
    host.bootstrap(GROUP, voters([1])).await.unwrap();
    arrived(&world, GroupId(8));
    assert_eq!(world.next_done().await, Some(Done::Forgot(GroupId(8))));
    assert!(world.store.snapshots.lock().is_empty());
}

/// What a log and a store hold of a group whose machine ends at 3, before the log begins: entries
/// from 21 on, and snapshots at these indexes.
fn behind(world: &World, snapshots: &[u64]) {
    let compacted = (Index(20), Term(4));
    let entries = [(EntryKind::Normal, COMMAND), (EntryKind::Normal, COMMAND)];
    let block = Block::encode(Index(21), Term(4), &entries);
    let meta = super::description();
    world.log.leave_behind(GROUP, meta, compacted, vec![block]);
    world.machine.applied.lock().insert(GROUP, Index(3));
    let at = |&index: &u64| Snapshot {
        index: Index(index),
        ..snapshot(voters([1]))
    };
    let snapshots = snapshots.iter().map(at).collect();
    world.store.snapshots.lock().insert(GROUP, snapshots);
}

#[tokio::test]
async fn a_machine_behind_its_log_goes_on_from_the_newest_whole_snapshot() {
    // The snapshots, those of them that are damaged; from which the machine goes on.
    for (snapshots, damaged, recovered) in [
        (&[20][..], &[][..], 20),
        (&[20, 21], &[], 21),
        (&[20, 21], &[21], 20),
        (&[20, 99], &[], 20), // the log knows no 99: it is deleted
    ] {
        let case = format!("{snapshots:?} without {damaged:?}");
        let mut world = World::new();
        behind(&world, snapshots);
        world
            .store
            .damaged
            .lock()
            .extend(damaged.iter().map(|&index| Index(index)));
        let host = world.start().unwrap();
        let event = world
            .event(|e| is_snapshot(e, SnapshotEvent::Recovered))
            .await;
        let GroupEvent::Snapshot { index, .. } = event else {
            panic!("{event:?}");
        };
        assert_eq!(index, Index(recovered), "{case}");
        world.event(is_led).await;
        // It takes proposals when it has read what its log holds.
        let mut proposed = propose(&host).await;
        for _ in 0..100_000 {
            if !matches!(proposed, Err(ProposeError::Refused(Refusal::NoLeader))) {
                break;
            }
            proposed = propose(&host).await;
        }
        proposed.unwrap();
        // Behind two entries of before and the no-op of the new term.
        assert_eq!(host.machine().applied.lock()[&GROUP], Index(24), "{case}");
        let left = world.store.of(GROUP);
        assert!(
            left.iter().all(|snapshot| snapshot.index <= Index(22)),
            "{case}"
        );
    }
}

/// Found by simulation: seed 600197 of 20,000 ticks. A snapshot had come, and a crash before it was taken over. The change
/// of the membership that it covers was never applied by the replica, at no later start either.
#[tokio::test]
async fn a_start_from_a_snapshot_takes_its_membership_too() {
    let world = World::new();
    behind(&world, &[20]);
    let membership = Membership {
        index: Index(21),
        ..voters([1, 2])
    };
    let newer = Snapshot {
        index: Index(21),
        ..snapshot(membership.clone())
    };
    let add = |snapshots: &mut Vec<Snapshot>| snapshots.push(newer);
    world.store.snapshots.lock().entry(GROUP).and_modify(add);
    for start in [
        "restored from it",
        "that state is there already",
        "the snapshot is gone", // seed 3100132
    ] {
        let host = world.start().unwrap();
        let status = host.status(&[GROUP]).await.remove(0);
        assert_eq!(status.membership, membership, "{start}");
        drop(host);
        if start == "that state is there already" {
            world.store.snapshots.lock().clear();
        }
    }
}

#[tokio::test]
async fn a_machine_behind_its_log_waits_for_another_s_snapshot_if_its_own_is_damaged() {
    let mut world = World::new();
    // The sole voter must follow the non-member that sends the snapshot, and must not campaign first.
    world.config.limits.check_quorum = false;
    world.config.limits.election_ticks = 1_000_000;
    behind(&world, &[20]);
    world.store.damaged.lock().push(Index(20));
    let host = world.start().unwrap();
    let status = host.status(&[]).await.remove(0);
    assert_eq!((status.first, status.snapshot), (Index(21), Index::ZERO));
    let refused = propose(&host).await;
    assert!(matches!(refused, Err(ProposeError::Stateless(GROUP))));
    assert_eq!(host.machine().applied.lock()[&GROUP], Index(3));
    world.store.damaged.lock().clear();
    arrived(&world, GROUP);
    let ready = |event: &GroupEvent| matches!(event, GroupEvent::MemberReady { .. });
    world.event(ready).await;
    assert_eq!(host.machine().applied.lock()[&GROUP], Index(20));
    assert_eq!(host.status(&[]).await[0].last, Index(22), "the log stays");
}

#[tokio::test]
async fn a_snapshot_that_a_peer_could_not_use_is_looked_at_and_no_other() {
    let mut world = World::new();
    let host = led(&mut world).await;
    propose(&host).await.unwrap();
    host.make_snapshot(GROUP);
    world
        .event(|e| is_snapshot(e, SnapshotEvent::Created))
        .await;
    let sent = Travelling {
        group: GROUP,
        to: id(2),
        index: Index(2),
    };
    let network = world.network.observer();
    let fails = || {
        network.on_snapshot_sending(sent, SnapshotSending::Started);
        network.on_snapshot_sending(sent, SnapshotSending::Suspect);
    };
    // Whose peer is busy or gone is not read: there may be thousands.
    for _ in 0..1000 {
        network.on_snapshot_sending(sent, SnapshotSending::Postponed);
        network.on_snapshot_sending(sent, SnapshotSending::Aborted);
    }
    fails();
    assert_eq!(world.next_done().await, Some(Done::Verified(Index(2))));
    assert_eq!(host.status(&[]).await[0].snapshot, Index(2), "it is whole");
    world.store.damaged.lock().push(Index(2));
    fails();
    assert_eq!(world.next_done().await, Some(Done::Verified(Index(2))));
    // It does not count any more: another one is made when it is asked for.
    while host.status(&[]).await[0].snapshot != Index::ZERO {}
    world
        .event(|e| is_snapshot(e, SnapshotEvent::SendAborted(id(2))))
        .await;
    assert!(world.done.try_recv().is_err(), "each was looked at once");
}

#[tokio::test]
async fn a_large_state_is_not_written_again_for_a_short_log() {
    let mut world = World::new();
    world.config.snapshot_entries = 2;
    *world.machine.snapshot_bytes.lock() = 1 << 30;
    let host = led(&mut world).await;
    for _ in 0..100 {
        propose(&host).await.unwrap();
    }
    assert_eq!(host.status(&[]).await[0].snapshot, Index::ZERO);
    *world.machine.snapshot_bytes.lock() = 1 << 20;
    propose(&host).await.unwrap();
    world
        .event(|e| is_snapshot(e, SnapshotEvent::Created))
        .await;
}
