//! Requests of the key-value machine, of any bytes.

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use multiraft_kv::command::Request;
use multiraft_kv::model::Model;
use multiraft_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::range_request::SortOrder;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use multiraft_proto::kv_command::LeaseExpiry;

/// Leases are numbered up to this.
const LEASES: i64 = 2;

/// Short keys that are prefixes of each other and end in extreme bytes, so that requests meet.
fn key(input: &mut Unstructured<'_>) -> Result<Bytes> {
    const KEYS: [&[u8]; 8] = [
        b"\x00",
        b"a",
        b"a\x00",
        b"a\xff",
        b"ab",
        b"b",
        b"\xff",
        b"\xff\xff",
    ];
    Ok(Bytes::from_static(input.choose(&KEYS)?))
}

fn end(input: &mut Unstructured<'_>) -> Result<Bytes> {
    match input.int_in_range(0..=3)? {
        0 => Ok(Bytes::new()),
        1 => Ok(Bytes::from_static(b"\0")),
        _ => key(input),
    }
}

/// What comes before any other: answers have the term of an entry.
pub fn first() -> Request {
    Request::Put(PutRequest {
        key: Bytes::from_static(b"first"),
        ..PutRequest::default()
    })
}

/// Sets one of them; also without a value of its own.
pub fn put(input: &mut Unstructured<'_>) -> Result<PutRequest> {
    let key = key(input)?;
    let ignore_value = input.ratio(1, 4)?;
    // Short, so that an input is a long history.
    let value_bytes = input.int_in_range(0..=3)?;
    let value = if ignore_value {
        &[]
    } else {
        input.bytes(value_bytes)?
    };
    Ok(PutRequest {
        key,
        value: Bytes::copy_from_slice(value),
        prev_kv: input.arbitrary()?,
        ignore_value,
        ignore_lease: input.ratio(1, 8)?,
        lease: input.int_in_range(-3..=LEASES)?.max(0),
    })
}

/// Begins, renews or ends a lease. An expiry may have been overtaken by a renewal.
pub fn lease(input: &mut Unstructured<'_>, model: &Model) -> Result<Request> {
    let id = input.int_in_range(1..=LEASES)?;
    Ok(match input.int_in_range(0..=5)? {
        0..3 => Request::LeaseGrant(LeaseGrantRequest { id, ttl: 60 }),
        3 => Request::LeaseRenew(LeaseKeepAliveRequest { id }),
        4 => Request::LeaseRevoke(LeaseRevokeRequest { id }),
        _ => {
            let renewed_by = model
                .renewed_by(id)
                .saturating_sub(input.int_in_range(0..=1)?);
            Request::LeaseExpire(LeaseExpiry { id, renewed_by })
        }
    })
}

/// Forgets history, up to a revision that was or is to come.
pub fn compact(input: &mut Unstructured<'_>, newest: i64) -> Result<Request> {
    Ok(Request::Compact(CompactionRequest {
        revision: input.int_in_range(1..=newest + 1)?,
        physical: false,
    }))
}

/// Deletes one, or several.
pub fn delete(input: &mut Unstructured<'_>) -> Result<DeleteRangeRequest> {
    Ok(DeleteRangeRequest {
        key: key(input)?,
        range_end: end(input)?,
        prev_kv: input.arbitrary()?,
    })
}

/// Does one thing or another, by what some keys are.
pub fn txn(input: &mut Unstructured<'_>) -> Result<TxnRequest> {
    nested_txn(input, 2)
}

fn nested_txn(input: &mut Unstructured<'_>, depth: u8) -> Result<TxnRequest> {
    let number = input.int_in_range(0..=7)?;
    let (target, wanted) = match input.int_in_range(0..=4)? {
        0 => (CompareTarget::Version, TargetUnion::Version(number)),
        1 => (CompareTarget::Create, TargetUnion::CreateRevision(number)),
        2 => (CompareTarget::Mod, TargetUnion::ModRevision(number)),
        3 => (CompareTarget::Lease, TargetUnion::Lease(number)),
        _ => (CompareTarget::Value, TargetUnion::Value(key(input)?)),
    };
    let compare = Compare {
        result: input.int_in_range(0..=3)?,
        target: target as i32,
        key: key(input)?,
        range_end: end(input)?,
        target_union: Some(wanted),
    };
    Ok(TxnRequest {
        compare: vec![compare],
        success: ops(input, depth)?,
        failure: ops(input, depth)?,
    })
}

fn ops(input: &mut Unstructured<'_>, depth: u8) -> Result<Vec<RequestOp>> {
    let count = input.int_in_range(0..=3)?;
    let op = |_| {
        let request = match input.int_in_range(0..=5)? {
            0 => Op::RequestRange(range(input, 7)?),
            2 if depth > 0 => Op::RequestTxn(nested_txn(input, depth - 1)?),
            1 => Op::RequestDeleteRange(delete(input)?),
            _ => Op::RequestPut(put(input)?),
        };
        Ok(RequestOp {
            request: Some(request),
        })
    };
    (0..count).map(op).collect()
}

/// Reads some of them, at a revision that was or is to come.
pub fn range(input: &mut Unstructured<'_>, newest: i64) -> Result<RangeRequest> {
    Ok(RangeRequest {
        key: key(input)?,
        range_end: end(input)?,
        limit: input.int_in_range(0..=3)?,
        // Without an order etcd cuts before it sorts; the model sorts first.
        sort_order: SortOrder::Ascend as i32,
        sort_target: input.int_in_range(0..=4)?,
        min_mod_revision: input.int_in_range(0..=3)?,
        count_only: input.ratio(1, 6)?,
        revision: input.int_in_range(0..=newest + 1)?,
        ..RangeRequest::default()
    })
}
