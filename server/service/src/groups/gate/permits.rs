//! Applies the admission checks to a request, and returns its permit.
//!
//! The admission checks are the rate limits, concurrency limits and memory budgets that protect the node. Each group's requests
//! wait in several queues (*lanes*), one for each kind of work, so that one kind does not delay another.

use std::sync::Arc;

use multiraft_engine::types::GroupId;
use multiraft_kv::{Credentials, command};
use multiraft_proto::etcdserverpb::{TxnRequest, request_op};
use prost::Message;

use super::Gate;
use crate::admission::responses::ResponseBudget;
use crate::admission::{Cost, Lane, Permit, Tenant, Tenants};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::telemetry::traces::Kind;

impl<B: Backend> Gate<B> {
    /// Returns the admission state of all groups: their rate limits and their load.
    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.admission.tenants
    }

    /// Returns the admission state of one group. The admission code calls a group a tenant.
    pub fn tenant(&self, group: GroupId) -> Arc<Tenant> {
        let tenant = self
            .admission
            .tenants
            .of(group, || self.has_local_replica(group));
        // The token bucket's "quota" is the group's rate limit, which may have changed since the last call.
        tenant.bucket.set_quota(self.backend.group_rate(group));
        tenant
    }

    /// Waits until the group's rate limit admits a request of this size, and returns the request's permit.
    pub async fn ticket(
        &self,
        group: GroupId,
        from: &Credentials,
        kind: Kind,
        bytes: usize,
    ) -> Result<Permit<'_>, BackendError> {
        let tenant = self.tenant(group);
        // In a group with a rate limit, senders that are not its users share the lane `Strangers`.
        let lane = match kind {
            _ if self.is_unknown_sender(&tenant, group, from) => Lane::Strangers,
            Kind::Write(_) | Kind::Get => Lane::Calls,
            Kind::Scan => Lane::Scans,
            Kind::Renewal => Lane::Renewals,
        };
        self.admission
            .tenants
            .admit(tenant, lane, kind, bytes)
            .await
    }

    /// Charges lease keep-alives that were read from a stream, and waits until the group's rate limit allows them.
    pub async fn pay_for_keep_alives(&self, group: GroupId, from: &Credentials, cost: Cost) {
        let tenant = self.tenant(group);
        let lane = if self.is_unknown_sender(&tenant, group, from) {
            Lane::Strangers
        } else {
            Lane::KeepAlives
        };
        tenant.bucket.pay(lane, cost).await;
    }

    /// Whether the group has a rate limit, and the sender is not one of its users. Such a sender must not use up the rate of the
    /// group's users.
    fn is_unknown_sender(&self, tenant: &Tenant, group: GroupId, from: &Credentials) -> bool {
        tenant.bucket.is_limited() && !self.backend.machine().seems_authenticated(group, from)
    }

    /// Returns the memory budget for responses ("answers") that clients have not read yet.
    pub fn answers(&self) -> &ResponseBudget {
        &self.admission.responses
    }
}

/// Returns a request's kind, and its approximate size in bytes.
pub(super) fn classify(request: &command::Request) -> (Kind, usize) {
    let method = match request {
        command::Request::Txn(txn) => return (Kind::Write("Txn"), txn_bytes(txn)),
        command::Request::LeaseRenew(_) => return (Kind::Renewal, 0),
        command::Request::Put(_) => "Put",
        command::Request::DeleteRange(_) => "DeleteRange",
        command::Request::Compact(_) | command::Request::AutoCompact(_) => "Compact",
        command::Request::LeaseGrant(_) => "LeaseGrant",
        command::Request::LeaseRevoke(_) | command::Request::LeaseExpire(_) => "LeaseRevoke",
        command::Request::Auth(_) => "Auth",
        command::Request::Name(_) | command::Request::Check(_) | command::Request::Alarm(_) => {
            "Maintenance"
        }
    };
    (Kind::Write(method), request.encoded_len())
}

/// Returns the approximate size of a transaction in memory. Each comparison and operation is far larger there than on the wire.
pub(crate) fn txn_bytes(txn: &TxnRequest) -> usize {
    /// Counts the comparisons and operations, including those of nested transactions.
    fn parts(txn: &TxnRequest) -> usize {
        let ops = txn
            .success
            .iter()
            .chain(&txn.failure)
            .map(|op| match &op.request {
                Some(request_op::Request::RequestTxn(txn)) => 1 + parts(txn),
                Some(_) | None => 1,
            });
        txn.compare.len() + ops.sum::<usize>()
    }
    txn.encoded_len() + 2 * size_of::<request_op::Request>() * parts(txn)
}
