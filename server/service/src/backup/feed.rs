//! A feed: the task that uploads ("ships") one group to the backup bucket during one term of leadership.
//!
//! The backup of a group is a *chain* of objects: one full copy (a *base*), followed by incremental uploads (*slices*). Each chain
//! belongs to a *timeline*, which is one branch of the group's history. The history branches if the group's disks are rolled back to
//! earlier copies. It also branches at a *quorum recovery*, in which an operator makes the group continue without its lost members.
//!
//! A feed proceeds in these steps:
//! 1. It waits until the node has decrypted the newest backup of the cluster's metadata records, and the leader has applied an entry
//!    of its term.
//! 2. It lists the bucket to find the newest chain. If that chain matches the group's history, its end becomes the feed's *position*.
//! 3. It runs *rounds*. A round takes a *cut*, which is a consistent view of the group between two log entries. The round uploads the
//!    changes between the position and the cut as a slice, and advances the position.
//!
//! Two loops run the rounds, so that slices continue during a long base upload:
//! - The *slice loop* runs one round per backup interval. Its rounds never upload a base, but wake the base loop if one is due.
//! - The *base loop* runs one round when it is woken. That round may also upload its cut as a base.
//!
//! `docs/internals/backup.md#shipping` lists what a round uploads in each case. The node's `Shipper` starts and ends all feeds. It also
//! holds the settings and the limits on concurrent uploads.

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

use self::listing::Listing;
use super::Trigger::{self, Interval};
use super::{SECOND, Shipper, sleep_until_next_period};

/// The size above which a group counts as large. Concurrent uploads of large groups have further limits: one for bases, and one for
/// slices that are over two intervals late.
const LARGE_BYTES: u64 = 8 << 20;
/// The pause after a base, as a multiple of the time that its upload took.
const BASE_PAUSE_FACTOR: u32 = 10;
/// The longest that the base loop pauses while no slice can be uploaded (`Feed::slices_are_blocked`), in backup intervals.
const MAX_BLOCKED_PAUSE_INTERVALS: u32 = 8;
/// The number of time slots into which a timer's period is divided. The timers of the groups in one slot fire together.
const TIMER_SLOTS: u32 = 256;

/// The upload state of one group in one term.
pub(super) struct Feed {
    group: GroupId,
    pub term: Term,
    /// The version of the group's state when this feed began. A version changes with each change of a key or a setting.
    first_version: Option<Version>,
    /// The timeline that the last listing chose. It changes only while `progress` is locked.
    timeline: Mutex<Timeline>,
    /// Samples of the group's revision over time, by which a restore finds the revision for a time. `Marks` also stores the time of
    /// the oldest change that is not uploaded yet.
    pub marks: Mutex<Marks>,
    /// Locked from taking a cut until the position has advanced to that cut.
    progress: Arc<tokio::sync::Mutex<Progress>>,
    /// Locked during a round that may upload a base.
    base_lock: Arc<tokio::sync::Mutex<()>>,
    /// Wakes the base loop.
    wake_base_loop: Notify,
    /// Whether slices must wait for a round that may upload a base. The base loop then shortens its pause.
    slices_are_blocked: AtomicBool,
    /// Whether `begin_chain` is still uploading the base of a new chain. Slices go on meanwhile, but cannot be restored yet.
    is_beginning_chain: AtomicBool,
    /// Whether a base has failed to upload or has proved unreadable. A new base is then due, however short the chain is.
    has_failed_base: AtomicBool,
    /// Whether the next round must list the bucket to find the position.
    needs_listing: AtomicBool,
    /// The error of the last round, if that round has failed.
    error: Mutex<Option<String>>,
}

/// The part of the group's history that is already in the bucket.
#[derive(Default)]
struct Progress {
    /// The end of the chain that the next slice continues. `None` if the feed knows no such chain.
    position: Option<Position>,
    /// The last revision of the bucket's newest chain, if the listing could not prove that the chain belongs to the group's history.
    /// No slice may continue such a chain. The revision only serves to detect a gap in the backup.
    unproven_end: Option<i64>,
    /// The version of the group's state at the last upload. An equal version means that there is nothing new to upload.
    version: Option<Version>,
}

impl Progress {
    /// Advances to `position`, the end of `shipment`. A shipment is one cut with the metadata for its upload.
    fn advance_to(&mut self, position: Position, shipment: &Shipment) {
        (self.position, self.version) = (Some(position), Some(shipment.cut.version));
        self.unproven_end = None;
    }
}

/// What a round may upload.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundKind {
    /// At most a slice.
    SliceOnly,
    /// A slice, and also a base if one is due. Only one such round runs at a time.
    MayUploadBase,
}

impl RoundKind {
    /// Returns what the round needs from its cut: only the data of a slice, or also that of a base.
    fn streams(self) -> Streams {
        match self {
            Self::SliceOnly => Streams::Slice,
            Self::MayUploadBase => Streams::SliceAndBase,
        }
    }
}

/// The result of one round.
enum Outcome {
    /// The leader has applied no entry of its term yet. Its state may be older than the backup, or belong to another timeline.
    NotReady,
    /// No newer revision can be restored yet. The backup waits for a round that may upload a base: that round has not run, or is
    /// still uploading.
    AwaitsBase,
    /// The bucket has the group up to this revision.
    Shipped(i64),
    /// The bucket has a new base, which ends at `revision`.
    ShippedBase {
        revision: i64,
        upload_time: Duration,
    },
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
        // The backup counts as lagging until a round shows that the bucket is up to date.
        marks.note_behind(Time::now());
        Arc::new(Self {
            group,
            term,
            first_version,
            timeline: Timeline::of_term(group.0, term.0).into(),
            marks: marks.into(),
            progress: Arc::default(),
            base_lock: Arc::default(),
            wake_base_loop: Notify::new(),
            slices_are_blocked: false.into(),
            is_beginning_chain: false.into(),
            has_failed_base: false.into(),
            needs_listing: true.into(),
            error: Mutex::default(),
        })
    }

    /// Returns the age of the oldest change that is not uploaded yet.
    pub(super) fn lag(&self) -> Duration {
        let behind_since = self.marks.lock().behind_since();
        behind_since.map_or(Duration::ZERO, Time::elapsed)
    }

    /// Returns the lag, and the error of the last round if it failed.
    pub(super) fn lag_and_error(&self) -> (Duration, Option<String>) {
        (self.lag(), self.error.lock().clone())
    }

    /// Whether the group is unchanged since this feed began, and the next round would only verify an earlier leader's uploads. A
    /// stopping node handles such groups last.
    pub(super) fn has_only_listing_due(&self, version: Option<Version>) -> bool {
        self.needs_listing.load(SeqCst) && version.is_some() && version == self.first_version
    }

    fn timeline(&self) -> Timeline {
        *self.timeline.lock()
    }

    /// Whether this feed may upload the cut. The cut's last entry must be of the feed's term or a later one.
    ///
    /// A later term means that this leader was deposed. It may still upload, because all members apply the same changes. The exception
    /// is a quorum recovery between the two terms, after which the changes belong to another timeline.
    fn may_ship(&self, cut: &Cut) -> bool {
        // A recovery raises the term by a large fixed step, so a term shows how many recoveries precede it.
        let recoveries_before = |term| Timeline::of_term(self.group.0, term).number;
        cut.term() >= self.term.0 && recoveries_before(cut.term()) == recoveries_before(self.term.0)
    }

    /// Returns how long before the end of each period this group's timer fires. The offset spreads the groups over the period.
    fn lead_time(&self, period: Duration) -> Duration {
        period / TIMER_SLOTS * (self.group.0 % TIMER_SLOTS)
    }

    /// Runs the slice loop, the base loop and the pruning, once the node has read the cluster's metadata records from the bucket.
    pub(super) async fn run(self: Arc<Self>, shipper: Arc<Shipper>) {
        // `newest` is `None` until the node has read those records.
        if shipper
            .records_feed
            .newest
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .is_err()
        {
            return;
        }
        tokio::join!(
            self.run_slice_loop(&shipper),
            self.run_base_loop(&shipper),
            self.prune(&shipper)
        );
    }

    /// The slice loop: runs one round per backup interval.
    async fn run_slice_loop(self: &Arc<Self>, shipper: &Arc<Shipper>) {
        let interval = shipper.settings.interval;
        loop {
            match self
                .run_round(shipper, RoundKind::SliceOnly, Interval)
                .await
            {
                Ok(Outcome::NotReady) => sleep(interval.min(SECOND)).await,
                Ok(_) | Err(_) => sleep_until_next_period(interval, self.lead_time(interval)).await,
            }
        }
    }

    /// The base loop: runs one round whenever it is woken, and pauses after each base or failure.
    async fn run_base_loop(self: &Arc<Self>, shipper: &Arc<Shipper>) {
        let (mut failures, mut next_base_at) = (0, Instant::now());
        loop {
            self.wake_base_loop.notified().await;
            // A wake-up during the pause is ignored, unless the backup cannot advance without this loop.
            if Instant::now() < next_base_at && !self.slices_are_blocked.load(SeqCst) {
                continue;
            }
            let pause;
            (failures, pause) = match self
                .run_round(shipper, RoundKind::MayUploadBase, Interval)
                .await
            {
                Ok(Outcome::ShippedBase { upload_time, .. }) => {
                    (0, BASE_PAUSE_FACTOR * upload_time)
                }
                Ok(_) => continue,
                Err(_) => (failures + 1, shipper.backoff(failures + 1)),
            };
            next_base_at = Instant::now() + pause;
            // The sleep is capped, so that blocked slices do not wait for the whole pause. For other wake-ups, the check of
            // `next_base_at` above enforces the remainder.
            sleep(pause.min(MAX_BLOCKED_PAUSE_INTERVALS * shipper.settings.interval)).await;
        }
    }

    /// Periodically deletes the group's objects that the retention policy no longer needs.
    async fn prune(&self, shipper: &Arc<Shipper>) {
        let retention = shipper.settings.keep;
        let prune = || async {
            let permit = acquire(&shipper.large_transfers).await;
            let timeline = self.timeline();
            let pruning = shipper.with_archive(move |_, archive| {
                let _permit = permit;
                archive.thin_group(timeline, retention)
            });
            let pruned = pruning.await;
            let is_unreadable = pruned.as_ref().is_err_and(Error::is_unreadable);
            // Pruning verifies the oldest base that it keeps. If that base is unreadable, a new base must be uploaded.
            self.has_failed_base.fetch_or(is_unreadable, SeqCst);
            // The next listing detects missing objects, and a base that is due because of its age.
            self.needs_listing.store(true, SeqCst);
            pruned
        };
        let lead_time = self.lead_time(retention.period());
        shipper
            .prune_periodically(self.group, lead_time, prune)
            .await;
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
            self.run_round(&shipper, RoundKind::SliceOnly, trigger)
                .await
                .map(drop)
        }
    }

    /// Uploads the group at once, and returns the revision that the bucket then has. Returns `None` if the replica is not
    /// ready (`Outcome::NotReady`), in which case the caller must retry.
    pub(super) async fn ship_now(
        self: &Arc<Self>,
        shipper: &Arc<Shipper>,
        trigger: Trigger,
    ) -> Result<Option<i64>, Error> {
        // The trigger is an operator's request or the node's stop. Only a request forces a new listing of the bucket.
        self.needs_listing
            .fetch_or(trigger != Trigger::Stop, SeqCst);
        let mut kind = if trigger == Trigger::RequestForBase {
            RoundKind::MayUploadBase
        } else {
            RoundKind::SliceOnly
        };
        loop {
            match self.run_round(shipper, kind, trigger).await? {
                Outcome::NotReady => return Ok(None),
                Outcome::AwaitsBase => kind = RoundKind::MayUploadBase,
                Outcome::Shipped(revision) | Outcome::ShippedBase { revision, .. } => {
                    return Ok(Some(revision));
                }
            }
        }
    }

    /// Runs one round: acquires its locks and permits, and then calls `upload` unless there is nothing to do.
    ///
    /// The permits are acquired before the cut is taken, so a waiting group holds no memory.
    async fn run_round(
        self: &Arc<Self>,
        shipper: &Arc<Shipper>,
        kind: RoundKind,
        trigger: Trigger,
    ) -> Result<Outcome, Error> {
        let machine = shipper.node.host.machine();
        let base_guard = match kind {
            RoundKind::MayUploadBase => Some(Arc::clone(&self.base_lock).lock_owned().await),
            RoundKind::SliceOnly => None,
        };
        let large_permit = match kind {
            _ if machine.bytes_now(self.group) <= LARGE_BYTES => None,
            RoundKind::MayUploadBase => Some(acquire(&shipper.large_transfers).await),
            RoundKind::SliceOnly if self.lag() > 2 * shipper.settings.interval => {
                Some(acquire(&shipper.overdue_slices).await)
            }
            RoundKind::SliceOnly => None,
        };
        let progress = Arc::clone(&self.progress).lock_owned().await;
        let (now, version) = (Time::now(), machine.version_now(self.group));
        // The round can be skipped if the bucket has the current state (`is_uploaded`), and no other work is due (`is_idle`).
        // `behind_since` is set until a round has confirmed that the bucket is up to date.
        let is_uploaded = progress.version.is_some() && progress.version == version;
        let is_idle = kind == RoundKind::SliceOnly
            && !(self.needs_listing.load(SeqCst) || self.has_failed_base.load(SeqCst))
            && self.marks.lock().behind_since().is_none();
        match progress.position.filter(|_| is_uploaded) {
            Some(position) if is_idle => {
                // The node periodically uploads a status object, its backup heartbeat. The next heartbeat will state ("claim") that
                // this group's backup is complete up to now.
                shipper.record_claim(position.claim(self.timeline(), now));
                return Ok(Outcome::Shipped(position.revision));
            }
            // The bucket has all changes, but the round has other work, such as a listing or a base.
            Some(_) => {}
            // The bucket may lack changes. The lag counts from now, unless it began earlier.
            None => self.marks.lock().note_behind(now),
        }
        let permits = (base_guard, large_permit, acquire(&shipper.uploads).await);
        let this = Arc::clone(self);
        // The closure runs on a thread that may block.
        let round = shipper.with_archive(move |shipper, archive| {
            let _permits = permits;
            let outcome = this.upload(shipper, archive, progress, kind, trigger);
            this.on_outcome(shipper, &outcome);
            outcome
        });
        round.await
    }

    /// Stores or clears the feed's error. A failure also forces a new listing, and corrupt local data is reported to the host.
    fn on_outcome(&self, shipper: &Shipper, outcome: &Result<Outcome, Error>) {
        match outcome {
            Ok(Outcome::NotReady | Outcome::AwaitsBase) => {}
            Ok(Outcome::Shipped(_) | Outcome::ShippedBase { .. }) => *self.error.lock() = None,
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

    /// The blocking part of a round. It lists the bucket if necessary, takes a cut, and uploads the next slice. If a base is due and
    /// `kind` allows one, the same cut is also uploaded as a base.
    fn upload(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        mut progress: OwnedMutexGuard<Progress>,
        kind: RoundKind,
        trigger: Trigger,
    ) -> Result<Outcome, Error> {
        let is_beginning_chain = self.is_beginning_chain.load(SeqCst);
        let last_object = progress.position.and_then(|position| position.last);
        // The bucket is listed if a listing was requested, or if the chain's last object is missing. The listing is postponed while
        // the chain's first base is being uploaded.
        if !is_beginning_chain
            && (self.needs_listing.swap(false, SeqCst)
                || last_object.is_some_and(|it| archive.has_vanished(it)))
        {
            let listing = self.list(shipper, archive, &mut progress, kind);
            // The next round repeats a listing that has failed or is incomplete.
            if !matches!(listing, Ok(Listing::Complete)) {
                self.needs_listing.store(true, SeqCst);
            }
            match listing? {
                Listing::Complete => {}
                Listing::ReplicaNotReady => return Ok(Outcome::NotReady),
                Listing::AwaitsBaseLoop => return Ok(Outcome::AwaitsBase),
            }
        }
        let Some(shipment) = self.take_cut(shipper, progress.position, kind, is_beginning_chain)?
        else {
            return Ok(Outcome::NotReady);
        };
        // A slice needs a position, and all changes after it. A compaction may have dropped some of those changes.
        let has_all_changes = shipment.cut.after().is_some();
        let slice_start = progress.position.filter(|_| has_all_changes);
        self.slices_are_blocked.store(slice_start.is_none(), SeqCst);
        let Some(mut position) = slice_start else {
            if kind == RoundKind::SliceOnly {
                self.wake_base_loop.notify_one();
                return Ok(Outcome::AwaitsBase);
            }
            return self.begin_chain(shipper, archive, progress, &shipment);
        };
        archive.put_slice(&mut position, &shipment)?;
        // The group may have been purged (permanently deleted) during the upload. The new object is then deleted too.
        shipper.retract_if_purged(archive, &shipment)?;
        let is_base_due = trigger == Trigger::RequestForBase
            || self.has_failed_base.load(SeqCst)
            || position.is_base_due(shipper.settings.keep, Time::now());
        let uploads_base = is_base_due && kind == RoundKind::MayUploadBase;
        if uploads_base {
            // The position counts the slices since the last base, to decide when the next one is due. This resets that count.
            position.on_base(shipment.bytes);
        } else if is_base_due {
            self.wake_base_loop.notify_one();
        }
        progress.advance_to(position, &shipment);
        // The slice cannot be restored until the base of its chain is in the bucket.
        if is_beginning_chain {
            return Ok(Outcome::AwaitsBase);
        }
        self.on_shipped(shipper, position, &shipment);
        // Unlocking lets other rounds upload slices during the upload of the base.
        drop(progress);
        if uploads_base {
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
            .or(progress.unproven_end);
        let position = shipment.base_position();
        progress.advance_to(position, shipment);
        self.is_beginning_chain.store(true, SeqCst);
        drop(progress);
        let outcome = self.put_base(shipper, archive, shipment);
        self.needs_listing.fetch_or(outcome.is_err(), SeqCst);
        self.is_beginning_chain.store(false, SeqCst);
        let outcome = outcome?;
        // The revisions between the previous chain's end and the compaction point are in no object, and can never be restored.
        if let Some(previous_end) = previous_end.filter(|it| it + 1 < shipment.cut.compacted()) {
            shipper.gaps.inc();
            tracing::warn!(group = %self.group, after = previous_end, before = shipment.cut.compacted(), "the backup has a gap");
        }
        self.on_shipped(shipper, position, shipment);
        Ok(outcome)
    }

    /// Takes a cut that continues from `position`, and adds the metadata for its upload. Returns `None` if `may_ship` rejects the cut.
    fn take_cut(
        &self,
        shipper: &Shipper,
        position: Option<Position>,
        kind: RoundKind,
        is_beginning_chain: bool,
    ) -> Result<Option<Shipment>, Error> {
        let machine = shipper.node.host.machine();
        let cut = machine.cut(
            self.group,
            position.map(|position| position.revision),
            kind.streams(),
        );
        let cut = cut.map_err(|error| Error::Replica(error.into()))?;
        if !self.may_ship(&cut) {
            return Ok(None);
        }
        let (time, (revision, _)) = (Time::now(), cut.end());
        // The revision may have changed since the last sample in `marks`. Without a new sample, a restore would assume that the group
        // had no change between that sample and the cut.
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
            lacks_base: is_beginning_chain,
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
        self.has_failed_base.store(put.is_err(), SeqCst);
        shipper.record_job_result(self.group, "the base", put.as_ref().err());
        let (revision, _) = shipment.cut.end();
        put.map(|()| Outcome::ShippedBase {
            revision,
            upload_time: started_at.elapsed(),
        })
    }

    /// Records that the group can be restored from the bucket up to the end of this shipment.
    fn on_shipped(&self, shipper: &Shipper, position: Position, shipment: &Shipment) {
        shipper.record_claim(position.claim(shipment.timeline, shipment.time));
        self.marks
            .lock()
            .on_shipped(shipment.time, position.revision);
    }
}
