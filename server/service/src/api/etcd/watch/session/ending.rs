//! Ends a watch stream with a status from which the client can tell how to resume.
//!
//! A `Session` serves one stream. Its `binding` holds the name by which the client chose the group. The binding is *broken* once the
//! group is renamed or deleted.

use tonic::{Code, Status};

use super::{Ended, Session};
use crate::error::BackendError;
use crate::groups::backend::Backend;

impl<B: Backend> Session<B> {
    /// Ends the stream if its client requires a leader, and the group has been without one for too long.
    pub(super) async fn check_leader(&mut self) -> Result<(), Ended> {
        let backend = self.gate.backend();
        let lacks_leader = self.needs_leader && !backend.has_leader(self.group);
        // `check_news` fails if the replica no longer receives the group's new writes. `Session::run` has a separate timer that ends the
        // stream in that case, so only a missing leader counts as a failure here.
        let leader_check = match backend.check_news(self.group) {
            Ok(()) if lacks_leader => Err(BackendError::NoLeader),
            Ok(()) | Err(_) => Ok(()),
        };
        // `outage` measures how long the check has been failing. Its method `look` returns the error only once that time is too long.
        match self.outage.look(leader_check) {
            Ok(()) => Ok(()),
            Err(error) => self.end(error.into()).await,
        }
    }

    /// Ends the stream with the error after which etcd's clients resume at another node that has the group.
    pub(super) async fn end_elsewhere(&self) -> Result<(), Ended> {
        self.end(BackendError::Elsewhere(self.group).into()).await
    }

    /// Ends the stream with `status`, and always returns `Err`. If the group was renamed or deleted, the broken binding's error is
    /// sent instead, because the rename or deletion may be the cause of `status`.
    pub(super) async fn end(&self, mut status: Status) -> Result<(), Ended> {
        if let Err(binding_broken) = self.binding.check() {
            self.cancel_all(binding_broken.message()).await?;
            status = binding_broken;
        } else if status.code() == Code::DataLoss {
            // This replica is corrupt. etcd's clients resume at another node only after UNAVAILABLE.
            status = Status::unavailable(status.message());
        }
        self.responses.send(Err(status)).await.ok();
        Err(Ended)
    }

    /// Cancels all watchers with etcd's "compacted" response, which makes clients read their keys again. After UNAVAILABLE alone, the
    /// clients would resume at their old revisions, which mean nothing in another group that takes over the name.
    async fn cancel_all(&self, reason: &str) -> Result<(), Ended> {
        for (id, _) in self
            .watchers
            .iter()
            .filter(|(_, watcher)| !watcher.has_ended())
        {
            let mut response = self.response(id, self.newest);
            (response.canceled, response.cancel_reason) = (true, reason.to_owned());
            // Some clients watch again from this revision, so it must not be a future revision. Every group has reached revision 1.
            response.compact_revision = 1;
            self.send(response).await?;
        }
        Ok(())
    }
}
