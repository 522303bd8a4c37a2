//! Executes puts, deletions and transactions on a group, with etcd's semantics (`server/etcdserver/txn/txn.go`). `machine/apply.rs`
//! creates a `Writer` for each committed entry that it applies.
//!
//! All changes of one request share one revision. The group is locked meanwhile, so a reader sees all of them or none. Every
//! condition that can refuse a request is checked before the first change. An error after that point means that the replica is
//! damaged: its in-memory state is discarded and rebuilt.
//!
//! Terms:
//! - A revision's `main` part numbers a write request, and its `sub` part numbers the changes within that request.
//! - A group's *key index* (`group.keys`) is its in-memory map from each key's bytes, its *name*, to a `Key`. A `Key` has the revisions,
//!   the version and the lease, but not the value. The key index is loaded on demand.
//! - The key index keeps deleted keys until a compaction. A *live* key is one that is not deleted.
//! - A *span* is the key range of a request.

use std::cmp::Ordering;

use bytes::Bytes;
use multiraft_engine::types::{Index, Term};
use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::response_op::Response;
use multiraft_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use multiraft_proto::mvccpb::KeyValue;

use super::error::{KvError, Refusal, StoreError};
use super::group::{Group, header};
use super::keys::Key;
use super::read::{self, ResponseBudget};
use super::rows::{GroupState, Revision};
use super::span::Span;
use super::store::Store;

/// A deletion copies this many key names at a time, because it cannot change the key index while it iterates over it.
const NAMES_AT_A_TIME: usize = if cfg!(test) { 3 } else { 256 };

/// The context for applying one entry to a group.
pub(crate) struct Writer<'a> {
    pub group: &'a mut Group,
    pub store: &'a Store,
    /// The entry's log index.
    pub index: Index,
    /// The entry's term.
    pub term: Term,
    /// The number of changes that the entry has made so far.
    pub change_count: u32,
    /// The remaining memory for the values that the response returns. Once it is exceeded, the request is still executed, but its
    /// response is omitted.
    pub budget: ResponseBudget,
}

/// The *path* through a transaction: the branch that it takes, and the branches that its nested transactions take.
struct TxnPath {
    /// Whether all comparisons hold, which selects the branch `success`.
    succeeded: bool,
    /// The path of each transaction in the selected branch, in order.
    nested: Vec<TxnPath>,
}

impl TxnPath {
    fn branch<'a>(&self, request: &'a TxnRequest) -> &'a [RequestOp] {
        if self.succeeded {
            &request.success
        } else {
            &request.failure
        }
    }
}

impl Writer<'_> {
    /// Returns the current revision, including this entry's changes so far.
    fn revision(&self) -> i64 {
        self.group.state.revision + i64::from(self.change_count > 0)
    }

    pub fn header(&self) -> ResponseHeader {
        header(self.revision(), self.term.0)
    }

    /// Returns the revision of the entry's next change.
    fn next_revision(&self) -> Revision {
        Revision {
            main: self.group.state.revision + 1,
            sub: self.change_count,
        }
    }

    /// Finishes the entry: advances the applied index and, if a key has changed, the revision.
    pub fn finish(&mut self) {
        self.group.state = GroupState {
            applied: self.index,
            term: self.term,
            revision: self.revision(),
            ..self.group.state
        };
    }

    /// Changes the key `name` at the next revision. `new_state` gets the current `Key`, if the key is live, and returns the new state.
    fn change_key(&mut self, name: &[u8], new_state: impl FnOnce(Option<&Key>) -> KeyValue) {
        self.group.record(self.next_revision(), name, new_state);
        self.change_count += 1;
    }

    /// Checks a put against the current state. Its lease must exist. With `ignore_value` or `ignore_lease`, its key must exist too.
    fn check_put(&self, request: &PutRequest) -> Result<(), Refusal> {
        let key_exists = || {
            let key = self.group.keys.get(&request.key);
            key.is_some_and(Key::is_live)
        };
        self.check_lease(request.lease)?;
        if (request.ignore_value || request.ignore_lease) && !key_exists() {
            return Err(Refusal::KeyNotFound);
        }
        Ok(())
    }

    fn check_lease(&self, lease: i64) -> Result<(), Refusal> {
        if lease != 0 && self.group.leases.get(lease).is_none() {
            return Err(Refusal::LeaseNotFound);
        }
        Ok(())
    }

    /// Executes a put.
    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse, KvError> {
        self.check_put(request)?;
        Ok(self.execute_put(request)?)
    }

    /// Executes a put that has passed [`Self::check_put`].
    fn execute_put(&mut self, request: &PutRequest) -> Result<PutResponse, StoreError> {
        // The key's previous change is fetched only if the request returns or keeps its value.
        let mut old = None;
        if request.prev_kv || request.ignore_value {
            let key = self.group.keys.get(&request.key);
            if let Some(live) = key.filter(|key| key.is_live()) {
                old = Some(self.group.fetch(self.store, &request.key, live.modified)?);
            }
        }
        let new_revision = self.next_revision().main;
        self.change_key(&request.key, |live| {
            let kept_lease = live.filter(|_| request.ignore_lease);
            let kept_value = old.as_ref().filter(|_| request.ignore_value);
            KeyValue {
                key: request.key.clone(),
                create_revision: live.map_or(new_revision, |key| key.created),
                mod_revision: new_revision,
                version: live.map_or(1, |key| key.version + 1),
                value: kept_value
                    .map_or(&request.value, |old| &old.kv.value)
                    .clone(),
                lease: kept_lease.map_or(request.lease, |key| key.lease),
            }
        });
        // The previous value is returned only if it fits into the response budget.
        let returned = old.filter(|old| request.prev_kv && self.budget.try_spend(old));
        Ok(PutResponse {
            header: Some(self.header()),
            prev_kv: returned.map(|old| old.kv.clone()),
        })
    }

    /// Deletes the keys of a span, at one revision.
    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, StoreError> {
        let span = Span::new(&request.key, &request.range_end);
        let mut response = DeleteRangeResponse::default();
        if request.prev_kv {
            response.prev_kvs = self.previous_values(span)?;
        }
        let mut next_name = Some(request.key.clone());
        while let Some(first) = next_name {
            let mut names = self
                .group
                .keys
                .live(span.starting_at(&first))
                .map(|(name, _)| Bytes::copy_from_slice(name));
            let to_delete: Vec<Bytes> = names.by_ref().take(NAMES_AT_A_TIME).collect();
            next_name = names.next();
            drop(names);
            for name in to_delete {
                self.delete(&name);
                response.deleted += 1;
            }
        }
        response.header = Some(self.header());
        Ok(response)
    }

    /// Returns the previous values of the keys that are about to be deleted. Stops early once the response budget is exceeded.
    fn previous_values(&mut self, span: Span<'_>) -> Result<Vec<KeyValue>, StoreError> {
        let mut kvs = Vec::new();
        for (name, key) in self.group.keys.live(span) {
            if self.budget.remaining().is_none() {
                break;
            }
            let old = self.group.fetch(self.store, name, key.modified)?;
            if self.budget.try_spend(&old) {
                kvs.push(old.kv.clone());
            }
        }
        Ok(kvs)
    }

    /// Deletes one existing key. A deletion is a change with version 0 and no value.
    pub fn delete(&mut self, key: &Bytes) {
        let new_revision = self.next_revision().main;
        self.change_key(key, |_| KeyValue {
            key: key.clone(),
            mod_revision: new_revision,
            ..KeyValue::default()
        });
    }

    fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        if self.budget.remaining().is_none() {
            return Ok(RangeResponse::default()); // the budget is exceeded, so the response is omitted anyway
        }
        let found_keys = read::select(self.group, request, self.revision())?;
        let (store, id) = (self.store, self.group.id);
        let fetch = |revision| store.fetch(id, revision);
        let header = self.header();
        Ok(found_keys.build_response_within(&mut self.budget, request, header, fetch)?)
    }

    /// Executes a transaction.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, KvError> {
        let path = self.choose_path(request)?;
        self.check_path(request, &path)?;
        let mut response = self.execute_path(request, &path)?;
        response.header = Some(self.header());
        Ok(response)
    }

    /// Chooses the branch of a transaction and of each nested one. All comparisons are thus evaluated before any key is changed.
    fn choose_path(&self, request: &TxnRequest) -> Result<TxnPath, StoreError> {
        let mut succeeded = true;
        for compare in &request.compare {
            if !self.comparison_holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let mut path = TxnPath {
            succeeded,
            nested: Vec::new(),
        };
        for op in path.branch(request) {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                path.nested.push(self.choose_path(txn)?);
            }
        }
        Ok(path)
    }

    /// Checks the operations on the chosen path, so that none of them is refused after the first change.
    fn check_path(&self, request: &TxnRequest, path: &TxnPath) -> Result<(), Refusal> {
        let mut nested = path.nested.iter();
        for op in path.branch(request) {
            match &op.request {
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                // Inside a transaction, a negative revision is an error. A standalone range treats it as the newest revision.
                Some(Request::RequestRange(range)) if range.revision < 0 => {
                    return Err(Refusal::Compacted);
                }
                Some(Request::RequestRange(range)) => {
                    // This call refuses a revision that is compacted, or in the future.
                    read::revision_of(self.group, range, self.revision())?;
                }
                Some(Request::RequestTxn(txn)) => {
                    let path = nested.next().expect("each nested transaction has a path");
                    self.check_path(txn, path)?;
                }
                Some(Request::RequestDeleteRange(_)) | None => {} // a deletion cannot be refused here
            }
        }
        Ok(())
    }

    /// Executes the operations on the chosen path.
    fn execute_path(
        &mut self,
        request: &TxnRequest,
        path: &TxnPath,
    ) -> Result<TxnResponse, KvError> {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();
        for op in path.branch(request) {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => {
                    let mut response = self.range(range)?;
                    clear_term(&mut response.header);
                    Response::ResponseRange(response)
                }
                Some(Request::RequestPut(put)) => {
                    let mut response = self.execute_put(put)?;
                    clear_term(&mut response.header);
                    Response::ResponsePut(response)
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let mut response = self.delete_range(delete)?;
                    clear_term(&mut response.header);
                    Response::ResponseDeleteRange(response)
                }
                Some(Request::RequestTxn(txn)) => {
                    let path = nested.next().expect("each nested transaction has a path");
                    Response::ResponseTxn(self.execute_path(txn, path)?)
                }
                None => continue, // request validation (`check_txn`) has already refused an empty operation
            };
            responses.push(ResponseOp {
                response: Some(response),
            });
        }
        Ok(TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: path.succeeded,
            responses,
        })
    }

    /// Whether a comparison holds for every key of its span. A value comparison on a missing key is false, even for "not equal".
    fn comparison_holds(&self, compare: &Compare) -> Result<bool, StoreError> {
        if !compares_value(compare) {
            return Ok(metadata_comparison_holds(self.group, compare));
        }
        let mut has_keys = false;
        for (name, key) in live_keys(self.group, compare) {
            has_keys = true;
            let change = self.group.fetch(self.store, name, key.modified)?;
            if !compare_key(compare, &change.kv) {
                return Ok(false);
            }
        }
        Ok(has_keys)
    }
}

/// Whether a comparison needs the values of its keys, which the key index does not have.
pub(crate) fn compares_value(compare: &Compare) -> bool {
    compare.target == CompareTarget::Value as i32
}

/// Whether a comparison of a version, a revision or a lease holds for every key of its span. The key index alone answers it.
/// An empty span is compared as one key whose fields are zero.
pub(crate) fn metadata_comparison_holds(group: &Group, compare: &Compare) -> bool {
    let mut live = live_keys(group, compare).peekable();
    if live.peek().is_none() {
        return compare_key(compare, &KeyValue::default());
    }
    live.all(|(_, key)| {
        let kv = KeyValue {
            create_revision: key.created,
            mod_revision: key.modified.main,
            version: key.version,
            lease: key.lease,
            ..KeyValue::default()
        };
        compare_key(compare, &kv)
    })
}

fn live_keys<'a>(
    group: &'a Group,
    compare: &'a Compare,
) -> impl Iterator<Item = (&'a [u8], &'a Key)> {
    let span = Span::new(&compare.key, &compare.range_end);
    group.keys.range(span).filter(|(_, key)| key.is_live())
}

/// Clears the term in a header. Responses within a transaction carry only their revision.
pub(crate) fn clear_term(header: &mut Option<ResponseHeader>) {
    if let Some(header) = header {
        header.raft_term = 0;
    }
}

/// Evaluates a comparison on one key. If the operand's type does not match the target, the operand counts as zero or empty.
pub(crate) fn compare_key(compare: &Compare, kv: &KeyValue) -> bool {
    use TargetUnion::{CreateRevision, Lease, ModRevision, Value, Version};
    let operand = compare.target_union.as_ref();
    let order = match (CompareTarget::try_from(compare.target), operand) {
        (Ok(CompareTarget::Version), Some(Version(operand))) => kv.version.cmp(operand),
        (Ok(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Ok(CompareTarget::Create), Some(CreateRevision(operand))) => {
            kv.create_revision.cmp(operand)
        }
        (Ok(CompareTarget::Create), _) => kv.create_revision.cmp(&0),
        (Ok(CompareTarget::Mod), Some(ModRevision(operand))) => kv.mod_revision.cmp(operand),
        (Ok(CompareTarget::Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(CompareTarget::Lease), Some(Lease(operand))) => kv.lease.cmp(operand),
        (Ok(CompareTarget::Lease), _) => kv.lease.cmp(&0),
        (Ok(CompareTarget::Value), Some(Value(operand))) => kv.value.cmp(operand),
        (Ok(CompareTarget::Value), _) => kv.value.cmp(&Bytes::new()),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true, // as in etcd
    }
}
