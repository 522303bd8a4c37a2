//! A reference model of etcd's store, with a full copy of the keys for each revision. Tests compare the real state machine against it.
#![allow(clippy::unwrap_used, reason = "for tests only")]

use std::collections::BTreeMap;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use multiraft_proto::etcdserverpb::range_request::SortTarget;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::response_op::Response as OpResponse;
use multiraft_proto::etcdserverpb::{
    CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseRevokeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use multiraft_proto::mvccpb::KeyValue;

use super::Refusal;
use super::check::{check_delete, check_lease, check_put, check_txn};
use super::command::Request;
use super::machine::Response;

/// All keys of one revision.
pub type Keys = BTreeMap<Bytes, KeyValue>;

#[derive(Debug)]
struct Lease {
    ttl: i64,
    /// The log index of the entry that granted or last renewed the lease.
    renewal_index: u64,
}

/// The store at each revision. It supports only the comparisons and sort orders that tests use.
#[derive(Debug)]
pub struct Model {
    /// The keys of each revision. Revision `n` is at position `n - 1`.
    revisions: Vec<Keys>,
    /// The first readable revision, or 0 before the first compaction.
    compacted: i64,
    /// The leases by id.
    leases: BTreeMap<i64, Lease>,
    term: u64,
}

impl Model {
    /// Creates an empty store whose responses carry this term.
    pub fn new(term: u64) -> Self {
        Self {
            revisions: vec![Keys::new()],
            compacted: 0,
            leases: BTreeMap::new(),
            term,
        }
    }

    /// Returns the newest revision, which starts at 1.
    pub fn revision(&self) -> i64 {
        i64::try_from(self.revisions.len()).unwrap()
    }

    /// Returns the first readable revision, or 0 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns the keys at a revision, which must exist.
    pub fn keys(&self, revision: i64) -> &Keys {
        &self.revisions[usize::try_from(revision - 1).unwrap()]
    }

    /// Adds a revision in which no key changes. That revision stands for a write to keys that the model does not track.
    pub fn pass(&mut self) {
        self.revisions.push(self.revisions.last().unwrap().clone());
    }

    /// Returns the id of each lease with its attached keys.
    pub fn leases(&self) -> Vec<(i64, Vec<Bytes>)> {
        let ids = self.leases.keys();
        ids.map(|&id| (id, self.keys_of_lease(id))).collect()
    }

    /// Returns the index of the entry that last renewed a lease, or 0 if the lease does not exist.
    pub fn renewed_by(&self, id: i64) -> u64 {
        self.leases.get(&id).map_or(0, |lease| lease.renewal_index)
    }

    /// Applies a request as the log entry at `index`.
    pub fn apply(&mut self, index: u64, request: &Request) -> Result<Response, Refusal> {
        let mut draft = self.draft();
        let response = match request {
            Request::Put(request) => {
                // The first check validates the request alone, and the second checks it against the keys and leases.
                check_put(request)?;
                draft.check_put(request)?;
                Response::Put(draft.put(request))
            }
            Request::DeleteRange(request) => {
                check_delete(request)?;
                Response::DeleteRange(draft.delete(request))
            }
            Request::Txn(request) => {
                check_txn(request, crate::check::MAX_TXN_OPS)?;
                draft.check_branch(draft.branch(request))?;
                draft.term = 0; // nested responses have no term
                let mut response = draft.txn(request);
                draft.term = self.term;
                response.header = draft.header();
                Response::Txn(response)
            }
            Request::Compact(request) | Request::AutoCompact(request) => {
                return self.compact(request.revision);
            }
            Request::LeaseGrant(request) => return self.grant(index, request),
            Request::LeaseRenew(request) => return Ok(self.renew(index, request.id)),
            Request::LeaseRevoke(request) => return self.revoke(request.id),
            Request::LeaseExpire(request) => {
                // An expiry is ignored if the lease was renewed after the expiry was proposed.
                if self.renewed_by(request.id) != request.renewed_by {
                    return Err(Refusal::LeaseNotFound);
                }
                return self.revoke(request.id);
            }
            Request::Name(_) => return Ok(Response::Named), // the model does not track names
            Request::Auth(_) => unreachable!("the model knows no users"),
            Request::Check(_) | Request::Alarm(_) => {
                unreachable!("the model has no other members")
            }
        };
        // A request creates a revision only if it has changed a key.
        let new_revision = draft.is_changed.then_some(draft.keys);
        self.revisions.extend(new_revision);
        Ok(response)
    }

    fn compact(&mut self, revision: i64) -> Result<Response, Refusal> {
        if revision <= self.compacted {
            return Err(Refusal::Compacted);
        }
        if revision > self.revision() {
            return Err(Refusal::FutureRevision);
        }
        self.compacted = revision;
        let header = self.draft().header();
        Ok(Response::Compact(CompactionResponse { header }))
    }

    fn grant(&mut self, index: u64, request: &LeaseGrantRequest) -> Result<Response, Refusal> {
        check_lease(request)?;
        let (id, ttl) = (request.id, request.ttl.max(1));
        if self.leases.contains_key(&id) {
            return Err(Refusal::LeaseExists);
        }
        let renewal_index = index;
        self.leases.insert(id, Lease { ttl, renewal_index });
        Ok(Response::LeaseGrant(LeaseGrantResponse {
            header: self.draft().header(),
            id,
            ttl,
            error: String::new(),
        }))
    }

    fn renew(&mut self, index: u64, id: i64) -> Response {
        let lease = self.leases.get_mut(&id);
        let ttl = lease.map_or(0, |lease| {
            lease.renewal_index = index;
            lease.ttl
        });
        let header = self.draft().header();
        Response::LeaseRenew(LeaseKeepAliveResponse { header, id, ttl })
    }

    fn revoke(&mut self, id: i64) -> Result<Response, Refusal> {
        let keys = self.keys_of_lease(id);
        self.leases.remove(&id).ok_or(Refusal::LeaseNotFound)?;
        if !keys.is_empty() {
            let mut remaining = self.revisions.last().unwrap().clone();
            remaining.retain(|key, _| !keys.contains(key));
            self.revisions.push(remaining);
        }
        let header = self.draft().header();
        Ok(Response::LeaseRevoke(LeaseRevokeResponse { header }))
    }

    /// Reads a range.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Refusal> {
        let draft = self.draft();
        draft.check_range(request)?;
        Ok(draft.range(request))
    }

    fn draft(&self) -> Draft<'_> {
        Draft {
            base: self,
            keys: self.revisions.last().unwrap().clone(),
            is_changed: false,
            term: self.term,
        }
    }

    fn keys_of_lease(&self, id: i64) -> Vec<Bytes> {
        let keys = self.revisions.last().unwrap().values();
        let keys = keys.filter(|kv| kv.lease == id);
        keys.map(|kv| kv.key.clone()).collect()
    }
}

/// The working copy of the keys while one request is executed.
struct Draft<'a> {
    /// The store as it was before the request.
    base: &'a Model,
    keys: Keys,
    /// Whether the request has put or deleted a key so far.
    is_changed: bool,
    /// The term for response headers.
    term: u64,
}

impl Draft<'_> {
    fn revision(&self) -> i64 {
        self.base.revision() + i64::from(self.is_changed)
    }

    #[expect(clippy::unnecessary_wraps, reason = "as answers have it")]
    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: self.revision(),
            raft_term: self.term,
            ..ResponseHeader::default()
        })
    }

    /// Returns the branch that a transaction takes. Comparisons see the store as it was before the request.
    fn branch<'b>(&self, request: &'b TxnRequest) -> &'b [RequestOp] {
        let keys = self.base.revisions.last().unwrap();
        if request
            .compare
            .iter()
            .all(|compare| comparison_holds(keys, compare))
        {
            &request.success
        } else {
            &request.failure
        }
    }

    /// Checks the operations of a branch before any of them is executed.
    fn check_branch(&self, ops: &[RequestOp]) -> Result<(), Refusal> {
        ops.iter().try_for_each(|op| match op.request.as_ref() {
            Some(Op::RequestRange(request)) => self.check_range(request),
            Some(Op::RequestPut(request)) => self.check_put(request),
            Some(Op::RequestTxn(request)) => self.check_branch(self.branch(request)),
            Some(Op::RequestDeleteRange(_)) | None => Ok(()),
        })
    }

    fn check_put(&self, request: &PutRequest) -> Result<(), Refusal> {
        self.check_lease(request.lease)?;
        let needs_existing_key = request.ignore_value || request.ignore_lease;
        if needs_existing_key && !self.keys.contains_key(&request.key) {
            return Err(Refusal::KeyNotFound);
        }
        Ok(())
    }

    fn check_lease(&self, lease: i64) -> Result<(), Refusal> {
        if lease != 0 && !self.base.leases.contains_key(&lease) {
            return Err(Refusal::LeaseNotFound);
        }
        Ok(())
    }

    fn check_range(&self, request: &RangeRequest) -> Result<(), Refusal> {
        match request.revision {
            i64::MIN..=0 => Ok(()),
            at if at > self.base.revision() => Err(Refusal::FutureRevision),
            at if at < self.base.compacted => Err(Refusal::Compacted),
            _ => Ok(()),
        }
    }

    fn txn(&mut self, request: &TxnRequest) -> TxnResponse {
        let ops = self.branch(request);
        let responses = ops.iter().map(|op| {
            let response = match op.request.as_ref().unwrap() {
                Op::RequestRange(request) => OpResponse::ResponseRange(self.range(request)),
                Op::RequestPut(request) => OpResponse::ResponsePut(self.put(request)),
                Op::RequestDeleteRange(request) => {
                    OpResponse::ResponseDeleteRange(self.delete(request))
                }
                Op::RequestTxn(request) => OpResponse::ResponseTxn(self.txn(request)),
            };
            ResponseOp {
                response: Some(response),
            }
        });
        let responses = responses.collect();
        let keys = self.base.revisions.last().unwrap();
        TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: request
                .compare
                .iter()
                .all(|compare| comparison_holds(keys, compare)),
            responses,
        }
    }

    fn put(&mut self, request: &PutRequest) -> PutResponse {
        self.is_changed = true;
        let previous = self.keys.get(&request.key).cloned();
        let old = previous.clone().unwrap_or_default();
        let revision = self.revision();
        let kv = KeyValue {
            key: request.key.clone(),
            value: if request.ignore_value {
                old.value
            } else {
                request.value.clone()
            },
            create_revision: previous.as_ref().map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: old.version + 1,
            lease: if request.ignore_lease {
                old.lease
            } else {
                request.lease
            },
        };
        self.keys.insert(request.key.clone(), kv);
        PutResponse {
            header: self.header(),
            prev_kv: previous.filter(|_| request.prev_kv),
        }
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let deleted = keys_in_range(&self.keys, &request.key, &request.range_end);
        for kv in &deleted {
            self.keys.remove(&kv.key);
            self.is_changed = true;
        }
        DeleteRangeResponse {
            header: self.header(),
            deleted: i64::try_from(deleted.len()).unwrap(),
            prev_kvs: if request.prev_kv { deleted } else { Vec::new() },
        }
    }

    fn range(&self, request: &RangeRequest) -> RangeResponse {
        let keys = match usize::try_from(request.revision) {
            Ok(at) if at > 0 => &self.base.revisions[at - 1],
            Ok(_) | Err(_) => &self.keys,
        };
        let mut kvs = keys_in_range(keys, &request.key, &request.range_end);
        let count = i64::try_from(kvs.len()).unwrap();
        if request.count_only {
            kvs.clear();
        }
        kvs.retain(|kv| kv.mod_revision >= request.min_mod_revision);
        kvs.sort_by_key(|kv| match request.sort_target {
            t if t == SortTarget::Version as i32 => (kv.version, Bytes::new()),
            t if t == SortTarget::Create as i32 => (kv.create_revision, kv.key.clone()),
            t if t == SortTarget::Value as i32 => (0, kv.value.clone()),
            t if t == SortTarget::Mod as i32 => (kv.mod_revision, kv.key.clone()),
            _ => (0, kv.key.clone()),
        });
        let limit = usize::try_from(request.limit).unwrap();
        let more = limit > 0 && kvs.len() > limit;
        if more {
            kvs.truncate(limit);
        }
        RangeResponse {
            header: self.header(),
            kvs,
            more,
            count,
        }
    }
}

/// Returns the keys of an etcd range. An empty `end` selects only `key`, and a single zero byte selects all keys from `key` on.
fn keys_in_range(keys: &Keys, key: &Bytes, end: &Bytes) -> Vec<KeyValue> {
    let is_in_range = |k: &Bytes| match end.as_ref() {
        [] => k == key,
        [0] => k >= key,
        _ => k >= key && k < end,
    };
    let found = keys.values().filter(|kv| is_in_range(&kv.key));
    found.cloned().collect()
}

/// Evaluates a comparison. Its `target` must match its `target_union`.
fn comparison_holds(keys: &Keys, compare: &Compare) -> bool {
    let mut kvs = keys_in_range(keys, &compare.key, &compare.range_end);
    let operand = compare.target_union.as_ref().unwrap();
    // As in etcd, a missing key fails every comparison of values, and has 0 in all other fields.
    if kvs.is_empty() {
        if matches!(operand, TargetUnion::Value(_)) {
            return false;
        }
        kvs.push(KeyValue::default());
    }
    kvs.iter().all(|kv| {
        let order = match operand {
            TargetUnion::Version(operand) => kv.version.cmp(operand),
            TargetUnion::CreateRevision(operand) => kv.create_revision.cmp(operand),
            TargetUnion::ModRevision(operand) => kv.mod_revision.cmp(operand),
            TargetUnion::Value(operand) => kv.value.cmp(operand),
            TargetUnion::Lease(operand) => kv.lease.cmp(operand),
        };
        match CompareResult::try_from(compare.result).unwrap() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
        }
    })
}
