//! The continuous backup on one node: it uploads ("ships") the groups that the node leads to a bucket (object storage).
//!
//! Each such group has an upload task, its [`feed`]. The feed uploads a full copy of the group (a *base*), and then the later
//! changes in batches (*slices*). No write waits for this module, and nothing is queued for it: a feed reads the group's history.
//!
//! The node also uploads two other kinds of object:
//! - The [`records`] of the *directory*, which is the Raft group that lists all nodes and groups.
//! - A periodic [`heartbeat`], which states up to which time each group's backup is complete.
//!
//! `Shipper` holds the state of all this work. The other parts are:
//! - [`shipping`]: the main task, which starts and ends the feeds, and the handle with which the node starts and stops that task.
//! - [`pruning`]: the schedule for the deletion of objects that are older than the retention time.
//! - [`on_demand`]: the operator's command `backup now`.
//! - [`status`]: the lag, the errors and the metrics.

mod duties;
mod feed;
mod heartbeat;
mod ids;
mod on_demand;
mod points;
mod pruning;
mod records;
mod shipping;
mod status;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_kv::backup::slice::Version;
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::bucket::{Bucket, Closer, Retries};
use multiraft_server_backup::heartbeat::Heartbeats;
use multiraft_server_backup::hold::Hold;
use multiraft_server_backup::ship::Shipment;
use multiraft_server_backup::time::{Time, millis};
use multiraft_server_cluster::internal::is_backed_up;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use self::duties::{Duties, Led};
use self::feed::Feed;
use self::records::RecordsFeed;
pub(crate) use self::shipping::Shipping;
pub(crate) use self::status::register;
use crate::config::{BackupSettings, Config};
use crate::groups::{Backend, NodeParts};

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
/// The maximum number of times that the backoff doubles after failed bases or deletions.
const MAX_BACKOFF_DOUBLINGS: u32 = 8;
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
pub(crate) fn open(config: &Config) -> Result<Option<(Arc<Bucket>, Closer)>, String> {
    let open = |backup: &BackupSettings| Bucket::open(&backup.access, Retries::Node);
    let opened = config.backup.as_ref().map(open).transpose();
    opened.map_err(|error| error.to_string())
}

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

    /// Returns the pause after this number of consecutive failures.
    fn backoff(&self, failures: u32) -> Duration {
        let factor = 1 << failures.saturating_sub(1).min(MAX_BACKOFF_DOUBLINGS);
        (self.settings.interval * factor).min(self.settings.keep.period())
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

    /// Deletes an upload if its group was *purged* meanwhile, which means that the group was deleted and its data erased for good. The
    /// upload would otherwise undo the command `backup forget`, which erases a purged group's backup.
    fn retract_if_purged(&self, archive: &Archive, shipment: &Shipment) -> Result<(), Error> {
        let (backend, group) = (self.node.gate.backend(), shipment.timeline.group);
        if backend.catalog().group(group).is_none_or(is_backed_up) {
            return Ok(());
        }
        archive.retract(shipment)
    }
}
