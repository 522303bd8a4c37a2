//! History that is forgotten.

use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{RequestOp, TxnRequest};

use super::*;

/// Keys in the index, deleted ones too.
fn known_keys(machine: &KvMachine) -> usize {
    let count = |group: &Group| group.keys.range(crate::span::Span::From(b"")).count();
    machine.inner.read_with_index(GROUP, count).unwrap()
}

#[test]
fn reads_below_are_refused_and_others_stay_as_they_were() {
    let mut bench = restore::history(60);
    let newest = bench.machine.revision(GROUP).unwrap();
    let before: Vec<_> = (0..=newest).map(|at| bench.range(&all_at(at))).collect();
    for compacted in [2, 3, 17, newest - 1, newest] {
        let response = bench.compact(compacted).unwrap();
        assert_eq!(response.header.unwrap().revision, newest, "none is taken");
        for is_settled in [false, true] {
            if is_settled {
                settle(&bench.machine);
                bench = bench.reopen();
            }
            for (at, before) in (0..).zip(&before) {
                match bench.machine.range(GROUP, &all_at(at)) {
                    Ok(answer) => assert_eq!(&answer, before, "at {at}"),
                    Err(error) => {
                        assert!(matches!(error, KvError::Refused(Refusal::Compacted)));
                        assert!((1..compacted).contains(&at), "{at} below {compacted}");
                    }
                }
            }
        }
    }
}

#[test]
fn a_compaction_goes_forward_and_not_beyond_the_newest_revision() {
    let mut bench = Bench::new();
    for value in ["1", "2", "3"] {
        bench.set("k", value);
    }
    for (revision, want) in [
        (5, Err(Refusal::FutureRevision)),
        (3, Ok(())),
        (3, Err(Refusal::Compacted)),
        (2, Err(Refusal::Compacted)),
        (-1, Err(Refusal::Compacted)),
        (4, Ok(())),
    ] {
        assert_eq!(bench.compact(revision).map(drop), want, "{revision}");
    }
}

#[test]
fn rows_that_nobody_reads_are_deleted_from_the_store() {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    bench.set("k", "2"); // 3
    bench.delete(delete("k", "")).unwrap(); // 4
    bench.set("l", "1"); // 5
    bench.set("k", "3"); // 6
    bench.set("l", "2"); // 7
    bench.set("gone", "1"); // 8
    bench.delete(delete("gone", "")).unwrap(); // 9
    assert_eq!(bench.stored(), [2, 3, 4, 5, 6, 7, 8, 9]);
    for (compacted, stored, keys) in [
        (4, &[4, 5, 6, 7, 8, 9][..], 3), // the deletion is still told
        (5, &[5, 6, 7, 8, 9], 3),
        (7, &[6, 7, 8, 9], 3),
        (9, &[6, 7, 9], 3),
    ] {
        bench.compact(compacted).unwrap();
        settle(&bench.machine);
        assert_eq!(bench.stored(), stored, "at {compacted}");
        assert_eq!(known_keys(&bench.machine), keys);
    }
    bench.set("m", "1"); // 10
    bench.compact(10).unwrap();
    settle(&bench.machine);
    assert_eq!(bench.stored(), [6, 7, 10]);
    assert_eq!(
        known_keys(&bench.machine),
        3,
        "the deleted one is forgotten"
    );
    assert_eq!(bench.machine.inner.cached.bytes(), {
        let changes = bench
            .machine
            .changes(GROUP, 10, 0)
            .unwrap()
            .unwrap()
            .changes;
        3 * changes[0].bytes()
    });
}

#[test]
fn a_key_that_is_deleted_and_put_again_at_the_compacted_revision_stays() {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    let ops = [
        Op::RequestDeleteRange(delete("\0", "\0")),
        Op::RequestPut(put("k", "2")),
    ];
    let op = |request| RequestOp {
        request: Some(request),
    };
    let request = TxnRequest {
        success: ops.map(op).into(),
        ..TxnRequest::default()
    };
    bench.txn(request).unwrap(); // 3
    for (compacted, stored) in [(3, &[3, 3][..]), (4, &[3, 4])] {
        if compacted == 4 {
            bench.set("l", "1");
        }
        bench.compact(compacted).unwrap();
        settle(&bench.machine);
        assert_eq!(bench.stored(), stored, "at {compacted}");
        bench = bench.reopen();
        assert_eq!(bench.range(&range("k", "")).kvs, [kv("k", "2", (3, 3, 1))]);
    }
}

#[test]
fn changes_that_are_forgotten_before_they_are_stored_never_are() {
    let mut bench = Bench::new();
    let machine = Arc::clone(&bench.machine);
    let slot = machine.inner.find_or_create_slot(GROUP);
    let pause = slot.checkpoint_lock.lock();
    for value in ["1", "2", "3"] {
        bench.set("k", value);
    }
    bench.compact(4).unwrap();
    machine
        .inner
        .with_loaded_group(GROUP, Group::sweep)
        .unwrap();
    drop(pause);
    drop((slot, machine));
    assert_eq!(bench.stored(), [4]);
    assert_eq!(bench.reopen().stored(), [4]);
}

#[test]
fn a_compaction_cut_short_is_finished_after_a_restart() {
    const KEYS: usize = 5000; // several steps
    let mut bench = Bench::new();
    for round in 0..2 {
        for key in 0..KEYS {
            let request = PutRequest {
                key: format!("{key}").into(),
                ..put("", if round == 0 { "old" } else { "new" })
            };
            bench.request_entry(Request::Put(request));
        }
    }
    bench.machine.apply(&bench.log).unwrap();
    let newest = bench.machine.revision(GROUP).unwrap();
    bench.compact(newest).unwrap();
    bench.machine.flush().unwrap(); // perhaps in the middle
    let answer = bench.range(&all_at(0));
    let hash = bench.machine.hash(GROUP, 0).unwrap();
    let bench = bench.reopen();
    assert_eq!(bench.machine.hash(GROUP, 0).unwrap(), hash);
    settle(&bench.machine);
    assert_eq!(bench.stored().len(), KEYS);
    assert_eq!(bench.machine.hash(GROUP, 0).unwrap(), hash);
    assert_eq!(bench.range(&all_at(0)), answer);
}

#[test]
fn a_compaction_during_a_sweep_changes_no_fingerprint_and_is_swept_too() {
    let mut bench = Bench::new();
    for _ in 0..3 {
        for key in 0..3000 {
            let key = format!("{key}").into();
            bench.request_entry(Request::Put(PutRequest { key, ..put("", "") }));
        }
    }
    bench.machine.apply(&bench.log).unwrap();
    let sweep = |group: &mut Group| {
        group.compact(6001);
        group.sweep();
        group.compact(9001);
        let mut prints = vec![group.fingerprint()];
        while group.has_unfinished_sweep() {
            group.sweep();
            prints.push(group.fingerprint());
        }
        prints.dedup();
        (prints.len(), group.keys.changes())
    };
    assert_eq!(
        bench.machine.inner.with_loaded_group(GROUP, sweep),
        Some((1, 3000))
    );
}
