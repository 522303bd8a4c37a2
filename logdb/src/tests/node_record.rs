//! The node record, which belongs to no group.

use std::sync::Arc;

use multiraft_engine::traits::{Log, StoredNode};

use super::cut::{churn, described, flags_on, with_record};
use super::repair::repair;
use super::{Seen, batch, drain, open, settle};
use crate::Turn;
use crate::sim::SimDisk;

const FIRST: &str = "0000000000000001.seg";

fn stored(disk: &Arc<SimDisk>) -> StoredNode {
    open(disk).unwrap().0.stored_node()
}

#[test]
fn a_record_alone_is_durable_with_its_ticket_on_a_full_disk() {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    assert_eq!(log.stored_node(), StoredNode::default());
    let seen = Arc::new(Seen::default());
    log.set_observer(Arc::<Seen>::clone(&seen));
    disk.set_free_bytes(0);
    log.append(with_record(b"first", Vec::new())).unwrap();
    assert!(seen.durable.lock().is_empty());
    assert_eq!(writer.turn(), Turn::Worked);
    assert_eq!(*seen.durable.lock(), [(0, 1)]);
    log.append(with_record(b"never written", Vec::new()))
        .unwrap();
    disk.crash(1);
    let (log, _writer) = open(&disk).unwrap();
    assert_eq!(log.stored_node().record, "first");
    assert_eq!(log.groups(), []);
}

#[test]
fn the_last_record_survives_index_files_and_moves_and_pins_no_segment() {
    for bytes in [0, 10, 40 << 10, 100 << 10] {
        let disk = SimDisk::new();
        let (log, mut writer) = open(&disk).unwrap();
        let record = vec![5; bytes];
        log.append(with_record(b"old", vec![described(0)])).unwrap();
        log.append(with_record(&record, Vec::new())).unwrap();
        drain(&mut writer);
        writer.finish();
        let (log, mut writer) = open(&disk).unwrap();
        let expected = StoredNode {
            record: record.into(),
            may_have_forgotten: false,
        };
        assert_eq!(log.stored_node(), expected);
        churn(&disk, &log, &mut writer);
        assert_eq!(stored(&disk), expected);
    }
}

#[test]
fn a_repair_keeps_the_readable_record_and_flags_the_node_unless_only_blocks_are_lost() {
    for (at, record, is_flagged) in [
        (200, "second", false),
        (20, "first", true),
        (410, "first", true),
    ] {
        let disk = SimDisk::new();
        let (log, mut writer) = open(&disk).unwrap();
        for batch in [
            with_record(b"first", vec![described(1)]),
            with_record(b"second", vec![described(2)]),
            batch(1, vec![described(3)]),
        ] {
            log.append(batch).unwrap();
            drain(&mut writer);
        }
        disk.flip(FIRST, 4096 + at);
        repair(&disk);
        let expected = StoredNode {
            record: record.into(),
            may_have_forgotten: is_flagged,
        };
        let (log, mut writer) = open(&disk).unwrap();
        assert_eq!(log.stored_node(), expected);
        churn(&disk, &log, &mut writer);
        assert_eq!(stored(&disk), expected);
        assert!(!disk.names().contains(&"REPAIR".to_owned()));
        let (log, mut writer) = open(&disk).unwrap();
        assert_eq!(log.stored_node(), expected, "without the repair file");
        log.append(with_record(b"third", Vec::new())).unwrap();
        settle(&log, &mut writer);
        assert_eq!(flags_on(&disk), (Vec::new(), false));
    }
}
