//! Converts the watch events of one etcd revision into a transaction that creates the same revision in a group.
//! `import --follow` uses these transactions to replicate a live etcd.

use std::collections::BTreeSet;

use bytes::Bytes;
use multiraft_kv::check::MAX_TXN_OPS;
use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use multiraft_proto::mvccpb::event::EventType;
use multiraft_proto::mvccpb::{Event, KeyValue};

/// Returns the key that an event changes.
pub(super) fn key_of(event: &Event) -> Bytes {
    let kv = event.kv.as_ref();
    kv.map_or_else(Bytes::new, |kv| kv.key.clone())
}

pub(super) fn is_deletion(event: &Event) -> bool {
    event.r#type() == EventType::Delete
}

/// Returns a transaction with the changes of one revision in their order, or `None` if they are too many for one transaction.
///
/// The transaction has no effect when it is applied a second time. A request that gets no response is sent again, and both
/// requests may then reach the group's log.
pub(super) fn transaction(revision: i64, events: &[Event]) -> Option<TxnRequest> {
    let ops = events.iter().map(|event| match &event.kv {
        Some(kv) if !is_deletion(event) => put(kv),
        _ => delete(key_of(event), Bytes::new()),
    });
    guarded_transaction(revision, ops.collect())
}

/// Like [`transaction`], but deletes adjacent keys as one range, so that a revision with many deletions fits one transaction.
///
/// `present` must contain all keys that the group has between the first and the last deleted key. Two keys are adjacent if
/// `present` has no key between them.
pub(super) fn transaction_with_ranges(
    revision: i64,
    events: &[Event],
    mut present: BTreeSet<Bytes>,
) -> Option<TxnRequest> {
    let put_keys = events.iter().filter(|event| !is_deletion(event));
    // A deleted range must not include a key that this revision puts.
    present.extend(put_keys.map(key_of));
    let mut ops: Vec<RequestOp> = Vec::new();
    // The last key of the range that is being extended.
    let mut last_deleted: Option<Bytes> = None;
    for event in events {
        let key = key_of(event);
        if let Some(kv) = event.kv.as_ref().filter(|_| !is_deletion(event)) {
            ops.push(put(kv));
            last_deleted = None;
            continue;
        }
        // A range's end is exclusive. The key plus a zero byte is the smallest key after it.
        let end = [&key[..], b"\0"].concat();
        let extends_range = last_deleted.as_ref().is_some_and(|last_deleted| {
            let after = (
                std::ops::Bound::Excluded(last_deleted.clone()),
                std::ops::Bound::Unbounded,
            );
            present.range(after).next() == Some(&key)
        });
        match ops.last_mut().and_then(|op| op.request.as_mut()) {
            Some(Request::RequestDeleteRange(range)) if extends_range => {
                range.range_end = end.into();
            }
            _ => ops.push(delete(key.clone(), end.into())),
        }
        last_deleted = Some(key);
    }
    guarded_transaction(revision, ops)
}

/// Builds a transaction that applies `ops` only if none of their keys has been modified at or after `revision`. Returns `None`
/// if there are more than `MAX_TXN_OPS` operations.
fn guarded_transaction(revision: i64, ops: Vec<RequestOp>) -> Option<TxnRequest> {
    let unchanged = |(key, range_end)| Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Mod.into(),
        key,
        range_end,
        target_union: Some(TargetUnion::ModRevision(revision)),
    };
    let changed = ops.iter().filter_map(|op| match op.request.as_ref()? {
        Request::RequestPut(put) => Some((put.key.clone(), Bytes::new())),
        Request::RequestDeleteRange(range) => Some((range.key.clone(), range.range_end.clone())),
        Request::RequestRange(_) | Request::RequestTxn(_) => None,
    });
    let compare = changed.map(unchanged).collect();
    (ops.len() <= MAX_TXN_OPS).then_some(TxnRequest {
        compare,
        success: ops,
        failure: Vec::new(),
    })
}

/// Returns the leases of the keys that a transaction puts.
pub(super) fn leases_of(txn: &TxnRequest) -> Vec<i64> {
    let leases = txn
        .success
        .iter()
        .filter_map(|op| match op.request.as_ref()? {
            Request::RequestPut(put) => Some(put.lease),
            Request::RequestDeleteRange(_) | Request::RequestRange(_) | Request::RequestTxn(_) => {
                None
            }
        });
    leases.filter(|id| *id != 0).collect()
}

fn put(kv: &KeyValue) -> RequestOp {
    op(Request::RequestPut(PutRequest {
        key: kv.key.clone(),
        value: kv.value.clone(),
        lease: kv.lease,
        ..PutRequest::default()
    }))
}

fn delete(key: Bytes, range_end: Bytes) -> RequestOp {
    op(Request::RequestDeleteRange(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    }))
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(key: &'static str, is_deletion: bool) -> Event {
        let kind = if is_deletion {
            EventType::Delete
        } else {
            EventType::Put
        };
        Event {
            r#type: kind.into(),
            kv: Some(KeyValue {
                key: key.into(),
                ..KeyValue::default()
            }),
            prev_kv: None,
        }
    }

    /// Formats a transaction's operations as text: `+key` for a put, and `-key..end` for a deletion.
    fn text(txn: &TxnRequest) -> String {
        let ops = txn.success.iter().map(|op| match op.request.as_ref() {
            Some(Request::RequestPut(put)) => format!("+{}", put.key.escape_ascii()),
            Some(Request::RequestDeleteRange(range)) => {
                let (key, end) = (range.key.escape_ascii(), range.range_end.escape_ascii());
                format!("-{key}..{end}")
            }
            other => panic!("{other:?}"),
        });
        ops.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn neighbours_are_deleted_as_a_range() {
        let present = || ["a", "b", "c", "d", "e"].map(Bytes::from).into();
        for (changes, want) in [
            (&["-a", "-b", "-c"][..], r"-a..c\x00"),
            (&["-a", "-c"], r"-a..a\x00 -c..c\x00"),
            (&["-b", "-a"], r"-b..b\x00 -a..a\x00"), // the order of the events is kept
            (&["-a", "-b", "+bb", "-c"], r"-a..b\x00 +bb -c..c\x00"),
            (&["-a", "-b", "-c", "+bb"], r"-a..b\x00 -c..c\x00 +bb"),
        ] {
            let events = changes
                .iter()
                .map(|change| event(&change[1..], change.starts_with('-')));
            let events: Vec<Event> = events.collect();
            let txn = transaction_with_ranges(7, &events, present()).expect("it is small");
            assert_eq!(text(&txn), want);
        }
    }

    /// Without the guards: 1. a deletion is sent twice; 2. the first request takes effect; 3. the key is put again; 4. the second
    /// request deletes it.
    #[test]
    fn every_operation_is_guarded_against_a_second_application() {
        let events = [event("a", true), event("b", false)];
        let txn = transaction(7, &events).expect("it is small");
        assert_eq!(text(&txn), "-a.. +b");
        let ranges =
            transaction_with_ranges(7, &events[..1], BTreeSet::new()).expect("it is small");
        assert_eq!(text(&ranges), r"-a..a\x00");
        let compares = |txn: &TxnRequest| {
            let compares = txn.compare.iter().map(|compare| {
                assert_eq!(compare.result(), CompareResult::Less);
                assert_eq!(compare.target_union, Some(TargetUnion::ModRevision(7)));
                (compare.key.clone(), compare.range_end.clone())
            });
            compares.collect::<Vec<_>>()
        };
        let one = |key: &'static str| (Bytes::from(key), Bytes::new());
        assert_eq!(compares(&txn), [one("a"), one("b")]);
        assert_eq!(compares(&ranges), [("a".into(), "a\0".into())]);
        let many = vec![event("a", false); MAX_TXN_OPS + 1];
        assert_eq!(transaction(7, &many), None);
    }
}
