//! The scrubber: a thread that slowly verifies the checksums of all files in the on-disk store. It finds damage early, so that a damaged
//! replica can be rebuilt while the other replicas are still intact.
//!
//! The scrubber's reads bypass the page cache, and do not load any group into memory. One *pass* checks every group once.
//! `docs/internals/store.md#damage` has the schedule and the rate.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;
use parking_lot::{Condvar, Mutex};

use super::{Inner, KvMachine};
use crate::store::SCRUB_READ_BYTES;

/// The maximum rate at which the scrubber reads.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// The pause after each read, which limits the rate. A read has at most [`SCRUB_READ_BYTES`], and a smaller one gets the same pause.
const PAUSE: Duration =
    Duration::from_micros(1_000_000 * SCRUB_READ_BYTES as u64 / BYTES_PER_SECOND);
/// The delay before the first pass, so that scrubbing does not compete with the node's startup for the disk.
const FIRST_DELAY: Duration = Duration::from_secs(60);

/// The state that the scrubber's thread shares with the machine.
#[derive(Default)]
pub(super) struct Scrubber {
    state: Mutex<State>,
    changed: Condvar,
    /// The groups whose check has failed. Each stays here until `take_damage` collects its report.
    suspects: Mutex<BTreeSet<GroupId>>,
}

#[derive(Default)]
struct State {
    /// The minimum time between the starts of two passes; `None` until scrubbing is started.
    interval: Option<Duration>,
    is_closed: bool,
}

impl Scrubber {
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Sleeps for this time. Returns false if the machine is closed.
    fn sleep(&self, time: Duration) -> bool {
        let mut state = self.state.lock();
        self.changed
            .wait_while_for(&mut state, |state| !state.is_closed, time);
        !state.is_closed
    }

    /// Waits until scrubbing is started, and returns its interval. Returns `None` if the machine is closed first.
    fn await_interval(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| {
            state.interval.is_none() && !state.is_closed
        });
        state.interval
    }
}

impl KvMachine {
    /// Starts scrubbing. `interval` is the minimum time between the starts of two passes. Later calls have no effect.
    pub fn begin_scrub(&self, interval: Duration) {
        self.inner
            .scrubber
            .state
            .lock()
            .interval
            .get_or_insert(interval);
        self.inner.scrubber.changed.notify_one();
    }

    /// Removes and returns the damage reports of the groups that `is_wanted` accepts. Each report is a group with its error message.
    /// The reports of other groups stay for a later call. Never waits.
    pub fn take_damage(&self, is_wanted: impl Fn(GroupId) -> bool) -> Vec<(GroupId, String)> {
        let mut suspects = self.inner.scrubber.suspects.lock();
        let (wanted, others): (BTreeSet<GroupId>, _) = suspects
            .iter()
            .copied()
            .partition(|group| is_wanted(*group));
        *suspects = others;
        let report_of = |group| Some((group, self.inner.store.take_damage_report(group)?));
        wanted.into_iter().filter_map(report_of).collect()
    }
}

impl Inner {
    /// The main loop of the scrubber's thread.
    pub(super) fn scrub(&self) {
        let Some(interval) = self.scrubber.await_interval() else {
            return;
        };
        // Each process checks the groups in its own random order. With a fixed order, a node that restarts often would never check the
        // last groups.
        let order = RandomState::new();
        let mut delay = interval.min(FIRST_DELAY);
        while self.scrubber.sleep(delay.max(PAUSE)) {
            let (mut groups, started_at) = (self.store.groups(), Instant::now());
            groups.sort_by_cached_key(|group| order.hash_one(group));
            for group in groups {
                if self.store.space.is_stopping() {
                    return;
                }
                if let Err(error) = self.store.scrub(group, &|| self.scrubber.sleep(PAUSE)) {
                    tracing::error!(%group, %error, "the scrub of the group's files has failed");
                    self.scrubber.suspects.lock().insert(group);
                }
            }
            delay = interval.saturating_sub(started_at.elapsed());
        }
    }
}
