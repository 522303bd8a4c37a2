//! The continuous backup on one node: it uploads ("ships") the groups that the node leads to a bucket (object storage).
//!
//! Each such group has an upload task, its [`feed`]. The feed uploads a full copy of the group (a *base*), and then the later
//! changes in batches (*slices*). No write waits for this module, and nothing is queued for it: a feed reads the group's history.
//!
//! The node also uploads two other kinds of object:
//! - The [`records`] of the *directory*, which is the Raft group that lists all nodes and groups.
//! - A periodic [`heartbeat`], which states up to which time each group's backup is complete.
//!
//! Each node also deletes ("prunes") objects once they are older than the retention time, `settings.keep`.
//!
//! `Shipper` holds the state of all this work. `Shipping` is the handle with which the node starts and stops it.

mod duties;
mod feed;
mod heartbeat;
mod ids;
mod points;
mod records;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use multiraft_engine::types::GroupId;
use multiraft_kv::backup::slice::Version;
use multiraft_proto::admin::{BackUpRequest, BackUpResponse, BackedUp};
use multiraft_proto::console::BackupStatus;
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::bucket::{Bucket, Closer, Retries};
use multiraft_server_backup::heartbeat::{GRACE, Heartbeats};
use multiraft_server_backup::hold::Hold;
use multiraft_server_backup::ship::Shipment;
use multiraft_server_backup::time::{Time, millis};
use multiraft_server_cluster::internal::is_backed_up;
use multiraft_server_cluster::{is_directory, members};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use self::duties::{Duties, Led};
use self::feed::Feed;
use self::records::RecordsFeed;
use crate::config::{BackupSettings, NodeSettings};
use crate::groups::{Backend, NodeParts};
use crate::spawning::SpawnBoxed;

/// The maximum number of concurrent uploads. Each holds one part of its object in memory.
const MAX_UPLOADS: usize = 16;
/// The maximum number of concurrent long operations: bases of large groups, and deletions of old objects.
const MAX_LARGE_TRANSFERS: usize = 2;
/// The maximum number of concurrent uploads of overdue slices of large groups.
/// After an outage, a higher number could make all of them time out on a slow link.
const MAX_OVERDUE_SLICES: usize = 2;
const SECOND: Duration = Duration::from_secs(1);
/// How long a leader waits for a quorum to confirm it.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// Revisions are sampled this long before each full second, because operators usually give a restore's time in whole seconds.
const SAMPLE_LEAD_TIME: Duration = Duration::from_millis(50);
/// How long a stopping node may take for its final uploads.
const FINAL_UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of times that the backoff doubles after failed bases or deletions.
const MAX_BACKOFF_DOUBLINGS: u32 = 8;
/// The minimum time between two logged failures. An outage of the bucket fails all groups with the same error.
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// Takes the place of a group's id for a job that concerns the whole node.
const WHOLE_NODE: GroupId = GroupId(0);

/// The reason for a round of uploads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// A routine round, such as the one in each backup interval.
    Interval,
    /// The operator's command `backup now`, which also lists the bucket's objects again, to check what is already uploaded.
    Request,
    /// The operator's command `backup now --base`, which also uploads a base.
    RequestForBase,
    /// The node is stopping.
    Stop,
}

/// A feed, and the handle of the task that runs it.
#[derive(Clone)]
struct RunningFeed {
    feed: Arc<Feed>,
    task: AbortHandle,
}

/// Runs all uploads of this node: the groups that it leads, the directory's records, and the backup heartbeats.
pub(crate) struct Shipper {
    node: NodeParts,
    settings: BackupSettings,
    bucket: Arc<Bucket>,
    /// The feed of each group that this node uploads.
    feeds: Mutex<BTreeMap<GroupId, RunningFeed>>,
    /// Set when the node begins to stop. It decides which groups the node must still upload.
    duties: OnceLock<Duties<Version>>,
    /// The state of the backup of the directory's records.
    records_feed: RecordsFeed,
    /// Finds the group ids that the bucket already uses.
    ids: ids::Ids,
    /// Postpones the deletion of old objects after the node's start, or after a jump of the wall clock.
    deletion_hold: Mutex<Hold>,
    /// The contents of the next backup heartbeat.
    next_heartbeat: Mutex<Heartbeats>,
    /// The last backup heartbeat that was uploaded.
    last_heartbeat: Arc<tokio::sync::Mutex<heartbeat::Sent>>,
    /// The error of each maintenance job (a base, a deletion or a heartbeat) whose last attempt has failed, by group and job name.
    job_errors: Mutex<BTreeMap<(GroupId, &'static str), String>>,
    /// Wakes the main loop, so that it checks the node's leaderships before the next full second.
    wake: Notify,
    /// The permits that enforce `MAX_UPLOADS`.
    uploads: Arc<Semaphore>,
    /// The permits that enforce `MAX_LARGE_TRANSFERS`.
    large_transfers: Arc<Semaphore>,
    /// The permits that enforce `MAX_OVERDUE_SLICES`.
    overdue_slices: Arc<Semaphore>,
    /// Limits the web console to one listing of restore points at a time.
    console_listings: Arc<Semaphore>,
    /// The number of times that revisions were compacted before their upload.
    gaps: Counter,
    failures: Counter,
    /// When a failure was last logged.
    failure_logged_at: Mutex<Option<Instant>>,
}

/// Opens the node's bucket, if it has one. No request is sent, so an outage does not prevent the node's start.
///
/// Dropping the returned `Closer` cancels all calls to the bucket.
pub(crate) fn open(settings: &NodeSettings) -> Result<Option<(Arc<Bucket>, Closer)>, String> {
    let open = |backup: &BackupSettings| Bucket::open(&backup.access, Retries::Node);
    let opened = settings.backup.as_ref().map(open).transpose();
    opened.map_err(|error| error.to_string())
}

/// The handle of the shipper's task. Dropping it aborts all uploads.
pub(crate) struct Shipping {
    /// Holds the one task, or none if the node has no bucket.
    task: JoinSet<()>,
    /// Dropping this sender tells the task to stop.
    stop: oneshot::Sender<()>,
    shipper: Option<Weak<Shipper>>,
}

impl Shipping {
    /// Starts the task.
    ///
    /// The task waits until the node has compared its clock with its peers' (`clocks_compared` closes), because a machine's clock
    /// is most often wrong just after its boot.
    pub fn start(
        shipper: Option<(Arc<Shipper>, Closer)>,
        clocks_compared: oneshot::Receiver<()>,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let weak = shipper.as_ref().map(|(shipper, _)| Arc::downgrade(shipper));
        let run = shipper.map(|(shipper, closer)| async {
            drop(clocks_compared.await);
            shipper.run(closer, stopped).await;
        });
        Self {
            task: run.into_iter().collect(),
            stop,
            shipper: weak,
        }
    }

    /// Records the groups that a stopping node must still upload ([`duties`]). Call it before the node transfers its leaderships.
    pub fn begin_stop(&self) {
        let Some(shipper) = self.shipper.as_ref().and_then(Weak::upgrade) else {
            return;
        };
        let machine = shipper.node.host.machine();
        // `survey` lists all groups on this node.
        let version = |(group, _, _)| Some((group, shipper.version(group)?));
        shipper.duties.get_or_init(|| Duties {
            led: shipper.led(),
            versions: machine.survey().into_iter().filter_map(version).collect(),
        });
    }

    /// Uploads the remaining changes, within a bounded time. The node must have stopped acknowledging writes.
    pub async fn finish(mut self) {
        drop(self.stop);
        self.task.join_next().await;
    }
}

/// The final uploads of the feeds that have ended.
type FinalUploads = JoinSet<Result<(), Error>>;

/// Sleeps until `lead_time` before the next multiple of `period` on the wall clock.
/// The schedule is fixed, so restarts and elections do not postpone daily work.
async fn sleep_until_next_period(period: Duration, lead_time: Duration) {
    let period = millis(period).max(1);
    sleep(Duration::from_millis(
        period - (Time::now().0 + millis(lead_time)) % period,
    ))
    .await;
}

impl Shipper {
    pub fn new(node: NodeParts, settings: BackupSettings, bucket: Arc<Bucket>) -> Arc<Self> {
        Arc::new(Self {
            ids: ids::Ids::new(&node),
            deletion_hold: Hold::new(settings.keep).into(),
            node,
            settings,
            bucket,
            feeds: Mutex::default(),
            duties: OnceLock::new(),
            records_feed: RecordsFeed::new(),
            next_heartbeat: Mutex::default(),
            last_heartbeat: Arc::default(),
            job_errors: Mutex::default(),
            wake: Notify::new(),
            uploads: Arc::new(Semaphore::new(MAX_UPLOADS)),
            large_transfers: Arc::new(Semaphore::new(MAX_LARGE_TRANSFERS)),
            overdue_slices: Arc::new(Semaphore::new(MAX_OVERDUE_SLICES)),
            console_listings: Arc::new(Semaphore::new(1)),
            gaps: Counter::default(),
            failures: Counter::default(),
            failure_logged_at: Mutex::default(),
        })
    }

    /// The main loop. Once a second it updates the feeds, and samples each group's revision for restores to a point in time.
    // Dropping `_closer` cancels all calls to the bucket that are still running.
    async fn run(self: Arc<Self>, _closer: Closer, mut stop: oneshot::Receiver<()>) {
        let (mut tasks, mut final_uploads) = (JoinSet::new(), JoinSet::new());
        tasks.spawn_boxed(Arc::clone(&self).send_heartbeats());
        tasks.spawn_boxed(Arc::clone(&self).ship_records());
        tasks.spawn_boxed(Arc::clone(&self).prune_records());
        loop {
            while tasks.try_join_next().is_some() {}
            while final_uploads.try_join_next().is_some() {}
            self.update_feeds(&mut tasks, &mut final_uploads);
            // The result is not needed here. The call detects jumps of the wall clock.
            self.remaining_deletion_delay();
            let (revisions, now) = (self.node.host.machine().revisions_now(), Time::now());
            for (group, RunningFeed { feed, .. }) in &*self.feeds.lock() {
                feed.marks.lock().sample(now, revisions.get(group).copied());
            }
            tokio::select! {
                () = sleep_until_next_period(SECOND, SAMPLE_LEAD_TIME) => {}
                () = self.wake.notified() => {}
                _ = &mut stop => break,
            }
        }
        self.update_feeds(&mut tasks, &mut final_uploads);
        tasks.shutdown().await;
        if timeout(FINAL_UPLOAD_TIMEOUT, self.upload_before_stop(final_uploads)).await != Ok(true) {
            tracing::warn!("the node stops before the bucket has its last writes");
        }
    }

    /// Runs the final uploads of a stopping node. Returns whether all uploads have succeeded.
    async fn upload_before_stop(self: &Arc<Self>, mut final_uploads: FinalUploads) -> bool {
        let has_records = self.own_records_position().is_some();
        let is_synced = has_records && self.sync_records(Trigger::Stop).await.is_ok();
        // No group may be uploaded until the node has read the directory's records from the bucket, which proves that its URL and
        // key are right. Without that proof, the result is a success only if there is no group to upload.
        if !is_synced && !self.records_feed.has_read_bucket() {
            return self.feeds.lock().is_empty();
        }
        // Changed groups are uploaded first. An unchanged group only needs a listing of the bucket, to verify an earlier leader's
        // uploads. This node may have just taken over many groups from stopping peers, and may lack the time for all those listings.
        let feeds = self.feeds.lock().clone().into_iter();
        let (unchanged, changed): (Vec<_>, Vec<_>) = feeds
            .partition(|(group, running)| running.feed.has_only_listing_due(self.version(*group)));
        let mut is_complete = true;
        for batch in [changed, unchanged] {
            for (_, RunningFeed { feed, .. }) in batch {
                final_uploads.spawn_boxed(feed.end(Arc::clone(self), Trigger::Stop));
            }
            while let Some(outcome) = final_uploads.join_next().await {
                is_complete &= matches!(outcome, Ok(Ok(())));
            }
        }
        self.send_heartbeat(Time::now()).await;
        is_complete
    }

    /// Returns the pause after this number of consecutive failures.
    fn backoff(&self, failures: u32) -> Duration {
        let factor = 1 << failures.saturating_sub(1).min(MAX_BACKOFF_DOUBLINGS);
        (self.settings.interval * factor).min(self.settings.keep.period())
    }

    /// Checks whether the wall clock has jumped, and returns how long deletions must still wait.
    fn remaining_deletion_delay(&self) -> Option<Duration> {
        self.deletion_hold
            .lock()
            .look(Time::now(), crate::groups::records::now())
    }

    /// Calls `prune` once in each period, `lead_time` before the period ends. The period is a quarter of the retention time, and at
    /// most a day. A transient failure is retried with backoff. A failure is recorded as an error of `group`, which may be `WHOLE_NODE`.
    async fn prune_periodically<F: Future<Output = Result<(), Error>>>(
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

    /// Stores or clears the error of a maintenance job, for the node's status.
    fn record_job_result(&self, group: GroupId, job: &'static str, error: Option<&Error>) {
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

    /// Returns the current version of a group's data, which shows whether the group has changed.
    fn version(&self, group: GroupId) -> Option<Version> {
        self.node.host.machine().version_now(group)
    }

    /// Returns the groups that this node leads, each with its term.
    fn led(&self) -> Led {
        let events = &self.node.events;
        let with_term = |group| Some((group, events.term(group)?));
        events.led().into_iter().filter_map(with_term).collect()
    }

    /// Keeps one feed for each group and term that this node leads. While the node stops, [`duties`] chooses the groups.
    ///
    /// A feed that ends uploads a final slice, because the group may never get another leader, as when its nodes stop one by one.
    fn update_feeds(self: &Arc<Self>, tasks: &mut JoinSet<()>, final_uploads: &mut FinalUploads) {
        let me = self.node.about.node.get();
        // `catalog` is this node's copy of the directory's records. A group is uploaded only if its record lists this node as a member.
        // `is_backed_up` also excludes groups that are purged (permanently deleted), or are still being created or restored.
        let is_eligible = |group: &GroupId| {
            let catalog = self.node.gate.backend().catalog();
            catalog.group(group.0).is_some_and(|record| {
                is_backed_up(record) && members(record).any(|node| node == me)
            })
        };
        let mut led = self.led();
        if let Some(duties) = self.duties.get() {
            led = duties.groups_to_upload(led, |group| self.version(group));
        }
        led.retain(|group, _| is_eligible(group));
        let mut feeds = self.feeds.lock();
        feeds.retain(|group, RunningFeed { feed, task }| {
            let continues = led.get(group) == Some(&feed.term);
            if !continues {
                task.abort();
            }
            if !continues && is_eligible(group) && self.records_feed.has_read_bucket() {
                final_uploads
                    .spawn_boxed(Arc::clone(feed).end(Arc::clone(self), Trigger::Interval));
            }
            continues
        });
        (self.job_errors.lock())
            .retain(|(group, _), _| *group == WHOLE_NODE || feeds.contains_key(group));
        for (group, term) in led {
            feeds.entry(group).or_insert_with(|| {
                let feed = Feed::new(group, term, self.version(group));
                let task = tasks.spawn_boxed(Arc::clone(&feed).run(Arc::clone(self)));
                RunningFeed { feed, task }
            });
        }
    }

    /// Runs `work` on a thread that may block, and records its failure. `Archive` is this cluster's part of the bucket.
    ///
    /// The node must be enrolled (registered in the directory).
    async fn with_archive<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &Archive) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let cluster = self.node.gate.backend().records().cluster();
        let directory = cluster.expect("the node is enrolled").directory_id;
        let (this, bucket) = (Arc::clone(self), Arc::clone(&self.bucket));
        let archive = Archive { bucket, directory };
        let done = tokio::task::spawn_blocking(move || {
            work(&this, &archive).inspect_err(|error| this.record_failure(error))
        });
        done.await.unwrap_or(Err(Error::Closed))
    }

    /// Deletes an upload whose group was purged meanwhile. The upload would otherwise undo the command
    /// `backup forget`, which erases a purged group's backup.
    fn retract_if_purged(&self, archive: &Archive, shipment: &Shipment) -> Result<(), Error> {
        let (backend, group) = (self.node.gate.backend(), shipment.timeline.group);
        if backend.catalog().group(group).is_none_or(is_backed_up) {
            return Ok(());
        }
        archive.retract(shipment)
    }

    /// Counts a failure, and logs it unless the bucket is closed or another failure was logged within `LOG_PAUSE`.
    fn record_failure(&self, error: &Error) {
        self.failures.inc();
        let mut logged_at = self.failure_logged_at.lock();
        if !matches!(error, Error::Closed) && logged_at.is_none_or(|at| at.elapsed() > LOG_PAUSE) {
            *logged_at = Some(Instant::now());
            tracing::warn!(%error, "the backup has failed, and tries again");
        }
    }

    /// Serves `backup now` on an enrolled node. The response omits the groups that this node cannot upload at the moment.
    pub async fn back_up(self: &Arc<Self>, request: BackUpRequest) -> BackUpResponse {
        let trigger = if request.is_base {
            Trigger::RequestForBase
        } else {
            Trigger::Request
        };
        let (started_at, records_read) = (Time::now(), &self.ensure_records_read().await);
        let outcomes = request.group_ids.into_iter().map(|group_id| async move {
            let group = GroupId(group_id);
            if self.node.events.leader(group) != Some(self.node.about.node) {
                return None;
            }
            let confirmed = self.node.host.read_index_within(group, QUORUM_TIMEOUT);
            confirmed.await.ok()?;
            let feed = self
                .feeds
                .lock()
                .get(&group)
                .map(|running| Arc::clone(&running.feed));
            let text = |error: Error| error.to_string();
            // `shipped` is the revision that the bucket now has (0 for the directory), or the text of an error.
            let shipped = match (records_read, feed) {
                _ if is_directory(group_id) => {
                    self.sync_records(trigger).await.map(|()| 0).map_err(text)
                }
                (Err(error), _) => Err(error.to_string()),
                (Ok(()), Some(feed)) => match feed.ship_now(self, trigger).await {
                    Ok(Some(revision)) => Ok(revision),
                    // The replica is not ready to upload, so the response omits the group.
                    Ok(None) => return None,
                    Err(error) => Err(text(error)),
                },
                (Ok(()), None) => {
                    // The group has no feed yet. The main loop creates one.
                    self.wake.notify_one();
                    return None;
                }
            };
            // The read index has confirmed this node's leadership, so the upload has every write from before `started_at`.
            // The group's entry in the next heartbeat (its "claim") can therefore state that the backup is complete up to that time.
            if let (Ok(_), Some(claim)) = (
                &shipped,
                self.next_heartbeat.lock().claims.get_mut(&group_id),
            ) {
                claim.complete_millis = claim.complete_millis.max(started_at.0);
            }
            let (revision, error) =
                shipped.map_or_else(|error| (0, error), |revision| (revision, String::new()));
            Some(BackedUp {
                group_id,
                revision,
                error,
            })
        });
        let groups: Vec<_> = join_all(outcomes).await.into_iter().flatten().collect();
        if groups.iter().any(|group| group.error.is_empty()) {
            self.send_heartbeat(Time::now()).await;
        }
        BackUpResponse { groups }
    }

    /// Returns the age of the oldest write that is not uploaded yet. `None` if this node does not upload the group.
    pub fn lag(&self, group: GroupId) -> Option<Duration> {
        Some(self.feeds.lock().get(&group)?.feed.lag())
    }

    /// Returns the worst lag and the errors of this node's uploads, for the web console and the metrics.
    pub fn status(&self) -> BackupStatus {
        let mut lags_and_errors: Vec<_> =
            (self.feeds.lock().values().map(|it| it.feed.lag_and_error())).collect();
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
    let status = shipper.map(Shipper::status).unwrap_or_default();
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
        |it| it.gaps.get(),
    );
    count("failures", "Failed uploads, listings and deletions", |it| {
        it.failures.get()
    });
    count(
        "requests",
        "Requests to the bucket, without retries and further pages",
        |it| it.bucket.requests.load(Ordering::Relaxed),
    );
    count("uploaded_bytes", "Bytes of complete objects", |it| {
        it.bucket.uploaded_bytes.load(Ordering::Relaxed)
    });
}
