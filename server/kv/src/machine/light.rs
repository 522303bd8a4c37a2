//! Recognises *light* entries, which touch only a few keys and need no disk access.
//!
//! The Raft engine normally hands committed entries to a thread that may block. The engine can apply a light entry at once on its
//! own thread, which saves that handover (see `KvMachine::apply_light`).
//!
//! A group's *index* is its in-memory map from keys to revisions, which is loaded on demand.

use multiraft_engine::block::{Entry, EntryKind};
use multiraft_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op,
};

use crate::command::{Operation, Request, decode_operation};
use crate::group::Group;
use crate::txn::{compares_value, metadata_comparison_holds};

/// The maximum number of comparisons and operations in a light transaction.
const MAX_TXN_PARTS: usize = 16;

/// Whether an entry is light. The group's index must be loaded, and this entry must be the next one to apply.
pub(super) fn is_light(group: &Group, entry: &Entry) -> bool {
    // The first entry of a term is never light. Applying that entry also restarts the clock that measures the ages of the leases.
    if entry.kind != EntryKind::Normal || entry.term != group.state.term {
        return false;
    }
    let Ok(Some(Operation::Request { request, .. })) = decode_operation(entry.payload.clone())
    else {
        return false;
    };
    match &request {
        Request::Put(put) => is_light_put(group, put),
        Request::DeleteRange(delete) => is_light_delete(group, delete),
        Request::Txn(txn) => is_light_txn(group, txn),
        Request::LeaseGrant(_) => true,
        // With authentication, a renewal is not light, because the caller's permission for each key of the lease is checked.
        Request::LeaseRenew(_) => !group.auth.is_enabled(),
        _ => false,
    }
}

/// Whether the newest value of a key can be read without the disk.
///
/// An earlier operation of the same transaction may still overwrite the key. That needs no check, because a write caches its value.
fn is_in_memory(group: &Group, name: &[u8]) -> bool {
    let live = group.keys.get(name).filter(|key| key.is_live());
    live.is_none_or(|key| group.cached_change_of(Some(key), key.modified).is_some())
}

fn is_light_put(group: &Group, put: &PutRequest) -> bool {
    // `ignore_value` needs the old value. With authentication, a put with a lease needs a permission check for all keys of that
    // lease.
    !put.ignore_value
        && (put.lease == 0 || !group.auth.is_enabled())
        && (!put.prev_kv || is_in_memory(group, &put.key))
}

fn is_light_delete(group: &Group, delete: &DeleteRangeRequest) -> bool {
    delete.range_end.is_empty() && (!delete.prev_kv || is_in_memory(group, &delete.key))
}

fn is_light_txn(group: &Group, txn: &TxnRequest) -> bool {
    let needs_only_index =
        |compare: &Compare| compare.range_end.is_empty() && !compares_value(compare);
    if txn.compare.len() + txn.success.len() + txn.failure.len() > MAX_TXN_PARTS
        || !txn.compare.iter().all(needs_only_index)
    {
        return false;
    }
    // The comparisons are evaluated here, because only the branch that will run must be light.
    let succeeds = txn
        .compare
        .iter()
        .all(|compare| metadata_comparison_holds(group, compare));
    let branch = if succeeds { &txn.success } else { &txn.failure };
    branch.iter().all(|RequestOp { request }| match request {
        Some(request_op::Request::RequestPut(put)) => is_light_put(group, put),
        Some(request_op::Request::RequestDeleteRange(delete)) => is_light_delete(group, delete),
        Some(request_op::Request::RequestRange(range)) => {
            // Only a read of one key at the newest revision is light.
            range.range_end.is_empty() && range.revision == 0 && is_in_memory(group, &range.key)
        }
        Some(request_op::Request::RequestTxn(_)) | None => false,
    })
}
