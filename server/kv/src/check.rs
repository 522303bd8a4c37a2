//! Stateless validation of requests before they are proposed, as in etcd (`server/etcdserver/api/v3rpc/key.go`).
//!
//! The state machine repeats these checks when it applies an entry, because the log may hold requests that were never validated.

use std::collections::BTreeSet;

use multiraft_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::error::Refusal;
use super::ranges::Ranges;

/// The maximum size of an encoded request, in bytes. This is etcd's default for `--max-request-bytes`.
pub const MAX_REQUEST_BYTES: usize = 3 << 19;

/// The maximum number of a transaction's comparisons, and of the operations in each branch. This is etcd's default for
/// `--max-txn-ops`.
pub const MAX_TXN_OPS: usize = 128;

/// The maximum number of comparisons and operations in a transaction, including all nested ones. etcd enforces only
/// [`MAX_TXN_OPS`], which allows millions through nesting. Applying such a transaction would block the other Raft groups that share
/// the thread.
pub const MAX_NESTED_TXN_OPS: usize = 32 * MAX_TXN_OPS;

/// The limit that applies instead of [`MAX_NESTED_TXN_OPS`] if a node is configured to permit more than [`MAX_TXN_OPS`].
pub const MAX_LARGE_TXN_OPS: usize = 8000;

/// The highest request size limit that a node can be configured with. A forwarded proposal must fit into one message.
pub const MAX_LARGE_REQUEST_BYTES: usize = 6 << 20;

/// The number of keys that one request may always delete, even on a node with little memory. The keys are deleted at one revision,
/// which takes up to a kilobyte of memory per key on each member. Tests use a small limit.
pub const MAX_DELETED_KEYS: u64 = if cfg!(test) { 8 } else { 250_000 };

/// The maximum total size of the keys that one request deletes, in bytes. Each deletion is stored with its whole key.
pub const MAX_DELETED_BYTES: u64 = 512 * MAX_DELETED_KEYS;

/// The maximum total size of the existing values that one request keeps with `ignore_value`. Each member must copy those values.
pub const MAX_COPIED_BYTES: u64 = if cfg!(test) { 1 << 20 } else { 16 << 20 };

/// The maximum memory for the permissions of all users of a group, in bytes. A role counts once for each user who has it.
pub const MAX_GRANTED_BYTES: u64 = if cfg!(test) { 1 << 20 } else { 32 << 20 };

/// The maximum TTL of a lease in seconds, as in etcd.
pub const MAX_LEASE_SECONDS: i64 = 9_000_000_000;

/// Validates a put.
pub fn check_put(request: &PutRequest) -> Result<(), Refusal> {
    check_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Refusal::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Refusal::LeaseProvided);
    }
    Ok(())
}

/// Validates a deletion.
pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), Refusal> {
    check_key(&request.key)
}

/// Validates a range request.
pub fn check_range(request: &RangeRequest) -> Result<(), Refusal> {
    check_key(&request.key)?;
    SortOrder::try_from(request.sort_order).map_err(|_| Refusal::InvalidSortOption)?;
    SortTarget::try_from(request.sort_target).map_err(|_| Refusal::InvalidSortOption)?;
    Ok(())
}

/// Validates a transaction. `max_ops` is the limit on its operations, whose default is [`MAX_TXN_OPS`].
pub fn check_txn(request: &TxnRequest, max_ops: usize) -> Result<(), Refusal> {
    let mut total_ops_left = if max_ops > MAX_TXN_OPS {
        MAX_LARGE_TXN_OPS
    } else {
        MAX_NESTED_TXN_OPS
    };
    check_ops(request, max_ops, &mut total_ops_left)?;
    // These calls are made only for their error: they fail if a branch changes a key twice.
    ChangedKeys::of(&request.success)?;
    ChangedKeys::of(&request.failure)?;
    Ok(())
}

/// Whether a transaction exceeds the default limits. Such a transaction needs [command format](crate::command::FORMAT) 2.
pub fn is_large_txn(request: &TxnRequest) -> bool {
    check_ops(request, MAX_TXN_OPS, &mut { MAX_NESTED_TXN_OPS }) == Err(Refusal::TooManyOps)
}

/// Whether a transaction may put a key.
pub fn has_puts(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    ops.any(|op| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(txn)) => has_puts(txn),
        Some(_) | None => false,
    })
}

/// Validates a lease grant.
pub fn check_lease(request: &LeaseGrantRequest) -> Result<(), Refusal> {
    if request.ttl > MAX_LEASE_SECONDS {
        return Err(Refusal::LeaseTooLong);
    }
    Ok(())
}

fn check_key(key: &[u8]) -> Result<(), Refusal> {
    if key.is_empty() {
        return Err(Refusal::EmptyKey);
    }
    Ok(())
}

/// Counts and validates a transaction's operations. `max_ops` is what is left of [`MAX_TXN_OPS`] at this depth, because a nested
/// transaction shares that limit with its parent. `total_ops_left` is what is left of [`MAX_NESTED_TXN_OPS`].
fn check_ops(
    request: &TxnRequest,
    max_ops: usize,
    total_ops_left: &mut usize,
) -> Result<(), Refusal> {
    let longest_branch = request.success.len().max(request.failure.len());
    let longest_list = request.compare.len().max(longest_branch);
    let nested_max_ops = max_ops
        .checked_sub(longest_list)
        .ok_or(Refusal::TooManyOps)?;
    let total_ops = request.compare.len() + request.success.len() + request.failure.len();
    *total_ops_left = total_ops_left
        .checked_sub(total_ops)
        .ok_or(Refusal::TooManyOps)?;
    for compare in &request.compare {
        check_key(&compare.key)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Request::RequestTxn(txn)) => check_ops(txn, nested_max_ops, total_ops_left)?,
            None => return Err(Refusal::KeyNotFound), // etcd returns this error too
        }
    }
    Ok(())
}

/// The keys that a list of operations changes. No key may be changed twice, because all changes share one revision.
#[derive(Default)]
struct ChangedKeys<'a> {
    puts: BTreeSet<&'a [u8]>,
    deleted: Ranges,
}

impl<'a> ChangedKeys<'a> {
    /// Collects the keys that `ops` change. Fails if a key is put twice, or is both put and deleted.
    fn of(ops: &'a [RequestOp]) -> Result<Self, Refusal> {
        let mut changed = Self::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                // A `range_end` of one zero byte means that the range has no upper bound. As in etcd, such a range counts as empty
                // here, so that one transaction can delete all keys of a group and put new ones.
                if *delete.range_end != [0] {
                    changed.deleted.add(&delete.key, &delete.range_end);
                }
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                let (success, failure) = (Self::of(&txn.success)?, Self::of(&txn.failure)?);
                // Only one of the branches runs, so both may change the same key.
                let nested_puts: BTreeSet<&[u8]> = &success.puts | &failure.puts;
                for key in nested_puts {
                    changed.put(key)?;
                }
                changed.deleted.join(success.deleted);
                changed.deleted.join(failure.deleted);
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(put)) = &op.request {
                changed.put(&put.key)?;
            }
        }
        Ok(changed)
    }

    fn put(&mut self, key: &'a [u8]) -> Result<(), Refusal> {
        if self.deleted.contains(key, &[]) || !self.puts.insert(key) {
            return Err(Refusal::DuplicateKey);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use multiraft_proto::etcdserverpb::Compare;

    use super::*;

    fn put(key: &'static str) -> RequestOp {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        op(Request::RequestPut(put))
    }

    fn delete(key: &'static str, end: &'static str) -> RequestOp {
        op(Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: false,
        }))
    }

    fn op(request: Request) -> RequestOp {
        RequestOp {
            request: Some(request),
        }
    }

    fn txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest {
            compare: Vec::new(),
            success,
            failure,
        }
    }

    fn nested_txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        op(Request::RequestTxn(txn(success, failure)))
    }

    #[test]
    fn no_key_is_changed_twice() {
        let duplicate = Err(Refusal::DuplicateKey);
        for (ops, want) in [
            (vec![put("a"), put("b")], Ok(())),
            (vec![put("a"), put("a")], duplicate),
            (vec![put("b"), delete("a", "c")], duplicate),
            (vec![put("c"), delete("a", "c")], Ok(())),
            (vec![delete("a", "c"), delete("b", "")], Ok(())),
            (vec![nested_txn(vec![put("a")], vec![put("a")])], Ok(())),
            (
                vec![nested_txn(vec![put("a")], vec![]), put("a")],
                duplicate,
            ),
            (
                vec![nested_txn(vec![], vec![delete("a", "")]), put("a")],
                duplicate,
            ),
            (
                vec![
                    nested_txn(vec![put("a")], vec![]),
                    nested_txn(vec![put("a")], vec![]),
                ],
                duplicate,
            ),
        ] {
            assert_eq!(
                check_txn(&txn(ops.clone(), vec![]), MAX_TXN_OPS),
                want,
                "{ops:?}"
            );
            assert_eq!(check_txn(&txn(vec![put("a")], ops), MAX_TXN_OPS), want);
        }
    }

    #[test]
    fn nested_operations_count_towards_the_limit() {
        let deletions = |count: usize| {
            let delete = delete("a", "");
            vec![delete; count]
        };
        let mut request = txn(deletions(MAX_TXN_OPS), deletions(MAX_TXN_OPS));
        assert_eq!(check_txn(&request, MAX_TXN_OPS), Ok(()));
        request.failure.push(delete("a", ""));
        assert_eq!(check_txn(&request, MAX_TXN_OPS), Err(Refusal::TooManyOps));
        let request = txn(vec![nested_txn(deletions(MAX_TXN_OPS - 1), vec![])], vec![]);
        assert_eq!(check_txn(&request, MAX_TXN_OPS), Ok(()));
        let request = txn(vec![nested_txn(deletions(MAX_TXN_OPS), vec![])], vec![]);
        assert_eq!(check_txn(&request, MAX_TXN_OPS), Err(Refusal::TooManyOps));
    }

    #[test]
    fn nesting_does_not_multiply_the_limit() {
        let deletions = |count| vec![delete("a", ""); count];
        let nested = |count| nested_txn(deletions(count), vec![]);
        let mut request = txn(vec![nested(63); 64], vec![]); // 4,096 including the nested transactions
        assert_eq!(check_txn(&request, MAX_TXN_OPS), Ok(()));
        request.compare.push(Compare {
            key: "a".into(),
            ..Compare::default()
        });
        assert_eq!(check_txn(&request, MAX_TXN_OPS), Err(Refusal::TooManyOps));
        let wide = nested_txn(vec![nested(40); 60], vec![]);
        let request = txn(vec![wide; 8], vec![]);
        assert_eq!(check_txn(&request, MAX_TXN_OPS), Err(Refusal::TooManyOps));
    }

    #[test]
    fn each_operation_of_a_transaction_is_validated() {
        let request = |op| txn(vec![], vec![op]);
        let nothing = RequestOp { request: None };
        assert_eq!(
            check_txn(&request(nothing), MAX_TXN_OPS),
            Err(Refusal::KeyNotFound)
        );
        assert_eq!(
            check_txn(&request(put("")), MAX_TXN_OPS),
            Err(Refusal::EmptyKey)
        );
        let within = nested_txn(vec![delete("", "")], vec![]);
        assert_eq!(
            check_txn(&request(within), MAX_TXN_OPS),
            Err(Refusal::EmptyKey)
        );
        let mut request = request(put("a"));
        request.compare.push(Compare::default());
        assert_eq!(check_txn(&request, MAX_TXN_OPS), Err(Refusal::EmptyKey));
    }
}
