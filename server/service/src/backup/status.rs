//! Records the backup's failures, and reports them with its lag to the log, the web console and the metrics.
//!
//! The *lag* is the age of the oldest write that is not uploaded yet.

use std::sync::atomic::Ordering;
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_proto::console::BackupStatus;
use multiraft_server_backup::Error;
use multiraft_server_backup::heartbeat::GRACE;
use multiraft_server_backup::time::millis;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use super::{Shipper, WHOLE_NODE};

/// The minimum time between two logged failures. An outage of the bucket fails all groups with the same error.
const LOG_PAUSE: Duration = Duration::from_secs(10);

impl Shipper {
    /// Stores or clears the error of a maintenance job, such as the deletion of old objects. The node's status shows the stored error.
    ///
    /// `group` is `WHOLE_NODE` for a job that concerns no single group.
    pub(super) fn record_job_result(
        &self,
        group: GroupId,
        job: &'static str,
        error: Option<&Error>,
    ) {
        let what = if group == WHOLE_NODE {
            job.to_owned()
        } else {
            format!("{job} of group {group}")
        };
        let mut job_errors = self.job_errors.lock();
        match error {
            Some(error) => job_errors.insert((group, job), format!("{what}: {error}")),
            None => job_errors.remove(&(group, job)),
        };
    }

    /// Counts a failure, and logs it unless the bucket is closed or another failure was logged within `LOG_PAUSE`.
    pub(super) fn record_failure(&self, error: &Error) {
        self.failures.inc();
        let mut logged_at = self.failure_logged_at.lock();
        if !matches!(error, Error::Closed) && logged_at.is_none_or(|at| at.elapsed() > LOG_PAUSE) {
            *logged_at = Some(Instant::now());
            tracing::warn!(%error, "the backup has failed, and tries again");
        }
    }

    /// Returns the age of the oldest write that is not uploaded yet. `None` if this node does not upload the group.
    pub fn lag(&self, group: GroupId) -> Option<Duration> {
        Some(self.feeds.lock().get(&group)?.feed.lag())
    }

    /// Returns the worst lag and the errors of this node's uploads, for the web console and the metrics.
    pub fn status(&self) -> BackupStatus {
        // A feed is an upload task. Each group has one, and `records_feed` uploads the cluster's metadata.
        let mut lags_and_errors: Vec<_> = (self
            .feeds
            .lock()
            .values()
            .map(|running| running.feed.lag_and_error()))
        .collect();
        lags_and_errors.push(self.records_feed.lag_and_error());
        let lag = lags_and_errors
            .iter()
            .map(|(lag, _)| *lag)
            .max()
            .unwrap_or_default();
        let failing = lags_and_errors
            .into_iter()
            .filter_map(|(lag, error)| Some((lag, error?)));
        let (failing_lag, error) = failing.max().unwrap_or_default();
        BackupStatus {
            lag_millis: millis(lag),
            // A failing upload is late once its lag exceeds `GRACE` (10 s). Any other upload gets three backup intervals on top of that.
            is_late: failing_lag > GRACE || lag > 3 * self.settings.interval + GRACE,
            error,
            gaps: self.gaps.get(),
            upkeep_error: (self.job_errors.lock().values().next().cloned()).unwrap_or_default(),
        }
    }
}

/// Registers the backup's metrics. A node without a bucket exports them too.
pub(crate) fn register(shipper: Option<&Shipper>, registry: &mut Registry) {
    let status = shipper.map_or_default(Shipper::status);
    let mut flag = |name: &str, help: &str, is_set: bool| {
        registry.register(name, help, ConstGauge::new(i64::from(is_set)));
    };
    flag("enabled", "1 if the node has a bucket", shipper.is_some());
    let help = "1 if the lag is more than the interval explains";
    flag("late", help, status.is_late);
    let help = "1 if the last attempt at a base, a deletion or a heartbeat has failed";
    flag("upkeep_failing", help, !status.upkeep_error.is_empty());
    registry.register(
        "lag_seconds",
        "The age of the oldest write that is not in the bucket, among the groups that this node leads",
        ConstGauge::new(Duration::from_millis(status.lag_millis).as_secs_f64()),
    );
    let mut count = |name: &str, help: &str, value: fn(&Shipper) -> u64| {
        registry.register(name, help, ConstCounter::new(shipper.map_or(0, value)));
    };
    count(
        "gaps",
        "Times that revisions were compacted before their upload",
        |shipper| shipper.gaps.get(),
    );
    count(
        "failures",
        "Failed uploads, listings and deletions",
        |shipper| shipper.failures.get(),
    );
    count(
        "requests",
        "Requests to the bucket, without retries and further pages",
        |shipper| shipper.bucket.requests.load(Ordering::Relaxed),
    );
    count("uploaded_bytes", "Bytes of complete objects", |shipper| {
        shipper.bucket.uploaded_bytes.load(Ordering::Relaxed)
    });
}
