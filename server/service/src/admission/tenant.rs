//! The state that this node keeps to admit the calls of one group (a tenant): its rate limit, and the statistics of its watches.
//!
//! The rate limit is a token bucket that counts request units. One unit is about one small put.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Instant;

use multiraft_engine::types::GroupId;
use multiraft_proto::console::WatchLoad;
use parking_lot::Mutex;

use super::cost::Cost;
use super::fairness::Fairness;
use super::rate::{Lane, RateLimit};

/// The number of bytes of a watched key that the statistics show.
const MAX_REPORTED_KEY_BYTES: usize = 80;

/// The admission state of one group on this node.
#[derive(Debug)]
pub struct Tenant {
    pub(super) group: GroupId,
    /// The group's rate limit.
    pub bucket: RateLimit,
    /// The event counters of the group's watches. The entry of an ended watch is removed later.
    watches: Mutex<Vec<Weak<WatchCount>>>,
    /// The start time of the last linearizable read that was done for a cost estimate. The local replica has applied every entry that
    /// was committed before this time. An estimate of a request's cost needs a recent state, so it repeats the read if this time is old.
    pub confirmed: Mutex<Option<Instant>>,
}

/// The accumulated small costs of one watch task. Charging them a unit at a time reduces contention on the group's lock.
#[derive(Debug, Default)]
pub struct PendingCost(f64);

impl PendingCost {
    /// Adds a cost. Once the sum reaches one unit, waits for the group's rate limit and charges the sum.
    pub async fn add(&mut self, tenant: &Tenant, Cost(units): Cost) {
        self.0 += units;
        if self.0 >= 1.0 {
            // A lane is a class of work with its own token bucket.
            tenant.bucket.pay(Lane::Watches, Cost(self.0)).await;
            self.0 = 0.0;
        }
    }
}

/// The event counter of one watch.
#[derive(Debug)]
pub struct WatchCount {
    /// The first bytes of the watched key.
    key: Vec<u8>,
    is_range: bool,
    /// The number of events sent to the watch.
    pub events: AtomicU64,
}

impl Tenant {
    pub(super) fn new(group: GroupId, fairness: Arc<Fairness>) -> Self {
        Self {
            group,
            bucket: RateLimit::new(fairness),
            watches: Mutex::default(),
            confirmed: Mutex::default(),
        }
    }

    /// Registers a new watch, and returns its event counter.
    pub fn count_watch(&self, key: &[u8], range_end: &[u8]) -> Arc<WatchCount> {
        let count = Arc::new(WatchCount {
            key: key[..key.len().min(MAX_REPORTED_KEY_BYTES)].to_vec(),
            is_range: !range_end.is_empty(),
            events: AtomicU64::new(0),
        });
        let mut watches = self.watches.lock();
        // Remove ended watches before the vector grows. The spare capacity keeps these scans rare.
        if watches.len() == watches.capacity() {
            watches.retain(|watch| watch.strong_count() > 0);
            let open_watches = watches.len();
            watches.reserve(open_watches);
        }
        watches.push(Arc::downgrade(&count));
        count
    }

    /// Returns the number of open watches.
    pub(crate) fn watchers(&self) -> usize {
        self.watches
            .lock()
            .iter()
            .filter(|watch| watch.strong_count() > 0)
            .count()
    }

    /// Returns up to `limit` watches, the busiest first.
    pub fn busiest_watches(&self, limit: usize) -> Vec<WatchLoad> {
        let mut watches: Vec<_> = self
            .watches
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        watches.sort_by_cached_key(|watch| std::cmp::Reverse(watch.events.load(Relaxed)));
        let busiest = watches.iter().take(limit).map(|watch| WatchLoad {
            key: watch.key.clone(),
            is_range: watch.is_range,
            events: watch.events.load(Relaxed),
        });
        busiest.collect()
    }
}
