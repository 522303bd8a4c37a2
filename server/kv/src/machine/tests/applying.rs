//! Entries, calls and groups.

use multiraft_engine::state_machine::StateMachine;
use multiraft_proto::etcdserverpb::{RequestOp, TxnRequest, request_op};

use super::*;
use crate::rows::GroupState;

#[test]
fn groups_do_not_see_each_other() {
    let mut bench = Bench::new();
    for group in [GroupId(u32::MAX), OTHER] {
        let (_, entry) = Bench::new().request_entry(Request::Put(put("k", "other")));
        bench.machine.apply(&[(group, entry)]).unwrap();
    }
    bench.set("k", "mine");
    bench.delete(delete("\0", "\0")).unwrap();
    for group in [GroupId(u32::MAX), OTHER] {
        let response = bench.machine.range(group, &range("\0", "\0")).unwrap();
        assert_eq!(response.kvs, [kv("k", "other", (2, 2, 1))]);
    }
    let groups = bench.machine.groups().unwrap();
    assert_eq!(groups, [GROUP, OTHER, GroupId(u32::MAX)]);
}

#[test]
fn entries_of_one_call_see_each_other() {
    let mut bench = Bench::new();
    let second = PutRequest {
        prev_kv: true,
        ..put("k", "2")
    };
    let entries = [
        bench.entry(EntryKind::Noop, Bytes::new()),
        bench.entry(EntryKind::Normal, payload(&put("k", "1"))),
        bench.entry(EntryKind::ConfChange, Bytes::from_static(b"?")),
        bench.entry(EntryKind::Normal, payload(&second)),
        bench.request_entry(Request::DeleteRange(delete("a", "z"))),
    ];
    let outcomes = all_ok(bench.machine.apply(&entries).unwrap());
    assert_eq!(outcomes[0].result, Ok(Response::None));
    assert_eq!(outcomes[2].result, Ok(Response::None));
    let Ok(Response::Put(response)) = &outcomes[3].result else {
        panic!("{outcomes:?}");
    };
    assert_eq!(response.prev_kv, Some(kv("k", "1", (2, 2, 1))));
    let Ok(Response::DeleteRange(response)) = &outcomes[4].result else {
        panic!("{outcomes:?}");
    };
    assert_eq!(response.prev_kvs, [kv("k", "2", (2, 3, 2))]);
    assert_eq!(bench.machine.applied(GROUP).unwrap(), Index(5));
    assert_eq!(bench.keys(&range("a", "\0")), (vec![], false, 0));
}

#[test]
fn applied_entries_are_skipped_and_gaps_refused() {
    let mut bench = Bench::new();
    let first = bench.entry(EntryKind::Normal, payload(&put("k", "1")));
    let second = bench.entry(EntryKind::Normal, payload(&put("k", "2")));
    let third = bench.entry(EntryKind::Normal, payload(&put("k", "3")));
    bench
        .machine
        .apply(&[first.clone(), second.clone()])
        .unwrap();
    let outcomes = all_ok(bench.machine.apply(&[first, second]).unwrap());
    assert!(outcomes.iter().all(|o| o.result == Ok(Response::Skipped)));
    assert_eq!(bench.range(&range("k", "")).kvs, [kv("k", "2", (2, 3, 2))]);
    let gap = (OTHER, third.1.clone());
    let outcomes = bench.machine.apply(&[gap, third]).unwrap();
    assert!(
        matches!(outcomes[0], Err(GroupError::Damaged(_))),
        "{outcomes:?}"
    );
    assert!(outcomes[1].is_ok(), "another group");
    assert_eq!(bench.machine.applied(OTHER).unwrap(), Index::ZERO);
    assert_eq!(bench.machine.applied(GROUP).unwrap(), Index(3));
}

#[test]
fn a_payload_that_is_no_command_changes_nothing() {
    let mut bench = Bench::new();
    for payload in [&b""[..], b"\xff", b"\x0a\x7f", b"\x0a\x02\x0a\x09"] {
        let entry = bench.entry(EntryKind::Normal, Bytes::from_static(payload));
        let outcome = all_ok(bench.machine.apply(&[entry]).unwrap()).remove(0);
        assert_eq!(outcome.result, Err(Refusal::Undecodable), "{payload:?}");
    }
    assert_eq!(bench.machine.applied(GROUP).unwrap(), Index(4));
    assert_eq!(bench.set("k", "1"), 2);
}

#[test]
fn a_command_of_a_newer_version_stops_the_replica() {
    let mut bench = Bench::new();
    // Field 100, empty message: well formed, and no kind known here.
    let entry = bench.entry(EntryKind::Normal, Bytes::from_static(b"\xa2\x06\x00"));
    let behind = bench.entry(EntryKind::Normal, payload(&put("k", "behind it")));
    let outcomes = bench.machine.apply(&[entry, behind]).unwrap();
    for outcome in outcomes {
        assert!(
            matches!(outcome, Err(GroupError::NewerVersion(_))),
            "{outcome:?}"
        );
    }
    assert_eq!(bench.machine.applied(GROUP).unwrap(), Index::ZERO);
}

/// A group with keys `k` and `l`, in memory but for their values, and that of `k` is damaged.
fn with_damaged_value() -> Bench {
    let mut bench = Bench::new();
    bench.set("k", "1");
    bench.set("l", "1");
    bench.machine.flush().unwrap();
    let bench = bench.reopen();
    assert_eq!(bench.range(&range("l", "")).count, 1);
    damage_row(&bench.machine, 2);
    bench
}

fn is_ok(outcomes: &Outputs<ApplyOutcome>) -> Vec<bool> {
    outcomes.iter().map(Result::is_ok).collect()
}

#[test]
fn a_damaged_row_stops_its_group_before_the_entry_that_meets_it_and_no_other() {
    let mut bench = with_damaged_value();
    let fine = bench.request_entry(Request::Put(put("l", "2")));
    let meets = bench.request_entry(Request::Put(PutRequest {
        prev_kv: true,
        ..put("k", "3")
    }));
    let behind = bench.request_entry(Request::Put(put("l", "4")));
    let of_other = Entry {
        index: Index(1),
        term: Term(9),
        ..meets.1.clone()
    };
    let entries = [fine, meets, (OTHER, of_other), behind];
    let outcomes = bench.machine.apply(&entries).unwrap();
    assert_eq!(is_ok(&outcomes), [true, false, true, false], "{outcomes:?}");
    assert_eq!(bench.machine.applied(GROUP).unwrap(), Index(3));
    assert_eq!(bench.machine.applied(OTHER).unwrap(), Index(1));
    assert_eq!(bench.range(&range("l", "")).kvs, [kv("l", "2", (3, 4, 2))]);
}

#[test]
fn a_group_whose_rows_are_damaged_stops_at_its_first_entry_and_no_other() {
    let mut bench = with_damaged_value();
    let entry = bench.request_entry(Request::Put(put("l", "2")));
    let of_other = Bench::new().request_entry(Request::Put(put("l", "2"))).1;
    let Bench { dir, machine, log } = bench;
    drop(machine);
    let machine = open(dir.path());
    assert_eq!(machine.applied(GROUP).unwrap(), Index(2));
    assert!(
        machine
            .range(GROUP, &range("l", ""))
            .unwrap_err()
            .is_damage()
    );
    let outcomes = machine.apply(&[entry, (OTHER, of_other)]).unwrap();
    assert!(
        matches!(outcomes[0], Err(GroupError::Damaged(_))),
        "{outcomes:?}"
    );
    assert!(outcomes[1].is_ok());
    machine.remove_group(GROUP).unwrap();
    assert!(machine.apply(&log).unwrap().iter().all(Result::is_ok));
}

#[test]
fn an_entry_left_half_done_takes_its_group_from_readers_until_it_is_replaced() {
    let mut bench = with_damaged_value();
    let state = {
        let mut whole = Bench::new();
        whole.set("k", "1");
        whole.set("l", "1");
        restore::state_of(&whole.machine, GROUP)
    };
    let meets = PutRequest {
        prev_kv: true,
        ..put("k", "3")
    };
    let puts = [put("l", "3"), meets].map(|request| RequestOp {
        request: Some(request_op::Request::RequestPut(request)),
    });
    let fine = bench.request_entry(Request::Put(put("l", "2")));
    let half = bench.request_entry(Request::Txn(TxnRequest {
        success: puts.into(),
        ..TxnRequest::default()
    }));
    let outcomes = bench.machine.apply(&[fine, half]).unwrap();
    assert_eq!(is_ok(&outcomes), [false, false], "{outcomes:?}");
    let error = bench.machine.range(GROUP, &range("l", "")).unwrap_err();
    assert!(matches!(error, KvError::BeingRestored(GROUP)), "{error}");
    assert!(StateMachine::snapshot(&*bench.machine, GROUP).is_err());
    bench.machine.flush().unwrap();
    let source = crate::snapshot::tests::Source::new(&state);
    restore::restore(&bench.machine, GROUP, Index(2), source).unwrap();
    assert_eq!(bench.range(&range("l", "")).kvs, [kv("l", "1", (3, 3, 1))]);
}

#[test]
fn a_failed_assertion_takes_back_what_the_call_did_to_its_group_alone() {
    let mut bench = Bench::new();
    let state = GroupState {
        revision: i64::MAX, // no API has more
        compacted: i64::MAX,
        ..GroupState::EMPTY
    };
    let summary = crate::rows::Summary {
        swept_revision: i64::MAX,
        ..crate::rows::Summary::without_rows(state)
    };
    edit_rows(&bench.machine, |batch| batch.put_summary(summary));
    let noop = bench.entry(EntryKind::Noop, Bytes::new());
    let fails = bench.request_entry(Request::Put(put("k", "1")));
    let of_other = (OTHER, noop.1.clone());
    let outcomes = bench.machine.apply(&[noop, fails, of_other]).unwrap();
    assert_eq!(is_ok(&outcomes), [false, false, true], "{outcomes:?}");
    assert!(!crate::is_contained(), "any other panic ends the process");
    assert_eq!(bench.machine.applied(GROUP).unwrap(), Index::ZERO);
    assert_eq!(bench.machine.applied(OTHER).unwrap(), Index(1));
}

#[test]
fn a_damaged_row_of_a_group_keeps_no_store_from_opening_and_the_group_is_replaced() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    let state = restore::state_of(&bench.machine, GROUP);
    let summary = crate::rows::key::SUMMARY;
    edit_rows(&bench.machine, |batch| batch.put_raw(&summary, Some(b"?")));
    let Bench { dir, machine, .. } = bench;
    drop(machine);
    let machine = open(dir.path());
    assert_eq!(machine.groups().unwrap(), [GROUP]);
    assert!(matches!(
        StateMachine::applied(&*machine, GROUP),
        Err(StateError::Group(GroupError::Damaged(_)))
    ));
    let source = crate::snapshot::tests::Source::new(&state);
    restore::restore(&machine, GROUP, Index(1), source).unwrap();
    assert_eq!(restore::state_of(&machine, GROUP), state);
}

fn all_ok(outcomes: Outputs<ApplyOutcome>) -> Vec<ApplyOutcome> {
    outcomes.into_iter().map(Result::unwrap).collect()
}
