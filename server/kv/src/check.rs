//! Checks of requests before they cost anything, as etcd makes them (`server/etcdserver/api/v3rpc/key.go`).
//!
//! The machine repeats them when it applies, for the log may hold what a gate never saw.

use std::collections::BTreeSet;

use multiraft_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::error::Refusal;
use super::ranges::Ranges;

/// The largest request, encoded, bytes. etcd's default of `--max-request-bytes`.
pub const MAX_REQUEST_BYTES: usize = 3 << 19;

/// The most comparisons, and the most requests of each branch, of a transaction. etcd's default of `--max-txn-ops`.
pub const MAX_TXN_OPS: usize = 128;

/// The most comparisons and requests of a transaction with all that are within it. [`MAX_TXN_OPS`] alone, which is all
/// that etcd asks for, allows millions: the groups that share a thread with this one would wait for them.
pub const MAX_NESTED_TXN_OPS: usize = 32 * MAX_TXN_OPS;

/// The same for a node that permits more than [`MAX_TXN_OPS`].
pub const MAX_LARGE_TXN_OPS: usize = 8000;

/// The highest limit of a request's size that a node can have. A follower forwards a proposal in one message.
pub const MAX_LARGE_REQUEST_BYTES: usize = 6 << 20;

/// The keys that one request may delete with any memory. All of them go at one revision, which costs each member up to a
/// kilobyte of memory a key, at once. Tests have few keys.
pub const MAX_DELETED_KEYS: u64 = if cfg!(test) { 8 } else { 250_000 };

/// The most bytes that those keys may have together: each deletion is stored with its whole key.
pub const MAX_DELETED_BYTES: u64 = 512 * MAX_DELETED_KEYS;

/// The most bytes of values that the puts of one request may keep (`ignore_value`). Each member writes them again.
pub const MAX_COPIED_BYTES: u64 = if cfg!(test) { 1 << 20 } else { 16 << 20 };

/// The most that the permissions of all users of a group may take in memory: a role counts for each user who has it.
pub const MAX_GRANTED_BYTES: u64 = if cfg!(test) { 1 << 20 } else { 32 << 20 };

/// The longest time that a lease may be granted for, seconds, as in etcd.
pub const MAX_LEASE_SECONDS: i64 = 9_000_000_000;

/// Whether a put can be proposed.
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

/// Whether a deletion can be proposed.
pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), Refusal> {
    check_key(&request.key)
}

/// Whether a range can be read.
pub fn check_range(request: &RangeRequest) -> Result<(), Refusal> {
    check_key(&request.key)?;
    SortOrder::try_from(request.sort_order).map_err(|_| Refusal::InvalidSortOption)?;
    SortTarget::try_from(request.sort_target).map_err(|_| Refusal::InvalidSortOption)?;
    Ok(())
}

/// Whether a transaction can be proposed.
pub fn check_txn(request: &TxnRequest) -> Result<(), Refusal> {
    check_txn_within(request, MAX_TXN_OPS)
}

/// The same with another limit in place of [`MAX_TXN_OPS`].
pub fn check_txn_within(request: &TxnRequest, max_ops: usize) -> Result<(), Refusal> {
    let mut all = if max_ops > MAX_TXN_OPS {
        MAX_LARGE_TXN_OPS
    } else {
        MAX_NESTED_TXN_OPS
    };
    check_ops(request, max_ops, &mut all)?;
    Changed::of(&request.success)?;
    Changed::of(&request.failure)?;
    Ok(())
}

/// Whether a transaction needs [command format](crate::command::FORMAT) 2.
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

/// Whether a lease can be granted.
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

/// `max_ops` is what is left of [`MAX_TXN_OPS`]: a transaction within another one counts for both. `all` is what is left of
/// [`MAX_NESTED_TXN_OPS`].
fn check_ops(request: &TxnRequest, max_ops: usize, all: &mut usize) -> Result<(), Refusal> {
    let branches = request.success.len().max(request.failure.len());
    let count = request.compare.len().max(branches);
    let left = max_ops.checked_sub(count).ok_or(Refusal::TooManyOps)?;
    let sum = request.compare.len() + request.success.len() + request.failure.len();
    *all = all.checked_sub(sum).ok_or(Refusal::TooManyOps)?;
    for compare in &request.compare {
        check_key(&compare.key)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Request::RequestTxn(txn)) => check_ops(txn, left, all)?,
            None => return Err(Refusal::KeyNotFound), // as etcd says it
        }
    }
    Ok(())
}

/// What a list of requests changes: no key twice, for all happens at one revision.
#[derive(Default)]
struct Changed<'a> {
    puts: BTreeSet<&'a [u8]>,
    deleted: Ranges,
}

impl<'a> Changed<'a> {
    fn of(ops: &'a [RequestOp]) -> Result<Self, Refusal> {
        let mut all = Self::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                // As etcd checks it: a range without an end counts as empty, so that clients can empty a group and fill it
                // anew.
                if *delete.range_end != [0] {
                    all.deleted.add(&delete.key, &delete.range_end);
                }
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                let (success, failure) = (Self::of(&txn.success)?, Self::of(&txn.failure)?);
                // Only one of the branches happens, so that both may change the same key.
                let inner: BTreeSet<&[u8]> = &success.puts | &failure.puts;
                for key in inner {
                    all.put(key)?;
                }
                all.deleted.join(success.deleted);
                all.deleted.join(failure.deleted);
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(put)) = &op.request {
                all.put(&put.key)?;
            }
        }
        Ok(all)
    }

    fn put(&mut self, key: &'a [u8]) -> Result<(), Refusal> {
        if self.deleted.contain(key, &[]) || !self.puts.insert(key) {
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

    fn inner(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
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
            (vec![inner(vec![put("a")], vec![put("a")])], Ok(())),
            (vec![inner(vec![put("a")], vec![]), put("a")], duplicate),
            (
                vec![inner(vec![], vec![delete("a", "")]), put("a")],
                duplicate,
            ),
            (
                vec![inner(vec![put("a")], vec![]), inner(vec![put("a")], vec![])],
                duplicate,
            ),
        ] {
            assert_eq!(check_txn(&txn(ops.clone(), vec![])), want, "{ops:?}");
            assert_eq!(check_txn(&txn(vec![put("a")], ops)), want);
        }
    }

    #[test]
    fn operations_are_counted_to_the_deepest() {
        let puts = |count: usize| {
            let delete = delete("a", "");
            vec![delete; count]
        };
        let mut request = txn(puts(MAX_TXN_OPS), puts(MAX_TXN_OPS));
        assert_eq!(check_txn(&request), Ok(()));
        request.failure.push(delete("a", ""));
        assert_eq!(check_txn(&request), Err(Refusal::TooManyOps));
        let request = txn(vec![inner(puts(MAX_TXN_OPS - 1), vec![])], vec![]);
        assert_eq!(check_txn(&request), Ok(()));
        let request = txn(vec![inner(puts(MAX_TXN_OPS), vec![])], vec![]);
        assert_eq!(check_txn(&request), Err(Refusal::TooManyOps));
    }

    #[test]
    fn nesting_does_not_multiply_the_limit() {
        let deletions = |count| vec![delete("a", ""); count];
        let nested = |count| inner(deletions(count), vec![]);
        let mut request = txn(vec![nested(63); 64], vec![]); // 4,096 with those that hold them
        assert_eq!(check_txn(&request), Ok(()));
        request.compare.push(Compare {
            key: "a".into(),
            ..Compare::default()
        });
        assert_eq!(check_txn(&request), Err(Refusal::TooManyOps));
        let wide = inner(vec![nested(40); 60], vec![]);
        let request = txn(vec![wide; 8], vec![]);
        assert_eq!(check_txn(&request), Err(Refusal::TooManyOps));
    }

    #[test]
    fn each_request_in_it_is_checked() {
        let request = |op| txn(vec![], vec![op]);
        let nothing = RequestOp { request: None };
        assert_eq!(check_txn(&request(nothing)), Err(Refusal::KeyNotFound));
        assert_eq!(check_txn(&request(put(""))), Err(Refusal::EmptyKey));
        let within = inner(vec![delete("", "")], vec![]);
        assert_eq!(check_txn(&request(within)), Err(Refusal::EmptyKey));
        let mut request = request(put("a"));
        request.compare.push(Compare::default());
        assert_eq!(check_txn(&request), Err(Refusal::EmptyKey));
    }
}
