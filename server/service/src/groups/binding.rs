//! The binding of a long-running call to its group.
//!
//! A call chooses its group once, but a group can be renamed or deleted while the call runs. The call then ends. Otherwise: 1. a
//! client watches `orders`; 2. a restored group takes over the name; 3. the client writes to the new group
//! and watches the old one.

use multiraft_engine::types::GroupId;
use multiraft_kv::Credentials;
use multiraft_server_client::GroupRef;
use tonic::{Request, Status};

use super::backend::Backend;
use super::gate::Gate;
use crate::error::BackendError;

/// A call's group, and the name by which the client chose it.
pub(crate) struct Binding<B> {
    /// The gate of this call, which holds the chosen name.
    pub gate: Gate<B>,
    pub group: GroupId,
}

impl<B: Backend> Binding<B> {
    /// Binds a request to its group, which must be on this node. Also returns the sender's credentials.
    pub fn of<T>(gate: &Gate<B>, request: &Request<T>) -> Result<(Self, Credentials), Status> {
        let (gate, group, from) = gate.enter(request)?;
        match gate.backend().check_local(group) {
            Err(error) if error.is_absence() => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
        Ok((Self { gate, group }, from))
    }

    /// Fails with UNAVAILABLE if the name or id that the client has sent no longer selects the group. etcd's clients open a new
    /// stream then.
    ///
    /// A group that has only moved to other nodes passes: its revisions and leases stay valid.
    pub fn check(&self) -> Result<(), Status> {
        let group = self.group;
        let cause =
            if self.gate.backend().check_local(group) == Err(BackendError::UnknownGroup(group)) {
                format!("group {group} was deleted")
            } else if let Some(name) = self
                .gate
                .chosen()
                .filter(|name| !self.name_selects_group(name))
            {
                format!("group {group} was renamed or deleted, and is no longer called {name}")
            // A fence is a log entry after which the group refuses its former name, or all clients.
            } else if self.gate.has_fence(group) {
                return self.gate.check_fence(group);
            } else {
                return Ok(());
            };
        Err(BackendError::Unavailable(cause).into())
    }

    /// Whether `name` still selects the bound group.
    fn name_selects_group(&self, name: &str) -> bool {
        match self.gate.find(GroupRef::Name(name.to_owned())) {
            Ok(found) => found == self.group,
            Err(BackendError::Ambiguous { groups, .. }) => groups.contains(&self.group.0),
            Err(_) => false,
        }
    }

    /// Waits until [`Self::check`] fails, and returns its status.
    pub async fn broken(&self) -> Status {
        let group_changed = self.gate.alarm(self.group);
        loop {
            let notified = group_changed.notified();
            if let Err(status) = self.check() {
                return status;
            }
            notified.await;
        }
    }

    /// Runs `call` for as long as the binding holds and the local replica receives the group's writes.
    ///
    /// A result that arrives after the binding broke is discarded.
    pub async fn guard<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            status = self.broken() => Err(status),
            result = call => self.check().and(result),
            status = self.gate.evicted(self.group) => Err(status),
        }
    }
}
