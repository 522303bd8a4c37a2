//! Disk space comes back, and what is deleted leaves the files.

use super::*;
use crate::snapshot::tests::Memory;
use crate::store::tests::{bytes_of, files, noise};

const VALUE_BYTES: usize = 20_000;

/// Writes 100 keys. The values of a round are the same in each test.
fn fill(bench: &mut Bench, round: u64) -> i64 {
    for key in 0..100 {
        let request = PutRequest {
            key: format!("{key:02}").into(),
            value: noise(100 * round + key, VALUE_BYTES),
            ..PutRequest::default()
        };
        bench.put(request).unwrap();
    }
    bench.machine.flush().unwrap();
    bench.machine.revision(GROUP).unwrap()
}

fn is_in_files(dir: &Path, value: &[u8]) -> bool {
    let part = &value[value.len() / 2..][..16];
    let mut contents = files(dir)
        .into_iter()
        .filter_map(|file| std::fs::read(file).ok());
    contents.any(|bytes| bytes.windows(part.len()).any(|window| window == part))
}

#[test]
fn a_compaction_frees_the_space_without_further_writes() {
    let mut bench = Bench::new();
    fill(&mut bench, 0);
    let newest = fill(&mut bench, 1);
    bench.compact(newest).unwrap();
    let live = 100 * VALUE_BYTES as u64;
    until("the space", || {
        bytes_of(bench.dir.path()) < live + live / 10
    });
    assert_eq!(
        bench.range(&range("07", "")).kvs[0].value,
        noise(107, VALUE_BYTES)
    );
}

#[test]
fn a_defragmentation_removes_the_last_deleted_value_and_a_removal_all() {
    let mut bench = Bench::new();
    let short = PutRequest {
        value: noise(1000, 100),
        ..put("07 short", "")
    };
    bench.put(short).unwrap();
    fill(&mut bench, 0);
    bench.delete(delete("07", "08")).unwrap();
    let newest = bench.set("k", "");
    bench.compact(newest).unwrap();
    let secrets = [noise(7, VALUE_BYTES), noise(1000, 100)];
    let dir = bench.dir.path();
    assert!(secrets.iter().all(|secret| is_in_files(dir, secret)));
    bench.machine.defragment(GROUP).unwrap();
    assert!(!secrets.iter().any(|secret| is_in_files(dir, secret)));
    assert_eq!(bench.range(&all_at(0)).count, 100);
    bench.machine.remove_group(GROUP).unwrap();
    until("the files", || files(&dir.join("groups")).is_empty());
}

#[test]
fn a_snapshot_in_progress_pins_only_its_own_group() {
    use multiraft_engine::snapshot::SnapshotView;
    let mut bench = Bench::new();
    let (_, entry) = Bench::new().request_entry(Request::Put(put("k", "other")));
    bench.machine.apply(&[(OTHER, entry)]).unwrap();
    bench.machine.flush().unwrap();
    let mut slow = bench.machine.snapshot_group(OTHER).unwrap();
    for round in 0..3 {
        let newest = fill(&mut bench, round);
        bench.compact(newest).unwrap();
    }
    bench.machine.defragment(GROUP).unwrap();
    assert!(bytes_of(bench.dir.path()) < 110 * VALUE_BYTES as u64);
    assert_eq!(bench.machine.usage().unstored_bytes, 0);
    let mut out = Memory::default();
    slow.write_to(&mut out).unwrap();
    assert_eq!(out.0, restore::state_of(&bench.machine, OTHER));
}
