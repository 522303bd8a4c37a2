//! What one transaction, and all that are applied with it, may read.

use multiraft_proto::etcdserverpb::compare::CompareTarget;
use multiraft_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{Compare, LeaseRevokeRequest, RequestOp, TxnRequest};

use super::*;
use crate::work::Work;

fn txn(requests: impl IntoIterator<Item = Op>) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        success: requests.into_iter().map(op).collect(),
        ..TxnRequest::default()
    }
}

/// The work of a request; `None`: it is not worth counting. A count that does not wait gives the same, or nothing.
pub(super) fn work(machine: &KvMachine, request: &Request) -> Result<Option<Work>, Refusal> {
    let Some(reach) = machine.reach(GROUP, request) else {
        return Ok(None);
    };
    let refusal = |error| match error {
        KvError::Refused(refusal) => refusal,
        error => panic!("{error}"),
    };
    let counted = machine.work(GROUP, &reach).map_err(refusal);
    if let Some(now) = machine.work_now(GROUP, &reach) {
        assert_eq!(now.map_err(refusal), counted);
    }
    counted.map(Some)
}

#[test]
fn what_is_read_beyond_all_measure_is_left_out_and_changes_are_made() {
    let mut bench = Bench::new();
    let large = PutRequest {
        value: vec![b'v'; 300 << 10].into(), // an answer has room for three in tests
        ..put("large", "")
    };
    bench.put(large).unwrap();
    let read = |times, key| {
        let gets = vec![Op::RequestRange(range("large", "")); times];
        let changed = Op::RequestPut(put(key, "v"));
        Request::Txn(txn(gets.into_iter().chain([changed])))
    };
    assert_eq!(bench.request(read(4, "a")), Ok(Response::Unanswered));
    assert_eq!(bench.keys(&range("a", "")).2, 1);
    assert!(matches!(bench.request(read(3, "b")), Ok(Response::Txn(_))));

    // Those that are applied together share the room; one that does not fit leaves it to the others.
    let requests = [read(2, "c"), read(2, "d"), read(1, "e"), read(1, "f")];
    let entries = requests.map(|request| bench.request_entry(request));
    let outcomes = bench.machine.apply(&entries).unwrap();
    let is_answered = outcomes.into_iter().map(|outcome| {
        let answer = outcome.unwrap().result.unwrap();
        answer != Response::Unanswered
    });
    assert_eq!(is_answered.collect::<Vec<_>>(), [true, false, true, false]);
    assert_eq!(bench.keys(&range("c", "g")).2, 4);

    // So it is with what was there before.
    let before = vec![Op::RequestDeleteRange(delete("none", "")); 2];
    let puts = ["large", "a"].map(|key| {
        Op::RequestPut(PutRequest {
            prev_kv: true,
            ..put(key, "small")
        })
    });
    let gets = vec![Op::RequestRange(range("large", "")); 3];
    let request = txn(gets.into_iter().chain(before).chain(puts));
    let answer = bench.request(Request::Txn(request));
    assert_eq!(answer, Ok(Response::Unanswered));
    assert_eq!(bench.range(&range("large", "")).kvs[0].value, "small");
    let mut bench = bench.reopen();
    assert_eq!(bench.range(&range("large", "")).kvs[0].value, "small");
    assert!(bench.delete(delete("a", "\0")).is_ok());
}

#[test]
fn a_transaction_looks_at_so_many_keys_and_no_more() {
    let mut bench = Bench::new();
    for key in ["a", "b", "c", "d", "e"] {
        bench.set(key, "v");
    }
    let all = || Op::RequestRange(range("a", "\0"));
    let compare = Compare {
        key: "a".into(),
        range_end: "\0".into(),
        ..Compare::default()
    };
    let compared = TxnRequest {
        compare: vec![compare],
        ..txn([all(), all()])
    };
    let deleted = Op::RequestDeleteRange(delete("a", "\0"));
    // Tests allow 12 keys.
    for (request, may_reach_far, is_refused) in [
        (txn([all(), all()]), false, false),
        (txn([all(), all(), all()]), true, true),
        (txn(vec![Op::RequestRange(range("a", "")); 9]), false, false),
        (txn(vec![Op::RequestRange(range("b", "d")); 6]), true, false),
        (txn(vec![Op::RequestRange(range("b", "d")); 7]), true, true),
        (compared, true, true),
        (
            txn([all(), Op::RequestTxn(txn([deleted, all()]))]),
            true,
            true,
        ),
    ] {
        let consulted = bench.machine.reach_of_read_only_txn(GROUP, &request);
        assert_eq!(consulted.is_some(), may_reach_far, "{request:?}");
        let counted = work(&bench.machine, &Request::Txn(request.clone()));
        let refused = counted == Err(Refusal::TooManyOps);
        assert_eq!(refused, is_refused, "{request:?}");
    }
    for key in 0..20 {
        let request = PutRequest {
            key: format!("f{key}").into(),
            ..PutRequest::default()
        };
        bench.put(request).unwrap();
    }
    let check = |request| work(&bench.machine, &Request::Txn(request));
    check(txn([all()])).unwrap();
    check(txn([all(), all()])).unwrap_err();
}

/// They may have to come from the disk, whether they are told or not. Tests take one for four keys.
#[test]
fn a_transaction_looks_at_few_values() {
    let mut bench = Bench::new();
    for key in ["a", "b", "c"] {
        bench.set(key, "v");
    }
    bench.delete(delete("c", "")).unwrap(); // has none
    let changes = || Op::RequestPut(put("z", "v"));
    let compared = |end: &'static str, then: Op| TxnRequest {
        compare: vec![Compare {
            target: CompareTarget::Value as i32,
            key: "a".into(),
            range_end: end.into(),
            ..Compare::default()
        }],
        ..txn([then])
    };
    let filtered = |key| {
        Op::RequestRange(RangeRequest {
            max_create_revision: 1,
            ..range(key, "\0")
        })
    };
    for (request, is_refused) in [
        (compared("", changes()), false),
        (compared("\0", changes()), false),
        (txn([filtered("a"), changes()]), false),
        (txn([filtered("a"), filtered("b"), changes()]), true),
        (txn([filtered("a"), filtered("b")]), true), // it enters the log if a compaction overtakes it
        (
            compared("\0", Op::RequestTxn(txn([filtered("b"), changes()]))),
            true,
        ),
    ] {
        let checked = work(&bench.machine, &Request::Txn(request.clone()));
        assert_eq!(checked.is_err(), is_refused, "{request:?}");
    }
    let consulted = txn([filtered("a"), filtered("b")]);
    assert!(
        bench
            .machine
            .reach_of_read_only_txn(GROUP, &consulted)
            .is_none()
    );
}

#[test]
fn a_request_deletes_so_many_keys_and_no_more() {
    let mut bench = Bench::new();
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        bench.set(key, "v"); // as many as may go at once in tests
    }
    bench.delete(delete("a", "")).unwrap();
    bench.set("i", "v");
    let machine = Arc::clone(&bench.machine);
    let deletion = |key, end| work(&machine, &Request::DeleteRange(delete(key, end)));
    assert_eq!(deletion("a", "\0").unwrap().unwrap().deleted, 8);
    bench.set("j", "v");
    let error = deletion("a", "\0").unwrap_err();
    assert_eq!(error, Refusal::TooManyKeys);
    assert!(error.to_string().contains("at most 8 keys"), "{error}");
    assert_eq!(deletion("a", ""), Ok(None));
    deletion("b", "\0").unwrap_err();
    deletion("c", "\0").unwrap();
    let [first, rest] = [delete("a", "d"), delete("d", "\0")].map(Op::RequestDeleteRange);
    let both = Request::Txn(txn([first.clone(), rest]));
    assert_eq!(work(&machine, &both), Err(Refusal::TooManyKeys));
    work(&machine, &Request::Txn(txn([first]))).unwrap();
}

#[test]
fn more_memory_admits_a_larger_deletion_and_each_replica_applies_it() {
    let (mut small, dir) = (Bench::new(), tempfile::tempdir().unwrap());
    for key in 'a'..='q' {
        small.set(key.to_string().leak(), "v");
    }
    let large = KvMachine::open_within(dir.path(), 0, 1 << 30, None).unwrap();
    large.apply(&small.log).unwrap();
    let from = |key| Request::DeleteRange(delete(key, "\0"));
    let error = work(&large, &from("a")).unwrap_err();
    assert!(error.to_string().contains("--memory"), "{error}");
    assert_eq!(work(&large, &from("b")).unwrap().unwrap().deleted, 16);
    assert_eq!(work(&small.machine, &from("b")), Err(Refusal::TooManyKeys));
    assert_eq!(small.delete(delete("b", "\0")).unwrap().deleted, 16);
}

#[test]
fn a_deletion_that_would_take_more_than_the_memory_is_refused() {
    let (mut bench, dir) = (Bench::new(), tempfile::tempdir().unwrap());
    for key in 'a'..='h' {
        bench.set(key.to_string().leak(), "v");
    }
    let small = KvMachine::open_within(dir.path(), 0, 4096, None).unwrap();
    small.apply(&bench.log).unwrap();
    let from = |key| Request::DeleteRange(delete(key, "\0"));
    let error = work(&small, &from("a")).unwrap_err();
    assert!(error.to_string().contains("--memory"), "{error}");
    assert_eq!(work(&small, &from("b")).unwrap().unwrap().deleted, 7);
}

/// Four values of 300 KiB. Tests allow a MiB to be copied, and a MiB to be compared.
fn large_values() -> Bench {
    let mut bench = Bench::new();
    for key in ["a", "b", "c", "d"] {
        let large = PutRequest {
            value: vec![b'v'; 300 << 10].into(),
            ..put(key, "")
        };
        bench.put(large).unwrap();
    }
    bench
}

fn keep(key: &'static str) -> PutRequest {
    PutRequest {
        ignore_value: true,
        ..put(key, "")
    }
}

#[test]
fn the_values_that_a_request_copies_or_reads_are_counted() {
    let mut bench = large_values();
    let machine = Arc::clone(&bench.machine);
    let kib = |request: TxnRequest| {
        let work = work(&machine, &Request::Txn(request))?.unwrap_or_default();
        Ok((work.copied_bytes >> 10, work.read_bytes >> 10))
    };
    let keeps = ["a", "b", "c", "d"].map(|key| Op::RequestPut(keep(key)));
    assert_eq!(kib(txn(keeps[..3].to_vec())), Ok((900, 0)));
    assert_eq!(kib(txn(keeps)), Err(Refusal::TooLarge));
    let change = || Op::RequestPut(put("z", "v"));
    let get = Op::RequestRange(range("a", ""));
    let first_two = Op::RequestRange(RangeRequest {
        limit: 2,
        ..range("a", "\0")
    });
    assert_eq!(kib(txn([get.clone(), change()])), Ok((0, 0)));
    assert_eq!(kib(txn([first_two, change()])), Ok((0, 600)));
    assert_eq!(kib(txn([get.clone(), get, change()])), Ok((0, 600)));
    let filtered = Op::RequestRange(RangeRequest {
        max_mod_revision: 1,
        ..range("a", "")
    });
    assert_eq!(kib(txn([filtered, change()])), Ok((0, 300)));
    bench.set("0", "small");
    let last = |limit| {
        Op::RequestRange(RangeRequest {
            limit,
            sort_order: SortOrder::Descend as i32,
            ..range("0", "c")
        })
    };
    assert_eq!(kib(txn([last(1), change()])), Ok((0, 300)));
    assert_eq!(kib(txn([last(i64::MAX), change()])), Ok((0, 600)));
    let newest = |revision| {
        Op::RequestRange(RangeRequest {
            limit: 1,
            sort_order: SortOrder::Descend as i32,
            sort_target: SortTarget::Mod as i32,
            revision,
            ..range("b", "\0")
        })
    };
    assert_eq!(kib(txn([newest(0), change()])), Ok((0, 900)));
    bench
        .request(Request::DeleteRange(delete("a", "\0")))
        .unwrap();
    assert_eq!(kib(txn([newest(0), change()])), Ok((0, 0)));
    assert_eq!(kib(txn([newest(4), change()])), Ok((0, 600)));
}

#[test]
fn the_store_takes_copied_values_before_more_are_made() {
    let mut bench = large_values();
    let entries: Vec<_> = (0..256)
        .map(|_| bench.request_entry(Request::Put(keep("a"))))
        .collect();
    let (machine, last) = (&bench.machine, bench.last());
    let outcomes = std::thread::scope(|scope| {
        let slot = machine.inner.find_or_create_slot(GROUP);
        let paused = slot.checkpoint_lock.lock();
        let before = machine.applied(GROUP).unwrap();
        let applying = scope.spawn(|| machine.apply(&entries).unwrap());
        while machine.applied(GROUP).unwrap() == before {
            std::thread::yield_now();
        }
        assert!(
            machine.applied(GROUP).unwrap() < last,
            "75 MiB are more than may wait"
        );
        drop(paused);
        applying.join().unwrap()
    });
    let indexes = outcomes.into_iter().map(|outcome| outcome.unwrap().index);
    assert!(indexes.eq(entries.iter().map(|(_, entry)| entry.index)));
}

#[test]
fn a_lease_has_no_more_keys_than_can_go_at_once() {
    let mut bench = Bench::new();
    let leased = |key, lease| PutRequest {
        lease,
        ..put(key, "v")
    };
    for lease in [5, 6] {
        super::leases::grant(&mut bench, lease, 60).unwrap();
    }
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        assert_eq!(
            work(&bench.machine, &Request::Put(leased(key, 5))),
            Ok(None)
        );
        bench.put(leased(key, 5)).unwrap();
    }
    let work = |request| work(&bench.machine, &request);
    let nested = txn([Op::RequestTxn(txn([Op::RequestPut(leased("i", 5))]))]);
    assert_eq!(work(Request::Txn(nested)), Err(Refusal::LeaseFull));
    work(Request::Put(leased("a", 5))).unwrap();
    work(Request::Put(leased("i", 6))).unwrap();
    let revoked = work(Request::LeaseRevoke(LeaseRevokeRequest { id: 5 }));
    assert_eq!(revoked.unwrap().unwrap().deleted, 8);

    let told = |goes_on| bench.machine.lease_while(GROUP, Index::ZERO, 5, goes_on);
    assert!(told(None).unwrap().1.unwrap().keys.is_empty());
    let full = bench
        .machine
        .lease_while(GROUP, Index::ZERO, 5, Some(&mut |_| false));
    assert!(matches!(full, Err(KvError::Interrupted)));
}

/// Tests allow 4 KiB of keys to go at once.
#[test]
fn long_keys_go_a_few_at_a_time() {
    let mut bench = Bench::new();
    super::leases::grant(&mut bench, 5, 60).unwrap();
    let long = |letter, lease| PutRequest {
        key: vec![letter; 1500].into(),
        lease,
        ..PutRequest::default()
    };
    let machine = Arc::clone(&bench.machine);
    let work = |request| work(&machine, &request);
    for letter in *b"abb" {
        work(Request::Put(long(letter, 5))).unwrap();
        bench.put(long(letter, 5)).unwrap();
    }
    assert_eq!(work(Request::Put(long(b'c', 5))), Err(Refusal::LeaseFull));
    let revoked = work(Request::LeaseRevoke(LeaseRevokeRequest { id: 5 }));
    assert_eq!(revoked.unwrap().unwrap().deleted_bytes, 3000);
    bench.put(long(b'a', 0)).unwrap();
    work(Request::Put(long(b'c', 5))).unwrap();
    bench.put(long(b'c', 5)).unwrap();
    let deletion = |key| work(Request::DeleteRange(delete(key, "\0")));
    assert_eq!(deletion("a"), Err(Refusal::TooManyKeys));
    assert_eq!(deletion("b").unwrap().unwrap().deleted_bytes, 3000);
}
