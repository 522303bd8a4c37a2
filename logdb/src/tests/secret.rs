//! Values that look like batches.

use std::os::unix::fs::FileExt;

use multiraft_engine::traits::Log;

use super::cut::{described, flags};
use super::directory::at;
use super::repair::repair;
use super::{INCARNATION, batch, block, drain, entries, open, payloads};
use crate::batch::{PendingBatch, SpareVectors};
use crate::buffer::PageBuffer;
use crate::format::{Generation, HEADER_BYTES};
use crate::sim::SimDisk;
use crate::{Error, LogDb, SegmentId, inspect, plan_repair, verify};

/// Returns the header of an empty batch, with checksums from this seed.
pub(super) fn forged_header(seed: u64, segment: SegmentId, sequence: u64) -> Vec<u8> {
    let mut pending = PendingBatch::new(sequence, PageBuffer::default(), SpareVectors::default());
    let header = pending.header(sequence - 1, SegmentId(1), 64 << 10);
    pending.seal(&header, Generation { seed, segment })[..HEADER_BYTES].to_vec()
}

#[test]
fn a_value_that_is_forged_with_the_incarnation_is_no_header() {
    let dir = tempfile::tempdir().unwrap();
    let options = at(&dir);
    let log = LogDb::open(options.clone()).unwrap();
    log.append_durable(&[described(1)]).unwrap();
    let forged = forged_header(log.incarnation(), SegmentId(1), 10_001);
    drop(log);
    // A crash has torn a batch, and has left a page of its value.
    let file = options.dir.join(SegmentId(1).file_name());
    let file = std::fs::File::options().write(true).open(file).unwrap();
    file.write_all_at(&forged, 5 * 4096).unwrap();
    std::fs::remove_file(options.dir.join("0000000000000001.idx")).unwrap();
    assert_eq!(plan_repair(&options.dir).unwrap().problems, []);
    assert_eq!(flags(&LogDb::open(options).unwrap()), (vec![1], true));
}

#[test]
fn no_report_shows_the_secret() {
    let dir = tempfile::tempdir().unwrap();
    let log = LogDb::open(at(&dir)).unwrap();
    log.append_durable(&[described(1)]).unwrap();
    drop(log);
    let dir = at(&dir).dir;
    let identity = std::fs::read(dir.join("IDENTITY")).unwrap();
    let identity: serde_json::Value = serde_json::from_slice(&identity).unwrap();
    let secret = identity["secret"].as_u64().unwrap();
    let reports = format!("{:?}", (inspect(&dir), verify(&dir), plan_repair(&dir)));
    assert!(reports.contains(&identity["incarnation"].to_string()));
    assert!(!reports.contains(&secret.to_string()));
}

/// Returns a log of one batch, with a valid header of batch `sequence` two pages behind it.
fn with_header_of(sequence: u64) -> std::sync::Arc<SimDisk> {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    log.append(batch(1, vec![described(1)])).unwrap();
    drain(&mut writer);
    let name = SegmentId(1).file_name();
    let mut bytes = disk.bytes(&name);
    let forged = forged_header(INCARNATION, SegmentId(1), sequence);
    bytes[3 * 4096..][..HEADER_BYTES].copy_from_slice(&forged);
    disk.set_bytes(&name, &bytes);
    disk
}

#[test]
fn the_cost_of_a_hole_does_not_depend_on_its_sequence_numbers() {
    let disk = with_header_of(1 << 60);
    assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
    assert_eq!(repair(&disk).hurt, [1]);
    let (log, mut writer) = open(&disk).unwrap();
    let write = entries(1, vec![block(1, 2, &[b"behind the hole"])]);
    log.append(batch(1, vec![write])).unwrap();
    drain(&mut writer);
    let (log, _writer) = open(&disk).unwrap();
    assert_eq!(payloads(&log, 1, 1, 1).unwrap(), ["behind the hole"]);
}

#[test]
fn a_sequence_number_that_no_log_reaches_is_no_header() {
    let (log, _writer) = open(&with_header_of(u64::MAX)).unwrap();
    assert_eq!(flags(&log), (vec![1], true));
}
