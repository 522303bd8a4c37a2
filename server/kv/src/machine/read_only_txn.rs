//! Read-only transactions, which one replica serves without a log entry.
//!
//! A transaction first finds its keys in the group's *key index*, the in-memory map from keys to revisions. It then fetches their
//! values from the store. Only the lookups in the key index lock the group, so entries can be applied while values are fetched.
//! All reads use the revision at which the comparisons were evaluated.

use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::response_op::Response;
use multiraft_proto::etcdserverpb::{
    Compare, RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};

use super::apply::MAX_RESPONSE_BYTES;
use super::reads::{Search, check_applied};
use super::{Inner, KvMachine};
use crate::auth::{Credentials, Guard};
use crate::command;
use crate::error::{KvError, Refusal};
use crate::group::Group;
use crate::read::ResponseBudget;
use crate::store::View;
use crate::txn::{clear_term, compare_key, compares_value, metadata_comparison_holds};

/// The consistency level that a read-only transaction needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadConsistency {
    /// The transaction must see the newest committed state.
    Linearizable,
    /// The transaction may see a stale state: it has at least one range, and all its ranges are serializable.
    Serializable,
}

impl ReadConsistency {
    /// Classifies a transaction. Returns `None` if it may write, or has a nested transaction, which etcd also treats as a write.
    pub fn of(txn: &TxnRequest) -> Option<Self> {
        let mut is_serializable = true;
        let mut ops = txn.success.iter().chain(&txn.failure).peekable();
        let has_ranges = ops.peek().is_some();
        for op in ops {
            let Some(Request::RequestRange(range)) = &op.request else {
                return None;
            };
            is_serializable &= range.serializable;
        }
        Some(if has_ranges && is_serializable {
            Self::Serializable
        } else {
            Self::Linearizable
        })
    }
}

impl KvMachine {
    /// Executes a read-only transaction (see [`ReadConsistency::of`]) after checking the sender's permissions. The group must have
    /// applied the log entry at index `min_applied`.
    ///
    /// Returns `None` if a compaction or a snapshot has removed the revision that is read; the transaction must then go through the log.
    /// `should_continue` gets the bytes by which the response grows, and cancels the read by returning false. See
    /// [`Self::range_while`].
    pub fn read_only_txn(
        &self,
        id: GroupId,
        min_applied: Index,
        credentials: &Credentials,
        txn: &TxnRequest,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<TxnResponse>, KvError> {
        let request = command::Request::Txn(txn.clone());
        let begin = |group: &Group| {
            self.inner.check_not_corrupt(group)?;
            check_applied(group, min_applied)?;
            let guard = Guard {
                auth: &group.auth,
                leases: &group.leases,
                caller: &group.auth.caller(credentials).map_err(Refusal::from)?,
            };
            guard.check(&request).map_err(Refusal::from)?;
            let mut metadata_compares = txn
                .compare
                .iter()
                .filter(|compare| !compares_value(compare));
            let reader = Reader {
                inner: &self.inner,
                id,
                header: group.header(),
                instance_id: group.instance_id,
                budget: ResponseBudget::new(MAX_RESPONSE_BYTES),
            };
            // The key index alone decides the comparisons of versions, revisions and leases.
            let metadata_matches =
                metadata_compares.all(|compare| metadata_comparison_holds(group, compare));
            Ok::<_, KvError>((reader, metadata_matches))
        };
        // The pin keeps the key index in memory between the lookups.
        let _pin = self.pin(id);
        let (mut reader, metadata_matches) = self.inner.read_with_index(id, begin)??;
        match reader.build_response(txn, metadata_matches, should_continue) {
            Ok(response) => Ok(Some(response)),
            Err(Abort::Outdated) => Ok(None),
            Err(Abort::Failed(error)) => Err(error),
        }
    }
}

/// The reason why a transaction was aborted.
enum Abort {
    /// The group was compacted beyond the revision that is read, or a snapshot has replaced its state.
    Outdated,
    Failed(KvError),
}

impl<E: Into<KvError>> From<E> for Abort {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Reads a group at one fixed revision, while the group keeps applying entries.
struct Reader<'a> {
    inner: &'a Inner,
    id: GroupId,
    /// The response header. Its revision is the one that is read.
    header: ResponseHeader,
    /// The [`Group::instance_id`] at the start of the read. A different value means that the group's state was replaced.
    instance_id: u64,
    /// The bytes by which the response may still grow.
    budget: ResponseBudget,
}

impl Reader<'_> {
    /// Executes the transaction. `metadata_matches` is the result of the comparisons on metadata. Values are compared here.
    fn build_response(
        &mut self,
        txn: &TxnRequest,
        metadata_matches: bool,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<TxnResponse, Abort> {
        let mut succeeded = metadata_matches;
        for compare in txn.compare.iter().filter(|compare| compares_value(compare)) {
            if !should_continue(0) {
                return Err(KvError::Interrupted.into());
            }
            succeeded = succeeded && self.value_matches(compare)?;
        }
        let branch = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        let mut responses = Vec::new();
        for op in branch {
            if let Some(Request::RequestRange(range)) = &op.request {
                let response = Some(Response::ResponseRange(self.range(range, should_continue)?));
                responses.push(ResponseOp { response });
            }
        }
        Ok(TxnResponse {
            header: Some(self.header),
            succeeded,
            responses,
        })
    }

    /// Whether a value comparison holds for every key of its range. It is false for an empty range.
    fn value_matches(&self, compare: &Compare) -> Result<bool, Abort> {
        let request = RangeRequest {
            key: compare.key.clone(),
            range_end: compare.range_end.clone(),
            ..RangeRequest::default()
        };
        let (search, view) = self.find(&request)?;
        // The store keeps each put as a *change*, which has the value and is looked up by its revision.
        let fetch = |revision| view.required_change(revision);
        Ok(search
            .found_keys
            .all(|kv| compare_key(compare, kv), fetch)?)
    }

    fn range(
        &mut self,
        request: &RangeRequest,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<RangeResponse, Abort> {
        if request.revision < 0 {
            // Inside a transaction, a negative revision is an error. A standalone range treats it as the newest revision.
            return Err(Refusal::Compacted.into());
        }
        let (search, view) = self.find(request)?;
        let fetch = |revision| view.required_change(revision);
        let found_keys = search.found_keys;
        // A key that the filters reject adds no bytes, and takes nothing from the budget.
        let fits = |change: &_, added_bytes| {
            (added_bytes == 0 || self.budget.try_spend(change)) && should_continue(added_bytes)
        };
        let response = found_keys.build_response_while(fits, request, self.header, fetch)?;
        // `response` is `None` if `fits` has returned false: either the budget is exceeded, or the caller has cancelled the read.
        if self.budget.remaining().is_none() {
            return Err(Refusal::TooLarge.into());
        }
        let mut response = response.ok_or(KvError::Interrupted)?;
        // A response inside a transaction carries no Raft term.
        clear_term(&mut response.header);
        Ok(response)
    }

    /// Finds the keys of a range in the key index. Also returns a point-in-time view of the store, which has their values.
    fn find(&self, request: &RangeRequest) -> Result<(Search, View), Abort> {
        // The search calls `on_step` between its steps. Only an error would cancel the search.
        let on_step = |_: &_| Ok(());
        self.inner.search(self.id, request, on_step, |group| {
            if group.instance_id != self.instance_id || group.state.compacted > self.header.revision
            {
                return Err(Abort::Outdated);
            }
            Ok(Search::begin_unchecked(group, self.header, request)?)
        })
    }
}
