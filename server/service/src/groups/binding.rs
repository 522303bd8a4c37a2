//! Ends a long-running call, such as a watch, when its group is renamed or deleted. A call that has selected no group also ends when
//! the node learns of a second tenant, whose client it may be.
//!
//! A call resolves its group only once, at its start. Without this module, a rename could have this effect:
//! 1. a client watches `orders`;
//! 2. a restored group takes over that name;
//! 3. the client writes to the new group, but still watches the old one.

use multiraft_engine::types::GroupId;
use multiraft_kv::Credentials;
use multiraft_server_client::GroupRef;
use tonic::{Request, Status};

use super::backend::Backend;
use super::gate::Gate;
use crate::error::BackendError;

/// A call's group, and the name by which the client chose it.
pub(crate) struct Binding<B> {
    /// The entry point through which etcd requests reach their groups. This clone also stores the name that the client has sent.
    pub gate: Gate<B>,
    pub group: GroupId,
}

impl<B: Backend> Binding<B> {
    /// Binds a request to its group, which must be on this node. Also returns the sender's credentials.
    pub fn of<T>(gate: &Gate<B>, request: &Request<T>) -> Result<(Self, Credentials), Status> {
        // `enter` resolves the request's group, and checks that this node can serve it.
        let (gate, group, credentials) = gate.enter(request)?;
        match gate.backend().check_local(group) {
            Err(error) if error.is_absence() => return Err(error.into()),
            // Only a missing replica (`is_absence`) prevents the binding.
            Ok(_) | Err(_) => {}
        }
        Ok((Self { gate, group }, credentials))
    }

    /// Fails with UNAVAILABLE if the name or id that the client has sent no longer selects the group. etcd's clients then open a new
    /// stream.
    ///
    /// The check succeeds for a group that has only moved to other nodes, because its revisions and leases stay valid.
    ///
    /// A *fence* is a log entry after which the group rejects calls that use its former name, or rejects all calls. If the group has
    /// a fence, the call is also checked against it.
    pub fn check(&self) -> Result<(), Status> {
        let group = self.group;
        // A group that has only moved to other nodes yields `Elsewhere` here, and not `UnknownGroup`.
        let is_deleted =
            self.gate.backend().check_local(group) == Err(BackendError::UnknownGroup(group));
        let cause = if is_deleted {
            format!("group {group} was deleted")
        } else if let Some(name) = self.gate.requested_name()
            && !self.name_selects_group(name)
        {
            format!("group {group} was renamed or deleted, and is no longer called {name}")
        } else if self.gate.has_lost_sole_tenant() {
            "the call selects no group, and this node now knows several tenants".to_owned()
        } else if self.gate.has_fence(group) {
            return self.gate.check_name_and_fence(group);
        } else {
            return Ok(());
        };
        Err(BackendError::Unavailable(cause).into())
    }

    /// Whether `name` still selects the bound group.
    fn name_selects_group(&self, name: &str) -> bool {
        match self.gate.find(GroupRef::Name(name.to_owned())) {
            Ok(found) => found == self.group,
            // Several groups have this name. The binding holds while the bound group is one of them.
            Err(BackendError::Ambiguous { groups, .. }) => groups.contains(&self.group.0),
            Err(_) => false,
        }
    }

    /// Waits until [`Self::check`] fails, and returns its status.
    pub async fn wait_until_broken(&self) -> Status {
        // `alarm` is a wake-up signal. It fires when the group's name changes, and each second while the group is out of service
        // on this node.
        let group_changed = self.gate.alarm(self.group);
        loop {
            let notified = group_changed.notified();
            if let Err(status) = self.check() {
                return status;
            }
            notified.await;
        }
    }

    /// Runs `call`, and cancels it if [`Self::check`] fails or if the client should move to another member (`Gate::wait_for_eviction`).
    ///
    /// The check runs once more when `call` completes. If it fails, its error replaces the call's result.
    pub async fn guard<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            status = self.wait_until_broken() => Err(status),
            result = call => self.check().and(result),
            status = self.gate.wait_for_eviction(self.group) => Err(status),
        }
    }
}
