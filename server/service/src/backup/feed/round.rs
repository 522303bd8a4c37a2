//! Runs one *round* of a group's backup. A round uploads the group's new changes (a *slice*) to the backup's object storage (the
//! *bucket*), and may also upload a full copy (a *base*).
//!
//! This module acquires the round's locks and permits, skips a round that has no work, and records the outcome. [`super::upload`] does
//! the blocking work. `Feed` is the group's upload state, and `Shipper` holds what all groups of the node share.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use multiraft_server_backup::Error;
use multiraft_server_backup::time::Time;

use super::{Feed, Outcome, RoundKind, acquire};
use crate::backup::{Shipper, Trigger};

/// The size above which a group counts as large. A large group needs an extra permit in two cases: for a round that may upload a base,
/// and for a slice that is more than two backup intervals late.
const LARGE_BYTES: u64 = 8 << 20;

impl Feed {
    /// Runs one round: acquires its locks and permits, and then calls `upload` unless there is nothing to do.
    ///
    /// The permits are acquired before `upload` reads the group's state, so a waiting group holds no memory.
    pub(super) async fn run_round(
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
        // `progress` describes the last upload: `position` is where the backup ends, and `version` identifies the uploaded state. The
        // group's version changes with each change of a key or a setting.
        let progress = Arc::clone(&self.progress).lock_owned().await;
        let (now, version) = (Time::now(), machine.version_now(self.group));
        let is_uploaded = progress.version.is_some() && progress.version == version;
        let is_idle = kind == RoundKind::SliceOnly && !self.has_work_due();
        match progress.position.filter(|_| is_uploaded) {
            Some(position) if is_idle => {
                // The node periodically uploads a status object with one entry (a "claim") for each group. This claim states that the
                // group's backup is complete up to `now`.
                shipper.record_claim(position.claim(self.timeline(), now));
                return Ok(Outcome::Shipped(position.revision));
            }
            // The bucket has all changes, but the round has other work, such as listing the bucket's objects or uploading a base.
            Some(_) => {}
            // The bucket may lack changes. `marks` records since when the backup has been behind, and keeps an earlier time if it has
            // one.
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

    /// Whether a round is needed even if the bucket has the group's current state.
    fn has_work_due(&self) -> bool {
        self.needs_listing.load(SeqCst)
            || self.has_failed_base.load(SeqCst)
            // `behind_since` is set until a round has confirmed that the bucket is up to date.
            || self.marks.lock().behind_since().is_some()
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
}
