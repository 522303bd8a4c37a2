//! Identifies a sender as one of its group's users, and checks the permissions for requests that do not go through the log.
//!
//! The users and their permissions are those of etcd's Auth API. Each group stores its own users in its state machine.
//! `Gate` is the handle through which request handlers reach the groups.

use multiraft_engine::types::GroupId;
use multiraft_kv::auth::{Caller, Need};
use multiraft_kv::{Credentials, KvError, KvMachine};
use multiraft_server_client::refusal::Advice;
use tonic::{Code, Request, Status};

use super::Gate;
use crate::groups::backend::Backend;

impl<B: Backend> Gate<B> {
    /// Identifies the sender of a request. A request without credentials needs no lookup.
    pub(super) async fn caller(
        &self,
        group: GroupId,
        from: &Credentials,
    ) -> Result<Caller, Status> {
        if matches!(from, Credentials::None) {
            return Ok(Caller::default());
        }
        // `caller_now` never blocks. It returns `None` if the state is not available at once, or if it rejects the credentials.
        if let Some(caller) = self.backend.machine().caller_now(group, from) {
            return Ok(caller);
        }
        match self.backend.check_local(group) {
            Err(error) if error.is_absence() => return Err(error.into()),
            // The lookup fails here only if this node has no replica of the group (`is_absence`). Other errors are ignored.
            Ok(_) | Err(_) => {}
        }
        let look_up_caller = || {
            let from = from.clone();
            self.look_up_sender(group, move |machine| machine.caller(group, &from))
        };
        self.retry_if_unknown_token(group, look_up_caller).await
    }

    /// Runs the query `ask`, which looks up the identity or the permissions of a write's sender. The query is not charged to the group's
    /// rate limit, because the write already is.
    ///
    /// Such lookups have their own threads. A lease renewal could otherwise wait behind a long read, such as an export, and come too
    /// late.
    pub(super) async fn look_up_sender<T: Send + 'static>(
        &self,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let thread_permit = self.admission.identity_lookups.take(group).await;
        self.ask_in(thread_permit, None, group, ask).await
    }

    /// Checks that the sender has the permission `need`, for a request that does not go through the log.
    /// Returns the request's group.
    ///
    /// A request that needs `root` is refused if the replica does not know the group's users. That is the case on a witness (a
    /// voter without data), and on a replica that still awaits its state.
    pub async fn admit<T: Sync>(
        &self,
        request: &Request<T>,
        need: Need,
    ) -> Result<GroupId, Status> {
        let (group, from) = self.sender(request)?;
        match self.backend.check_local(group) {
            Err(error) if need == Need::Root => return Err(error.into()),
            // Any request is refused if the replica is missing.
            Err(error) if error.is_absence() => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
        self.check(group, &from, need).await?;
        Ok(group)
    }

    /// Checks the sender's permission for a read-only request. A restarted replica first catches up with its log, so that it does not use
    /// outdated permissions.
    pub async fn check(
        &self,
        group: GroupId,
        from: &Credentials,
        need: Need,
    ) -> Result<(), Status> {
        self.await_current_rules(group, &need).await?;
        self.check_by_applied_rules(group, from, need).await
    }

    /// Checks that a client with the operator role may export a group, by the users in the local replica.
    ///
    /// A node without access rules gives that role to every client. The role then proves nothing, and the group's own rules decide. A
    /// node that acts as an etcd member has derived the role from these rules already.
    pub(crate) async fn check_export(
        &self,
        group: GroupId,
        from: &Credentials,
    ) -> Result<(), Status> {
        if self.backend.access().is_some() || self.mode().treats_root_as_operator() {
            return Ok(());
        }
        match self.check_by_applied_rules(group, from, Need::Root).await {
            Err(status) if matches!(status.code(), Code::InvalidArgument | Code::PermissionDenied) => {
                Err(Advice::InMessage.attach(Status::permission_denied(format!(
                    "group {group} has authentication enabled, so its export needs a user with the role root: give one with \
                     `group export --user`"
                ))))
            }
            checked => checked,
        }
    }

    /// Checks the sender's permission against the users and roles in the local replica, however stale they are.
    pub(super) async fn check_by_applied_rules(
        &self,
        group: GroupId,
        from: &Credentials,
        need: Need,
    ) -> Result<(), Status> {
        if self.backend.machine().is_auth_disabled(group) {
            return Ok(());
        }
        self.ask_about(group, from, move |machine, from| {
            machine.check(group, from, &need)
        })
        .await
    }
}
