//! Files of the store that the disk has changed.

use std::fs;

use multiraft_engine::state_machine::{RestoreError, StateMachine};

use super::restore::{restore, state_of};
use super::*;
use crate::error::StoreError;
use crate::rows::GroupState;
use crate::snapshot::tests::Source;

/// Its rows are whole.
const NEIGHBOUR: GroupId = GroupId(GROUP.0 + 1000);
/// So many of a value fill a block, so that no other group's rows are damaged with it.
const REPEATS: usize = 1000;

/// All files below a directory.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&entry.path()));
        } else {
            found.push(entry.path());
        }
    }
    found
}

/// The directory of a store with two groups; in the table that has the value of the first one, a bit is flipped.
/// And the group's state as it was.
fn damaged() -> (tempfile::TempDir, Vec<u8>) {
    const VALUE: &str = "a value; ";
    let mut bench = Bench::new();
    let mut request = put("key", "");
    request.value = VALUE.repeat(REPEATS).into();
    bench.put(request).unwrap();
    let state = state_of(&bench.machine, GROUP);
    let other = many_keys();
    restore(&bench.machine, NEIGHBOUR, Index(1), Source::new(&other)).unwrap();
    bench.machine.flush().unwrap();
    bench.machine.inner.store.write_tables();
    let Bench { dir, machine, .. } = bench;
    drop(machine);
    let mut count = 0;
    for path in files(dir.path()) {
        let mut bytes = fs::read(&path).unwrap();
        let found = bytes
            .windows(VALUE.len())
            .position(|w| w == VALUE.as_bytes());
        if let Some(at) = found.filter(|_| path.extension().is_none()) {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
            count += 1;
        }
    }
    assert_eq!(count, 1);
    (dir, state)
}

/// The state of a group with one entry.
fn many_keys() -> Vec<u8> {
    let mut bench = Bench::new();
    bench.set("neighbour", "value");
    state_of(&bench.machine, GROUP)
}

#[test]
fn a_store_whose_rows_cannot_be_deleted_is_replaced_at_the_next_start() {
    let (dir, state) = damaged();
    let machine = open(dir.path());
    let restored = restore(&machine, GROUP, Index(1), Source::new(&state));
    assert!(
        matches!(restored, Err(RestoreError::Group(_))),
        "{restored:?}"
    );
    assert!(machine.range(GROUP, &range("key", "")).is_err());
    let of_neighbour = machine.range(NEIGHBOUR, &range("neighbour", ""));
    assert_eq!(of_neighbour.unwrap().count, 1, "other groups go on");
    drop(machine);
    let machine = open(dir.path());
    assert_eq!(machine.groups().unwrap(), []);
    assert!(dir.path().with_extension("damaged-1").is_dir());
    fs::remove_dir_all(dir.path().with_extension("damaged-1")).unwrap();
    restore(&machine, GROUP, Index(1), Source::new(&state)).unwrap();
    assert_eq!(machine.range(GROUP, &range("key", "")).unwrap().count, 1);
}

#[test]
fn a_store_that_cannot_merge_its_tables_is_replaced_at_the_next_start() {
    let (dir, state) = damaged();
    let kv = dir.path();
    let machine = open(kv);
    machine.inner.store.pile_up();
    let entry = (
        OTHER,
        Bench::new().request_entry(Request::Put(put("k", "v"))).1,
    );
    let apply = || StateMachine::apply(&*machine, std::slice::from_ref(&entry));
    apply().unwrap(); // in memory
    let flushed = StateMachine::flush(&*machine);
    let applied = loop {
        // As soon as the keeper has met it too.
        match apply() {
            Ok(_) => std::thread::yield_now(),
            Err(error) => break Err(error),
        }
    };
    for refused in [flushed, applied] {
        let Err(KvError::Store(StoreError::Ruined(moved_to))) = refused else {
            panic!("{refused:?}");
        };
        assert!(moved_to.is_dir());
        assert!(
            !kv.exists(),
            "no empty store takes its place while the node runs"
        );
    }
    drop(machine);
    let machine = open(kv);
    assert_eq!(machine.groups().unwrap(), []);
    restore(&machine, GROUP, Index(1), Source::new(&state)).unwrap();
}

#[test]
fn no_flipped_bit_keeps_the_store_from_opening() {
    let (dir, _) = damaged();
    for path in files(dir.path()) {
        let bytes = fs::read(&path).unwrap();
        for at in [0, bytes.len() / 2, bytes.len().saturating_sub(1)] {
            let mut bytes = bytes.clone();
            let Some(byte) = bytes.get_mut(at) else {
                continue; // a lock
            };
            *byte ^= 1;
            let copy = tempfile::tempdir().unwrap();
            copy_dir(dir.path(), copy.path());
            let name = path.strip_prefix(dir.path()).unwrap();
            fs::write(copy.path().join(name), bytes).unwrap();
            if let Err(error) = KvMachine::open(copy.path(), KvConfig::default()) {
                // A newer version may have written the store, which is left as it is.
                let error = error.to_string();
                assert!(error.contains("InvalidVersion"), "{name:?}, {at}: {error}");
            }
        }
    }
}

/// A power failure may leave the group's row in a table, and take its changes, which were in the journal alone.
#[test]
fn a_state_that_is_newer_than_its_changes_is_damaged() {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    bench.delete(delete("k", "")).unwrap(); // 3
    for compacted in [0, 2, 3] {
        if compacted > 0 {
            bench.compact(compacted).unwrap();
            compaction::settle(&bench.machine);
        }
        bench = bench.reopen();
        assert_eq!(bench.range(&all_at(0)).count, 0, "the deletion is there");
    }
    bench.machine.flush().unwrap();
    let state = bench.machine.inner.look(GROUP, |group| group.state);
    let newer = GroupState {
        revision: 4,
        ..state.unwrap()
    };
    let mut batch = bench.machine.inner.store.batch();
    batch.put_group(GROUP, GroupRow::Present(newer));
    batch.commit().unwrap();
    let Bench { dir, machine, .. } = bench;
    drop(machine);
    let error = open(dir.path()).range(GROUP, &all_at(0)).unwrap_err();
    assert!(error.is_damage(), "{error}");
}
