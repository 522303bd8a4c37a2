//! Ends a watch stream with a status from which the client can tell how to resume.
//!
//! The stream's *binding* ties it to the name by which the client chose the group. It *breaks* if the group is renamed or deleted.

use tonic::{Code, Status};

use super::{Ended, Session};
use crate::error::BackendError;
use crate::groups::backend::Backend;

impl<B: Backend> Session<B> {
    /// Ends a stream that needs a leader, once its group has been without a leader for too long.
    pub(super) async fn check_leader(&mut self) -> Result<(), Ended> {
        let backend = self.gate.backend();
        let lacks_leader = self.needs_leader && !backend.has_leader(self.group);
        // `check_news` fails if the replica is cut off from new writes. `run` handles that case through `Gate::wait_for_eviction`, so a
        // missing leader counts here only while `check_news` succeeds.
        let leader_check = match backend.check_news(self.group) {
            Ok(()) if lacks_leader => Err(BackendError::NoLeader),
            Ok(()) | Err(_) => Ok(()),
        };
        // `look` records the result, and returns the error only once the outage has lasted too long.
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
            // Some clients watch again from this revision. Revision 1 is not in the future of any group.
            response.compact_revision = 1;
            self.send(response).await?;
        }
        Ok(())
    }
}
