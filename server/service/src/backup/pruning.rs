//! Schedules the deletion ("pruning") of backup objects that are older than the retention time, `settings.keep`.

use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_server_backup::Error;
use multiraft_server_backup::time::Time;
use tokio::time::sleep;

use super::{Shipper, sleep_until_next_period};

impl Shipper {
    /// Checks whether the wall clock has jumped, and returns how long deletions must still wait.
    pub(super) fn remaining_deletion_delay(&self) -> Option<Duration> {
        self.deletion_hold
            .lock()
            .look(Time::now(), crate::groups::records::now())
    }

    /// Calls `prune` once in each period, `lead_time` before the period ends. The period is a quarter of the retention time, and at
    /// most a day. A transient failure is retried with backoff. A failure is recorded as an error of `group`, which may be `WHOLE_NODE`.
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
