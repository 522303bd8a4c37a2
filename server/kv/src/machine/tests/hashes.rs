//! The number by which members are compared, and reads that do not wait for the disk.

use multiraft_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::*;

#[test]
fn equal_logs_give_equal_hashes_whatever_the_batches_and_flushes() {
    let mut bench = restore::history(60);
    bench.compact(20).unwrap();
    bench.set("a", "after"); // a key that was deleted, and may be forgotten or not
    bench.compact(30).unwrap();
    for key in ["a", "b", "c"] {
        bench.set(key, "later");
    }
    let newest = bench.machine.revision(GROUP).unwrap();
    let other = Bench::new();
    for (at, batch) in bench.log.chunks(7).enumerate() {
        other.machine.apply(batch).unwrap();
        match at % 3 {
            0 => other.machine.flush().unwrap(),
            1 => settle(&other.machine),
            _ => {}
        }
    }
    for revision in [0, 30, 31, newest] {
        let hash = bench.machine.hash(GROUP, revision).unwrap();
        assert_eq!(other.machine.hash(GROUP, revision).unwrap(), hash);
        assert_eq!(hash.revision, if revision == 0 { newest } else { revision });
        assert_eq!(hash.compacted, 30);
        assert_eq!(hash.header.revision, newest);
    }
    for (revision, want) in [
        (29, Refusal::Compacted),
        (newest + 1, Refusal::FutureRevision),
    ] {
        let error = bench.machine.hash(GROUP, revision).unwrap_err();
        assert!(matches!(error, KvError::Refused(refusal) if refusal == want));
    }
}

#[test]
fn a_hash_is_that_of_its_revision_while_the_group_changes() {
    let mut bench = restore::history(60);
    let at = bench.machine.revision(GROUP).unwrap();
    let hash = bench.machine.hash(GROUP, at).unwrap().hash;
    let machine = Arc::clone(&bench.machine);
    std::thread::scope(|threads| {
        let hashing = threads.spawn(move || {
            for _ in 0..100 {
                assert_eq!(machine.hash(GROUP, at).unwrap().hash, hash);
            }
        });
        while !hashing.is_finished() {
            bench.set("b", "later");
            bench.set("new", "later");
            bench.delete(delete("a", "c")).unwrap();
        }
    });
}

#[test]
fn another_value_gives_another_hash() {
    let hash = |values: [&'static str; 2], revision| {
        let mut bench = Bench::new();
        for value in values {
            bench.set("k", value);
        }
        bench.machine.hash(GROUP, revision).unwrap().hash
    };
    assert_eq!(hash(["1", "2"], 0), hash(["1", "2"], 3));
    assert_ne!(hash(["1", "2"], 0), hash(["1", "3"], 0));
    assert_ne!(
        hash(["1", "2"], 0),
        hash(["0", "2"], 0),
        "history counts too"
    );
    assert_eq!(hash(["1", "2"], 2), hash(["1", "3"], 2));
}

#[test]
fn a_read_from_memory_is_as_any_other() {
    let mut bench = restore::history(40);
    let sorted = RangeRequest {
        sort_order: SortOrder::Descend as i32,
        sort_target: SortTarget::Value as i32,
        limit: 1,
        ..all_at(0)
    };
    let requests = [
        all_at(0),
        all_at(7),
        sorted,
        range("a", ""),
        range("none", ""),
    ];
    for request in &requests {
        let now = bench
            .machine
            .range_now(GROUP, bench.last(), &Credentials::None, request);
        assert_eq!(now.unwrap().unwrap(), bench.range(request), "{request:?}");
    }
    let refused =
        bench
            .machine
            .range_now(GROUP, bench.last().next(), &Credentials::None, &all_at(0));
    assert!(matches!(refused, Some(Err(KvError::Behind { .. }))));

    bench.machine.flush().unwrap();
    bench = bench.reopen();
    let now = |revision| {
        (bench.machine).range_now(GROUP, Index::ZERO, &Credentials::None, &all_at(revision))
    };
    assert!(now(0).is_none(), "nobody has used the group yet");
    let answer = bench.range(&all_at(0));
    assert_eq!(
        now(0).unwrap().unwrap(),
        answer,
        "values that were read stay"
    );
    assert!(now(7).is_none(), "but for old ones");
}

#[test]
fn values_beyond_their_limit_are_let_go_and_read_again() {
    let mut bench = Bench::new();
    let limit = bench.machine.inner.budget.values;
    let value = "a large value ".repeat(4000);
    let keys = 2 * limit / value.len();
    for key in 0..keys {
        let request = PutRequest {
            key: format!("{key:03}").into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        bench.put(request).unwrap();
    }
    let is_crowded = || bench.machine.inner.cached.bytes() > limit;
    for round in 0..2 {
        for key in 0..keys {
            let request = RangeRequest {
                key: format!("{key:03}").into(),
                ..RangeRequest::default()
            };
            assert_eq!(bench.range(&request).kvs[0].value, value, "{round}");
        }
        while is_crowded() {
            std::thread::yield_now();
        }
    }
}
