//! Files of the store that the disk has changed.

use std::fs;

use multiraft_engine::state_machine::StateMachine;

use super::digests::stored_group;
use super::restore::{assert_same, restore, state_of};
use super::*;
use crate::rows::{GroupState, Summary};
use crate::snapshot::tests::Source;
use crate::store::tests::files;

/// The files of [`GROUP`]'s tree.
fn files_of_group(dir: &Path) -> Vec<std::path::PathBuf> {
    let is_own = |path: &Path| path.to_str().unwrap().contains(&format!("groups/{GROUP}."));
    files(dir).into_iter().filter(|path| is_own(path)).collect()
}

#[test]
fn a_flipped_bit_hurts_only_its_group_which_never_answers_wrongly() {
    let mut bench = stored_group();
    let (index, state) = (bench.last(), state_of(&bench.machine, GROUP));
    restore(&bench.machine, OTHER, index, Source::new(&state)).unwrap();
    let wanted = bench.range(&all_at(0));
    bench = restarted(bench);
    let mut refusals = 0;
    for path in files_of_group(bench.dir.path()) {
        let bytes = fs::read(&path).unwrap();
        for at in [0, bytes.len() / 8, bytes.len() / 2, bytes.len() - 1] {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            let copy = tempfile::tempdir().unwrap();
            copy_dir(bench.dir.path(), copy.path());
            let name = path.strip_prefix(bench.dir.path()).unwrap();
            fs::write(copy.path().join(name), bytes).unwrap();
            let machine = open(copy.path());
            assert_eq!(machine.range(OTHER, &all_at(0)).unwrap(), wanted);
            if let Err(error) = machine.range(GROUP, &all_at(0)) {
                assert!(error.is_damage(), "{name:?}, {at}: {error}");
                restore(&machine, GROUP, index, Source::new(&state)).unwrap();
                refusals += 1;
            }
            assert_eq!(machine.range(GROUP, &all_at(0)).unwrap(), wanted);
        }
    }
    assert!(refusals >= 8, "{refusals}");
}

#[test]
fn damage_that_a_merge_finds_halts_the_group_until_it_is_replaced() {
    let mut bench = stored_group();
    let is_table = |path: &&std::path::PathBuf| path.parent().unwrap().ends_with("tables");
    for path in files_of_group(bench.dir.path()).iter().filter(is_table) {
        let mut bytes = fs::read(path).unwrap();
        bytes[60] ^= 1;
        fs::write(path, bytes).unwrap();
    }
    bench.machine.defragment(GROUP).unwrap_err();
    assert!(
        bench
            .machine
            .range(GROUP, &all_at(0))
            .unwrap_err()
            .is_damage()
    );
    assert!(!StateMachine::flush_group(&*bench.machine, GROUP).unwrap());
    let entry = bench.request_entry(Request::Put(put("k", "3")));
    let outcomes = bench.machine.apply(&[entry]).unwrap();
    assert!(
        matches!(outcomes[0], Err(GroupError::Damaged(_))),
        "{outcomes:?}"
    );
    bench.machine.remove_group(GROUP).unwrap();
    bench.machine.apply(&bench.log).unwrap();
    let mut reference = stored_group();
    reference.set("k", "3");
    assert_same((&bench.machine, GROUP), (&reference.machine, GROUP));
}

#[test]
fn a_state_that_is_newer_than_its_changes_is_damaged() {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    bench.delete(delete("k", "")).unwrap(); // 3
    for compacted in [0, 2, 3] {
        if compacted > 0 {
            bench.compact(compacted).unwrap();
            settle(&bench.machine);
        }
        bench = bench.reopen();
        assert_eq!(bench.range(&all_at(0)).count, 0, "the deletion is there");
    }
    let summary = bench
        .machine
        .inner
        .read_with_index(GROUP, Group::summary)
        .unwrap();
    let state = GroupState {
        revision: 4,
        ..summary.state
    };
    edit_rows(&bench.machine, |batch| {
        batch.put_summary(Summary { state, ..summary })
    });
    let Bench { dir, machine, .. } = bench;
    drop(machine);
    let error = open(dir.path()).range(GROUP, &all_at(0)).unwrap_err();
    assert!(error.is_damage(), "{error}");
}
