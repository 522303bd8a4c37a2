//! A thread of a host dies: the node is fenced, and nobody waits for it.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::error::ProposeError;
use multiraft_engine::host::Host;
use multiraft_engine::types::{GroupId, Index, Term};

use super::support::{Disk, Machine, Step, World};
use super::{COMMAND, GROUP, description, led, voters};

/// Who waits longer waits for ever.
const DEADLINE: Duration = Duration::from_secs(120);
/// A group of the other shard.
const OTHER: GroupId = GroupId(GROUP.0 + 1);

/// What becomes of a proposal; fails if nobody answers it.
fn propose(host: &Arc<Host<Machine>>, group: GroupId) -> Result<(), ProposeError> {
    let (told, answer) = channel();
    let host = Arc::clone(host);
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let proposed = runtime.unwrap().block_on(host.propose(group, COMMAND));
        drop(host);
        told.send(proposed.map(drop)).unwrap();
    });
    answer.recv_timeout(DEADLINE).expect("nobody answers")
}

/// Soon the node serves nothing more, and it can still be shut down.
fn check_fenced(world: &World, host: &Arc<Host<Machine>>) {
    let start = Instant::now();
    for group in [GROUP, OTHER] {
        loop {
            let proposed = propose(host, group);
            if matches!(
                proposed,
                Err(ProposeError::Fenced(_) | ProposeError::Stopped)
            ) {
                break;
            }
            assert!(start.elapsed() < DEADLINE, "group {group}: {proposed:?}");
        }
    }
    *world.machine.kills.lock() = None;
    host.shut_down().unwrap();
}

async fn two_groups(world: &mut World) -> Arc<Host<Machine>> {
    let host = Arc::new(led(world).await);
    host.bootstrap(OTHER, voters([1])).await.unwrap();
    world.event(super::is_led).await;
    propose(&host, OTHER).unwrap();
    host
}

#[tokio::test]
async fn a_shard_dies() {
    let mut world = World::new();
    let host = two_groups(&mut world).await;
    *world.log.disk.lock() = Disk::Kills;
    assert!(propose(&host, GROUP).is_err());
    *world.log.disk.lock() = Disk::Works;
    let start = Instant::now();
    while !*world.network.is_shut_down.lock() {
        assert!(start.elapsed() < DEADLINE, "resting peers are not told");
        std::thread::yield_now();
    }
    assert_eq!(host.metrics().fenced.get(), 1);
    check_fenced(&world, &host);
}

#[tokio::test]
async fn an_apply_stage_dies() {
    let mut world = World::new();
    let host = two_groups(&mut world).await;
    *world.machine.kills.lock() = Some(Step::Apply);
    assert!(propose(&host, GROUP).is_err());
    check_fenced(&world, &host);
}

#[tokio::test]
async fn work_on_a_snapshot_dies() {
    let mut world = World::new();
    let host = two_groups(&mut world).await;
    *world.machine.kills.lock() = Some(Step::Flush);
    host.make_snapshot(OTHER);
    check_fenced(&world, &host);
}

#[tokio::test]
async fn a_reader_of_old_entries_dies() {
    let mut world = World::new();
    let host = two_groups(&mut world).await;
    host.shut_down().unwrap();
    // What the next start has to read before it can lead the group.
    let entries = [(EntryKind::Normal, COMMAND)];
    let block = Block::encode(Index(1), Term(1), &entries);
    world.machine.applied.lock().remove(&GROUP);
    let begin = (Index::ZERO, Term::ZERO);
    world
        .log
        .leave_behind(GROUP, description(), begin, vec![block]);
    *world.log.kills_readers.lock() = true;
    let host = Arc::new(world.start().unwrap());
    check_fenced(&world, &host);
}
