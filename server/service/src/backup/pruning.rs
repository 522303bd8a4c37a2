//! Schedules the deletion ("pruning") of backup objects that are older than the retention time, `settings.keep`.

use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_server_backup::Error;
use multiraft_server_backup::time::Time;
use tokio::time::sleep;

use super::{Shipper, sleep_until_next_period};

impl Shipper {
    /// Returns how long deletions must still wait, or `None` if they are allowed.
    ///
    /// A clock that is ahead makes objects look expired. Deletions therefore wait after the node's start, and after the wall clock has
    /// jumped ahead. Each call detects such a jump by comparing the wall clock with the monotonic clock.
    pub(super) fn remaining_deletion_delay(&self) -> Option<Duration> {
        self.deletion_hold
            .lock()
            .look(Time::now(), crate::groups::records::now())
    }

    /// Calls `prune` once in each period, `lead_time` before the period ends. The period is a quarter of the retention time, and at most
    /// a day.
    ///
    /// A failure appears in the node's status under `group`, which is `WHOLE_NODE` if the objects belong to no single group. The call is
    /// then retried with backoff, unless it has failed on an unreadable object.
    pub(super) async fn prune_periodically<F: Future<Output = Result<(), Error>>>(
        &self,
        group: GroupId,
        lead_time: Duration,
        prune: impl Fn() -> F,
    ) {
        let mut failures = 0;
        loop {
            match failures {
                0 => sleep_until_next_period(self.settings.keep.period(), lead_time).await,
                _ => sleep(self.backoff(failures)).await,
            }
            while let Some(remaining) = self.remaining_deletion_delay() {
                sleep(remaining).await;
            }
            let error = prune().await.err();
            let is_transient = error.as_ref().is_some_and(|error| !error.is_unreadable());
            failures = if is_transient { failures + 1 } else { 0 };
            self.record_job_result(group, "the deletion of old objects", error.as_ref());
        }
    }
}
