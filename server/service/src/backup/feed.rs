//! A feed: the task that uploads ("ships") one group to the backup bucket during one term of leadership.
//!
//! The backup of a group is a *chain* of objects: one full copy (a *base*), followed by incremental uploads (*slices*).
//!
//! The feed starts once the leader has applied an entry of its term, and the node has decrypted the newest backup of the cluster's
//! metadata records. It first lists the bucket to find the end of the newest chain. If that chain matches the group's history, its
//! end becomes the feed's *position*.
//!
//! The feed then runs one round per backup interval. A round takes a *cut*, which is a consistent view of the group between two log
//! entries. It uploads the changes between the position and the cut as a slice.
//! `docs/internals/backup.md#shipping` lists the cases in which a round uploads a base instead, or nothing.
//!
//! The node's `Shipper` starts and ends all feeds. It also holds the settings and the limits on concurrent uploads.

mod listing;

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use multiraft_engine::types::{GroupId, Term};
use multiraft_kv::backup::slice::{Cut, Streams, Version};
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::marks::Marks;
use multiraft_server_backup::name::Timeline;
use multiraft_server_backup::ship::{Position, Shipment};
use multiraft_server_backup::time::Time;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::Trigger::{self, Interval};
use super::{SECOND, Shipper, sleep_until_next_period};

/// A group above this size needs an additional semaphore permit to upload a base or an overdue slice.
const LARGE_BYTES: u64 = 8 << 20;
/// The pause after a base, as a multiple of the time that its upload took.
const BASE_PAUSE_FACTOR: u32 = 10;
/// Upper bound for the pause after a base, in backup intervals. It applies only if no slice can continue the chain (a *gap*).
const MAX_GAP_PAUSE_INTERVALS: u32 = 8;
/// The number of time slots into which a timer's period is divided. The timers of the groups in one slot fire together.
const TIMER_SLOTS: u32 = 256;

/// The upload state of one group in one term.
pub(super) struct Feed {
    group: GroupId,
    pub term: Term,
    /// The version of the group's state when this feed began.
    first_version: Option<Version>,
    /// The timeline (the branch of the group's history) that the last listing chose. It changes only while `progress` is locked.
    timeline: Mutex<Timeline>,
    /// Samples of the group's revision over time, by which a restore finds the revision for a time. `Marks` also stores the time of
    /// the oldest change that is not uploaded yet.
    pub marks: Mutex<Marks>,
    /// Locked from taking a cut until the position has advanced to that cut.
    progress: Arc<tokio::sync::Mutex<Progress>>,
    /// Locked during a round that may upload a base.
    base_lock: Arc<tokio::sync::Mutex<()>>,
    /// Whether a base is required, because no slice can continue the chain in the bucket.
    has_gap: AtomicBool,
    /// Whether the base at the start of the current chain is still being uploaded.
    lacks_base: AtomicBool,
    /// Whether the next round must list the bucket to find the position.
    needs_listing: AtomicBool,
    /// Whether a base is due, regardless of the position.
    needs_base: AtomicBool,
    /// Wakes `ship_bases`.
    base_is_due: Notify,
    /// The error of the last round, if that round has failed.
    error: Mutex<Option<String>>,
}

/// The part of the group's history that is already in the bucket.
#[derive(Default)]
struct Progress {
    position: Option<Position>,
    /// The last revision of a chain that may not belong to the group's history. No slice may continue that chain.
    unproven: Option<i64>,
    /// The version of the group's state at the last upload. An equal version means that there is nothing new to upload.
    version: Option<Version>,
}

impl Progress {
    /// Advances to the end of a `Shipment`, which is one cut with the metadata for its upload.
    fn advance_to(&mut self, position: Position, shipment: &Shipment) {
        (self.position, self.version) = (Some(position), Some(shipment.cut.version));
        self.unproven = None;
    }
}

/// The result of one round.
enum Outcome {
    /// The leader has applied no entry of its term yet. Its state may be older than the backup, or belong to another timeline.
    NotReady,
    /// The backup cannot advance until a base is uploaded, which needs a round that allows a base (`Streams::Both`).
    AwaitsBase,
    /// The bucket has the group up to this revision.
    Shipped(i64),
    /// A base was uploaded. The fields are its revision and the duration of the upload.
    Rebased(i64, Duration),
}

async fn acquire(permits: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(permits)
        .acquire_owned()
        .await
        .expect("the semaphore is never closed")
}

impl Feed {
    pub(super) fn new(group: GroupId, term: Term, first_version: Option<Version>) -> Arc<Self> {
        let mut marks = Marks::default();
        marks.note_behind(Time::now());
        Arc::new(Self {
            group,
            term,
            first_version,
            timeline: Timeline::of_term(group.0, term.0).into(),
            marks: marks.into(),
            progress: Arc::default(),
            base_lock: Arc::default(),
            has_gap: false.into(),
            lacks_base: false.into(),
            needs_listing: true.into(),
            needs_base: false.into(),
            base_is_due: Notify::new(),
            error: Mutex::default(),
        })
    }

    /// Returns the age of the oldest change that is not uploaded yet, and the error of the last round if it failed.
    pub(super) fn lag_and_error(&self) -> (Duration, Option<String>) {
        let lag = self
            .marks
            .lock()
            .behind_since()
            .map_or(Duration::ZERO, Time::elapsed);
        (lag, self.error.lock().clone())
    }

    /// Whether the group is unchanged since this feed began, and the next round would only verify an earlier leader's uploads. A
    /// stopping node handles such groups last.
    pub(super) fn has_only_listing_due(&self, version: Option<Version>) -> bool {
        self.needs_listing.load(SeqCst) && version.is_some() && version == self.first_version
    }

    fn timeline(&self) -> Timeline {
        *self.timeline.lock()
    }

    /// Whether this feed may upload the cut.
    /// All members apply the same changes, so a deposed leader may go on uploading, unless a quorum recovery has begun a new
    /// timeline.
    fn may_ship(&self, cut: &Cut) -> bool {
        let first_timeline = |term| Timeline::of_term(self.group.0, term);
        cut.term() >= self.term.0 && first_timeline(cut.term()) == first_timeline(self.term.0)
    }

    /// Returns how long before the end of each period this group's timer fires. The offset spreads the groups over the period.
    fn lead_time(&self, period: Duration) -> Duration {
        period / TIMER_SLOTS * (self.group.0 % TIMER_SLOTS)
    }

    /// Runs the feed's three loops, once the node has read the cluster's metadata records from the bucket.
    pub(super) async fn run(self: Arc<Self>, shipper: Arc<Shipper>) {
        if shipper
            .records
            .newest
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .is_err()
        {
            return;
        }
        tokio::join!(
            self.ship_slices(&shipper),
            self.ship_bases(&shipper),
            self.prune(&shipper)
        );
    }

    /// Runs a round that uploads a slice, once per backup interval.
    async fn ship_slices(self: &Arc<Self>, shipper: &Arc<Shipper>) {
        let interval = shipper.settings.interval;
        loop {
            match self.ship(shipper, Streams::Slice, Interval).await {
                Ok(Outcome::NotReady) => sleep(interval.min(SECOND)).await,
                Ok(_) | Err(_) => sleep_until_next_period(interval, self.lead_time(interval)).await,
            }
        }
    }

    /// Uploads a base whenever one is requested, with a pause after each.
    async fn ship_bases(self: &Arc<Self>, shipper: &Arc<Shipper>) {
        let (mut failures, mut next_base_at) = (0, Instant::now());
        loop {
            self.base_is_due.notified().await;
            // A request during the pause is dropped, unless the backup cannot advance without a base.
            if Instant::now() < next_base_at && !self.has_gap.load(SeqCst) {
                continue;
            }
            let pause;
            (failures, pause) = match self.ship(shipper, Streams::Both, Interval).await {
                Ok(Outcome::Rebased(_, upload_time)) => (0, BASE_PAUSE_FACTOR * upload_time),
                Ok(_) => continue,
                Err(_) => (failures + 1, shipper.backoff(failures + 1)),
            };
            next_base_at = Instant::now() + pause;
            sleep(pause.min(MAX_GAP_PAUSE_INTERVALS * shipper.settings.interval)).await;
        }
    }

    /// Periodically deletes the group's objects that the retention policy no longer needs.
    async fn prune(&self, shipper: &Arc<Shipper>) {
        let keep = shipper.settings.keep;
        let prune = || async {
            let permit = acquire(&shipper.large_transfers).await;
            let timeline = self.timeline();
            let pruning = shipper.work(move |_, archive| {
                let _permit = permit;
                archive.thin_group(timeline, keep)
            });
            let pruned = pruning.await;
            let is_unreadable = pruned.as_ref().is_err_and(Error::is_unreadable);
            // Pruning verifies the oldest base that it keeps. If that base is unreadable, a new base must be uploaded.
            self.needs_base.fetch_or(is_unreadable, SeqCst);
            // The next listing detects missing objects, and a base that is due because of its age.
            self.needs_listing.store(true, SeqCst);
            pruned
        };
        let schedule = (self.group, self.lead_time(keep.period()));
        shipper.prune_periodically(schedule, prune).await;
    }

    /// Uploads the remaining changes when the feed ends. A missing base is uploaded only if the node is stopping. A failure is
    /// counted and logged.
    pub(super) async fn end(
        self: Arc<Self>,
        shipper: Arc<Shipper>,
        trigger: Trigger,
    ) -> Result<(), Error> {
        if trigger == Trigger::Stop {
            self.ship_now(&shipper, trigger).await.map(drop)
        } else {
            self.ship(&shipper, Streams::Slice, trigger).await.map(drop)
        }
    }

    /// Uploads the group at once, and returns the revision that the bucket then has. `None` means that the caller must retry.
    pub(super) async fn ship_now(
        self: &Arc<Self>,
        shipper: &Arc<Shipper>,
        trigger: Trigger,
    ) -> Result<Option<i64>, Error> {
        // An operator's request lists the bucket again. A stopping node forces no listing.
        self.needs_listing
            .fetch_or(trigger != Trigger::Stop, SeqCst);
        let mut streams = if trigger == Trigger::RequestForBase {
            Streams::Both
        } else {
            Streams::Slice
        };
        loop {
            match self.ship(shipper, streams, trigger).await? {
                Outcome::NotReady => return Ok(None),
                Outcome::AwaitsBase => streams = Streams::Both,
                Outcome::Shipped(revision) | Outcome::Rebased(revision, _) => {
                    return Ok(Some(revision));
                }
            }
        }
    }

    /// Runs one round. `Streams::Slice` allows only a slice, and `Streams::Both` also allows a base.
    ///
    /// The round acquires its permits before it takes a cut, so a waiting group holds no memory.
    async fn ship(
        self: &Arc<Self>,
        shipper: &Arc<Shipper>,
        streams: Streams,
        trigger: Trigger,
    ) -> Result<Outcome, Error> {
        let machine = shipper.node.host.machine();
        let base_guard = match streams {
            Streams::Both => Some(Arc::clone(&self.base_lock).lock_owned().await),
            Streams::Slice => None,
        };
        let large_permit = match streams {
            _ if machine.bytes_now(self.group) <= LARGE_BYTES => None,
            Streams::Both => Some(acquire(&shipper.large_transfers).await),
            Streams::Slice if self.lag_and_error().0 > 2 * shipper.settings.interval => {
                Some(acquire(&shipper.backlogs).await)
            }
            Streams::Slice => None,
        };
        let progress = Arc::clone(&self.progress).lock_owned().await;
        let (now, version) = (Time::now(), machine.version_now(self.group));
        // The round can be skipped if the bucket has the current state (`is_uploaded`), and no other work is due (`is_idle`).
        let is_uploaded = progress.version.is_some() && progress.version == version;
        let is_idle = streams == Streams::Slice
            && !(self.needs_listing.load(SeqCst) || self.needs_base.load(SeqCst))
            && self.marks.lock().behind_since().is_none();
        match progress.position.filter(|_| is_uploaded) {
            Some(position) if is_idle => {
                // The node periodically uploads a status object, its backup heartbeat. The next heartbeat will state ("claim") that
                // this group's backup is complete up to now.
                shipper.claim(position.claim(self.timeline(), now));
                return Ok(Outcome::Shipped(position.revision));
            }
            // The bucket has all changes, but the round has other work, such as a listing or a base.
            Some(_) => {}
            None => self.marks.lock().note_behind(now),
        }
        let (permits, this) = (
            (base_guard, large_permit, acquire(&shipper.uploads).await),
            Arc::clone(self),
        );
        // `work` runs the closure on a thread that may block.
        let round = shipper.work(move |shipper, archive| {
            let _permits = permits;
            let outcome = this.round(shipper, archive, progress, streams, trigger);
            this.on_outcome(shipper, &outcome);
            outcome
        });
        round.await
    }

    /// Stores or clears the feed's error. A failure also forces a new listing, and corrupt local data is reported to the host.
    fn on_outcome(&self, shipper: &Shipper, outcome: &Result<Outcome, Error>) {
        match outcome {
            Ok(Outcome::NotReady | Outcome::AwaitsBase) => {}
            Ok(Outcome::Shipped(_) | Outcome::Rebased(..)) => *self.error.lock() = None,
            Err(error) => {
                // A failed upload may still have been stored, and the bucket may have lost objects during an outage.
                self.needs_listing.store(true, SeqCst);
                *self.error.lock() = Some(format!("group {}: {error}", self.group));
                if matches!(error, Error::Source(cause) if cause.kind() == ErrorKind::InvalidData) {
                    shipper
                        .node
                        .host
                        .report_damage(self.group, error.to_string());
                }
            }
        }
    }

    /// Uploads the next slice. With [`Streams::Both`], it also uploads a base from the same cut if one is due.
    fn round(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        mut progress: OwnedMutexGuard<Progress>,
        streams: Streams,
        trigger: Trigger,
    ) -> Result<Outcome, Error> {
        let lacks_base = self.lacks_base.load(SeqCst);
        let last_object = progress.position.and_then(|position| position.last);
        // The bucket is listed if a listing was requested, or if the chain's last object is missing. The listing is postponed while
        // the chain's first base is being uploaded.
        if !lacks_base
            && (self.needs_listing.swap(false, SeqCst)
                || last_object.is_some_and(|it| archive.has_vanished(it)))
        {
            let listed = self.list(shipper, archive, &mut progress, streams);
            // An error or an outcome means that the listing has found no position. The next round must list the bucket again.
            if let Some(outcome) = listed.transpose() {
                self.needs_listing.store(true, SeqCst);
                return outcome;
            }
        }
        let Some(shipment) = self.cut(shipper, progress.position, streams, lacks_base)? else {
            return Ok(Outcome::NotReady);
        };
        // `after` is `None` if the cut has no slice, for example because a compaction has dropped some of the changes.
        let continued = progress.position.filter(|_| shipment.cut.after().is_some());
        self.has_gap.store(continued.is_none(), SeqCst);
        let Some(mut position) = continued else {
            if streams == Streams::Slice {
                self.base_is_due.notify_one();
                return Ok(Outcome::AwaitsBase);
            }
            return self.begin_chain(shipper, archive, progress, &shipment);
        };
        archive.put_slice(&mut position, &shipment)?;
        // The group may have been purged (permanently deleted) during the upload. The new object is then deleted too.
        shipper.retract_if_purged(archive, &shipment)?;
        let is_base_due = trigger == Trigger::RequestForBase
            || self.needs_base.load(SeqCst)
            || position.is_base_due(shipper.settings.keep, Time::now());
        let takes_base = is_base_due && streams == Streams::Both;
        if takes_base {
            position.on_base(shipment.bytes);
        } else if is_base_due {
            self.base_is_due.notify_one();
        }
        progress.advance_to(position, &shipment);
        // The slice cannot be restored until the base of its chain is in the bucket.
        if lacks_base {
            return Ok(Outcome::AwaitsBase);
        }
        self.on_shipped(shipper, position, &shipment);
        // Unlocking lets other rounds upload slices during the upload of the base.
        drop(progress);
        if takes_base {
            return self.put_base(shipper, archive, &shipment);
        }
        Ok(Outcome::Shipped(position.revision))
    }

    /// Begins a new chain with a base, because no slice can continue the previous chain.
    ///
    /// Later slices continue from the base's cut without waiting for its upload. Otherwise:
    /// 1. the upload takes longer than the group keeps its history;
    /// 2. the base's last revision is compacted before the upload ends;
    /// 3. another base is needed, and this repeats forever.
    fn begin_chain(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        mut progress: OwnedMutexGuard<Progress>,
        shipment: &Shipment,
    ) -> Result<Outcome, Error> {
        let previous_end = progress
            .position
            .map(|it| it.revision)
            .or(progress.unproven);
        let position = shipment.base_position();
        progress.advance_to(position, shipment);
        self.lacks_base.store(true, SeqCst);
        drop(progress);
        let outcome = self.put_base(shipper, archive, shipment);
        self.needs_listing.fetch_or(outcome.is_err(), SeqCst);
        self.lacks_base.store(false, SeqCst);
        let outcome = outcome?;
        // The revisions between the previous chain's end and the compaction point are in no object.
        if let Some(previous_end) = previous_end.filter(|it| it + 1 < shipment.cut.compacted()) {
            shipper.gaps.inc();
            tracing::warn!(group = %self.group, after = previous_end, before = shipment.cut.compacted(), "the backup has a gap");
        }
        self.on_shipped(shipper, position, shipment);
        Ok(outcome)
    }

    /// Takes a cut that continues from `position`. Returns `None` if this feed may not upload it.
    fn cut(
        &self,
        shipper: &Shipper,
        position: Option<Position>,
        streams: Streams,
        lacks_base: bool,
    ) -> Result<Option<Shipment>, Error> {
        let machine = shipper.node.host.machine();
        let cut = machine.cut(
            self.group,
            position.map(|position| position.revision),
            streams,
        );
        let cut = cut.map_err(|error| Error::Replica(error.into()))?;
        if !self.may_ship(&cut) {
            return Ok(None);
        }
        let (time, (revision, _)) = (Time::now(), cut.end());
        // The revision may have changed since the last sample. A new sample keeps a restore from treating that time as idle.
        // `is_thinned` says whether samples were dropped to limit their number.
        let (marks, is_thinned) = {
            let mut marks = self.marks.lock();
            marks.sample(time, Some(revision));
            (marks.up_to(revision), marks.is_thinned())
        };
        Ok(Some(Shipment {
            timeline: self.timeline(),
            cut,
            time,
            marks,
            is_thinned,
            lacks_base,
            bytes: machine.bytes_now(self.group),
        }))
    }

    /// Uploads the cut as a base. After a failure, the base stays due.
    fn put_base(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        shipment: &Shipment,
    ) -> Result<Outcome, Error> {
        let (started_at, put) = (Instant::now(), archive.put_base(shipment));
        shipper.retract_if_purged(archive, shipment)?;
        self.needs_base.store(put.is_err(), SeqCst);
        shipper.record_job_result(self.group, "the base", put.as_ref().err());
        put.map(|()| Outcome::Rebased(shipment.cut.end().0, started_at.elapsed()))
    }

    /// Records that the group can be restored from the bucket up to the end of this shipment.
    fn on_shipped(&self, shipper: &Shipper, position: Position, shipment: &Shipment) {
        shipper.claim(position.claim(shipment.timeline, shipment.time));
        self.marks
            .lock()
            .on_shipped(shipment.time, position.revision);
    }
}
