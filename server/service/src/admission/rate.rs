//! The rate limit of a group or of a client address. Each *lane* (class of work) has its own token bucket.
//!
//! Work is measured in request units. One unit is about the cost of a small put. The rate is the lower of two values: the
//! configured *quota*, and the node-wide *ceiling* that applies while the node is saturated. Without either, nothing waits.
//!
//! Work is charged in full, even beyond the bucket's burst size. The lane is then in *debt*, and further requests wait until the
//! bucket's refill has covered that debt.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::cost::Cost;
use super::fairness::Fairness;

/// Interval at which a waiting request checks whether its rate has risen.
const RECHECK_SECONDS: f64 = 0.1;
/// Throttled requests are released together at this interval. If they were released one by one, each would need its own Raft
/// round, which costs ten times as much.
const BATCH_SECONDS: f64 = 0.01;
/// One request, however large, blocks its lane for at most this many seconds.
const MAX_DEBT_SECONDS: f64 = 5.0;
/// A lane counts as throttled for this long after one of its requests has waited. A `RateLimit` may be discarded after ten such
/// windows without any work.
const THROTTLED_WINDOW: Duration = Duration::from_secs(2);

/// A class of work with its own token bucket.
///
/// Each lane gets the group's whole rate, so that a flood of writes neither expires leases nor stalls watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Writes, and reads of one key.
    Calls,
    /// Reads of many keys.
    Scans,
    /// Watch events.
    Watches,
    /// Requests of anonymous clients ("strangers") to a group that has authentication enabled.
    Strangers,
    /// Lease renewals.
    Renewals,
    /// Keep-alive requests that are read from a stream. A client repeats them while it waits for a renewal.
    KeepAlives,
    /// Password hashing, which any client can cause.
    Passwords,
    /// Exports, and all other work that needs a thread of its own.
    Background,
}

/// The lanes of a client's address. An address's `RateLimit` uses these instead of `Lane` to index its token buckets.
#[derive(Debug, Clone, Copy)]
pub(super) enum AddressLane {
    /// Frames, and calls that are not charged to a group.
    Traffic,
    /// New connections to the API port.
    ApiConnections,
    /// New connections to the metrics port. They have their own lane, so that a health probe does not wait behind a flood of the
    /// API port.
    MetricsConnections,
}

const LANES: usize = Lane::Background as usize + 1;

/// The rate limit of one group or client address, with a token bucket for each [`Lane`].
#[derive(Debug)]
pub struct RateLimit {
    /// The source of the node-wide ceiling.
    fairness: Arc<Fairness>,
    /// The configured rate in units per second, or zero if there is none.
    quota: AtomicU32,
    /// One fair lock for each lane, which makes its requests wait in the order of their arrival.
    queues: [Arc<tokio::sync::Mutex<()>>; LANES],
    usage: Mutex<Usage>,
}

/// The recent activity of a group or an address, over all its lanes.
pub(super) struct Activity {
    pub units_per_second: f64,
    /// Whether a request has had to wait recently.
    pub is_throttled: bool,
}

#[derive(Debug)]
struct Usage {
    /// The time up to which `used` and `load` are computed.
    updated_at: Instant,
    /// Units that each lane has used and that the rate has not refilled yet.
    used: [f64; LANES],
    /// Units per second, averaged over about the last second.
    load: f64,
    /// The time at which each lane last had to wait.
    last_waited_at: [Option<Instant>; LANES],
}

impl Usage {
    /// Returns the load, decayed exponentially up to `now`.
    fn decayed_load(&self, now: Instant) -> f64 {
        self.load * (-(now - self.updated_at).as_secs_f64()).exp()
    }

    fn is_throttled(&self, now: Instant) -> bool {
        self.last_waited_at
            .into_iter()
            .flatten()
            .any(|waited_at| now - waited_at < THROTTLED_WINDOW)
    }

    /// Refills the buckets at `rate` for the time since the last update. Without a rate, all debts are cleared.
    fn refill(&mut self, now: Instant, rate: Option<f64>) {
        let seconds = (now - self.updated_at).as_secs_f64();
        for used in &mut self.used {
            // The `min` caps the usage at one second of burst plus the maximum debt.
            *used = rate.map_or(0.0, |rate| {
                (used.min(rate * (1.0 + MAX_DEBT_SECONDS)) - rate * seconds).max(0.0)
            });
        }
        (self.load, self.updated_at) = (self.decayed_load(now), now);
    }
}

impl RateLimit {
    pub(super) fn new(fairness: Arc<Fairness>) -> Self {
        let usage = Usage {
            updated_at: Instant::now(),
            used: [0.0; LANES],
            load: 0.0,
            last_waited_at: [None; LANES],
        };
        Self {
            fairness,
            quota: AtomicU32::new(0),
            queues: Default::default(),
            usage: Mutex::new(usage),
        }
    }

    /// Sets the configured rate, in units per second. Zero removes it.
    pub fn set_quota(&self, units: u32) {
        self.quota.store(units, Relaxed);
    }

    /// Refills the buckets for the elapsed time. Returns the effective rate, or `None` if no limit applies.
    fn refill_and_get_rate(&self, usage: &mut Usage) -> Option<f64> {
        let quota = Some(self.quota.load(Relaxed)).filter(|quota| *quota > 0);
        let rate = quota
            .into_iter()
            .chain(self.fairness.ceiling())
            .min()
            .map(f64::from);
        usage.refill(Instant::now(), rate);
        rate
    }

    /// Returns whether a configured rate or the fairness ceiling currently applies.
    pub fn is_limited(&self) -> bool {
        self.quota.load(Relaxed) > 0 || self.fairness.ceiling().is_some()
    }

    /// Returns the seconds until a lane is out of debt, or `None` if it has no debt. A lane in debt is recorded as throttled.
    fn seconds_in_debt(&self, lane: usize) -> Option<f64> {
        let mut usage = self.usage.lock();
        let rate = self.refill_and_get_rate(&mut usage)?;
        // The burst is the number of units that a lane may use without debt. Normally it is one second of the rate.
        let burst = if self.fairness.ceiling().is_some() {
            // `guaranteed` is the lowest possible ceiling. With this cap, a rising ceiling does not release a flood of requests.
            let capped_burst = rate.min(self.fairness.guaranteed().into());
            // The burst must cover the longest sleep of a waiting request. A smaller burst would lower the effective rate.
            capped_burst.max(rate * RECHECK_SECONDS)
        } else {
            rate
        };
        let seconds = Some((usage.used[lane] - burst) / rate).filter(|seconds| *seconds > 0.0)?;
        usage.last_waited_at[lane] = Some(usage.updated_at);
        // `Fairness` tracks the peak load. A group that has to wait demands at least its full rate, even if its measured load is lower.
        self.fairness.on_load(usage.load.max(rate));
        Some(seconds)
    }

    /// Waits until a lane is out of debt.
    ///
    /// Returns the guard of the lane's queue if the lane is *throttled*, which means that one of its requests has recently had to
    /// wait. The next request waits until that guard is dropped, so the caller can charge its cost first.
    pub async fn wait(&self, lane: Lane) -> Option<OwnedMutexGuard<()>> {
        self.wait_by_index(lane as usize).await
    }

    /// Like [`Self::wait`], with the index of a [`Lane`] or an [`AddressLane`].
    pub(super) async fn wait_by_index(&self, lane: usize) -> Option<OwnedMutexGuard<()>> {
        if !self.is_limited() {
            return None;
        }
        let queue_guard = Arc::clone(&self.queues[lane]).lock_owned().await;
        while let Some(seconds) = self.seconds_in_debt(lane) {
            tokio::time::sleep(Duration::from_secs_f64(
                seconds.clamp(BATCH_SECONDS, RECHECK_SECONDS),
            ))
            .await;
        }
        let last_waited_at = self.usage.lock().last_waited_at[lane];
        let is_throttled =
            last_waited_at.is_some_and(|waited_at| waited_at.elapsed() < THROTTLED_WINDOW);
        if !is_throttled {
            return None;
        }
        self.fairness.throttled.inc();
        Some(queue_guard)
    }

    /// Waits without a timeout until a lane is out of debt, and then charges `cost`.
    pub async fn pay(&self, lane: Lane, cost: Cost) {
        let _queue_guard = self.wait(lane).await;
        self.charge(lane, cost);
    }

    /// Charges `cost` to a lane without waiting.
    pub fn charge(&self, lane: Lane, cost: Cost) {
        self.charge_by_index(lane as usize, cost);
    }

    /// Like [`Self::pay`], for an address. Returns whether the lane is throttled.
    pub(super) async fn pay_for_address(&self, lane: AddressLane, cost: Cost) -> bool {
        let queue_guard = self.wait_by_index(lane as usize).await;
        self.charge_address(lane, cost);
        queue_guard.is_some()
    }

    /// Like [`Self::charge`], for an address.
    pub(super) fn charge_address(&self, lane: AddressLane, cost: Cost) {
        self.charge_by_index(lane as usize, cost);
    }

    fn charge_by_index(&self, lane: usize, Cost(units): Cost) {
        let mut usage = self.usage.lock();
        self.refill_and_get_rate(&mut usage);
        usage.used[lane] += units;
        usage.load += units;
        self.fairness.on_load(usage.load);
    }

    pub(super) fn activity(&self, now: Instant) -> Activity {
        let usage = self.usage.lock();
        Activity {
            units_per_second: usage.decayed_load(now),
            is_throttled: usage.is_throttled(now),
        }
    }

    /// Returns whether the rate limit has been unused for so long that it may be discarded.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        now - self.usage.lock().updated_at > 10 * THROTTLED_WINDOW
    }
}
