//! A recovery that cuts the end of the log: the flags that it reports, and the copy that it keeps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::traits::{GroupWrite, Log, WriteBatch};
use multiraft_engine::types::GroupId;

use super::crash::writes;
use super::repair::copy_of;
use super::{batch, block, drain, entries, hard_state, open, payloads, settle};
use crate::sim::SimDisk;
use crate::{Disk, LogDb, SegmentId, Turn, Writer, Writes};

const FIRST: &str = "0000000000000001.seg";
const SECOND: &str = "0000000000000002.seg";
const PAGE: usize = 4096;
/// An offset in the first block of a batch.
const IN_BLOCK: usize = 200;

/// The flagged groups, and whether the node is flagged.
pub(super) fn flags(log: &LogDb) -> (Vec<u32>, bool) {
    let groups = log.take_stored_groups().into_iter();
    let flagged = groups.filter(|group| group.may_have_forgotten);
    let ids = flagged.map(|group| group.group.0).collect();
    (ids, log.stored_node().may_have_forgotten)
}

pub(super) fn flags_on(disk: &Arc<SimDisk>) -> (Vec<u32>, bool) {
    flags(&open(disk).unwrap().0)
}

pub(super) fn with_record(record: &[u8], writes: Vec<GroupWrite>) -> WriteBatch {
    WriteBatch {
        node_record: Some(Bytes::copy_from_slice(record)),
        ..batch(1, writes)
    }
}

pub(super) fn described(group: u32) -> GroupWrite {
    GroupWrite {
        meta: Some(Bytes::from_static(b"members")),
        hard_state: Some(hard_state(1)),
        ..entries(group, vec![block(1, 1, &[&[b'a'; 300]])])
    }
}

/// Writes and removes entries of another group, until the first segment is freed and several files are reused.
pub(super) fn churn(disk: &SimDisk, log: &LogDb, writer: &mut Writer) {
    for term in 1..30 {
        let write = GroupWrite {
            remove: true,
            ..entries(50, vec![block(1, term, &[&[7; 20_000]])])
        };
        log.append(batch(term, vec![write])).unwrap();
        settle(log, writer);
    }
    assert!(!disk.names().contains(&FIRST.to_owned()));
}

/// A log whose first page creates the groups 0 to 2, followed by the batch `last`.
fn ending_with(last: WriteBatch) -> Arc<SimDisk> {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    for batch in [batch(1, (0..=2).map(described).collect()), last] {
        log.append(batch).unwrap();
        settle(&log, &mut writer);
    }
    disk
}

fn second_entry(group: u32, bytes: usize) -> GroupWrite {
    entries(group, vec![block(2, 1, &[&vec![b'b'; bytes]])])
}

fn cut_files(disk: &SimDisk) -> Vec<String> {
    let names = disk.names().into_iter();
    names.filter(|name| name.starts_with("cut-")).collect()
}

#[test]
fn a_bad_block_in_the_last_batch_flags_only_the_owners_of_that_batch() {
    let vote = GroupWrite {
        hard_state: Some(hard_state(2)),
        ..GroupWrite::new(GroupId(0))
    };
    let anew = GroupWrite {
        remove: true,
        ..described(2)
    };
    let entry = || second_entry(1, 300);
    for (last, expected) in [
        (batch(1, vec![entry()]), (vec![1], false)),
        (batch(1, vec![entry(), vote]), (vec![0, 1], false)),
        (batch(1, vec![entry(), described(8)]), (vec![1], true)),
        (batch(1, vec![entry(), anew]), (vec![1, 2], true)),
        (with_record(b"record", vec![entry()]), (vec![1], true)),
    ] {
        let disk = ending_with(last);
        disk.flip(FIRST, PAGE + IN_BLOCK);
        assert_eq!(flags_on(&disk), expected);
        assert_eq!(flags_on(&disk), expected, "the second start");
    }
}

#[test]
fn any_other_byte_behind_the_log_flags_all_groups_and_the_node() {
    for places in [
        &[(FIRST, PAGE + 20)][..],
        &[(FIRST, PAGE + 64 + 337 + 3)],
        &[(FIRST, PAGE + IN_BLOCK), (FIRST, 2 * PAGE)],
        &[(FIRST, PAGE + IN_BLOCK), (SECOND, 9 * PAGE)],
        &[(FIRST, 16 * PAGE - 1)],
        &[(SECOND, 0)],
        &[(SECOND, 16 * PAGE - 1)],
    ] {
        let disk = ending_with(batch(1, vec![second_entry(1, 300)]));
        for (name, at) in places {
            disk.flip(name, *at);
        }
        assert_eq!(flags_on(&disk), (vec![0, 1, 2], true), "{places:?}");
    }
}

#[test]
fn the_first_batch_of_a_segment_is_cut_and_flagged_on_a_full_disk() {
    // The first segment has room for the flags, or is full.
    for pages in [2, 15] {
        let disk = ending_with(batch(1, vec![second_entry(1, pages * PAGE - 500)]));
        let (log, mut writer) = open(&disk).unwrap();
        log.append(batch(1, vec![second_entry(2, 14 * PAGE)]))
            .unwrap();
        settle(&log, &mut writer);
        drop((log, writer));
        disk.flip(SECOND, IN_BLOCK);
        check_each_crash_of_recovery(&disk, &|found| assert!(found.flagged.contains(&2)));
        disk.set_free_bytes(0);
        assert_eq!(flags_on(&disk), (vec![2], false));
        assert_eq!(flags_on(&disk), (vec![2], false), "the second start");
        assert_eq!(cut_files(&disk), [""; 0]);
    }
}

#[test]
fn a_flag_lasts_until_the_description_or_the_record_is_written() {
    let disk = ending_with(batch(1, vec![second_entry(1, 300)]));
    disk.flip(FIRST, PAGE + 20);
    let (log, mut writer) = open(&disk).unwrap();
    let describe = |group| GroupWrite {
        meta: Some(Bytes::from_static(b"in doubt")),
        ..GroupWrite::new(GroupId(group))
    };
    let changes = vec![describe(0), second_entry(1, 300), described(3)];
    log.append(batch(1, changes)).unwrap();
    drain(&mut writer);
    writer.finish();
    assert_eq!(flags_on(&disk), (vec![1, 2], true), "from an index file");
    let (log, mut writer) = open(&disk).unwrap();
    churn(&disk, &log, &mut writer);
    assert_eq!(flags_on(&disk), (vec![1, 2], true), "after the moves");
    let (log, mut writer) = open(&disk).unwrap();
    log.append(with_record(b"", vec![describe(2)])).unwrap();
    churn(&disk, &log, &mut writer);
    assert_eq!(flags_on(&disk), (vec![1], false));
}

#[test]
fn the_newest_four_cuts_are_kept_in_files() {
    let disk = ending_with(batch(1, vec![second_entry(1, PAGE)]));
    disk.flip(FIRST, PAGE + IN_BLOCK);
    disk.flip(SECOND, 9);
    let cut = [
        &disk.bytes(FIRST)[PAGE..3 * PAGE],
        &disk.bytes(SECOND)[..PAGE],
    ]
    .concat();
    open(&disk).unwrap();
    disk.crash(0);
    assert_eq!(cut_files(&disk), ["cut-1-0000000000000001-4096.bin"]);
    assert!(disk.bytes(&cut_files(&disk)[0]) == cut);
    for _ in 2..=11 {
        disk.flip(SECOND, 9);
        open(&disk).unwrap();
    }
    open(&disk).unwrap();
    let kept = [10, 11, 8, 9].map(|number| format!("cut-{number}-0000000000000002-0.bin"));
    assert_eq!(cut_files(&disk), kept);
}

/// What a start finds.
#[derive(Debug, PartialEq, Eq)]
struct Found {
    /// The state and the entries of each group.
    groups: BTreeMap<u32, String>,
    record: Bytes,
    flagged: BTreeSet<u32>,
    is_node_flagged: bool,
}

impl Found {
    fn on(disk: &Arc<SimDisk>) -> Self {
        let (log, _writer) = open(disk).unwrap();
        let (mut groups, mut flagged) = (BTreeMap::new(), BTreeSet::new());
        for mut stored in log.take_stored_groups() {
            let id = stored.group.0;
            if std::mem::take(&mut stored.may_have_forgotten) {
                flagged.insert(id);
            }
            let runs = stored.terms.iter();
            let entries = runs.flat_map(|run| payloads(&log, id, run.0.0, run.1.0).unwrap());
            let sums: Vec<_> = entries.map(|payload| crc32fast::hash(&payload)).collect();
            groups.insert(id, format!("{stored:?} {sums:?}"));
        }
        let node = log.stored_node();
        Self {
            groups,
            record: node.record,
            flagged,
            is_node_flagged: node.may_have_forgotten,
        }
    }

    fn has_flags(&self) -> bool {
        self.is_node_flagged || !self.flagged.is_empty()
    }

    /// Checks that each difference from the `acknowledged` state is flagged.
    fn check_against(&self, acknowledged: &Self) {
        for (id, state) in &self.groups {
            let is_whole = acknowledged.groups.get(id) == Some(state);
            assert!(
                is_whole || self.flagged.contains(id),
                "group {id}: {self:?}"
            );
        }
        let has_all_groups = acknowledged
            .groups
            .keys()
            .all(|id| self.groups.contains_key(id));
        let is_whole = has_all_groups && self.record == acknowledged.record;
        assert!(is_whole || self.is_node_flagged, "the node: {self:?}");
    }
}

/// Cuts the power at each operation of a recovery of `disk`, and at the same one of the next recovery. Passes on what a third one finds.
fn check_each_crash_of_recovery(disk: &SimDisk, check: &dyn Fn(&Found)) {
    let whole = copy_of(disk);
    let before = whole.operations();
    check(&Found::on(&whole));
    for operation in 0..whole.operations() - before {
        for (draw, writes) in (0..).zip([Writes::Direct, Writes::Buffered]) {
            let disk = copy_of(disk);
            disk.set_writes(writes);
            for round in 0..=draw {
                disk.fail_from(disk.operations() + operation);
                drop(open(&disk));
                disk.crash(operation * 4 + draw + round);
            }
            check(&Found::on(&disk));
        }
    }
}

/// Runs a step of a history with removals, moves and reused segments.
fn run_step(log: &LogDb, writer: &mut Writer, step: u64) {
    let batch = WriteBatch {
        node_record: step.is_multiple_of(5).then(|| step.to_string().into()),
        ..batch(step + 1, writes(step))
    };
    log.append(batch).unwrap();
    log.prepare().unwrap();
    drain(writer);
}

#[test]
fn each_lost_write_is_flagged_wherever_the_recovery_crashes() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    let mut counts = BTreeSet::new();
    for step in 0..48 {
        run_step(&log, &mut writer, step);
        let acknowledged = Found::on(&copy_of(&disk));
        let damaged = copy_of(&disk);
        let count = damaged.damage_last_batches(step);
        counts.insert(count);
        println!("step {step}: {count} batches"); // the last one shown is the one that fails
        check_each_crash_of_recovery(&damaged, &|found| found.check_against(&acknowledged));
    }
    assert!(counts.is_superset(&[1, 2, 3].into()), "{counts:?}");
}

/// The flags overwrite the only evidence. A power cut keeps their zero padding, and loses their header.
#[test]
fn a_torn_batch_of_flags_does_not_erase_the_evidence() {
    let damaged = ending_with(batch(1, vec![second_entry(1, 300)]));
    damaged.flip(FIRST, 3 * PAGE - 1);
    for seed in 0..32 {
        for operation in 0.. {
            let disk = copy_of(&damaged);
            disk.fail_from(disk.operations() + operation);
            let is_through = open(&disk).is_ok();
            disk.crash(seed);
            let found = flags_on(&disk);
            assert_eq!(found, (vec![0, 1, 2], true), "{seed}, {operation}");
            if is_through {
                break;
            }
        }
    }
}

#[test]
fn nothing_is_flagged_without_a_torn_write_also_in_reused_segments() {
    const STEPS: u64 = 48;
    for operation in 0.. {
        let disk = SimDisk::new();
        let (log, mut writer) = open(&disk).unwrap();
        disk.fail_from(disk.operations() + operation);
        let is_through = (0..STEPS).all(|step| {
            let is_prepared = log.prepare().is_ok();
            let is_accepted = log.append(batch(step + 1, writes(step))).is_ok();
            while writer.turn() == Turn::Worked {}
            is_prepared && is_accepted && !disk.is_off()
        });
        drop((log, writer));
        // A power cut that loses all unsynced writes, and a kill, which loses none.
        let without_power = copy_of(&disk);
        disk.mend();
        for disk in [&without_power, &disk] {
            assert!(!Found::on(disk).has_flags(), "operation {operation}");
            assert_eq!(cut_files(disk), [""; 0], "operation {operation}");
        }
        if is_through {
            let is_freed = |id| disk.open(&SegmentId(id).file_name()).is_err();
            return assert!(is_freed(3), "too few segments were reused");
        }
    }
}
