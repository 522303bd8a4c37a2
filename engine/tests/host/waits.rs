//! The ticks and the round trips that a failover, a read and a rejoin take.

use std::sync::mpsc;

use multiraft_engine::raft::message::{AppendResponse, Envelope, Message};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index, Term};

use super::support::id;
use super::trio::Trio;
use super::{COMMAND, voters};

/// The ticks in which a node finds its peer silent.
const SILENT_TICKS: u32 = 11;
/// The delay of one hop, in thousandths of a tick.
const NEAR: u64 = 5;
const FAR: u64 = 200;

fn groups(count: u32) -> Vec<GroupId> {
    (1..=count).map(|number| GroupId(3 * number)).collect()
}

fn ask(trio: &mut Trio, groups: &[GroupId]) {
    for &group in groups {
        trio.give(1, ShardInput::Propose(group, COMMAND, 0));
    }
    trio.talk();
}

/// The groups that the third node knows under a new leader.
fn moved(trio: &mut Trio) -> Vec<GroupId> {
    let mut status = trio.nodes[2].status();
    status.retain(|it| it.leader.is_some_and(|leader| leader != id(1)));
    status.iter().map(|it| it.group).collect()
}

fn assert_no_election(trio: &mut Trio) {
    trio.pass(40);
    for status in trio.nodes[0].status() {
        assert_eq!((status.term, status.leader), (Term(1), Some(id(1))));
    }
}

#[test]
fn the_silence_of_a_node_counts_once_for_all_its_idle_groups() {
    let groups = groups(60);
    let mut trio = Trio::resting(&groups);
    trio.paused = Some(0);
    ask(&mut trio, &groups[..20]);
    trio.pass(SILENT_TICKS);
    assert_eq!(moved(&mut trio), groups[..20]);
    ask(&mut trio, &groups[20..40]);
    assert_eq!(moved(&mut trio), groups[..40], "they need no tick");
}

#[test]
fn a_short_pause_starts_no_election() {
    let groups = groups(60);
    for (ticks, asked) in [(9, 60), (29, 0)] {
        let mut trio = Trio::resting(&groups);
        trio.paused = Some(0);
        ask(&mut trio, &groups[..asked]);
        trio.pass(ticks);
        trio.paused = None;
        trio.talk();
        assert_no_election(&mut trio);
    }
}

#[test]
fn one_silent_link_deposes_no_leader() {
    let groups = groups(60);
    let mut trio = Trio::resting(&groups);
    trio.cut = Some([0, 1]);
    trio.pass(SILENT_TICKS);
    ask(&mut trio, &groups);
    assert_no_election(&mut trio);
}

/// The round trips that so many reads open at a node, one read in each turn.
fn open_round_trips(trio: &mut Trio, at: usize, reads: u64) -> usize {
    for read in 0..reads {
        trio.give(at, ShardInput::Read(GroupId(3), read));
    }
    let sent = trio.nodes[at].outbox.iter().filter(|it| it.to != id(3));
    sent.filter(|it| {
        matches!(
            it.message,
            Message::ReadIndex { .. } | Message::Heartbeat { .. }
        )
    })
    .count()
}

#[test]
fn reads_overlap_on_a_slow_link_and_share_round_trips_on_a_fast_one() {
    for at in [0, 1] {
        let mut trio = Trio::resting(&groups(1));
        for (delay, reads, expected) in [(NEAR, 9, 1), (FAR, 9, 9), (FAR, 99, 32), (NEAR, 9, 1)] {
            for _ in 0..4 {
                open_round_trips(&mut trio, at, 1);
                while trio.hop(delay) > 0 {}
            }
            assert_eq!(open_round_trips(&mut trio, at, reads), expected);
            while trio.hop(delay) > 0 {}
        }
        trio.pass(3);
        assert!(trio.nodes[at].status()[0].is_resting, "a read is left");
    }
}

fn ticks_to_rejoin(trio: &mut Trio, group: GroupId) -> u32 {
    let (reply, joined) = mpsc::channel();
    let reply = Box::new(move |result| reply.send(result).unwrap());
    trio.give(2, ShardInput::Join(group, voters([1, 2, 3]), reply));
    trio.talk();
    for ticks in 0..100 {
        if let Ok(result) = joined.try_recv() {
            result.unwrap();
            return ticks;
        }
        trio.pass(1);
    }
    panic!("group {group} does not rejoin");
}

#[test]
fn each_wiped_node_waits_in_its_first_group_alone() {
    let groups = groups(4);
    let mut trio = Trio::resting(&groups);
    for _ in 0..2 {
        trio.wipe();
        trio.pass(20);
        assert!(ticks_to_rejoin(&mut trio, groups[0]) >= 2);
        for &group in &groups[1..] {
            assert_eq!(ticks_to_rejoin(&mut trio, group), 0);
        }
        trio.pass(20);
    }
}

#[test]
fn a_restored_file_is_deleted_without_a_flush() {
    let mut trio = Trio::resting(&groups(1));
    trio.wipe();
    ticks_to_rejoin(&mut trio, GroupId(3));
    trio.pass(200);
    let [leader, _, joiner] = &trio.nodes;
    assert_eq!(joiner.flushing, [(GroupId(3), Index::ZERO)]);
    assert_eq!(joiner.deleted_before, leader.deleted_before);
    assert!(leader.flushing[0].1 > Index::ZERO);
}

/// The third node has left group 3.
fn pair() -> Trio {
    let mut trio = Trio::resting(&groups(1));
    trio.give(2, ShardInput::Leave(GroupId(3), Box::new(drop)));
    trio.pass(30);
    assert_eq!(trio.nodes[0].status()[0].membership.members.len(), 2);
    trio.wipe();
    trio.pass(5);
    trio
}

#[test]
fn a_new_member_reports_its_format_before_it_votes() {
    let mut trio = pair();
    assert_eq!(ticks_to_rejoin(&mut trio, GroupId(3)), 0);
    assert_eq!(trio.nodes[0].status()[0].membership.usable_format(), 2);
}

#[test]
fn a_request_that_its_snapshot_has_overtaken_starts_no_second_transfer() {
    let mut trio = pair();
    trio.give(
        2,
        ShardInput::Join(GroupId(3), voters([1, 2, 3]), Box::new(drop)),
    );
    let is_request = |it: &&Envelope| {
        matches!(
            it.message,
            Message::AppendEntriesResponse(AppendResponse::StateMissing { .. })
        )
    };
    let (mut request, mut transfers) = (None, 0);
    while trio.hop(0) > 0 {
        let [leader, _, joiner] = &mut trio.nodes;
        if let Some(sent) = joiner.outbox.iter().find(is_request) {
            request = Some(sent.clone());
        }
        if !leader.snapshots.is_empty() {
            transfers += 1;
            joiner.outbox.extend(request.take());
        }
    }
    assert_eq!(transfers, 1);
}
