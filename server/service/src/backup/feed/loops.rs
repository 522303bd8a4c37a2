//! The loops that schedule the uploads and deletions of one group's backup. A `Feed` is the state that these loops share.
//!
//! A *round* uploads the group's new changes as a *slice*, and may also upload a full copy, a *base*. Two loops run the rounds, so that
//! slices continue during a long base upload:
//! - The *slice loop* runs one round per backup interval. Its rounds never upload a base, but wake the base loop if one is due.
//! - The *base loop* runs one round when it is woken. That round may also upload a base.
//!
//! Slices are *blocked* in these cases, which the slice loop leaves to a round of the base loop:
//! - The bucket has no backup that a slice can continue.
//! - A compaction has dropped changes that the next slice needs.
//! - The stored backup must be downloaded, to check that it belongs to this group's history.
//!
//! A third loop, `prune`, deletes old objects.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use multiraft_server_backup::Error;
use tokio::time::{Instant, sleep};

use super::{Feed, Outcome, RoundKind, acquire};
use crate::backup::Trigger::Interval;
use crate::backup::{SECOND, Shipper, sleep_until_next_period};

/// The pause after a base, as a multiple of the time that its upload took.
const BASE_PAUSE_FACTOR: u32 = 10;
/// Upper bound for the base loop's pause while slices are blocked, in backup intervals.
const MAX_BLOCKED_PAUSE_INTERVALS: u32 = 8;
/// The number of time slots into which a timer's period is divided. The timers of the groups in one slot fire together.
const TIMER_SLOTS: u32 = 256;

impl Feed {
    /// Returns how long before the end of each period this group's timer fires. The offset spreads the groups over the period.
    fn lead_time(&self, period: Duration) -> Duration {
        period / TIMER_SLOTS * (self.group.0 % TIMER_SLOTS)
    }

    /// The slice loop: runs one round per backup interval.
    pub(super) async fn run_slice_loop(self: &Arc<Self>, shipper: &Arc<Shipper>) {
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
    pub(super) async fn run_base_loop(self: &Arc<Self>, shipper: &Arc<Shipper>) {
        let (mut failures, mut next_base_at) = (0, Instant::now());
        loop {
            self.wake_base_loop.notified().await;
            // A wake-up during the pause is ignored, unless slices are blocked.
            if Instant::now() < next_base_at && !self.slices_are_blocked.load(SeqCst) {
                continue;
            }
            let outcome = self
                .run_round(shipper, RoundKind::MayUploadBase, Interval)
                .await;
            let pause = match outcome {
                Ok(Outcome::ShippedBase { upload_time, .. }) => {
                    failures = 0;
                    BASE_PAUSE_FACTOR * upload_time
                }
                Ok(_) => continue,
                Err(_) => {
                    failures += 1;
                    shipper.backoff(failures)
                }
            };
            next_base_at = Instant::now() + pause;
            // The sleep may be shorter than the pause. If slices are blocked, the next wake-up after the sleep starts a round at once.
            // Otherwise wake-ups are ignored until `next_base_at`.
            sleep(pause.min(MAX_BLOCKED_PAUSE_INTERVALS * shipper.settings.interval)).await;
        }
    }

    /// Periodically deletes the group's objects that the retention policy no longer needs.
    pub(super) async fn prune(&self, shipper: &Arc<Shipper>) {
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
            // The next round must list the group's objects again. It thus detects missing objects, and a base that is due because of its
            // age.
            self.needs_listing.store(true, SeqCst);
            pruned
        };
        let lead_time = self.lead_time(retention.period());
        shipper
            .prune_periodically(self.group, lead_time, prune)
            .await;
    }
}
