//! Logs of format 1.

use std::sync::Arc;

use multiraft_engine::traits::Log;

use super::cut::{described, flags};
use super::directory::at;
use super::repair::copy_of;
use super::secret::forged_header;
use super::{INCARNATION, batch, block, entries, open, options, payloads, settle};
use crate::seeds::Seeds;
use crate::sim::SimDisk;
use crate::{Error, LogDb, SegmentId, Writer, verify};

/// A log that was stopped cleanly. Its active segment, its next one and a spare have the contents of an earlier use.
fn with_old_contents() -> Arc<SimDisk> {
    let disk = SimDisk::new();
    let (log, mut writer) = open(&disk).unwrap();
    log.append(batch(1, vec![described(1)])).unwrap();
    settle(&log, &mut writer);
    writer.finish();
    for (name, end) in [
        (SegmentId(1).file_name(), 2 * 4096),
        (SegmentId(2).file_name(), 0),
        ("spare-0.seg".to_owned(), 0),
    ] {
        let mut bytes = disk.bytes(&name);
        bytes[end..].fill(7);
        disk.set_bytes(&name, &bytes);
    }
    disk
}

fn open_inherited(disk: &Arc<SimDisk>) -> Result<(LogDb, Writer), Error> {
    let seeds = Seeds {
        incarnation: INCARNATION,
        secret: 9,
        secret_from: SegmentId(2),
    };
    LogDb::recover(Arc::<SimDisk>::clone(disk), seeds, |_| Ok(seeds), options())
}

#[test]
fn old_contents_behind_a_clean_shutdown_flag_nothing_wherever_the_first_start_crashes() {
    let stopped = with_old_contents();
    for operation in 0.. {
        let disk = copy_of(&stopped);
        disk.fail_from(disk.operations() + operation);
        let is_through = open_inherited(&disk).is_ok();
        disk.crash(operation);
        for index in 2..8 {
            let (log, mut writer) = open_inherited(&disk).unwrap();
            assert_eq!(flags(&log), (Vec::new(), false), "{operation}, {index}");
            let write = entries(1, vec![block(index, 1, &[&[1; 25_000]])]);
            log.append(batch(1, vec![write])).unwrap();
            settle(&log, &mut writer);
        }
        if is_through {
            break;
        }
    }
}

#[test]
fn a_directory_of_format_1_opens_whole_and_its_later_segments_get_a_secret() {
    let identity = |checksum: &str| {
        format!(
            r#"{{"format": 1, "cluster_id": 7, "node": 1, "incarnation": {INCARNATION}{checksum}}}"#
        )
    };
    let fields = [
        &1_u32.to_le_bytes()[..],
        &7_u64.to_le_bytes(),
        &1_u32.to_le_bytes(),
        &INCARNATION.to_le_bytes(),
    ];
    let checksum = crc32fast::hash(&fields.concat());
    for checksum in [String::new(), format!(r#", "checksum": {checksum}"#)] {
        let dir = tempfile::tempdir().unwrap();
        let path = at(&dir).dir;
        std::fs::create_dir(&path).unwrap();
        let disk = with_old_contents();
        for name in disk.names() {
            std::fs::write(path.join(&name), disk.bytes(&name)).unwrap();
        }
        std::fs::write(path.join("IDENTITY"), identity(r#", "checksum": 1"#)).unwrap();
        let refused = LogDb::open(at(&dir));
        assert!(matches!(refused, Err(Error::IdentityDamaged { .. })));
        std::fs::write(path.join("IDENTITY"), identity(&checksum)).unwrap();
        assert_eq!(verify(&path).unwrap().blocks, 1);
        let log = LogDb::open(at(&dir)).unwrap();
        assert_eq!(log.incarnation(), INCARNATION);
        assert_eq!(flags(&log), (Vec::new(), false));
        for index in 2..8 {
            let write = entries(1, vec![block(index, 1, &[&[1; 25_000]])]);
            log.append_durable(&[write]).unwrap();
        }
        drop(log);
        // The start after a crash reads the last segment, which was the spare.
        std::fs::remove_file(path.join("0000000000000003.idx")).unwrap();
        let log = LogDb::open(at(&dir)).unwrap();
        assert_eq!(flags(&log), (Vec::new(), false));
        assert_eq!(payloads(&log, 1, 1, 7).unwrap().len(), 7);
        drop(log);
        let next = path.join(SegmentId(4).file_name());
        let mut bytes = vec![0; 64 << 10];
        bytes[..64].copy_from_slice(&forged_header(INCARNATION, SegmentId(4), 10_001));
        std::fs::write(next, bytes).unwrap();
        assert_eq!(verify(&path).unwrap().problems, []);
        let raised = std::fs::read_to_string(path.join("IDENTITY")).unwrap();
        assert!(raised.contains(r#""format": 2"#), "{raised}");
    }
}
