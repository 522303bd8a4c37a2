//! Proposes a request to its group's log, and turns the outcome into a response.
//!
//! `Gate::propose_unless` has these steps:
//! 1. It waits for the group's rate limit (`ticket`), and checks that the group has space.
//! 2. It identifies the sender. The sender's permissions are checked later, when the entry is applied.
//! 3. It charges an expensive request for its estimated work.
//! 4. It encodes the request as a *command*, the payload of a log entry, and proposes that command.
//! 5. It converts the outcome of the applied command into the response.

use multiraft_engine::host::Stage;
use multiraft_engine::types::GroupId;
use multiraft_kv::auth::AuthRefusal;
use multiraft_kv::command::{self, by_caller, encode_within, format_of};
use multiraft_kv::machine::IndexPin;
use multiraft_kv::{Credentials, Refusal, Response};
use tonic::{Code, Status};

use super::Gate;
use super::counting::PendingWrite;
use super::fence::check_not_fenced;
use super::permits::classify;
use super::work::ExpensivePermit;
use crate::admission::Permit;
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::outcome::Answer;
use crate::groups::status::refused;

impl<B: Backend> Gate<B> {
    /// Appends a request to the group's log, and waits until this node has applied it.
    /// The sender's permissions are checked when the entry is applied.
    pub async fn propose<A: Answer>(
        &self,
        group: GroupId,
        from: &Credentials,
        request: command::Request,
    ) -> Result<A, Status> {
        self.propose_unless(std::future::pending(), group, from, request)
            .await
    }

    /// As [`Self::propose`], but drops the request if `cancelled` completes while it waits for the group's rate limit.
    pub async fn propose_unless<A: Answer>(
        &self,
        cancelled: impl Future<Output = ()>,
        group: GroupId,
        from: &Credentials,
        request: command::Request,
    ) -> Result<A, Status> {
        let (kind, bytes) = classify(&request);
        let permit = tokio::select! {
            biased;
            permit = self.ticket(group, from, kind, bytes) => permit?,
            () = cancelled => return Err(Status::cancelled("the client has gone")),
        };
        self.check_space(group, &request)?;
        let caller = self.caller(group, from).await?;
        let _pin = self.load_and_pin(group).await;
        if self.backend.machine().is_corrupt(group) && is_refused_if_corrupt(&request) {
            return Err(refused(Refusal::Corrupt));
        }
        let expensive_permit = self
            .charge_estimated_work(group, from, &request, &permit)
            .await?;
        if expensive_permit.is_some() {
            self.check_space(group, &request)?; // other requests may have filled the group during the wait
        }
        // A command format is a version of the encoding of log entries. Each group may use format 1, but a later format
        // must be announced by every member.
        if let format @ 2.. = format_of(&request) {
            Box::pin(self.await_format(group, format)).await?;
        }
        let max_bytes = self.config().max_request_bytes;
        let is_repeatable = matches!(request, command::Request::LeaseRenew(_));
        let command = encode_within(caller, request, max_bytes).map_err(refused)?;
        // The request's trace records that the admission checks end here.
        permit.stamp(&[Stage::Admission]);
        let propose = async |command| {
            let pending = PendingWrite::begin(self, group);
            // The command carries the name and the port that the client has used, so that the group can refuse it after losing them.
            let outcome = self
                .propose_command(
                    group,
                    self.add_selection(command),
                    &permit,
                    &expensive_permit,
                    is_repeatable,
                )
                .await;
            pending.end(outcome.as_ref().err());
            outcome
        };
        let mut outcome = propose(command.clone()).await?;
        let is_caller_outdated = matches!(
            outcome.result,
            Err(Refusal::Auth(
                AuthRefusal::UserEmpty | AuthRefusal::OldRevision
            ))
        );
        let has_credentials = !matches!(from, Credentials::None);
        if is_caller_outdated && has_credentials {
            // The group's access rules changed after `caller` was looked up, so the command was refused and has had no effect.
            // This node has now applied the new rules. It therefore identifies the sender again, and repeats the proposal.
            let caller = self.caller(group, from).await?;
            // `by_caller` replaces the caller in the encoded command.
            let command = by_caller(command, caller).map_err(refused)?;
            outcome = propose(command).await?;
        }
        // This check fails if the client's name for the group was no longer valid when the command was applied.
        check_not_fenced(group, &outcome)?;
        let response = outcome.result.map_err(refused)?;
        // `take` extracts the response of the expected type `A`.
        let mut response = A::take(response).map_err(|other| mismatch_error(group, &other))?;
        // `sign_for` adds the ids of the cluster and of this node.
        self.sign_for(group, response.header());
        permit.succeed(response.encoded_len());
        Ok(response)
    }

    /// Charges a request whose cost depends on the group's state, such as the number of keys in a range, to the rate limit.
    /// For a high cost it also waits for a permit, which limits how many expensive requests run at once.
    async fn charge_estimated_work(
        &self,
        group: GroupId,
        from: &Credentials,
        request: &command::Request,
        permit: &Permit<'_>,
    ) -> Result<ExpensivePermit, Status> {
        // `reach` describes the part of the request on which the cost depends. It is `None` for a cheap request.
        let Some(reach) = self.backend.machine().reach(group, request) else {
            return Ok(None);
        };
        Box::pin(self.check_permission_before_charge(group, from, request)).await?;
        // `PendingWrite` counts a write in the metrics, as pending and possibly as failed. Here only `Unavailable` counts as a failure:
        // the estimate may need a read index, which a group without a quorum cannot give.
        let pending = PendingWrite::begin(self, group);
        let charged = Box::pin(self.charge_work(group, permit, &reach)).await;
        let error = charged.as_ref().err();
        pending.end(error.filter(|status| status.code() == Code::Unavailable));
        charged
    }

    /// Loads a group, and returns whether etcd's CORRUPT alarm is raised for this member of it.
    pub(crate) async fn is_corrupt(&self, group: GroupId) -> bool {
        drop(self.load_and_pin(group).await);
        self.backend.machine().is_corrupt(group)
    }

    /// Loads a local group's key index into memory, where it stays until the returned pin is dropped.
    /// A proposal needs the pin, because an entry that is applied to an unloaded group returns no outcome.
    pub(super) async fn load_and_pin(&self, group: GroupId) -> IndexPin {
        let pin = self.backend.machine().pin(group);
        if pin.is_loaded() || self.backend.check_local(group).is_err() {
            return pin;
        }
        let loaded = self.ask(group, move |machine| machine.load(group));
        if let Err(status) = loaded.await {
            tracing::debug!(%group, %status, "the group does not come into memory");
        }
        pin
    }
}

/// Returns the error for a write that has taken effect, but whose response is too large.
pub(crate) fn response_too_large() -> Status {
    Status::resource_exhausted(
        "multiraft: the request has taken effect, but what it has read is too large to be answered",
    )
}

/// Whether a member refuses this request while its CORRUPT alarm is raised, as in etcd.
fn is_refused_if_corrupt(request: &command::Request) -> bool {
    match request {
        command::Request::Put(_)
        | command::Request::DeleteRange(_)
        | command::Request::Txn(_)
        | command::Request::Compact(_)
        | command::Request::AutoCompact(_)
        | command::Request::LeaseGrant(_)
        | command::Request::LeaseRevoke(_)
        | command::Request::LeaseExpire(_) => true,
        command::Request::LeaseRenew(_)
        | command::Request::Name(_)
        | command::Request::Check(_)
        | command::Request::Alarm(_)
        | command::Request::Auth(_) => false,
    }
}

/// Returns the error for a response that does not have the type that its request expects.
///
/// - `Skipped`: this node has installed a snapshot instead of applying the entry, so the outcome is unknown.
/// - `Unanswered`: the request has taken effect, but its response is too large.
/// - Any other mismatch is a bug in the backend.
fn mismatch_error(group: GroupId, response: &Response) -> Status {
    match response {
        Response::Skipped => return BackendError::Timeout.into(),
        Response::Unanswered => return response_too_large(),
        _ => {}
    }
    tracing::error!(%group, ?response, "the outcome is not that of the request");
    Status::internal("multiraft: the outcome is not that of the request; it may have taken effect")
}
