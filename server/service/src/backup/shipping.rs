//! The main task of a node's backup, which uploads ("ships") groups to object storage (the *bucket*).
//!
//! The task keeps one upload task (a *feed*) for each group that the node leads. It also uploads the *records* of the *directory*, which
//! is the Raft group that lists all nodes and groups. `Shipper` holds the task's state, and `Shipping` is the node's handle to the task.
//!
//! A node stops the backup in two steps:
//! 1. `Shipping::begin_stop` records which groups the node leads.
//! 2. `Shipping::finish` runs the final uploads of those groups.

use std::sync::{Arc, Weak};
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_server_backup::Error;
use multiraft_server_backup::bucket::Closer;
use multiraft_server_backup::time::Time;
use multiraft_server_cluster::internal::is_backed_up;
use multiraft_server_cluster::members;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::duties::Duties;
use super::feed::Feed;
use super::{RunningFeed, SECOND, Shipper, Trigger, WHOLE_NODE, sleep_until_next_period};
use crate::spawning::SpawnBoxed;

/// Revisions are sampled this long before each full second, because operators usually give a restore's time in whole seconds.
const SAMPLE_LEAD_TIME: Duration = Duration::from_millis(50);
/// How long a stopping node may take for its final uploads.
const FINAL_UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);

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

    /// Records the groups that a stopping node must still upload ([`super::duties`]). Call it before the node transfers its leaderships.
    pub fn begin_stop(&self) {
        let Some(shipper) = self.shipper.as_ref().and_then(Weak::upgrade) else {
            return;
        };
        let machine = shipper.node.host.machine();
        // A group's version changes with its data, so it later shows whether the group has changed during the stop.
        let version = |(group, _, _)| Some((group, shipper.version(group)?));
        shipper.duties.get_or_init(|| Duties {
            led: shipper.led(),
            versions: machine
                .sizes_and_alarms()
                .into_iter()
                .filter_map(version)
                .collect(),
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

impl Shipper {
    /// The main loop. Once a second it updates the feeds, and samples each group's revision for restores to a point in time.
    // Dropping `_closer` cancels all calls to the bucket that are still running.
    async fn run(self: Arc<Self>, _closer: Closer, mut stop: oneshot::Receiver<()>) {
        let (mut tasks, mut final_uploads) = (JoinSet::new(), JoinSet::new());
        // A heartbeat is a status object in the bucket. It states up to which time each group's backup is complete.
        tasks.spawn_boxed(Arc::clone(&self).send_heartbeats());
        tasks.spawn_boxed(Arc::clone(&self).ship_records());
        tasks.spawn_boxed(Arc::clone(&self).prune_records());
        loop {
            while tasks.try_join_next().is_some() {}
            while final_uploads.try_join_next().is_some() {}
            self.update_feeds(&mut tasks, &mut final_uploads);
            // The call is made only for its side effect: it detects a jump of the wall clock, which suspends the deletion of old objects.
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
        let is_complete = timeout(FINAL_UPLOAD_TIMEOUT, self.upload_before_stop(final_uploads))
            .await
            .unwrap_or(false);
        if !is_complete {
            tracing::warn!("the node stops before the bucket has its last writes");
        }
    }

    /// Runs the final uploads of a stopping node. Returns whether all uploads have succeeded.
    async fn upload_before_stop(self: &Arc<Self>, mut final_uploads: FinalUploads) -> bool {
        // `own_records_position` is `None` if this node has no records to upload.
        let has_records = self.own_records_position().is_some();
        let is_synced = has_records && self.sync_records(Trigger::Stop).await.is_ok();
        // No group may be uploaded until the node has read the directory's records from the bucket. That read proves that the bucket's
        // URL and the encryption key are right. Without the proof, the result is a success only if there is no group to upload.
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

    /// Keeps one feed for each group that this node leads, and replaces the feed when the term changes. A stopping node also keeps the
    /// feeds of the groups that it led when its stop began ([`super::duties`]).
    ///
    /// A feed that ends uploads its remaining changes, because the group may never get another leader, as when its nodes stop one by one.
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
            if led.get(group) == Some(&feed.term) {
                return true;
            }
            task.abort();
            if is_eligible(group) && self.records_feed.has_read_bucket() {
                final_uploads
                    .spawn_boxed(Arc::clone(feed).end(Arc::clone(self), Trigger::Interval));
            }
            false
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
}
