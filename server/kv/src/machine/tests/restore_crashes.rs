//! What a crash in the middle of a restore may leave behind.

use std::cell::RefCell;

use super::restore::{
    HEADER_BYTES, assert_emptied, assert_same, assert_same_newest, history, restore, state_of,
};
use super::*;
use crate::snapshot::tests::Source;

/// Enough rows for a load in the background.
const MANY_KEYS: usize = 6000;

/// Sets many keys with values that tell whose they are.
fn many(owner: &str) -> Bench {
    let mut bench = Bench::new();
    let mut entries = Vec::new();
    for i in 0..MANY_KEYS {
        let request = PutRequest {
            key: format!("{owner}/{i:05}").into(),
            value: owner.to_owned().into(),
            ..PutRequest::default()
        };
        entries.push(bench.entry(EntryKind::Normal, payload(&request)));
    }
    bench.machine.apply(&entries).unwrap();
    bench.machine.flush().unwrap();
    bench
}

#[test]
fn a_process_killed_in_the_middle_leaves_the_old_state_or_none() {
    let bench = many("new");
    let (index, state) = (bench.last(), state_of(&bench.machine, GROUP));
    let other = many("old");
    let (old_index, old) = (other.last(), state_of(&other.machine, GROUP));
    // Before the header, after the old rows, within the new ones, and before the last batch.
    for (at, keeps_old) in [
        (0, true),
        (HEADER_BYTES, false),
        (state.len() / 3, false),
        (state.len() / 2, false),
        (state.len() - 1, false),
        (state.len(), false),
    ] {
        let found = RefCell::new(None);
        let crash = || {
            *found.borrow_mut() = Some(crashed(other.dir.path()));
            Ok(())
        };
        let source = Source::with_hook(&state, at, crash);
        restore(&other.machine, GROUP, index, source).unwrap();
        let (_dir, machine) = found.into_inner().unwrap();
        if keeps_old {
            assert_same_newest(&many("old"), &machine);
        } else {
            assert_emptied(&machine, GROUP);
            restore(&machine, GROUP, index, Source::new(&state)).unwrap();
            assert_same_newest(&bench, &machine);
        }
        restore(&other.machine, GROUP, old_index, Source::new(&old)).unwrap();
    }
}

/// A crash can leave the old tree beside the new one.
#[test]
fn the_newest_generation_counts_also_if_it_is_empty() {
    let bench = history(40);
    let (index, state) = (bench.last(), state_of(&bench.machine, GROUP));
    let other = history(23);
    other.machine.flush().unwrap();
    let before = tempfile::tempdir().unwrap();
    copy_dir(other.dir.path(), before.path());

    let unfinished = tempfile::tempdir().unwrap();
    copy_dir(before.path(), unfinished.path());
    std::fs::create_dir(unfinished.path().join(format!("groups/{GROUP}.99"))).unwrap();
    let machine = open(unfinished.path());
    assert_emptied(&machine, GROUP);
    machine.apply(&bench.log).unwrap();
    machine.flush().unwrap();
    assert_same(
        (&bench.machine, GROUP),
        (&crashed(unfinished.path()).1, GROUP),
    );

    restore(&other.machine, GROUP, index, Source::new(&state)).unwrap();
    copy_dir(other.dir.path(), before.path());
    let trees = || {
        std::fs::read_dir(before.path().join("groups"))
            .unwrap()
            .count()
    };
    assert_eq!(trees(), 2);
    assert_same((&bench.machine, GROUP), (&open(before.path()), GROUP));
    assert_eq!(trees(), 1);
}

#[test]
fn a_restored_state_is_durable() {
    let bench = history(40);
    let (index, state) = (bench.last(), state_of(&bench.machine, GROUP));
    let other = history(10);
    restore(&other.machine, GROUP, index, Source::new(&state)).unwrap();
    let (_dir, machine) = crashed(other.dir.path());
    assert_same((&bench.machine, GROUP), (&machine, GROUP));
}
