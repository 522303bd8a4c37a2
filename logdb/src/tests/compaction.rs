//! Space comes back, and nothing alive goes with it.

use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::traits::{GroupWrite, Log, Room};
use multiraft_engine::types::{GroupId, Index, Term};

use super::{
    INCARNATION, Seen, batch, block, contents, drain, entries, hard_state, open, options, payloads,
    settle,
};
use crate::sim::SimDisk;
use crate::{LogDb, Options, SPACE_FACTOR, SPACE_SEGMENTS, Turn, Writer};

/// A busy group that keeps its newest entry only.
fn churn(log: &Arc<LogDb>, writer: &mut Writer, rounds: std::ops::Range<u64>) {
    for index in rounds {
        let write = GroupWrite {
            compact_to: Some(Index(index - 1)),
            hard_state: Some(hard_state(index)),
            ..entries(2, vec![block(index, 1, &[&[0; 9000]])])
        };
        log.append(batch(index, vec![write])).unwrap();
        drain(writer);
        log.prepare().unwrap();
    }
}

fn segments(disk: &SimDisk) -> usize {
    disk.names().len()
}

#[test]
fn an_idle_group_does_not_pin_the_disk() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    let idle = GroupWrite {
        meta: Some(Bytes::from_static(b"idle")),
        hard_state: Some(hard_state(5)),
        ..entries(1, vec![block(1, 1, &[b"a", b"b"]), block(3, 2, &[b"c"])])
    };
    log.append(batch(1, vec![idle])).unwrap();
    let cut = GroupWrite {
        compact_to: Some(Index(1)),
        ..GroupWrite::new(GroupId(1))
    };
    log.append(batch(2, vec![cut])).unwrap();
    churn(&log, &mut writer, 1..200);
    let limit = usize::try_from(SPACE_SEGMENTS).unwrap() + 5; // prepared, spares, on their way
    assert!(segments(&disk) <= limit, "{:?}", disk.names());
    assert!(!disk.names().contains(&"0000000000000001.seg".to_owned()));
    assert_eq!(payloads(&log, 1, 2, 3).unwrap(), ["b", "c"]);
    drop((log, writer));
    disk.crash(5);
    let (log, _writer) = open(&disk).unwrap();
    let group = log.take_stored_groups().remove(0);
    assert_eq!(
        (group.meta, group.hard_state),
        (Bytes::from_static(b"idle"), hard_state(5))
    );
    assert_eq!(group.compacted.0, Index(1));
    assert_eq!(payloads(&log, 1, 2, 3).unwrap(), ["b", "c"]);
}

/// The last of thousands of idle groups pins the oldest segment. Else it is looked for only as long as others write.
#[test]
fn space_comes_back_when_nobody_writes_any_more() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    let idle = |group| entries(group, vec![block(1, 1, &[b"a"])]);
    log.append(batch(1, vec![idle(9000)])).unwrap();
    settle(&log, &mut writer);
    for round in 0..30 {
        let large = entries(2, vec![block(round + 1, 1, &[&[0; 30_000]])]);
        log.append(batch(round + 2, vec![large])).unwrap();
        settle(&log, &mut writer);
    }
    log.append(batch(40, (1000..5000).map(idle).collect()))
        .unwrap();
    settle(&log, &mut writer);
    let before = segments(&disk);
    let cut = GroupWrite {
        compact_to: Some(Index(30)),
        ..GroupWrite::new(GroupId(2))
    };
    log.append(batch(41, vec![cut])).unwrap();
    // As the threads do: each sleeps when it has nothing to do, until the other one has.
    while writer.turn() == Turn::Worked || log.background.lock().turn().unwrap() {}
    assert!(segments(&disk) < before / 2, "{before}: {:?}", disk.names());
}

/// Else a group of gigabytes is removed, a few bytes of others are left in each segment, and the disk stays full.
#[test]
fn space_comes_back_also_where_no_segment_is_empty() {
    for pause in 0..4 {
        let disk = SimDisk::new();
        let (log, mut writer) = open(&disk).unwrap();
        // The thread of the background works only when it is called.
        let work = |writer: &mut Writer| {
            let is_called = || log.shared.state.lock().is_compaction_due;
            while writer.turn() == Turn::Worked
                || (is_called() && log.background.lock().turn().unwrap())
            {}
        };
        let idle = |ticket: u64| {
            let group = u32::try_from(1000 + ticket).unwrap();
            entries(group, vec![block(1, 1, &[b"a"])])
        };
        for round in 1..=30 {
            let large = entries(2, vec![block(round, 1, &[&[0; 60_000]])]);
            log.append(batch(round, vec![large, idle(round)])).unwrap();
            settle(&log, &mut writer);
        }
        // It is called each so many bytes: not by chance just now.
        for ticket in 31..=31 + pause {
            log.append(batch(ticket, vec![idle(ticket)])).unwrap();
            work(&mut writer);
        }
        let before = segments(&disk);
        let cut = GroupWrite {
            compact_to: Some(Index(30)),
            ..GroupWrite::new(GroupId(2))
        };
        log.append(batch(41, vec![cut])).unwrap();
        work(&mut writer);
        let after = segments(&disk);
        assert!(after < before / 2, "{pause}: {before}, then {after}");
    }
}

#[test]
fn nobody_is_refused_for_what_the_log_moves_by_itself() {
    let disk = SimDisk::new();
    let options = Options {
        batch_bytes: 4 << 10,
        ..options()
    };
    let (log, mut writer) =
        LogDb::open_on(Arc::<SimDisk>::clone(&disk), INCARNATION, options).unwrap();
    for index in 1..=24 {
        let write = entries(1, vec![block(index, 1, &[&[1; 2000]])]);
        log.append(batch(index, vec![write])).unwrap();
        drain(&mut writer);
    }
    let oldest = "0000000000000001.seg".to_owned();
    for index in 1..100 {
        let write = GroupWrite {
            compact_to: Some(Index(index - 1)),
            ..entries(2, vec![block(index, 1, &[&[0; 9000]])])
        };
        log.append(batch(index, vec![write])).unwrap();
        assert_eq!(log.room(), Room::Free, "after append {index}");
        drain(&mut writer);
        log.prepare().unwrap();
    }
    assert!(!disk.names().contains(&oldest), "the blocks were moved");
    assert_eq!(payloads(&log, 1, 1, 24).unwrap().len(), 24);
}

#[test]
fn a_block_that_cannot_be_read_pins_the_disk_only_until_its_group_gives_it_up() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    let seen = Arc::new(Seen::default());
    log.set_observer(seen.clone());
    let rotten = entries(1, vec![block(1, 1, &[b"rotten", b"too"])]);
    let whole = entries(3, vec![block(1, 1, &[b"whole"])]);
    log.append(batch(1, vec![rotten, whole])).unwrap();
    drain(&mut writer);
    let first = "0000000000000001.seg";
    let at = disk.bytes(first).windows(6).position(|w| w == b"rotten");
    disk.flip(first, at.unwrap());
    churn(&log, &mut writer, 1..100);
    let told = seen.unreadable.lock().clone();
    assert!(
        !told.is_empty() && told.iter().all(|block| *block == (1, 2)),
        "{told:?}"
    );
    assert!(
        told.len() < 10,
        "once for each time that something has died: {told:?}"
    );
    assert!(segments(&disk) > 10, "entry 2 of group 1 counts still");
    let give_up = GroupWrite {
        restart_after: Some((Index(2), Term(1))),
        ..GroupWrite::new(GroupId(1))
    };
    log.append(batch(100, vec![give_up])).unwrap();
    churn(&log, &mut writer, 100..200);
    let limit = usize::try_from(SPACE_SEGMENTS).unwrap() + 5; // prepared, spares, on their way
    assert!(segments(&disk) <= limit, "{:?}", disk.names());
    assert_eq!(payloads(&log, 3, 1, 1).unwrap(), ["whole"]);
}

#[test]
fn the_disk_holds_at_most_twice_what_counts_and_two_segments() {
    for kept in [0, 3, 30, 200] {
        let disk = SimDisk::new();
        let (log, mut writer) = open(&disk).unwrap();
        let idle = entries(1, vec![block(1, 1, &[b"idle"])]);
        log.append(batch(1, vec![idle])).unwrap();
        for ticket in 7..1500_u64 {
            // Few large groups and many small writes: some batches are nearly all padding.
            let (group, index) = (2 + ticket % 7, ticket / 7);
            let size = if group == 2 {
                7000
            } else {
                1 + ticket * 7919 % 300
            };
            let payload = vec![7; usize::try_from(size).unwrap()];
            let group = u32::try_from(group).unwrap();
            let write = GroupWrite {
                compact_to: index.checked_sub(kept + 1).map(Index),
                hard_state: Some(hard_state(ticket)),
                ..entries(group, vec![block(index, 1, &[&payload])])
            };
            log.append(batch(ticket, vec![write])).unwrap();
            settle(&log, &mut writer);
            let space = log.space();
            let allowed =
                SPACE_FACTOR * space.live_bytes + SPACE_SEGMENTS * options().segment_bytes;
            assert!(
                space.file_bytes <= allowed,
                "{ticket}, {kept} kept: {space:?}"
            );
        }
        assert_eq!(payloads(&log, 1, 1, 1).unwrap(), ["idle"]);
    }
}

#[test]
fn the_space_of_compacted_entries_is_told_when_it_is_given_back() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    let seen = Arc::new(Seen::default());
    log.set_observer(seen.clone());
    let two = entries(
        1,
        vec![block(1, 1, &[b"a", b"b"]), block(3, 2, &[b"c", b"d"])],
    );
    log.append(batch(1, vec![two])).unwrap();
    let cut = GroupWrite {
        compact_to: Some(Index(3)),
        ..GroupWrite::new(GroupId(1))
    };
    log.append(batch(2, vec![cut])).unwrap();
    drain(&mut writer);
    assert!(seen.reclaimed.lock().is_empty(), "it is still in its file");
    churn(&log, &mut writer, 1..100);
    let told = seen.reclaimed.lock().clone();
    let of_first: Vec<_> = told.iter().filter(|(group, _)| *group == 1).collect();
    assert_eq!(of_first, [&(1, 2)], "entry 3's block is still needed");
    let of_second: Vec<_> = told.iter().filter(|(group, _)| *group == 2).collect();
    assert!(of_second.is_sorted() && of_second.len() > 5, "{told:?}");
    let last = of_second.last().unwrap().1;
    assert!((60..=98).contains(&last), "98 were compacted: {told:?}");
    // A restart goes on, and tells nothing twice.
    drop((log, writer));
    disk.crash(1);
    let (log, mut writer) = open(&disk).unwrap();
    let seen = Arc::new(Seen::default());
    log.set_observer(seen.clone());
    churn(&log, &mut writer, 100..130);
    let told = seen.reclaimed.lock().clone();
    assert!(told.iter().all(|(group, _)| *group == 2), "{told:?}");
    assert!(told.len() > 2 && told[0].1 > last, "{last}: {told:?}");
}

#[test]
fn dead_segments_are_used_again_and_their_old_batches_never_verify() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    churn(&log, &mut writer, 1..60);
    drop((log, writer));
    for seed in 0..5 {
        disk.crash(seed);
        let (log, mut writer) = open(&disk).unwrap();
        let group = log.take_stored_groups().remove(0);
        let last = group.terms.last().unwrap().1;
        assert_eq!(
            last,
            Index(59 + seed * 20),
            "all, and nothing of an earlier use"
        );
        churn(&log, &mut writer, last.0 + 1..last.0 + 21);
    }
}

#[test]
fn a_removed_group_frees_its_segments_and_stays_removed() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    for index in 1..60 {
        let write = entries(1, vec![block(index, 1, &[&[1; 9000]])]);
        log.append(batch(index, vec![write])).unwrap();
        drain(&mut writer);
    }
    let before = segments(&disk);
    let remove = GroupWrite {
        remove: true,
        ..GroupWrite::new(GroupId(1))
    };
    log.append(batch(60, vec![remove])).unwrap();
    settle(&log, &mut writer);
    assert!(before > 8 && segments(&disk) <= 5, "{:?}", disk.names());
    drop((log, writer));
    disk.crash(2);
    let (log, _writer) = open(&disk).unwrap();
    assert!(contents(&log).is_empty());
}

/// The turns that move 1,000 small blocks, when so many dead ones of 9 KB lie behind them.
fn turns_with_time(dead: u64) -> usize {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    log.background.lock().compactor.may_throttle = true;
    let small = (1..=1000).map(|index| block(index, 1, &[b"a"]));
    log.append(batch(1, vec![entries(1, small.collect())]))
        .unwrap();
    for index in 1..=dead {
        drain(&mut writer);
        let write = GroupWrite {
            compact_to: Some(Index(index - 1)),
            ..entries(2, vec![block(index, 1, &[&[0; 9000]])])
        };
        log.append(batch(index + 1, vec![write])).unwrap();
    }
    let places = || -> Vec<_> {
        let state = log.shared.state.lock();
        let spans = state.index.group(GroupId(1)).unwrap().spans_from(Index(1));
        spans.map(|span| span.at.sequence).collect()
    };
    let (first, mut turns) = (places(), 0);
    while places().iter().zip(&first).any(|(now, first)| now == first) {
        drain(&mut writer);
        log.prepare().unwrap();
        turns += 1;
        assert!(turns < 100, "the blocks are not moved");
    }
    settle(&log, &mut writer);
    drop((log, writer));
    disk.crash(5);
    assert_eq!(
        payloads(&open(&disk).unwrap().0, 1, 1, 1000).unwrap(),
        ["a"; 1000]
    );
    turns
}

#[test]
fn a_slow_log_is_compacted_in_small_turns_unless_it_is_far_too_large() {
    let (near, far) = (turns_with_time(15), turns_with_time(60));
    assert!(near > far && far <= 2, "{near} and {far} turns");
}
