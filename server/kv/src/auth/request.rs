//! Checks the permissions that each kind of request needs, as in etcd (`server/etcdserver/apply/apply_auth.go`).
//!
//! A group's state machine checks a write when it applies the log entry, and a read before it serves that read.

use std::collections::BTreeSet;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use super::{Auth, AuthRefusal, Caller};
use crate::command::Request;
use crate::lease::{Lease, Leases};

/// The permission that a read-only request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// The caller is an authenticated user.
    Known,
    /// The caller has the root role.
    Root,
    /// The caller may read or watch a key range.
    Read {
        /// The first key.
        key: Bytes,
        /// The end of the range, as in etcd's `RangeRequest`.
        range_end: Bytes,
    },
    /// The caller may read all keys of this lease.
    Lease(i64),
    /// The caller may read all keys of all leases.
    Leases,
}

/// Checks the requests of one caller (an identified user) against a group's users and roles. A request that involves a lease needs
/// permissions on that lease's keys.
pub(crate) struct Guard<'a> {
    pub auth: &'a Auth,
    pub leases: &'a Leases,
    pub caller: &'a Caller,
}

impl Guard<'_> {
    /// Checks that the caller may make a request that goes through the log.
    pub fn check(&self, request: &Request) -> Result<(), AuthRefusal> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        // The checks of puts collect the ids of their leases here.
        let mut leases = BTreeSet::new();
        match request {
            Request::Put(put) => self.check_put(put, &mut leases),
            Request::DeleteRange(delete) => self.check_delete(delete),
            Request::Txn(txn) => self.check_txn(txn, &mut leases),
            Request::Compact(_) | Request::Auth(_) => self.auth.check_root(self.caller),
            Request::LeaseGrant(_) => self.auth.check_known(self.caller),
            Request::LeaseRevoke(request) => self.check_lease_owner(request.id),
            Request::LeaseRenew(request) => self.check_lease_owner(request.id),
            // These requests come from the node itself, or were authorised before they were proposed.
            Request::LeaseExpire(_)
            | Request::Name(_)
            | Request::Check(_)
            | Request::Alarm(_)
            | Request::AutoCompact(_) => Ok(()),
        }?;
        // Attaching a key to a lease needs write permission for all keys of that lease, as revoking the lease does.
        let mut leases = leases.into_iter();
        leases.try_for_each(|lease| self.check_lease_writes(lease))
    }

    /// Checks that the caller may make a read-only request.
    pub fn check_need(&self, need: &Need) -> Result<(), AuthRefusal> {
        match need {
            Need::Known => self.auth.check_known(self.caller),
            Need::Root => self.auth.check_root(self.caller),
            Need::Read { key, range_end } => self.auth.check_read(self.caller, key, range_end),
            Need::Lease(id) => {
                self.auth.check_known(self.caller)?;
                self.check_lease_reads(self.leases.get(*id).into_iter())
            }
            Need::Leases => {
                self.auth.check_known(self.caller)?;
                self.check_lease_reads(self.leases.iter().map(|(_, lease)| lease))
            }
        }
    }

    /// Checks a put, and adds its lease to `leases`. A transaction may put many keys on one lease, which is then checked only
    /// once.
    fn check_put(&self, put: &PutRequest, leases: &mut BTreeSet<i64>) -> Result<(), AuthRefusal> {
        self.auth.check_write(self.caller, &put.key, &[])?;
        leases.insert(put.lease);
        if put.prev_kv {
            self.auth.check_read(self.caller, &put.key, &[])?;
        }
        Ok(())
    }

    fn check_delete(&self, delete: &DeleteRangeRequest) -> Result<(), AuthRefusal> {
        let DeleteRangeRequest { key, range_end, .. } = delete;
        self.auth.check_write(self.caller, key, range_end)?;
        if delete.prev_kv {
            self.auth.check_read(self.caller, key, range_end)?;
        }
        Ok(())
    }

    /// Checks a transaction's comparisons and both of its branches, whichever is taken.
    fn check_txn(&self, txn: &TxnRequest, leases: &mut BTreeSet<i64>) -> Result<(), AuthRefusal> {
        for compare in &txn.compare {
            self.auth
                .check_read(self.caller, &compare.key, &compare.range_end)?;
        }
        let mut ops = txn.success.iter().chain(&txn.failure);
        ops.try_for_each(|op| self.check_op(op, leases))
    }

    fn check_op(&self, op: &RequestOp, leases: &mut BTreeSet<i64>) -> Result<(), AuthRefusal> {
        match &op.request {
            Some(Op::RequestRange(range)) => {
                self.auth
                    .check_read(self.caller, &range.key, &range.range_end)
            }
            Some(Op::RequestPut(put)) => self.check_put(put, leases),
            Some(Op::RequestDeleteRange(delete)) => self.check_delete(delete),
            Some(Op::RequestTxn(txn)) => self.check_txn(txn, leases),
            None => Ok(()),
        }
    }

    /// Checks that the caller may revoke or renew a lease: it is authenticated, and may write all keys of the lease.
    fn check_lease_owner(&self, id: i64) -> Result<(), AuthRefusal> {
        self.auth.check_known(self.caller)?;
        self.check_lease_writes(id)
    }

    /// Checks that the caller may write all keys of a lease, because revoking the lease deletes them.
    fn check_lease_writes(&self, id: i64) -> Result<(), AuthRefusal> {
        let Some(lease) = self.leases.get(id) else {
            return Ok(());
        };
        if self.auth.check_root(self.caller).is_ok() {
            return Ok(());
        }
        let mut keys = lease.keys.iter();
        keys.try_for_each(|key| self.auth.check_write(self.caller, key, &[]))
    }

    /// Checks that the caller may read all keys of these leases.
    fn check_lease_reads<'a>(
        &self,
        mut leases: impl Iterator<Item = &'a Lease>,
    ) -> Result<(), AuthRefusal> {
        if self.auth.check_root(self.caller).is_ok() {
            return Ok(());
        }
        leases.try_for_each(|lease| {
            let mut keys = lease.keys.iter();
            keys.try_for_each(|key| self.auth.check_read(self.caller, key, &[]))
        })
    }
}
