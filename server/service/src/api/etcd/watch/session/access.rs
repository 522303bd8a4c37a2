//! Checks that the client of a watch stream may read the watched keys. The session, the task that serves the stream, runs these
//! checks when it creates a watcher, and before it sends events.

use multiraft_engine::types::Index;
use multiraft_kv::Credentials;
use tonic::{Code, Status};

use super::{Ended, Session};
use crate::admission::Lane;
use crate::api::etcd::watch::watchers::Watcher;
use crate::groups::backend::Backend;

/// Whether the permission check was skipped for any watcher of a stream.
#[derive(PartialEq, Eq)]
pub(super) enum PermissionChecks {
    /// Each watcher was checked against the group's users and roles when it was created.
    NoneSkipped,
    /// At least one watcher is *unchecked*: it was created while this replica had authentication disabled.
    SomeSkipped,
}

impl<B: Backend> Session<B> {
    /// Returns the reason why the client may not read the watcher's range, or `None` if the read is permitted. If the check
    /// itself fails, the stream ends, and the result is `Err(Ended)`.
    ///
    /// A client cannot send a new token on an open stream, so the token's expiry is compared with the time at which the stream was
    /// opened. The permission is checked only once: as in etcd, a watcher continues after its role is revoked.
    pub(super) async fn read_permission_refusal(
        &mut self,
        watcher: &Watcher,
    ) -> Result<Option<String>, Ended> {
        let (group, opened_at) = (self.group, self.opened_at);
        // Wait until the replica has caught up after its start, so that it knows the access rules (users, roles and permissions).
        if let Err(status) = self.gate.await_current(group).await {
            // `end` sends the status and always returns `Err(Ended)`. The `map` only converts the type, and never grants access.
            return self.end(status).await.map(|()| None);
        }
        if self.is_auth_disabled().await? {
            self.permission_checks = PermissionChecks::SomeSkipped;
            return Ok(None);
        }
        let (key, range_end) = (watcher.filter.key.clone(), watcher.filter.range_end.clone());
        // `ask_about` runs the check on the state machine.
        let checked = self
            .gate
            .ask_about(group, &self.credentials, move |machine, credentials| {
                machine.check_stream(group, credentials, opened_at, &key, &range_end)
            });
        let Err(status) = checked.await else {
            return Ok(None);
        };
        match status.code() {
            // The client is refused. Only this watcher is cancelled, with the reason formatted as a Go gRPC error.
            code @ (Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated) => {
                let text = status.message();
                Ok(Some(format!("rpc error: code = {code:?} desc = {text}")))
            }
            // The check itself has failed, so the whole stream ends with `Err(Ended)`.
            _ => self.end(status).await.map(|()| None),
        }
    }

    /// Ends a stream with unchecked watchers once the group has enabled authentication. The client must then watch again.
    ///
    /// This prevents the following leak:
    /// 1. a replica is paused during `auth enable`;
    /// 2. it accepts a watcher without credentials before it catches up;
    /// 3. that watcher receives all later secrets.
    pub(super) async fn end_if_auth_enabled(&self) -> Result<(), Ended> {
        if self.permission_checks == PermissionChecks::NoneSkipped
            || self.is_auth_disabled().await?
        {
            return Ok(());
        }
        let cause = "multiraft: the group has enabled authentication: watch again";
        self.end(Status::unavailable(cause)).await
    }

    /// Whether this replica has authentication disabled. A failed query ends the stream.
    async fn is_auth_disabled(&self) -> Result<bool, Ended> {
        let group = self.group;
        let is_known_disabled = self.gate.backend().machine().is_auth_disabled(group);
        if is_known_disabled {
            return Ok(true);
        }
        // Authentication may still be disabled: the fast check above also returns false while the group's keys are being loaded
        // into memory. The access rules are therefore queried directly.
        let query = self.gate.ask_on(Lane::Watches, group, move |machine| {
            // Log index 0 accepts the replica's current state, however few entries it has applied.
            let min_applied = Index(0);
            machine.query_auth(group, min_applied, &Credentials::None, |auth, _| {
                Ok(!auth.is_enabled())
            })
        });
        match Box::pin(query).await {
            Ok((_header, is_auth_disabled)) => Ok(is_auth_disabled),
            Err(status) => self.end(status).await.map(|()| false), // always `Err(Ended)`
        }
    }
}
