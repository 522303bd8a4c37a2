//! Writes this node's backup heartbeats, which show that the backups of its idle groups are current.
//!
//! An idle group uploads nothing, so its backup alone would look outdated. A heartbeat is an object in the backup bucket, unrelated
//! to Raft's heartbeats. It has one *claim* for each group: where the group's backup ends, and until which time it is complete.
//!
//! `Shipper`, the node's backup uploader, collects the claims and runs `send_heartbeats` as a task.
//!
//! The *directory* is the Raft group that stores the cluster's metadata, its *records*. The records are backed up too.

use std::sync::Arc;
use std::time::Duration;

use multiraft_server_backup::heartbeat::{Claim, Heartbeat, IDLE_INTERVALS};
use multiraft_server_backup::name::HeartbeatName;
use multiraft_server_backup::time::{Time, millis};
use multiraft_server_cluster::internal::is_backed_up;
use multiraft_server_cluster::is_directory;

use super::{Shipper, WHOLE_NODE, sleep_until_next_period};
use crate::groups::{Backend, records};

/// The last heartbeat that was uploaded.
#[derive(Default)]
pub(super) struct Sent {
    /// Which of the node's two heartbeat objects was written. The node overwrites them alternately, so one is always intact.
    slot: bool,
    time: Time,
    /// Where each group's backup ends, as `(group id, (timeline, revision, log index))`. A timeline is a branch of the group's history.
    ends: Vec<(u32, (u64, i64, u64))>,
}

/// Converts a past reading of the monotonic clock to wall-clock time.
///
/// The wall clock is read first, so that a pause between the readings makes the result early instead of late.
fn wall_time(at: Duration, wall: impl Fn() -> Time, monotonic: impl Fn() -> Duration) -> Time {
    let now = wall();
    now.minus(monotonic().saturating_sub(at))
}

impl Shipper {
    /// Records a claim for the next heartbeat.
    ///
    /// The claim's time is capped at this node's last contact with the directory's leader. The cap prevents this false claim:
    /// 1. This node leads a group, and is then frozen or cut off.
    /// 2. A new leader accepts writes, which this node does not see.
    /// 3. This node claims that the group was idle, so that its backup is complete up to the present.
    pub(super) fn record_claim(&self, mut claim: Claim) {
        let contact = self.node.gate.backend().records().contact();
        let contact_time = contact.map_or(Time(0), |it| wall_time(it.at, Time::now, records::now));
        claim.complete_millis = claim.complete_millis.min(contact_time.0);
        let mut next_heartbeat = self.next_heartbeat.lock();
        if let Some(earlier) = next_heartbeat.claims.get_mut(&claim.group) {
            // `note` keeps the later of the two claims. If the clock was set back, the earlier claim's time lies in the future and
            // would win. `clear_future_time` clears such a time.
            earlier.clear_future_time(Time::now());
        }
        next_heartbeat.note(claim);
    }

    /// Uploads a heartbeat once per backup interval, or less often while no group's backup advances. Never returns.
    pub(super) async fn send_heartbeats(self: Arc<Self>) {
        let interval = self.settings.interval;
        loop {
            // Wake half an interval before each multiple of the interval.
            sleep_until_next_period(interval, interval / 2).await;
            // An unchanged heartbeat is repeated every `IDLE_INTERVALS` intervals. Half an interval is subtracted, so that timer
            // jitter cannot delay the repetition by a whole interval.
            let max_idle_age = interval / 2 * (2 * IDLE_INTERVALS - 1);
            self.send_heartbeat(Time::now().minus(max_idle_age)).await;
        }
    }

    /// Uploads a heartbeat, unless the last one is newer than `fresh_after` and no group's backup has advanced since.
    pub(super) async fn send_heartbeat(self: &Arc<Self>, fresh_after: Time) {
        // No heartbeat is sent before this node has seen a backup of the directory's records in the bucket.
        if !self.records_feed.has_read_bucket() {
            return;
        }
        let mut sent = Arc::clone(&self.last_heartbeat).lock_owned().await;
        // If this node leads the directory, it adds a claim for the backup of the records.
        self.claim_records();
        let is_group_backed_up = |group: u32| {
            let catalog = self.node.gate.backend().catalog();
            is_directory(group) || catalog.group(group).is_some_and(is_backed_up)
        };
        // Claim times that lie in the future are cleared, and the claims of groups that are no longer backed up are dropped.
        self.next_heartbeat.lock().claims.retain(|group, claim| {
            claim.clear_future_time(Time::now());
            is_group_backed_up(*group)
        });
        let claims: Vec<Claim> = self
            .next_heartbeat
            .lock()
            .claims
            .values()
            .copied()
            .collect();
        let next = Sent {
            slot: !sent.slot,
            time: Time::now(),
            ends: claims.iter().map(|it| (it.group, it.end())).collect(),
        };
        // A last heartbeat from the future means that the clock was set back. That heartbeat does not count as fresh.
        let is_fresh = sent.time > fresh_after && sent.time <= next.time;
        if is_fresh && sent.ends == next.ends {
            return;
        }
        let heartbeat = Heartbeat {
            millis: next.time.0,
            interval_millis: millis(self.settings.interval),
            keep_millis: millis(self.settings.keep.0),
            claims,
        };
        let (node, slot) = (self.node.about.node.get(), next.slot);
        let put = self.with_archive(move |_, archive| {
            archive.put_message(HeartbeatName { node, slot }, &heartbeat)?;
            *sent = next;
            Ok(())
        });
        self.record_job_result(WHOLE_NODE, "the heartbeat", put.await.err().as_ref());
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_pause_between_clock_readings_makes_the_wall_time_earlier() {
        let (start, contact) = (1_000_000, 2000);
        for pause in [0, 1, 60_000] {
            let uptime = Cell::new(5000);
            let read = || uptime.replace(uptime.get() + pause);
            let time = wall_time(
                Duration::from_millis(contact),
                || Time(start + read()),
                || Duration::from_millis(read()),
            );
            assert_eq!(time, Time(start + contact - pause));
        }
    }
}
