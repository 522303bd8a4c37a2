//! A feed: the task that uploads ("ships") one group to the backup bucket during one term of leadership.
//!
//! The backup of a group is a *chain* of objects: one full copy (a *base*), followed by incremental uploads (*slices*). Each chain
//! belongs to a *timeline*, which is one branch of the group's history. The history branches if the group's disks are rolled back to
//! earlier copies. It also branches at a *quorum recovery*, in which an operator makes the group continue without its lost members.
//!
//! A feed proceeds in these steps:
//! 1. It waits until the node has decrypted the newest backup of the cluster's metadata records, and the leader has applied an entry
//!    of its term.
//! 2. It lists the bucket to find the newest chain ([`listing`]). If that chain matches the group's history, its end becomes the feed's
//!    *position*.
//! 3. It runs *rounds*. A round takes a *cut*, which is a consistent view of the group between two log entries. The round uploads the
//!    changes between the position and the cut as a slice, and advances the position.
//!
//! [`loops`] schedules the rounds: its *slice loop* uploads only slices, and its *base loop* also bases. [`round`] acquires a round's
//! locks and permits, and [`upload`] writes its objects.
//!
//! `docs/internals/backup.md#shipping` lists what a round uploads in each case. The node's `Shipper` starts and ends all feeds. It also
//! holds the settings and the limits on concurrent uploads.

mod listing;
mod loops;
mod round;
mod upload;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use multiraft_engine::types::{GroupId, Term};
use multiraft_kv::backup::slice::{Cut, Streams, Version};
use multiraft_server_backup::Error;
use multiraft_server_backup::marks::Marks;
use multiraft_server_backup::name::Timeline;
use multiraft_server_backup::ship::{Position, Shipment};
use multiraft_server_backup::time::Time;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::{Shipper, Trigger};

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
}
