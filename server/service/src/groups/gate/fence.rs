//! Checks calls against their group's fence: a log entry after which the group refuses its former name, or all clients.
//!
//! A node resolves a name from its own copy of the cluster's records, which may be stale.
//! The group's own log therefore decides whether the call is served. See [`multiraft_kv::fence`].

use bytes::Bytes;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::{ApplyOutcome, Credentials, Refusal, fence};
use tonic::{Request, Status};

use super::Gate;
use super::counting::PendingRead;
use crate::error::BackendError;
use crate::groups::backend::Backend;

impl<B: Backend> Gate<B> {
    /// As [`Self::sender`], but also returns a gate for the rest of this call, which holds the chosen name.
    pub(crate) fn enter<T>(
        &self,
        request: &Request<T>,
    ) -> Result<(Self, GroupId, Credentials), Status> {
        let call = self.call(request)?;
        self.check_can_serve(call.group, request.metadata())?;
        let mut gate = self.clone();
        gate.chosen.clone_from(&call.name);
        Ok((gate, call.group, call.credentials.clone()))
    }

    /// Returns a gate whose reads and writes fail once the group has lost the name by which this request selects it.
    pub(crate) fn for_call<T>(&self, request: &Request<T>) -> Result<Self, Status> {
        let chosen = self.call(request)?.name.clone();
        Ok(Self {
            chosen,
            ..self.clone()
        })
    }

    /// Returns the name by which this call has selected its group.
    pub(crate) fn chosen(&self) -> Option<&str> {
        self.chosen.as_deref()
    }

    pub(crate) fn has_fence(&self, group: GroupId) -> bool {
        self.backend
            .machine()
            .with_fence(group, |fence, _| fence.is_some())
    }

    /// Checks this call against the group's name and fence, as far as they are applied on this node.
    pub(crate) fn check_fence(&self, group: GroupId) -> Result<(), Status> {
        let admits = |fence, name: &str| fence::admits(fence, name, self.chosen());
        let is_admitted = self.backend.machine().with_fence(group, admits);
        is_admitted.then_some(()).ok_or_else(|| fence_error(group))
    }

    /// Whether a serializable read needs no quorum. A node that is cut off cannot know that a name has moved to another tenant.
    pub(super) fn may_read_locally(&self, group: GroupId) -> bool {
        let records = self.backend.records();
        let is_name_current =
            self.chosen.is_none() || !records.is_enrolled() || records.current_leader().is_some();
        is_name_current && self.check_fence(group).is_ok()
    }

    /// Waits for a read barrier, and then checks this call against the group's fence.
    pub(super) async fn fenced_barrier(&self, group: GroupId) -> Result<Index, Status> {
        let pending = PendingRead::begin(self, group);
        let read_index = self.backend.read_barrier(group).await?;
        drop(pending);
        // A replica that has got its first snapshot during this wait must still catch up with the log.
        self.backend.catch_up(group).await?;
        if self.backend.machine().is_loading(group) {
            Box::pin(self.ask(group, move |machine| machine.load(group))).await?;
        }
        self.check_fence(group).map(|()| read_index)
    }

    /// Adds the client's name for the group to a command.
    /// Only a node that is enrolled in a directory (the group that lists all groups) adds it, because no other node logs fences.
    pub(super) fn addressed(&self, command: Bytes) -> Bytes {
        match self.chosen() {
            Some(name) if self.backend.records().is_enrolled() => fence::addressed(&command, name),
            Some(_) | None => command,
        }
    }

    /// Fails if the group had lost the client's name when it applied a command.
    /// A group without a fence applies the command under any name, so the write has taken effect. The client then gets a timeout,
    /// which means an unknown outcome.
    pub(super) fn check_outcome(
        &self,
        group: GroupId,
        outcome: &ApplyOutcome,
    ) -> Result<(), Status> {
        if matches!(outcome.result, Err(Refusal::Renamed)) {
            Err(fence_error(group))
        } else if self.chosen.is_some()
            && !self.has_fence(group)
            && self.check_fence(group).is_err()
        {
            Err(BackendError::Timeout.into())
        } else {
            Ok(())
        }
    }
}

fn fence_error(group: GroupId) -> Status {
    BackendError::Unavailable(format!(
        "group {group} was renamed, deleted or replaced: try again"
    ))
    .into()
}
