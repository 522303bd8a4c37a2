//! What comes into memory, for whom, and who waits for it.

use std::sync::mpsc;
use std::time::Duration;

use super::super::load::MAX_INLINE_LOAD_ROWS;
use super::*;

/// A group that others would wait for, in the store alone.
pub(super) fn large() -> Bench {
    let mut bench = Bench::new();
    let puts: Vec<_> = (0..=MAX_INLINE_LOAD_ROWS)
        .map(|at| {
            let key = format!("{at:05}").into();
            let request = PutRequest { key, ..put("", "") };
            bench.request_entry(Request::Put(request))
        })
        .collect();
    bench.machine.apply(&puts).unwrap();
    bench.machine.flush().unwrap();
    bench.reopen()
}

fn results(outcomes: Outputs<ApplyOutcome>) -> Vec<Response> {
    let result = |outcome: Result<ApplyOutcome, _>| outcome.unwrap().result.unwrap();
    outcomes.into_iter().map(result).collect()
}

#[test]
fn entries_of_a_large_group_hold_up_no_other() {
    let mut bench = large();
    let (_, of_other) = Bench::new().request_entry(Request::Put(put("k", "other")));
    let entries = [
        bench.entry(EntryKind::Noop, Bytes::new()),
        bench.request_entry(Request::Put(put("k", "1"))),
        (OTHER, of_other),
    ];
    let results = results(bench.machine.apply(&entries).unwrap());
    assert_eq!(results[..2], [Response::Skipped, Response::Skipped]);
    assert!(matches!(results[2], Response::Put(_)), "{results:?}");
    assert_eq!(bench.keys(&range("k", "")).0, ["k"], "a reader waits");
    assert_eq!(bench.machine.applied(GROUP).unwrap(), bench.last());
    bench.set("k", "2");
    let bench = bench.reopen();
    assert_eq!(bench.range(&range("k", "")).kvs[0].value, "2");
}

#[test]
fn a_late_entry_that_fails_stops_its_group_until_that_is_replaced() {
    let mut bench = large();
    let state = restore::state_of(&large().machine, GROUP);
    let last = bench.last();
    let (_, mut behind_a_gap) = bench.request_entry(Request::Put(put("k", "1")));
    behind_a_gap.index = behind_a_gap.index.next();
    let late = bench.machine.apply(&[(GROUP, behind_a_gap)]).unwrap();
    assert_eq!(results(late), [Response::Skipped]);
    bench.machine.load(GROUP).unwrap();
    let next = bench.log.last().unwrap().clone();
    let refused = bench.machine.apply(std::slice::from_ref(&next)).unwrap();
    assert!(refused[0].is_err(), "{refused:?}");
    let source = crate::snapshot::tests::Source::new(&state);
    restore::restore(&bench.machine, GROUP, last, source).unwrap();
    let applied = bench.machine.apply(&[next]).unwrap();
    assert!(matches!(results(applied)[..], [Response::Put(_)]));
}

/// Nobody else may ever ask for the group.
#[test]
fn late_entries_are_applied_when_the_store_is_back() {
    let mut bench = large();
    let trees = std::fs::read_dir(bench.dir.path().join("groups")).unwrap();
    let tables = trees.last().unwrap().unwrap().path().join("tables");
    let elsewhere = bench.dir.path().join("elsewhere");
    // A file in place of the directory is an error that is no damage.
    std::fs::rename(&tables, &elsewhere).unwrap();
    std::fs::write(&tables, "").unwrap();
    let entry = bench.request_entry(Request::Put(put("k", "2")));
    let late = bench.machine.apply(&[entry]).unwrap();
    assert_eq!(results(late), [Response::Skipped]);
    assert!(!bench.machine.load(GROUP).unwrap_err().is_damage());
    assert!(
        bench.machine.revision(GROUP).is_err(),
        "an entry is missing"
    );
    let slot = bench.machine.inner.find_or_create_slot(GROUP);
    let no_load = slot.memory.write();
    std::fs::remove_file(&tables).unwrap();
    std::fs::rename(elsewhere, tables).unwrap();
    drop(no_load);
    until("the load", || bench.machine.is_loaded(GROUP));
    assert_eq!(bench.range(&range("k", "")).kvs[0].value, "2");
}

#[test]
fn nothing_is_kept_of_a_group_of_which_there_is_nothing() {
    let machine = Bench::new().machine;
    let from = Credentials::Token("t".to_owned());
    assert_eq!(machine.caller(OTHER, &from).unwrap().user, "");
    assert_eq!(machine.range(OTHER, &all_at(0)).unwrap().count, 0);
    machine.load(OTHER).unwrap();
    assert!(machine.inner.slots.read().is_empty());
}

#[test]
fn a_large_range_is_left_to_those_who_may_take_long() {
    let bench = large();
    bench.machine.load(GROUP).unwrap();
    let now = |request: &RangeRequest| {
        let from = Credentials::None;
        bench.machine.range_now(GROUP, Index::ZERO, &from, request)
    };
    let count = |key, end| RangeRequest {
        count_only: true,
        ..range(key, end)
    };
    assert!(now(&count("\0", "\0")).is_none());
    assert_eq!(now(&count("00100", "00200")).unwrap().unwrap().count, 100);
    let all = i64::try_from(MAX_INLINE_LOAD_ROWS + 1).unwrap();
    assert_eq!(bench.range(&count("\0", "\0")).count, all);
}

/// Whoever asks for something now is answered also while entries are applied.
#[test]
fn what_is_asked_for_now_does_not_wait() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    bench.set("k", "2");
    let machine = Arc::clone(&bench.machine);
    let told = machine.changes_now(GROUP, 3).unwrap().unwrap();
    assert_eq!(machine.key_revisions_now(GROUP, b"k"), Some((2, 3)));
    assert_eq!(machine.key_revisions_now(GROUP, b"l"), Some((0, 0)));
    let slot = machine.inner.find_or_create_slot(GROUP);
    let _memory = slot.memory.write();
    let (answered, answers) = mpsc::channel();
    std::thread::spawn(move || {
        let answer = (
            machine.previous_state_now(GROUP, &told.changes[0]),
            machine.changes_now(GROUP, 3),
            machine.key_revisions_now(GROUP, b"k"),
            machine
                .find_lease_work(&[(GROUP, Duration::ZERO)].into_iter().collect())
                .len(),
        );
        answered.send(answer).unwrap();
    });
    let answer = answers.recv_timeout(Duration::from_secs(30));
    assert_eq!(answer, Ok((None, None, None, 0)));
}

#[test]
fn groups_without_values_keep_no_others_from_being_let_go() {
    let mut bench = Bench::new();
    let machine = Arc::clone(&bench.machine);
    let (_, noop) = bench.entry(EntryKind::Noop, Bytes::new());
    for group in 100..300 {
        let group = GroupId(group);
        machine.apply(&[(group, noop.clone())]).unwrap();
        drop(machine.subscribe_to_revisions(GroupId(group.0 + 1000)));
    }
    let large = PutRequest {
        value: vec![b'v'; machine.inner.budget.values].into(),
        ..put("k", "")
    };
    let (_, large) = Bench::new().request_entry(Request::Put(large));
    machine.apply(&[(GroupId(u32::MAX), large)]).unwrap();
    machine.inner.evict_values();
    assert_eq!(machine.inner.cached.bytes(), 0);
}
