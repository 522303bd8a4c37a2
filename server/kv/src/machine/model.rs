#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! A property test of the key-value state machine: for random requests, it must respond exactly like a simple reference model.

use bytes::Bytes;
use multiraft_engine::block::EntryKind;
use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::range_request::SortOrder;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use multiraft_proto::kv_command::LeaseExpiry;
use proptest::collection::vec;
use proptest::prelude::*;

use super::tests::restore::{restore, state_of};
use super::tests::{Bench, GROUP, TERM, all_at};
use super::*;
use crate::auth::Credentials;
use crate::command::Request;
use crate::model::Model;
use crate::snapshot::tests::Source;

/// One random action of the test.
#[derive(Debug, Clone)]
enum Step {
    Apply(Request),
    /// Compacts at this fraction of the newest revision. The fraction may exceed 1.
    Compact(f64),
    /// Expires a lease, as the leader would.
    Expire(i64),
    /// Reads a range at this fraction of the newest revision.
    Range(RangeRequest, f64),
    /// Writes all applied entries to the on-disk store.
    Flush,
    /// Finishes the background work and evicts all cached values, so that reads must use the store.
    Evict,
    /// Simulates a crash and a restart, which replays the missing entries.
    Reopen,
    /// Continues on a new state machine, which restores the group from a snapshot.
    Move,
    /// Applies these requests, and undoes them by restoring an earlier snapshot.
    Rewind(Vec<Request>),
}

/// Generates one of a few keys, so that requests overlap. The keys are prefixes of each other, and end in extreme bytes.
fn key() -> impl Strategy<Value = Bytes> {
    proptest::sample::select(vec![
        &b"\x00"[..],
        b"a",
        b"a\x00",
        b"a\xff",
        b"ab",
        b"b",
        b"\xff",
        b"\xff\xff",
    ])
    .prop_map(Bytes::from_static)
}

fn range_end() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        Just(Bytes::new()),
        Just(Bytes::from_static(b"\0")),
        key(),
        Just(Bytes::from_static(b"c")),
    ]
}

prop_compose! {
    fn put()(
        key in key(),
        value in "[a-c]{0,2}",
        prev_kv in any::<bool>(),
        lease in 0..6_i64,
        kind in 0..8,
    ) -> PutRequest {
        let (ignore_value, ignore_lease) = (kind == 0, kind == 1);
        PutRequest {
            key,
            value: if ignore_value { Bytes::new() } else { value.into() },
            prev_kv,
            ignore_value,
            ignore_lease,
            // Only the lease ids 1 and 2 are used. Higher random values become 0, which makes a put without a lease more likely.
            lease: if ignore_lease || lease > 2 { 0 } else { lease },
        }
    }
}

prop_compose! {
    fn delete()(key in key(), range_end in range_end(), prev_kv in any::<bool>()) -> DeleteRangeRequest {
        DeleteRangeRequest { key, range_end, prev_kv }
    }
}

prop_compose! {
    fn range()(
        key in key(),
        range_end in range_end(),
        limit in 0..4_i64,
        sort_target in 0..=4_i32,
        min_mod_revision in 0..4_i64,
        kind in 0..6,
    ) -> RangeRequest {
        RangeRequest {
            key,
            range_end,
            limit,
            sort_target,
            sort_order: SortOrder::Ascend as i32,
            min_mod_revision,
            count_only: kind == 0,
            ..RangeRequest::default()
        }
    }
}

fn compare() -> impl Strategy<Value = Compare> {
    let wanted = prop_oneof![
        (0..3_i64).prop_map(|n| (CompareTarget::Version, TargetUnion::Version(n))),
        (0..9_i64).prop_map(|n| (CompareTarget::Create, TargetUnion::CreateRevision(n))),
        (0..9_i64).prop_map(|n| (CompareTarget::Mod, TargetUnion::ModRevision(n))),
        (0..3_i64).prop_map(|n| (CompareTarget::Lease, TargetUnion::Lease(n))),
        "[a-c]{0,2}".prop_map(|v| (CompareTarget::Value, TargetUnion::Value(v.into()))),
    ];
    let result = proptest::sample::select(vec![
        CompareResult::Equal,
        CompareResult::NotEqual,
        CompareResult::Greater,
        CompareResult::Less,
    ]);
    (key(), range_end(), result, wanted).prop_map(|(key, range_end, result, (target, wanted))| {
        Compare {
            result: result as i32,
            target: target as i32,
            key,
            range_end,
            target_union: Some(wanted),
        }
    })
}

fn txn() -> impl Strategy<Value = TxnRequest> {
    let txn_of = |op: BoxedStrategy<Op>| {
        let ops = vec(op.prop_map(|op| RequestOp { request: Some(op) }), 0..4);
        (vec(compare(), 0..2), ops.clone(), ops).prop_map(|(compare, success, failure)| {
            TxnRequest {
                compare,
                success,
                failure,
            }
        })
    };
    let op = prop_oneof![
        4 => put().prop_map(Op::RequestPut),
        1 => delete().prop_map(Op::RequestDeleteRange),
        2 => range().prop_map(Op::RequestRange),
        1 => (range(), 0..20_i64).prop_map(|(range, revision)| {
            Op::RequestRange(RangeRequest { revision, ..range })
        }),
    ];
    let nested = txn_of(op.clone().boxed()).prop_map(Op::RequestTxn);
    txn_of(prop_oneof![5 => op, 1 => nested].boxed())
}

pub(super) fn request() -> impl Strategy<Value = Request> {
    let id = 1..4_i64;
    let grant = (id.clone(), 50..60_i64);
    prop_oneof![
        12 => put().prop_map(Request::Put),
        4 => delete().prop_map(Request::DeleteRange),
        8 => txn().prop_map(Request::Txn),
        3 => grant.prop_map(|(id, ttl)| Request::LeaseGrant(LeaseGrantRequest { id, ttl })),
        1 => id.clone().prop_map(|id| Request::LeaseRenew(LeaseKeepAliveRequest { id })),
        1 => id.prop_map(|id| Request::LeaseRevoke(LeaseRevokeRequest { id })),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        24 => request().prop_map(Step::Apply),
        2 => (0.0..1.1).prop_map(Step::Compact),
        1 => (1..4_i64).prop_map(Step::Expire),
        12 => (range(), 0.0..1.1).prop_map(|(range, fraction)| Step::Range(range, fraction)),
        1 => Just(Step::Flush),
        2 => Just(Step::Evict),
        2 => Just(Step::Reopen),
        1 => Just(Step::Move),
        1 => vec(request(), 0..3).prop_map(Step::Rewind),
    ]
}

/// Executes one step on the machine and on the model, and compares their responses. `bench` is the test's machine with its log.
fn check(mut bench: Bench, model: &mut Model, step: Step) -> Bench {
    match step {
        Step::Apply(request) => apply(&mut bench, model, &request),
        Step::Compact(fraction) => {
            let revision = scaled(model.revision(), fraction);
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            apply(&mut bench, model, &Request::Compact(request));
        }
        Step::Expire(id) => {
            // An expiry names the log index of the lease's last renewal.
            let renewed_by = model.renewed_by(id);
            apply(
                &mut bench,
                model,
                &Request::LeaseExpire(LeaseExpiry { id, renewed_by }),
            );
        }
        Step::Range(mut request, fraction) => {
            request.revision = scaled(model.revision(), fraction);
            check_range(&bench, model, &request);
        }
        Step::Flush => bench.machine.flush().unwrap(),
        Step::Evict => evict_values(&bench.machine),
        Step::Reopen => return bench.reopen(),
        Step::Move => return move_to_new_machine(bench),
        Step::Rewind(requests) => rewind(&mut bench, requests),
    }
    bench
}

fn apply(bench: &mut Bench, model: &mut Model, request: &Request) {
    let want = model.apply(bench.last().next().0, request);
    assert_eq!(bench.request(request.clone()), want, "{request:?}");
}

/// Compares a range read with the model, on both read paths. `range_now` never blocks, and returns `None` if it would have to.
/// `range_after` may block.
fn check_range(bench: &Bench, model: &Model, request: &RangeRequest) {
    let nonblocking = bench
        .machine
        .range_now(GROUP, bench.last(), &Credentials::None, request);
    let blocking = bench
        .machine
        .range_after(GROUP, bench.last(), &Credentials::None, request);
    for got in nonblocking.into_iter().chain([blocking]) {
        let got = got.map_err(|error| match error {
            KvError::Refused(refusal) => refusal,
            error => panic!("{error}"),
        });
        assert_eq!(got, model.range(request), "{request:?}");
    }
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    reason = "any revision will do"
)]
/// Returns the revision at this fraction of `revision`.
fn scaled(revision: i64, fraction: f64) -> i64 {
    (revision as f64 * fraction) as i64
}

fn evict_values(machine: &KvMachine) {
    // `settle` finishes the background work, which stores all changes.
    super::tests::settle(machine);
    machine.inner.with_loaded_group(GROUP, |group| {
        group.evict_values();
        group.recent.trim(0);
    });
}

/// Continues with a new machine that has the group only from a snapshot.
fn move_to_new_machine(bench: Bench) -> Bench {
    let state = state_of(&bench.machine, GROUP);
    let other = Bench::new();
    restore(&other.machine, GROUP, bench.last(), Source::new(&state)).unwrap();
    let hash = bench.machine.hash(GROUP, 0).unwrap();
    assert_eq!(other.machine.hash(GROUP, 0).unwrap(), hash);
    Bench {
        log: bench.log,
        ..other
    }
}

/// Changes the group, then restores its earlier state.
fn rewind(bench: &mut Bench, requests: Vec<Request>) {
    let (log_length, last_index, state) = (
        bench.log.len(),
        bench.last(),
        state_of(&bench.machine, GROUP),
    );
    let hash = bench.machine.hash(GROUP, 0).unwrap();
    for request in requests {
        bench.request(request).ok();
    }
    bench.log.truncate(log_length);
    restore(&bench.machine, GROUP, last_index, Source::new(&state)).unwrap();
    assert_eq!(bench.machine.hash(GROUP, 0).unwrap(), hash);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn answers_as_the_model(steps in vec(step(), 1..80)) {
        let mut bench = Bench::new();
        let first = bench.entry(EntryKind::Noop, Bytes::new()); // a new leader's first entry
        bench.machine.apply(&[first]).unwrap();
        let mut model = Model::new(TERM.0);
        for step in steps {
            bench = check(bench, &mut model, step);
            bench.machine.check_invariants();
        }
        for revision in 0..=model.revision() + 1 {
            check_range(&bench, &model, &all_at(revision));
        }
        // `Index::ZERO` means that the reads need not wait for any entry.
        let (_, leases) = bench.machine.leases(GROUP, Index::ZERO).unwrap();
        let keys = |id| bench.machine.lease(GROUP, Index::ZERO, id).unwrap().1.unwrap().keys;
        let leases: Vec<_> = leases.into_iter().map(|id| (id, keys(id))).collect();
        prop_assert_eq!(leases, model.leases());
    }
}
