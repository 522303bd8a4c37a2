//! A disk that fills up: what was accepted has a place, what frees space gets through, and nobody has to help.

use std::sync::Arc;

use multiraft_engine::traits::{GroupWrite, Log, Room};
use multiraft_engine::types::{GroupId, Index};

use super::{INCARNATION, batch, block, contents, drain, entries, hard_state, options, settle};
use crate::disk::Disk;
use crate::sim::SimDisk;
use crate::{LogDb, Options, Turn, Writer};

const SEGMENT_BYTES: u64 = 64 << 10;
const MIN_FREE_BYTES: u64 = 2 * SEGMENT_BYTES;
/// Segments that fit beside what stays free.
const SEGMENTS: u64 = 14;

fn open(disk: &Arc<SimDisk>) -> (Arc<LogDb>, Writer) {
    let options = Options {
        min_free_bytes: MIN_FREE_BYTES,
        ..options()
    };
    LogDb::open_on(Arc::<SimDisk>::clone(disk), INCARNATION, options).unwrap()
}

/// A disk of a size of its own.
fn small_disk() -> Arc<SimDisk> {
    let disk = SimDisk::new();
    disk.set_free_bytes(MIN_FREE_BYTES + SEGMENTS * SEGMENT_BYTES);
    disk
}

/// Appends entries of group 1 from `next` on until the log takes no more, as an engine does: it asks before each
/// turn, not before each entry. Returns the last one.
fn fill(log: &LogDb, writer: &mut Writer, mut next: u64) -> u64 {
    while log.room() == Room::Free {
        for _ in 0..3 {
            let write = entries(1, vec![block(next, 1, &[&[7; 9000]])]);
            log.append(batch(next, vec![write])).unwrap();
            next += 1;
        }
        drain(writer);
        log.prepare().ok(); // as the background does, which tries again
    }
    next - 1
}

fn compact(log: &LogDb, to: u64) {
    let compact = GroupWrite {
        compact_to: Some(Index(to)),
        ..GroupWrite::new(GroupId(1))
    };
    log.append(batch(to, vec![compact])).unwrap();
}

#[test]
fn what_frees_space_gets_through_a_full_disk_and_entries_follow() {
    let disk = small_disk();
    let (log, mut writer) = open(&disk);
    let mut last = 0;
    for round in 1..=5 {
        let full_at = fill(&log, &mut writer, last + 1);
        assert!(full_at > last, "round {round}: it takes entries again");
        last = full_at;
        assert_eq!(log.room(), Room::Full);
        let free_bytes = disk.free_bytes().unwrap();
        assert!(
            free_bytes >= MIN_FREE_BYTES,
            "{free_bytes} left for snapshots"
        );
        // Others take the rest of the disk. A segment's worth of hard states has a place all the same.
        disk.set_free_bytes(0);
        for term in 0..SEGMENT_BYTES / 4096 {
            let write = GroupWrite {
                hard_state: Some(hard_state(100 * round + term)),
                ..GroupWrite::new(GroupId(1))
            };
            log.append(batch(term, vec![write])).unwrap();
            assert_eq!(writer.turn(), Turn::Worked, "round {round}, term {term}");
        }
        compact(&log, last - 1);
        settle(&log, &mut writer);
        assert!(disk.free_bytes().unwrap() > 0, "segments are deleted");
        disk.set_free_bytes(MIN_FREE_BYTES + SEGMENTS * SEGMENT_BYTES);
        assert_eq!(log.room(), Room::Free);
    }
    let before = {
        drop((log, writer));
        let (log, _writer) = open(&disk);
        contents(&log)
    };
    disk.crash(1);
    let (log, _writer) = open(&disk);
    assert_eq!(contents(&log), before);
}

#[test]
fn dead_segments_come_back_while_a_batch_waits_for_space() {
    let disk = small_disk();
    let (log, mut writer) = open(&disk);
    let last = fill(&log, &mut writer, 1);
    disk.set_free_bytes(0);
    // Who does not ask whether there is room can use up the reserve. The compaction kills nearly all of it, and
    // what follows it has no place before that was given back.
    compact(&log, last);
    for next in last + 1..last + 30 {
        let write = entries(1, vec![block(next, 1, &[&[7; 9000]])]);
        log.append(batch(next, vec![write])).unwrap();
    }
    let mut turns = 0;
    while writer.turn() != Turn::Idle {
        log.prepare().ok();
        turns += 1;
        assert!(turns < 1000, "it waits for the space that it has to free");
    }
}

#[test]
fn no_more_is_taken_than_a_slow_disk_can_write_soon() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk);
    let mut next = 1;
    while log.room() == Room::Free {
        let write = entries(1, vec![block(next, 1, &[&[7; 4000]])]);
        log.append(batch(next, vec![write])).unwrap();
        next += 1;
    }
    assert_eq!(log.room(), Room::Busy);
    assert!((16..=18).contains(&next), "eight batches of 8 KiB: {next}");
    drain(&mut writer);
    assert_eq!(log.room(), Room::Free);
}

#[test]
fn a_segment_that_was_deleted_by_hand_does_not_end_the_log() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk);
    for next in 1..=40 {
        let write = entries(1, vec![block(next, 1, &[&[7; 9000]])]);
        log.append(batch(next, vec![write])).unwrap();
        drain(&mut writer);
        log.prepare().unwrap();
    }
    disk.remove("0000000000000001.seg").unwrap();
    compact(&log, 39);
    for next in 41..=80 {
        let write = entries(1, vec![block(next, 1, &[&[7; 9000]])]);
        log.append(batch(next, vec![write])).unwrap();
        drain(&mut writer);
        log.prepare().unwrap();
    }
}

#[test]
fn the_sizes_of_two_parts_of_a_log_add_up() {
    let (log, mut writer) = open(&small_disk());
    let last = fill(&log, &mut writer, 1);
    let bytes = |first, last| {
        log.stored_bytes(GroupId(1), Index(first), Index(last))
            .unwrap()
    };
    let (_, _, all) = log.sizes()[0];
    for cut in 0..=last {
        assert_eq!(bytes(1, cut), all / last * cut);
        assert_eq!(bytes(1, cut) + bytes(cut + 1, last), all);
    }
}

#[test]
fn spares_go_back_before_other_files_make_the_log_refuse_entries() {
    let disk = small_disk();
    let (log, mut writer) = open(&disk);
    let last = fill(&log, &mut writer, 1);
    disk.set_free_bytes(1 << 30);
    compact(&log, last);
    settle(&log, &mut writer);
    let spares = || {
        let names = disk.list().unwrap();
        names.iter().filter(|it| it.starts_with("spare-")).count()
    };
    assert!(spares() > 1);
    disk.set_free_bytes(MIN_FREE_BYTES - 1);
    settle(&log, &mut writer);
    assert_eq!((spares(), log.room()), (1, Room::Free));
}
