//! Readers and watchers while entries are applied, rows are stored, history is forgotten and values are let go.

use std::sync::atomic::{AtomicBool, Ordering};

use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::response_op::Response as Answer;
use multiraft_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

use super::*;

/// Revisions that are kept behind the newest one.
const KEPT: i64 = 20;

/// The keys of which each transaction sets all to its number; a deletion of all comes now and then.
const KEYS: [&str; 3] = ["a", "b", "c"];

fn write(bench: &mut Bench, rounds: i64) {
    for round in 2..rounds {
        if round % 7 == 0 {
            bench.delete(delete("a", "d")).unwrap();
        } else {
            let op = |key: &'static str| RequestOp {
                request: Some(Op::RequestPut(PutRequest {
                    value: round.to_string().into(),
                    ..put(key, "")
                })),
            };
            let request = TxnRequest {
                success: KEYS.map(op).into(),
                ..TxnRequest::default()
            };
            bench.txn(request).unwrap();
        }
        if round % 10 == 0 && round > KEPT + 2 {
            bench.compact(round - KEPT).unwrap();
        }
    }
}

/// Each key was set by the same transaction, and by the one of that revision.
fn check_range(machine: &KvMachine, back: i64) {
    let newest = machine.revision(GROUP).unwrap();
    let revision = if back == 0 { 0 } else { (newest - back).max(1) };
    let response = match machine.range(GROUP, &all_at(revision)) {
        Ok(response) => response,
        Err(KvError::Refused(Refusal::Compacted)) => return,
        Err(error) => panic!("{error}"),
    };
    let at = if revision == 0 {
        response.header.unwrap().revision
    } else {
        revision
    };
    let want = if at % 7 == 0 || at == 1 {
        0
    } else {
        KEYS.len()
    };
    assert_eq!(response.kvs.len(), want, "at {at}");
    for kv in response.kvs {
        assert_eq!(kv.value, at.to_string(), "{kv:?}");
    }
}

/// The keys that a transaction reads are those that it has compared.
fn check_consulted(machine: &KvMachine) {
    let newest = machine.range(GROUP, &range("a", "")).unwrap();
    let value = newest
        .kvs
        .first()
        .map_or("none".into(), |kv| kv.value.clone());
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Value as i32,
        key: "a".into(),
        range_end: "d".into(),
        target_union: Some(TargetUnion::Value(value.clone())),
    };
    let read = ["a", "b"].map(|key| RequestOp {
        request: Some(Op::RequestRange(range(key, "d"))),
    });
    let request = TxnRequest {
        compare: vec![compare],
        success: read.into(),
        failure: Vec::new(),
    };
    let answer = machine.read_only_txn(
        GROUP,
        Index::ZERO,
        &Credentials::None,
        &request,
        &mut |_| true,
    );
    let Some(answer) = answer.unwrap().filter(|answer| answer.succeeded) else {
        return; // it was late
    };
    for (count, response) in [3, 2].into_iter().zip(answer.responses) {
        let Some(Answer::ResponseRange(range)) = response.response else {
            panic!("{response:?}");
        };
        assert_eq!(range.kvs.len(), count);
        assert!(range.kvs.iter().all(|kv| kv.value == value), "{range:?}");
    }
}

/// Says so when the writer has ended, however it has.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Follows all changes: each revision has three.
fn watch(machine: &KvMachine, is_done: &AtomicBool) {
    let mut next = 2;
    while !is_done.load(Ordering::Acquire) || next <= machine.revision(GROUP).unwrap() {
        let told = match machine.changes_for_existing_watcher_now(GROUP, next) {
            Some(told) => told,
            None => machine
                .changes_for_existing_watcher(GROUP, next, 200)
                .unwrap(),
        };
        match told {
            Ok(told) => {
                let revisions = told.changes.iter().map(|change| change.revision.main);
                let want = (next..told.next).flat_map(|revision| [revision; KEYS.len()]);
                assert!(revisions.eq(want), "{next}: {told:?}");
                next = told.next;
            }
            Err(CompactedAt(first)) => {
                assert!(first > next);
                next = first;
            }
        }
    }
}

#[test]
fn nobody_sees_half_of_an_entry_or_misses_one() {
    const ROUNDS: i64 = 3000;
    let mut bench = Bench::new();
    let shared = Arc::clone(&bench.machine);
    let (machine, is_done) = (&*shared, &AtomicBool::new(false));
    let until_done = move |work: &dyn Fn()| {
        while !is_done.load(Ordering::Acquire) {
            work();
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(move || watch(machine, is_done));
        for back in [0, 1, KEPT / 2] {
            scope.spawn(move || until_done(&|| check_range(machine, back)));
        }
        scope.spawn(move || until_done(&|| check_consulted(machine)));
        scope.spawn(move || {
            until_done(&|| {
                settle(machine);
                machine.inner.with_loaded_group(GROUP, |group| {
                    group.evict_values();
                    group.recent.trim(0);
                });
            });
        });
        let _done = Done(is_done);
        write(&mut bench, ROUNDS);
    });
    drop(shared);
    let hash = bench.machine.hash(GROUP, 0).unwrap();
    assert_eq!(bench.reopen().machine.hash(GROUP, 0).unwrap(), hash);
}
