//! Which bytes a growing log writes.

use std::sync::Arc;

use multiraft_engine::traits::Log;

use super::{INCARNATION, batch, block, entries, options, payloads};
use crate::sim::SimDisk;
use crate::{Disk, LogDb, Options, SegmentId, Turn, Writer, Writes};

const LARGE: usize = 200 << 10;

fn open(disk: &Arc<SimDisk>) -> (Arc<LogDb>, Writer) {
    let options = Options {
        segment_bytes: 2 << 20,
        ..options()
    };
    LogDb::open_on(Arc::<SimDisk>::clone(disk), INCARNATION, options).unwrap()
}

fn append((log, writer): &mut (Arc<LogDb>, Writer), index: u64, bytes: usize) -> Turn {
    let write = entries(1, vec![block(index, 1, &[&vec![7; bytes]])]);
    log.append(batch(index, vec![write])).unwrap();
    writer.turn()
}

fn written(disk: &SimDisk) -> u64 {
    let segments = disk
        .names()
        .into_iter()
        .filter(|name| name.contains(".seg"));
    segments
        .map(|name| disk.open(&name).unwrap().written_bytes())
        .sum()
}

#[test]
fn a_new_log_writes_nothing_and_large_batches_are_written_once() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    log.0.prepare().unwrap();
    assert_eq!((disk.names().len(), written(&disk)), (3, 0));
    for index in 1..=30 {
        append(&mut log, index, LARGE);
        log.0.prepare().unwrap();
    }
    assert_eq!(written(&disk), log.0.metrics().written_bytes.get());
    assert_eq!(log.0.durable_entries().get(), 30);
}

#[test]
fn small_batches_find_zeroes_that_are_written_once_across_restarts() {
    let disk = SimDisk::new();
    disk.set_writes(Writes::Direct);
    let mut writes = 0;
    for first in (1..=400).step_by(50) {
        let mut log = open(&disk);
        let before = disk.operations();
        for index in first..first + 50 {
            append(&mut log, index, 100);
            assert!(written(&disk) > index * 4096, "batch {index}");
        }
        writes += disk.operations() - before;
    }
    assert_eq!(writes, 400 + 13);
    assert_eq!(disk.bytes(&SegmentId(1).file_name()).len(), 2 << 20);
}

#[test]
fn a_power_cut_in_zeroes_or_in_reserved_space_loses_no_durable_entry() {
    let sizes = [LARGE, 100, LARGE, LARGE, LARGE, 100, 100];
    for writes in [Writes::Direct, Writes::Buffered] {
        for cut in 2..20 {
            let disk = SimDisk::new();
            disk.set_writes(writes);
            let mut log = open(&disk);
            disk.fail_from(disk.operations() + cut);
            let is_whole = (1..)
                .zip(sizes)
                .all(|(index, bytes)| append(&mut log, index, bytes) == Turn::Worked);
            assert_eq!(is_whole, !disk.is_off(), "a failed write fences the log");
            let durable = log.0.durable_entries().get();
            drop(log);
            disk.crash(cut);
            let found = payloads(&open(&disk).0, 1, 1, durable).unwrap();
            assert!(
                found
                    .iter()
                    .zip(sizes)
                    .all(|(payload, bytes)| payload.len() == bytes)
            );
        }
    }
}
