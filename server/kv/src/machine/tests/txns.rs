//! Transactions: comparisons, branches, and what their requests see of each other.

use std::sync::mpsc;
use std::time::Duration;

use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::response_op::Response as Answer;
use multiraft_proto::etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest};

use super::leases::grant;
use super::*;
use crate::Credentials;
use crate::machine::ReadConsistency;

fn ops(requests: impl IntoIterator<Item = Op>) -> Vec<RequestOp> {
    let op = |request| RequestOp {
        request: Some(request),
    };
    requests.into_iter().map(op).collect()
}

fn txn(
    compare: impl Into<Vec<Compare>>,
    success: impl IntoIterator<Item = Op>,
    failure: impl IntoIterator<Item = Op>,
) -> TxnRequest {
    TxnRequest {
        compare: compare.into(),
        success: ops(success),
        failure: ops(failure),
    }
}

fn set(key: &'static str, value: &'static str) -> Op {
    Op::RequestPut(put(key, value))
}

fn get(key: &'static str) -> Op {
    Op::RequestRange(range(key, ""))
}

fn compare(key: &'static str, result: CompareResult, wanted: TargetUnion) -> Compare {
    let target = match wanted {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare {
        result: result as i32,
        target: target as i32,
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(wanted),
    }
}

fn is_version(key: &'static str, version: i64) -> Compare {
    compare(key, CompareResult::Equal, TargetUnion::Version(version))
}

impl Bench {
    /// What only reads is answered in the same way without an entry.
    pub fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, Refusal> {
        let is_begun = self.last() > Index::ZERO;
        let consulted = ReadConsistency::of(&request).filter(|_| is_begun).map(|_| {
            let from = Credentials::None;
            let answer =
                (self.machine).read_only_txn(GROUP, self.last(), &from, &request, &mut |_| true);
            answer.map(|answer| answer.expect("it is in memory"))
        });
        let applied = match self.request(Request::Txn(request)) {
            Ok(Response::Txn(response)) => Ok(response),
            Ok(other) => panic!("{other:?}"),
            Err(refusal) => Err(refusal),
        };
        match consulted {
            Some(Ok(answer)) => assert_eq!(applied.as_ref(), Ok(&answer)),
            Some(Err(KvError::Refused(refusal))) => assert_eq!(applied, Err(refusal)),
            Some(Err(error)) => panic!("{error}"),
            None => {}
        }
        applied
    }

    fn holds(&mut self, compare: &Compare) -> bool {
        let response = self.txn(txn([compare.clone()], [], [])).unwrap();
        assert_eq!(response.responses, []);
        response.succeeded
    }
}

/// The revision of an answer's header, and its keys: those read, or those before.
fn seen(response: &ResponseOp) -> (i64, Vec<(Bytes, Bytes)>) {
    let (header, kvs) = match response.response.clone().unwrap() {
        Answer::ResponseRange(range) => (range.header, range.kvs),
        Answer::ResponsePut(put) => (put.header, put.prev_kv.into_iter().collect()),
        Answer::ResponseDeleteRange(deleted) => (deleted.header, deleted.prev_kvs),
        Answer::ResponseTxn(txn) => (txn.header, Vec::new()),
    };
    let kvs = kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
    (header.unwrap().revision, kvs)
}

#[test]
fn each_target_is_compared_in_each_way() {
    let mut bench = Bench::new();
    grant(&mut bench, 5, 60).unwrap();
    bench.set("k", "a");
    let leased = PutRequest {
        lease: 5,
        ..put("k", "b")
    };
    bench.put(leased).unwrap(); // created 2, modified 3, version 2
    let value = |value: &'static str| TargetUnion::Value(value.into());
    for [less, equal, more] in [
        [1, 2, 3].map(TargetUnion::Version),
        [1, 2, 3].map(TargetUnion::CreateRevision),
        [2, 3, 4].map(TargetUnion::ModRevision),
        [4, 5, 6].map(TargetUnion::Lease),
        ["a", "b", "ba"].map(value),
    ] {
        for (result, want) in [
            (CompareResult::Equal, [false, true, false]),
            (CompareResult::NotEqual, [true, false, true]),
            (CompareResult::Greater, [true, false, false]),
            (CompareResult::Less, [false, false, true]),
        ] {
            let wanted = [&less, &equal, &more];
            let got = wanted.map(|wanted| bench.holds(&compare("k", result, wanted.clone())));
            assert_eq!(got, want, "{result:?} {wanted:?}");
        }
    }
}

#[test]
fn a_key_that_is_not_there_has_only_zeros_and_no_value() {
    let mut bench = Bench::new();
    bench.set("k", "");
    bench.delete(delete("k", "")).unwrap();
    for key in ["k", "never"] {
        for wanted in [
            TargetUnion::Version(0),
            TargetUnion::CreateRevision(0),
            TargetUnion::ModRevision(0),
            TargetUnion::Lease(0),
        ] {
            assert!(bench.holds(&compare(key, CompareResult::Equal, wanted)));
        }
        for result in [CompareResult::Equal, CompareResult::NotEqual] {
            let value = TargetUnion::Value(Bytes::new());
            assert!(!bench.holds(&compare(key, result, value)), "{result:?}");
        }
    }
    bench.set("k", "");
    let mut nothing = compare("k", CompareResult::Equal, TargetUnion::Value("".into()));
    for target_union in [None, Some(TargetUnion::Version(9))] {
        nothing.target_union = target_union; // of another target: as if there were none
        assert!(bench.holds(&nothing));
    }
}

#[test]
fn a_comparison_of_a_range_holds_for_each_of_its_keys() {
    let mut bench = Bench::new();
    bench.set("a", "1"); // 2
    bench.set("b", "1"); // 3
    bench.set("c", "2"); // 4
    let mut holds = |end: &'static str, result, wanted| {
        let mut compare = compare("a", result, wanted);
        compare.range_end = end.into();
        bench.holds(&compare)
    };
    let is_one = || TargetUnion::Value("1".into());
    assert!(holds("c", CompareResult::Equal, is_one()));
    assert!(!holds("\0", CompareResult::Equal, is_one()));
    assert!(holds(
        "\0",
        CompareResult::Less,
        TargetUnion::ModRevision(5)
    ));
    assert!(!holds(
        "\0",
        CompareResult::Less,
        TargetUnion::ModRevision(4)
    ));
    // Without keys it is as one that is not there.
    assert!(holds("a", CompareResult::Equal, TargetUnion::Version(0)));
    assert!(!holds("a", CompareResult::NotEqual, is_one()));
}

#[test]
fn one_comparison_that_does_not_hold_takes_the_other_branch() {
    let mut bench = Bench::new();
    let request = |versions: [i64; 2]| {
        let compares = [is_version("a", versions[0]), is_version("b", versions[1])];
        txn(
            compares,
            [set("which", "success")],
            [set("which", "failure")],
        )
    };
    for (versions, branch) in [
        ([0, 0], "success"),
        ([1, 0], "failure"),
        ([0, 1], "failure"),
    ] {
        let response = bench.txn(request(versions)).unwrap();
        assert_eq!(response.succeeded, branch == "success");
        assert_eq!(bench.range(&range("which", "")).kvs[0].value, branch);
    }
    let response = bench.txn(txn([], [set("which", "always")], [])).unwrap();
    assert!(response.succeeded);
}

#[test]
fn requests_see_those_before_them_and_all_happen_at_one_revision() {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    bench.set("l", "1"); // 3
    let before = Op::RequestRange(RangeRequest {
        revision: 3,
        ..range("k", "m")
    });
    let with_previous = PutRequest {
        prev_kv: true,
        ..put("k", "2")
    };
    let success = [
        get("k"),
        Op::RequestPut(with_previous),
        get("k"),
        Op::RequestDeleteRange(delete("l", "m")),
        Op::RequestRange(range("\0", "\0")),
        before,
        set("m", "1"),
    ];
    let response = bench.txn(txn([], success, [])).unwrap();
    let header = response.header.unwrap();
    assert_eq!((header.revision, header.raft_term), (4, TERM.0));
    let pair = |key: &'static str, value: &'static str| (Bytes::from(key), Bytes::from(value));
    let want = [
        (3, vec![pair("k", "1")]),
        (4, vec![pair("k", "1")]),
        (4, vec![pair("k", "2")]),
        (4, vec![pair("l", "1")]),
        (4, vec![pair("k", "2")]),
        (4, vec![pair("k", "1"), pair("l", "1")]),
        (4, vec![]),
    ];
    let got: Vec<_> = response.responses.iter().map(seen).collect();
    assert_eq!(got, want);
    let kvs = [kv("k", "2", (2, 4, 2)), kv("m", "1", (4, 4, 1))];
    assert_eq!(bench.range(&all_at(0)).kvs, kvs);
    assert_eq!(bench.set("n", "1"), 5);
}

#[test]
fn a_transaction_that_changes_nothing_takes_no_revision() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    let nothing = Op::RequestDeleteRange(delete("l", "\0"));
    let response = bench
        .txn(txn([], [get("k"), nothing], [set("k", "2")]))
        .unwrap();
    assert_eq!(response.header.unwrap().revision, 2);
    assert_eq!(bench.set("k", "2"), 3);
}

#[test]
fn comparisons_of_inner_transactions_come_before_all_changes() {
    let mut bench = Bench::new();
    let inner = |key: &'static str| {
        let is_new = is_version("a", 0);
        Op::RequestTxn(txn([is_new], [set(key, "new")], [set(key, "old")]))
    };
    let deeper = Op::RequestTxn(txn([is_version("a", 1)], [], [inner("c"), get("a")]));
    let response = bench
        .txn(txn([], [set("a", "1"), inner("b"), deeper], []))
        .unwrap();
    let Some(Answer::ResponseTxn(deeper)) = &response.responses[2].response else {
        panic!("{response:?}");
    };
    assert!(!deeper.succeeded);
    assert_eq!(
        seen(&deeper.responses[1]).1[0].1,
        "1",
        "but reads come in order"
    );
    let values = bench.range(&range("b", "\0")).kvs.into_iter();
    assert_eq!(
        values.map(|kv| kv.value).collect::<Vec<_>>(),
        ["new", "new"]
    );
    assert_eq!(bench.set("k", "1"), 3);
}

#[test]
fn a_refused_transaction_changes_nothing() {
    let mut bench = Bench::new();
    for value in ["1", "2", "3"] {
        bench.set("k", value);
    }
    bench.compact(3).unwrap();
    let at = |revision| {
        Op::RequestRange(RangeRequest {
            revision,
            ..range("k", "")
        })
    };
    let with = |change: fn(&mut PutRequest)| {
        let mut request = put("missing", "");
        change(&mut request);
        Op::RequestPut(request)
    };
    for (op, want) in [
        (with(|r| r.lease = 9), Refusal::LeaseNotFound),
        (with(|r| r.ignore_value = true), Refusal::KeyNotFound),
        (with(|r| r.ignore_lease = true), Refusal::KeyNotFound),
        (with(|r| r.key.clear()), Refusal::EmptyKey),
        (at(2), Refusal::Compacted),
        (at(5), Refusal::FutureRevision), // also not its own
        (set("a", "2"), Refusal::DuplicateKey),
    ] {
        let inner = Op::RequestTxn(txn([is_version("a", 1)], [], [op.clone()]));
        for op in [op.clone(), inner] {
            let refused = bench.txn(txn([], [set("a", "1"), op.clone()], []));
            assert_eq!(refused, Err(want), "{op:?}");
        }
        assert_eq!(bench.range(&all_at(0)).kvs, [kv("k", "3", (2, 4, 3))]);
    }
    // What a branch asks for that is not taken does not matter, but for its form.
    let lacks_lease = with(|r| r.lease = 9);
    let taken = bench.txn(txn([], [set("a", "1")], [at(9), lacks_lease]));
    assert_eq!(taken.unwrap().header.unwrap().revision, 5);
    assert_eq!(bench.machine.applied(GROUP).unwrap(), bench.last());
}

#[test]
fn only_what_may_be_old_is_read_without_a_quorum() {
    let read = |serializable| {
        Op::RequestRange(RangeRequest {
            serializable,
            ..range("k", "")
        })
    };
    let nested = Op::RequestTxn(txn([], [read(true)], []));
    for (request, want) in [
        (
            txn([], [read(true)], [read(true)]),
            Some(ReadConsistency::Serializable),
        ),
        (
            txn([], [read(true)], [read(false)]),
            Some(ReadConsistency::Linearizable),
        ),
        (
            txn([is_version("k", 1)], [], []),
            Some(ReadConsistency::Linearizable),
        ),
        (txn([], [read(true)], [set("k", "v")]), None),
        (txn([], [nested], []), None),
    ] {
        assert_eq!(ReadConsistency::of(&request), want, "{request:?}");
    }
}

#[test]
fn a_transaction_that_only_reads_shares_the_group_with_other_readers() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    let (machine, last) = (Arc::clone(&bench.machine), bench.last());
    let slot = machine.inner.find_or_create_slot(GROUP);
    let _memory = slot.memory.read();
    let is_one = compare("k", CompareResult::Equal, TargetUnion::Value("1".into()));
    let request = txn([is_one], [get("k")], []);
    let (answered, answers) = mpsc::channel();
    std::thread::spawn(move || {
        let answer =
            (bench.machine).read_only_txn(GROUP, last, &Credentials::None, &request, &mut |_| true);
        answered.send(answer.unwrap().unwrap()).ok();
    });
    let answer = answers.recv_timeout(Duration::from_secs(30)).unwrap();
    assert!(answer.succeeded && answer.responses.len() == 1);
}
