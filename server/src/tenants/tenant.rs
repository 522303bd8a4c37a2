//! One group's use of this node: token buckets, and its recent load.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;
use multiraft_kv::Work;
use multiraft_proto::console::WatchLoad;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::fairness::Fairness;

/// Seconds after which a waiting request looks whether its rate has risen.
const LOOK_SECONDS: f64 = 0.1;
/// Throttled requests leave together after so many seconds. One by one each would cost a round of Raft, ten times as much.
const BATCH_SECONDS: f64 = 0.01;
/// One request, however large, stops its group for at most so many seconds.
const MOST_DEBT_SECONDS: f64 = 5.0;
/// A group reports one latency in this time at most, so that no single group speaks for the node.
const SAMPLE_PERIOD: Duration = Duration::from_millis(20);
/// A group counts as throttled for so long after a request has waited, and is forgotten after ten times as long.
const RECENT: Duration = Duration::from_secs(2);
/// Bytes of a watched key that are shown.
const SHOWN_KEY_BYTES: usize = 80;

/// Work in request units. One unit is about what a small put costs the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd)]
pub struct Cost(f64);

#[expect(clippy::cast_precision_loss, reason = "an estimate")]
impl Cost {
    /// A lease's renewal, or one message of a watch.
    pub const MESSAGE: Self = Self(0.125);

    /// Work that holds up other groups for milliseconds.
    pub const HEAVY: Self = Self(64.0);

    /// Counted work of the apply stage: a KiB that is written, 8 KiB that are read, 16 deletions or 2,048 looks are one unit.
    pub fn of_work(work: Work) -> Self {
        let parts = [
            (work.copied_bytes + work.deleted_bytes, 1024.0),
            (work.read_bytes, 8192.0),
            (work.deleted, 16.0),
            (work.looks, 2048.0),
        ];
        Self(parts.map(|(count, unit)| count as f64 / unit).iter().sum())
    }

    /// So many units.
    pub fn of_units(units: u32) -> Self {
        Self(units.into())
    }

    /// So many glances at a watcher.
    pub fn of_looking(glances: usize) -> Self {
        Self(glances as f64 / 8192.0)
    }

    /// A task wakes up for a change, and sorts so many watchers by their wishes.
    pub fn of_waking(watchers: usize) -> Self {
        Self(1.0 / 32.0 + watchers as f64 / 512.0)
    }

    /// What is more than `paid`.
    #[must_use]
    pub fn beyond(self, paid: Self) -> Self {
        Self((self.0 - paid.0).max(0.0))
    }

    /// One unit, and one for each KiB.
    pub fn of_request(bytes: usize) -> Self {
        Self(1.0 + (bytes >> 10) as f64)
    }

    /// A message in a stream, and one unit for each KiB.
    pub fn of_message(bytes: usize) -> Self {
        Self(Self::MESSAGE.0 + (bytes >> 10) as f64)
    }

    /// A message, and one unit for each 8 KiB.
    pub fn of_answer(bytes: usize) -> Self {
        Self(Self::MESSAGE.0 + bytes as f64 / 8192.0)
    }

    /// One unit for each 100 µs of a thread.
    pub fn of_time(time: Duration) -> Self {
        Self(time.as_secs_f64() * 1e4)
    }
}

/// Each lane has the group's whole rate, so that a flood of writes ends no leases and stops no watches.
#[derive(Debug, Clone, Copy)]
pub enum Lane {
    /// Writes, and reads of one key.
    Calls,
    /// Reads of many keys.
    Scans,
    /// Events.
    Watches,
    /// Requests without a user, in a group that has users.
    Strangers,
    /// Renewals of leases.
    Renewals,
    /// Exports, and all that needs a thread of its own.
    Background,
}

const LANES: usize = Lane::Background as usize + 1;

/// See the module's documentation.
#[derive(Debug)]
pub struct Tenant {
    pub(super) group: GroupId,
    fairness: Arc<Fairness>,
    /// The group's own rate; 0: it has none.
    quota: AtomicU32,
    /// The requests of a lane wait in the order of their arrival.
    queues: [Arc<tokio::sync::Mutex<()>>; LANES],
    usage: Mutex<Usage>,
    watches: Mutex<Vec<Weak<WatchCount>>>,
    /// The replica here has applied all that was committed before this moment.
    pub confirmed: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct Usage {
    at: Instant,
    /// Units that each lane has used and its rate has not made up for.
    used: [f64; LANES],
    /// Units a second, of about the last second.
    load: f64,
    throttled: [Option<Instant>; LANES],
    sampled: Option<Instant>,
}

impl Usage {
    fn load(&self, now: Instant) -> f64 {
        self.load * (-(now - self.at).as_secs_f64()).exp()
    }

    fn is_throttled(&self, now: Instant) -> bool {
        self.throttled
            .into_iter()
            .flatten()
            .any(|at| now - at < RECENT)
    }

    fn advance(&mut self, now: Instant, rate: Option<f64>) {
        let seconds = (now - self.at).as_secs_f64();
        for used in &mut self.used {
            *used = rate.map_or(0.0, |rate| {
                (used.min(rate * (1.0 + MOST_DEBT_SECONDS)) - rate * seconds).max(0.0)
            });
        }
        (self.load, self.at) = (self.load(now), now);
    }
}

/// The small costs of one watching task. They are paid a unit at a time, so that the tasks of a group seldom meet at its lock.
#[derive(Debug, Default)]
pub struct Unpaid(f64);

impl Unpaid {
    /// Adds a cost, and waits for the group's rate if it is time to pay.
    pub async fn add(&mut self, tenant: &Tenant, Cost(units): Cost) {
        self.0 += units;
        if self.0 >= 1.0 {
            tenant.pay(Lane::Watches, Cost(self.0)).await;
            self.0 = 0.0;
        }
    }
}

/// The events of one watch.
#[derive(Debug)]
pub struct WatchCount {
    key: Vec<u8>,
    is_range: bool,
    /// How many it was told.
    pub events: AtomicU64,
}

impl Tenant {
    pub(super) fn new(group: GroupId, fairness: Arc<Fairness>) -> Self {
        let usage = Usage {
            at: Instant::now(),
            used: [0.0; LANES],
            load: 0.0,
            throttled: [None; LANES],
            sampled: None,
        };
        Self {
            group,
            fairness,
            quota: AtomicU32::new(0),
            queues: Default::default(),
            usage: Mutex::new(usage),
            watches: Mutex::default(),
            confirmed: Mutex::default(),
        }
    }

    /// The group's own rate; 0: it has none.
    pub fn set_quota(&self, units: u32) {
        self.quota.store(units, Relaxed);
    }

    /// Makes up for the time that has passed, and gives the group's rate.
    fn advance(&self, usage: &mut Usage) -> Option<f64> {
        let now = Instant::now();
        let quota = Some(self.quota.load(Relaxed)).filter(|quota| *quota > 0);
        let rates = [quota.map(f64::from), self.fairness.rate(usage.load(now))];
        let rate = rates.into_iter().flatten().reduce(f64::min);
        usage.advance(now, rate);
        rate
    }

    /// Whether the group has a rate now.
    pub fn is_limited(&self) -> bool {
        self.quota.load(Relaxed) > 0 || self.fairness.is_active()
    }

    /// Seconds until a lane is out of debt.
    fn debt(&self, lane: Lane) -> Option<f64> {
        let mut usage = self.usage.lock();
        let rate = self.advance(&mut usage)?;
        // A burst is one second of the group's own rate, or of the guaranteed one: a rising ceiling must release no flood.
        let burst = if self.fairness.is_active() {
            // The burst must last from one batch to the next, or it would bound the rate.
            rate.min(self.fairness.guaranteed().into())
                .max(rate * LOOK_SECONDS)
        } else {
            rate
        };
        let seconds =
            Some((usage.used[lane as usize] - burst) / rate).filter(|seconds| *seconds > 0.0)?;
        usage.throttled[lane as usize] = Some(usage.at);
        self.fairness.on_heavy(usage.load, usage.at);
        Some(seconds)
    }

    /// Waits until a lane is out of debt. A throttled group's next request waits for what is returned.
    pub async fn wait(&self, lane: Lane) -> Option<OwnedMutexGuard<()>> {
        self.is_limited().then_some(())?;
        let turn = Arc::clone(&self.queues[lane as usize]).lock_owned().await;
        while let Some(seconds) = self.debt(lane) {
            tokio::time::sleep(Duration::from_secs_f64(
                seconds.clamp(BATCH_SECONDS, LOOK_SECONDS),
            ))
            .await;
        }
        let throttled = self.usage.lock().throttled[lane as usize];
        throttled.is_some_and(|at| at.elapsed() < RECENT).then(|| {
            self.fairness.throttled.inc();
            turn
        })
    }

    /// Waits until a lane is out of debt, however long that takes, and counts more work.
    pub async fn pay(&self, lane: Lane, cost: Cost) {
        let _turn = self.wait(lane).await;
        self.charge(lane, cost);
    }

    /// Counts work.
    pub fn charge(&self, lane: Lane, Cost(units): Cost) {
        let mut usage = self.usage.lock();
        self.advance(&mut usage);
        usage.used[lane as usize] += units;
        usage.load += units;
        if self.fairness.is_heavy(usage.load) {
            self.fairness.on_heavy(usage.load, usage.at);
        }
    }

    /// A small request has taken so long.
    pub(super) fn on_served(&self, latency: Duration, now: Instant) {
        let mut usage = self.usage.lock();
        let is_due = usage.sampled.is_none_or(|at| now - at >= SAMPLE_PERIOD);
        if is_due && !self.fairness.is_heavy(usage.load) && !usage.is_throttled(now) {
            usage.sampled = Some(now);
            self.fairness.on_light(self.group, latency, now);
        }
    }

    /// Units a second, and whether requests wait.
    pub(super) fn load(&self, now: Instant) -> (f64, bool) {
        let usage = self.usage.lock();
        (usage.load(now), usage.is_throttled(now))
    }

    pub(super) fn is_quiet(&self, now: Instant) -> bool {
        now - self.usage.lock().at > 10 * RECENT
    }

    /// The counter of a new watch.
    pub fn count_watch(&self, key: &[u8], range_end: &[u8]) -> Arc<WatchCount> {
        let count = Arc::new(WatchCount {
            key: key[..key.len().min(SHOWN_KEY_BYTES)].to_vec(),
            is_range: !range_end.is_empty(),
            events: AtomicU64::new(0),
        });
        let mut watches = self.watches.lock();
        if watches.len() == watches.capacity() {
            watches.retain(|watch| watch.strong_count() > 0);
            let alive = watches.len();
            watches.reserve(alive);
        }
        watches.push(Arc::downgrade(&count));
        count
    }

    /// So many of the watches, the busiest first.
    pub fn busiest_watches(&self, most: usize) -> Vec<WatchLoad> {
        let mut all: Vec<_> = self
            .watches
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        all.sort_by_cached_key(|watch| std::cmp::Reverse(watch.events.load(Relaxed)));
        let shown = all.iter().take(most).map(|watch| WatchLoad {
            key: watch.key.clone(),
            is_range: watch.is_range,
            events: watch.events.load(Relaxed),
        });
        shown.collect()
    }
}
