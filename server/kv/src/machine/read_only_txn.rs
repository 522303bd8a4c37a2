//! Transactions that only read: answered by one replica, without an entry in the log.
//!
//! All of it is read at the revision at which the comparisons were made. The group is locked only while the index is looked
//! at, in steps: values are fetched while entries are applied.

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
use crate::txn::{clear_term, compares, compares_value, holds_by_index};

/// What a transaction needs that only reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consultation {
    /// The newest state.
    Linearizable,
    /// Any state: its ranges say so, and it has some.
    Serializable,
}

impl Consultation {
    /// `None`: it may change something, or nests others, which etcd takes for a change too.
    pub fn of(txn: &TxnRequest) -> Option<Self> {
        let (mut is_serializable, mut ops) =
            (true, txn.success.iter().chain(&txn.failure).peekable());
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
    /// The answer to a transaction that only reads ([`Consultation::of`]), of a group that has applied at least this entry,
    /// if who asks may read that. `None`: the group has forgotten meanwhile what was being read, and the log has to answer.
    /// `should_continue` is as in [`Self::range_while`].
    pub fn consult(
        &self,
        id: GroupId,
        needed: Index,
        from: &Credentials,
        txn: &TxnRequest,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<TxnResponse>, KvError> {
        let request = command::Request::Txn(txn.clone());
        let begin = |group: &Group| {
            self.inner.check_not_corrupt(group)?;
            check_applied(group, needed)?;
            let guard = Guard {
                auth: &group.auth,
                leases: &group.leases,
                caller: &group.auth.caller(from).map_err(Refusal::from)?,
            };
            guard.check(&request).map_err(Refusal::from)?;
            let mut known = txn
                .compare
                .iter()
                .filter(|compare| !compares_value(compare));
            let reader = Reader {
                inner: &self.inner,
                id,
                header: group.header(),
                instance: group.instance,
                budget: ResponseBudget::new(MAX_RESPONSE_BYTES),
            };
            let may_succeed = known.all(|compare| holds_by_index(group, compare));
            Ok::<_, KvError>((reader, may_succeed))
        };
        let _pin = self.pin(id);
        let (mut reader, may_succeed) = self.inner.read_with_index(id, begin)??;
        match reader.build_response(txn, may_succeed, should_continue) {
            Ok(response) => Ok(Some(response)),
            Err(Stop::Outdated) => Ok(None),
            Err(Stop::Failed(error)) => Err(error),
        }
    }
}

/// Why a transaction is not read to its end.
enum Stop {
    /// The group was compacted beyond the revision that is read, or replaced.
    Outdated,
    Failed(KvError),
}

impl<E: Into<KvError>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Reads a group as it was at one moment, while it goes on.
struct Reader<'a> {
    inner: &'a Inner,
    id: GroupId,
    /// Of that moment.
    header: ResponseHeader,
    /// The memory that is read.
    instance: u64,
    budget: ResponseBudget,
}

impl Reader<'_> {
    /// `may_succeed`: all comparisons hold but for those of values, which are not made yet.
    fn build_response(
        &mut self,
        txn: &TxnRequest,
        may_succeed: bool,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<TxnResponse, Stop> {
        let mut succeeded = may_succeed;
        for compare in txn.compare.iter().filter(|compare| compares_value(compare)) {
            if !should_continue(0) {
                return Err(KvError::Interrupted.into());
            }
            succeeded = succeeded && self.holds(compare)?;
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

    /// Whether a comparison of values holds for each key of its span, and there is one.
    fn holds(&self, compare: &Compare) -> Result<bool, Stop> {
        let request = RangeRequest {
            key: compare.key.clone(),
            range_end: compare.range_end.clone(),
            ..RangeRequest::default()
        };
        let (search, view) = self.find(&request)?;
        let fetch = |revision| view.expect_change(revision);
        Ok((search.selected).all(|kv| compares(compare, kv), fetch)?)
    }

    fn range(
        &mut self,
        request: &RangeRequest,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<RangeResponse, Stop> {
        if request.revision < 0 {
            return Err(Refusal::Compacted.into()); // alone it would read the newest
        }
        let (search, view) = self.find(request)?;
        let fetch = |revision| view.expect_change(revision);
        let selected = search.selected;
        let fits =
            |change: &_, kept| (kept == 0 || self.budget.take(change)) && should_continue(kept);
        let response = selected.build_response_while(fits, request, self.header, fetch)?;
        if self.budget.left().is_none() {
            return Err(Refusal::TooLarge.into()); // to be told
        }
        let mut response = response.ok_or(KvError::Interrupted)?;
        clear_term(&mut response.header);
        Ok(response)
    }

    fn find(&self, request: &RangeRequest) -> Result<(Search, View), Stop> {
        let on_step = |_: &_| Ok(());
        self.inner.search(self.id, request, on_step, |group| {
            if group.instance != self.instance || group.state.compacted > self.header.revision {
                return Err(Stop::Outdated);
            }
            Ok(Search::at(group, self.header, request)?)
        })
    }
}
