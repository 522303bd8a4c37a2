//! Entries that any thread may apply.

use multiraft_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::{Compare, RequestOp, TxnRequest, request_op};

use super::*;
use crate::machine::light::is_light;

/// The update of a Kubernetes API server.
fn update(target: CompareTarget, revision: i64) -> Request {
    let op = |request| {
        vec![RequestOp {
            request: Some(request),
        }]
    };
    Request::Txn(TxnRequest {
        compare: vec![Compare {
            key: "cold".into(),
            target: target.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        }],
        success: op(request_op::Request::RequestPut(put("cold", "new"))),
        failure: op(request_op::Request::RequestRange(range("cold", ""))),
    })
}

#[test]
fn an_entry_that_reads_the_disk_or_many_keys_is_not_light() {
    let mut bench = Bench::new();
    let revision = bench.set("cold", "old");
    settle(&bench.machine);
    bench.machine.inner.with_loaded_group(GROUP, |group| {
        group.evict_values();
        group.recent.trim(0);
    });
    bench.set("warm", "old");
    let swap = |key| {
        Request::Put(PutRequest {
            prev_kv: true,
            ..put(key, "new")
        })
    };
    let take = |key| {
        Request::DeleteRange(DeleteRangeRequest {
            prev_kv: true,
            ..delete(key, "")
        })
    };
    for (request, expected) in [
        (Request::Put(put("cold", "new")), true),
        (swap("warm"), true),
        (swap("cold"), false),
        (take("warm"), true),
        (take("cold"), false),
        (Request::DeleteRange(delete("a", "z")), false),
        (update(CompareTarget::Mod, revision), true),
        (update(CompareTarget::Mod, 0), false),
        (update(CompareTarget::Value, revision), false),
    ] {
        let (_, entry) = bench.request_entry(request.clone());
        let found = bench
            .machine
            .inner
            .with_loaded_group(GROUP, |group| is_light(group, &entry));
        assert_eq!(found, Some(expected), "{request:?}");
    }
}

#[test]
fn a_locked_group_or_a_heavy_entry_ends_the_call() {
    let mut bench = Bench::new();
    bench.set("a", "1");
    let light = || Request::Put(put("a", "2"));
    let entries = [light(), Request::DeleteRange(delete("a", "z")), light()]
        .map(|request| bench.request_entry(request));
    let applies_none = || bench.machine.apply_light(&entries).unwrap().is_empty();
    let slot = bench.machine.inner.find_or_create_slot(GROUP);
    let reader = slot.memory.read();
    assert!(applies_none());
    drop(reader);
    until("the keeper leaves the group alone", || !applies_none());
    assert_eq!(bench.machine.applied(GROUP).unwrap(), entries[0].1.index);
}
