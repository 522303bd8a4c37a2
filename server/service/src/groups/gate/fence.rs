//! Keeps a call from reaching a group that was renamed, deleted or replaced, or has lost its port.
//!
//! A client can select a group by name. The names are stored in the records of the *directory*, the cluster's metadata group. A node
//! that is registered in the directory is *enrolled*, and resolves names from its own copy of the records.
//!
//! That copy may be stale, so a call can arrive at a group that has lost the name. The group's own log therefore has a *fence*: an
//! entry after which the group refuses its former name, or all clients. See [`multiraft_kv::fence`].
//!
//! The [`Gate`] passes requests to their groups. It checks a call in these steps:
//! 1. `enter` or `for_call` gives the call its own copy of the gate, whose field `selection` has the name that the client used.
//! 2. A read compares that name with the replica's name and fence (`may_read_locally`, `linearizable_barrier`).
//! 3. A write carries the name through the log (`add_selection`), and its outcome is checked (`check_not_fenced`).
//!
//! A group's dedicated port is checked in the same way as its name.

use bytes::Bytes;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::{ApplyOutcome, Credentials, Refusal, fence};
use multiraft_server_client::refusal::Advice;
use tonic::{Request, Status};

use super::Gate;
use super::counting::PendingRead;
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::sole_tenant::KnownTenants;

impl<B: Backend> Gate<B> {
    /// Returns this call's own copy of the gate, the selected group, and the client's credentials. Fails if the local replica may
    /// not serve the request, as [`Self::sender`] does.
    pub(crate) fn enter<T>(
        &self,
        request: &Request<T>,
    ) -> Result<(Self, GroupId, Credentials), Status> {
        let call = self.call(request)?;
        self.check_can_serve(call.group, request.metadata())?;
        let mut gate = self.clone();
        gate.selection.clone_from(&call.selection);
        Ok((gate, call.group, call.credentials.clone()))
    }

    /// Returns only this call's own copy of the gate. The copy's reads and writes fail once the group has lost the requested name.
    pub(crate) fn for_call<T>(&self, request: &Request<T>) -> Result<Self, Status> {
        let selection = self.call(request)?.selection.clone();
        Ok(Self {
            selection,
            ..self.clone()
        })
    }

    /// Returns the name by which this call has selected its group.
    pub(crate) fn requested_name(&self) -> Option<&str> {
        self.selection.name.as_deref()
    }

    /// Whether this call has got the node's only tenant, and the node has learned of another one since.
    pub(crate) fn has_lost_sole_tenant(&self) -> bool {
        self.selection.is_sole_tenant && self.backend.known_tenants() == KnownTenants::Several
    }

    pub(crate) fn has_fence(&self, group: GroupId) -> bool {
        self.backend
            .machine()
            .with_fence(group, |fence, _| fence.is_some())
    }

    /// Fails if the group's fence rejects all clients, or if the group lacks the requested name or port. Both are checked even if
    /// the group has no fence. The check reads the local replica, which may lag behind the leader.
    pub(crate) fn check_name_and_fence(&self, group: GroupId) -> Result<(), Status> {
        let (machine, port) = (self.backend.machine(), self.selection.port);
        let own_port = if port == 0 { 0 } else { machine.port(group) };
        let is_admitted = machine.with_fence(group, |fence, name| {
            fence::admits(fence, name, self.requested_name())
                && fence::admits_port(fence, own_port, port)
        });
        is_admitted.then_some(()).ok_or_else(|| fence_error(group))
    }

    /// Whether a serializable read can be served without a quorum. An enrolled node without recent contact with the
    /// directory's leader cannot trust a name, because the name may belong to another group by now.
    pub(super) fn may_read_locally(&self, group: GroupId) -> bool {
        let records = self.backend.records();
        let is_name_current = self.selection.name.is_none()
            || !records.is_enrolled()
            || records.recent_leader_contact().is_some();
        is_name_current && self.check_name_and_fence(group).is_ok()
    }

    /// Waits until the replica has applied the group's read index, and then checks this call against the fence. Returns that index.
    pub(super) async fn linearizable_barrier(&self, group: GroupId) -> Result<Index, Status> {
        // This guard records the wait in the metrics if it is slow.
        let pending = PendingRead::begin(self, group);
        let read_index = self.backend.read_barrier(group).await?;
        drop(pending);
        // A replica that received its first snapshot during the barrier must still catch up with the log.
        self.backend.catch_up(group).await?;
        // The name and the fence may lag behind the log while the group's key index is being loaded into memory.
        if self.backend.machine().is_loading(group) {
            Box::pin(self.ask(group, move |machine| machine.load(group))).await?;
        }
        self.check_name_and_fence(group).map(|()| read_index)
    }

    /// Adds the name and the port that the client has used to a command, so that the group can check them when it applies the command.
    pub(super) fn add_selection(&self, command: Bytes) -> Bytes {
        match (self.requested_name(), self.selection.port) {
            (None, 0) => command,
            (name, port) => fence::addressed(&command, name.unwrap_or_default(), port),
        }
    }
}

/// Fails if the group has refused a command, because it had lost the requested name or port. The command has had no effect, so the
/// client is told to retry.
pub(super) fn check_not_fenced(group: GroupId, outcome: &ApplyOutcome) -> Result<(), Status> {
    if matches!(outcome.result, Err(Refusal::Renamed)) {
        return Err(fence_error(group));
    }
    Ok(())
}

fn fence_error(group: GroupId) -> Status {
    let cause =
        format!("group {group} was renamed, deleted or replaced, or has another port: try again");
    Advice::InMessage.attach(BackendError::Unavailable(cause).into())
}
