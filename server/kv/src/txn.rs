//! How requests change a group: puts, deletions and transactions, as etcd does them
//! (`server/etcdserver/txn/txn.go`).
//!
//! All that one request changes happens at one revision, and nobody sees half of it: the group is locked.
//! Whatever can refuse a request is looked at before it changes anything. An error after that is damage: the group's
//! memory is given up, and the replica gets its state anew.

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

/// A deletion copies so many names at a time, because it cannot change the index while it reads it.
const NAMES_AT_A_TIME: usize = if cfg!(test) { 3 } else { 256 };

/// One entry at work on a group.
pub(crate) struct Writer<'a> {
    pub group: &'a mut Group,
    pub store: &'a Store,
    /// The entry.
    pub index: Index,
    /// Its term.
    pub term: Term,
    /// How many changes it has made.
    pub changes: u32,
    /// For all that it tells of what it has read.
    pub budget: ResponseBudget,
}

/// Which branch of a transaction is taken, and of those in it.
struct Path {
    succeeded: bool,
    inner: Vec<Path>,
}

impl Path {
    fn branch<'a>(&self, request: &'a TxnRequest) -> &'a [RequestOp] {
        if self.succeeded {
            &request.success
        } else {
            &request.failure
        }
    }
}

impl Writer<'_> {
    /// The revision that a reader of this entry's own changes sees.
    fn revision(&self) -> i64 {
        self.group.state.revision + i64::from(self.changes > 0)
    }

    pub fn header(&self) -> ResponseHeader {
        header(self.revision(), self.term.0)
    }

    /// The revision of the entry's next change.
    fn next(&self) -> Revision {
        Revision {
            main: self.group.state.revision + 1,
            sub: self.changes,
        }
    }

    /// The entry is done: what it has changed is the newest revision.
    pub fn finish(&mut self) {
        self.group.state = GroupState {
            applied: self.index,
            term: self.term,
            revision: self.revision(),
            ..self.group.state
        };
    }

    fn record(&mut self, name: &[u8], write: impl FnOnce(Option<&Key>) -> KeyValue) {
        self.group.record(self.next(), name, write);
        self.changes += 1;
    }

    /// Whether a put within a transaction can be done, and not only asked for.
    fn check_put(&self, request: &PutRequest) -> Result<(), Refusal> {
        let is_there = || {
            let key = self.group.keys.get(&request.key);
            key.is_some_and(Key::is_live)
        };
        self.check_lease(request.lease)?;
        if (request.ignore_value || request.ignore_lease) && !is_there() {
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

    /// One put.
    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse, KvError> {
        self.check_put(request)?;
        Ok(self.do_put(request)?)
    }

    fn do_put(&mut self, request: &PutRequest) -> Result<PutResponse, StoreError> {
        let mut old = None;
        if request.prev_kv || request.ignore_value {
            let key = self.group.keys.get(&request.key);
            if let Some(live) = key.filter(|key| key.is_live()) {
                let at = live.modified;
                old = Some(self.group.fetch(self.store, &request.key, at)?);
            }
        }
        let main = self.next().main;
        self.record(&request.key, |live| {
            let kept_lease = live.filter(|_| request.ignore_lease);
            let kept_value = old.as_ref().filter(|_| request.ignore_value);
            KeyValue {
                key: request.key.clone(),
                create_revision: live.map_or(main, |key| key.created),
                mod_revision: main,
                version: live.map_or(1, |key| key.version + 1),
                value: kept_value
                    .map_or(&request.value, |old| &old.kv.value)
                    .clone(),
                lease: kept_lease.map_or(request.lease, |key| key.lease),
            }
        });
        let returned = old.filter(|old| request.prev_kv && self.budget.take(old));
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
            response.prev_kvs = self.before(span)?;
        }
        let mut next = Some(request.key.clone());
        while let Some(first) = next {
            let mut names = (self.group.keys.live(span.rest(&first)))
                .map(|(name, _)| Bytes::copy_from_slice(name));
            let to_delete: Vec<Bytes> = names.by_ref().take(NAMES_AT_A_TIME).collect();
            next = names.next();
            drop(names);
            for name in to_delete {
                self.delete(&name);
                response.deleted += 1;
            }
        }
        response.header = Some(self.header());
        Ok(response)
    }

    /// Keys as they are before they are deleted; some of them, if the answer is left out anyway.
    fn before(&mut self, span: Span<'_>) -> Result<Vec<KeyValue>, StoreError> {
        let mut kvs = Vec::new();
        for (name, key) in self.group.keys.live(span) {
            if self.budget.left().is_none() {
                break;
            }
            let old = self.group.fetch(self.store, name, key.modified)?;
            if self.budget.take(&old) {
                kvs.push(old.kv.clone());
            }
        }
        Ok(kvs)
    }

    /// Deletes one key that is there.
    pub fn delete(&mut self, key: &Bytes) {
        let main = self.next().main;
        self.record(key, |_| KeyValue {
            key: key.clone(),
            mod_revision: main,
            ..KeyValue::default()
        });
    }

    fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        if self.budget.left().is_none() {
            return Ok(RangeResponse::default()); // nobody is told what it finds
        }
        let selected = read::select(self.group, request, self.revision())?;
        let (store, id) = (self.store, self.group.id);
        let fetch = |at| store.fetch(id, at);
        let header = self.header();
        Ok(selected.build_response_within(&mut self.budget, request, header, fetch)?)
    }

    /// One transaction.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, KvError> {
        let path = self.choose(request)?;
        self.check(request, &path)?;
        let mut response = self.follow(request, &path)?;
        response.header = Some(self.header());
        Ok(response)
    }

    /// All comparisons come first, also those of the transactions in it.
    fn choose(&self, request: &TxnRequest) -> Result<Path, StoreError> {
        let mut succeeded = true;
        for compare in &request.compare {
            if !self.holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let mut path = Path {
            succeeded,
            inner: Vec::new(),
        };
        for op in path.branch(request) {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                path.inner.push(self.choose(txn)?);
            }
        }
        Ok(path)
    }

    fn check(&self, request: &TxnRequest, path: &Path) -> Result<(), Refusal> {
        let mut inner = path.inner.iter();
        for op in path.branch(request) {
            match &op.request {
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                Some(Request::RequestRange(range)) if range.revision < 0 => {
                    return Err(Refusal::Compacted); // alone it would read the newest
                }
                Some(Request::RequestRange(range)) => {
                    read::revision_of(self.group, range, self.revision())?;
                }
                Some(Request::RequestTxn(txn)) => {
                    let path = inner.next().expect("one for each");
                    self.check(txn, path)?;
                }
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn follow(&mut self, request: &TxnRequest, path: &Path) -> Result<TxnResponse, KvError> {
        let mut inner = path.inner.iter();
        let mut responses = Vec::new();
        for op in path.branch(request) {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => {
                    let mut response = self.range(range)?;
                    clear_term(&mut response.header);
                    Response::ResponseRange(response)
                }
                Some(Request::RequestPut(put)) => {
                    let mut response = self.do_put(put)?;
                    clear_term(&mut response.header);
                    Response::ResponsePut(response)
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let mut response = self.delete_range(delete)?;
                    clear_term(&mut response.header);
                    Response::ResponseDeleteRange(response)
                }
                Some(Request::RequestTxn(txn)) => {
                    let path = inner.next().expect("one for each");
                    Response::ResponseTxn(self.follow(txn, path)?)
                }
                None => continue, // the gate refuses it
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

    /// Whether a comparison holds for each key of its span. No value is equal to that of a key that is not there, nor
    /// different from it.
    fn holds(&self, compare: &Compare) -> Result<bool, StoreError> {
        if !compares_value(compare) {
            return Ok(holds_by_index(self.group, compare));
        }
        let mut is_there = false;
        for (name, key) in live_keys(self.group, compare) {
            is_there = true;
            let change = self.group.fetch(self.store, name, key.modified)?;
            if !compares(compare, &change.kv) {
                return Ok(false);
            }
        }
        Ok(is_there)
    }
}

/// Whether a comparison needs what only the changes of its keys have.
pub(crate) fn compares_value(compare: &Compare) -> bool {
    compare.target == CompareTarget::Value as i32
}

/// Whether any other comparison holds for each key of its span. A span without keys is compared as one key of which all
/// is zero.
pub(crate) fn holds_by_index(group: &Group, compare: &Compare) -> bool {
    let mut live = live_keys(group, compare).peekable();
    if live.peek().is_none() {
        return compares(compare, &KeyValue::default());
    }
    live.all(|(_, key)| {
        let kv = KeyValue {
            create_revision: key.created,
            mod_revision: key.modified.main,
            version: key.version,
            lease: key.lease,
            ..KeyValue::default()
        };
        compares(compare, &kv)
    })
}

fn live_keys<'a>(
    group: &'a Group,
    compare: &'a Compare,
) -> impl Iterator<Item = (&'a [u8], &'a Key)> {
    let span = Span::new(&compare.key, &compare.range_end);
    group.keys.range(span).filter(|(_, key)| key.is_live())
}

/// Answers within a transaction tell their revision alone.
pub(crate) fn clear_term(header: &mut Option<ResponseHeader>) {
    if let Some(header) = header {
        header.raft_term = 0;
    }
}

/// Compares with what the target names; with 0 or nothing, if something else is given.
pub(crate) fn compares(compare: &Compare, kv: &KeyValue) -> bool {
    use TargetUnion::{CreateRevision, Lease, ModRevision, Value, Version};
    let wanted = compare.target_union.as_ref();
    let order = match (CompareTarget::try_from(compare.target), wanted) {
        (Ok(CompareTarget::Version), Some(Version(wanted))) => kv.version.cmp(wanted),
        (Ok(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Ok(CompareTarget::Create), Some(CreateRevision(wanted))) => kv.create_revision.cmp(wanted),
        (Ok(CompareTarget::Create), _) => kv.create_revision.cmp(&0),
        (Ok(CompareTarget::Mod), Some(ModRevision(wanted))) => kv.mod_revision.cmp(wanted),
        (Ok(CompareTarget::Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(CompareTarget::Lease), Some(Lease(wanted))) => kv.lease.cmp(wanted),
        (Ok(CompareTarget::Lease), _) => kv.lease.cmp(&0),
        (Ok(CompareTarget::Value), Some(Value(wanted))) => kv.value.cmp(wanted),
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
