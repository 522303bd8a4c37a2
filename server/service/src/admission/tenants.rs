//! Admits the requests of each group (a tenant) under its rate limit and memory budget, and records their timing.
//! `groups::gate` calls `Tenants::admit` before it proposes a write or reads.
//!
//! ```text
//! request ─▶ wait while the group exceeds its rate ─▶ permit ─▶ write or read ─▶ the dropped permit records the timing
//! ```
//! Work is counted in request units ([`Cost`]), where one unit is about one small put. A `Tenant` is the admission state of one group,
//! and its `bucket` is the group's rate limit.
//!
//! A group's rate is the lower of its configured rate and the [`fairness`] ceiling. The ceiling is one rate that applies to each group
//! of the node. It falls while the node is saturated, which throttles the busiest groups and protects the smaller ones.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::host::{Stage, Timeline};
use multiraft_engine::types::GroupId;
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use tokio::sync::OwnedMutexGuard;

use super::budget::{Budget, Reservation};
use super::cost::Cost;
use super::fairness::Fairness;
use super::rate::{Activity, Lane, RateLimit};
use super::tenant::Tenant;
use crate::config::ClientLimits;
use crate::error::BackendError;
use crate::telemetry::traces::{Kind, Traces};

/// How long a request waits for its group's rate limit before it is refused.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// The interval at which the state of idle groups and addresses is removed.
const CLEANUP_PERIOD: Duration = Duration::from_secs(2);
/// The interval at which the fairness ceiling is adjusted.
const DECISION_PERIOD: Duration = Duration::from_millis(100);
/// The busiest groups are throttled only if at least this many smaller groups are active. A group that has the node to itself may
/// saturate it.
const MIN_PROTECTED_GROUPS: usize = 3;
/// The lowest load at which a group counts as active, in units per second.
const MIN_ACTIVE_LOAD: f64 = 0.1;
/// The minimum interval between two warnings about throttled addresses.
const WARNING_PERIOD: Duration = Duration::from_secs(60);
/// Requests below this size are not counted against their group's memory. Responses below it are not charged to the rate limit.
const SMALL_BYTES: usize = 4 << 10;
/// The minimum memory that is charged for a watch or a lease renewal.
const ITEM_BYTES: usize = 512;
/// The number of addresses that get a rate limit of their own. All further addresses share the limit of [`OTHER_ADDRESSES`].
const MAX_ADDRESSES: usize = 16 << 10;
const OTHER_ADDRESSES: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// The admission state of all groups and client addresses with recent requests.
#[derive(Debug)]
pub struct Tenants {
    groups: RwLock<HashMap<GroupId, Arc<Tenant>>>,
    /// The rate limit of each address, for the work that is not charged to a group.
    addresses: Mutex<HashMap<IpAddr, Arc<RateLimit>>>,
    fairness: Arc<Fairness>,
    /// The memory budget for requests in flight and for watches.
    memory: Arc<Budget<GroupId>>,
    /// Statistics of served requests, and traces of slow ones.
    pub traces: Traces,
}

/// An admitted request. Dropping the permit records the request's end, also if its client has disconnected.
pub struct Permit<'a> {
    tenants: &'a Tenants,
    tenant: Arc<Tenant>,
    /// The class of work that the request is charged to, such as scans or lease renewals. Each lane gets the group's whole rate.
    pub(crate) lane: Lane,
    /// The type of the request, under which its timing is recorded.
    kind: Kind,
    /// The times at which the request finished each stage.
    pub timeline: Arc<Timeline>,
    /// True until `succeed` is called, so that a permit that is dropped early records a failure.
    has_failed: bool,
    _memory: Reservation<GroupId>,
    /// In a throttled group, blocks the next request of the same `lane` until this one has ended.
    queue_guard: Option<OwnedMutexGuard<()>>,
}

impl Default for Tenants {
    fn default() -> Self {
        Self::new(ClientLimits::default().request_bytes)
    }
}

impl Tenants {
    /// Creates the state, with a memory budget of `bytes` for the requests of all groups.
    pub fn new(bytes: usize) -> Self {
        Self {
            groups: RwLock::default(),
            addresses: Mutex::default(),
            fairness: Arc::default(),
            // Each group may always reserve 64 KiB.
            memory: Budget::with_floor(bytes, 16 * SMALL_BYTES),
            traces: Traces::default(),
        }
    }

    /// Sets the rate, in units per second, below which fairness never throttles a group. Zero disables fairness throttling.
    pub fn guarantee(&self, units: u32) {
        self.fairness.guarantee(units);
    }

    /// Registers the metrics of throttled and slow requests.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "throttled_requests",
            "Requests that waited for their group's rate",
            self.fairness.throttled.clone(),
        );
        registry.register(
            "slow_requests",
            "Requests that took longer than --slow-request",
            self.traces.slow.clone(),
        );
    }

    /// Returns the admission state of a group. A group for which `exists` returns false gets a temporary state.
    pub fn of(&self, group: GroupId, exists: impl FnOnce() -> bool) -> Arc<Tenant> {
        if let Some(tenant) = self.groups.read().get(&group) {
            return Arc::clone(tenant);
        }
        let new = Arc::new(Tenant::new(group, Arc::clone(&self.fairness)));
        if !exists() {
            return new;
        }
        Arc::clone(self.groups.write().entry(group).or_insert(new))
    }

    /// Returns the rate limit of a client's address.
    pub fn of_address(&self, from: IpAddr) -> Arc<RateLimit> {
        let mut addresses = self.addresses.lock();
        let has_own_limit = addresses.len() < MAX_ADDRESSES || addresses.contains_key(&from);
        let bucket = addresses.entry(if has_own_limit { from } else { OTHER_ADDRESSES });
        Arc::clone(bucket.or_insert_with(|| Arc::new(RateLimit::new(Arc::clone(&self.fairness)))))
    }

    /// Reserves memory for a request of `bytes` bytes, waits for the group's rate limit, and charges the request.
    pub async fn admit(
        &self,
        tenant: Arc<Tenant>,
        lane: Lane,
        kind: Kind,
        bytes: usize,
    ) -> Result<Permit<'_>, BackendError> {
        let counted_bytes = if bytes < SMALL_BYTES { 0 } else { bytes };
        let permit = Permit {
            _memory: self
                .memory
                .take(tenant.group, counted_bytes)
                .ok_or(BackendError::Busy)?,
            tenants: self,
            tenant,
            lane,
            kind,
            timeline: Timeline::new(Instant::now()),
            has_failed: true,
            queue_guard: None,
        };
        // A lease renewal has a fixed cost, whatever its size.
        let cost = if kind == Kind::Renewal {
            Cost::MESSAGE
        } else {
            Cost::of_request(bytes)
        };
        permit.pay(cost).await?;
        Ok(permit)
    }

    /// Reserves memory ("room") for an item that a stream keeps, such as a watch or a lease renewal, with `bytes`
    /// of its own data.
    pub fn room_in_stream(&self, group: GroupId, bytes: usize) -> Option<Reservation<GroupId>> {
        self.memory.take(group, ITEM_BYTES + bytes)
    }

    /// Like [`Self::room_in_stream`], for a watch. Watches are long-lived, so they must leave some memory for
    /// writes and renewals.
    pub fn room_for_watch(&self, group: GroupId, bytes: usize) -> Option<Reservation<GroupId>> {
        // After this reservation, the group must still be able to reserve 1/64 of its maximum.
        self.room_in_stream(group, bytes).filter(|_| {
            self.memory
                .can_take(group, self.memory.max_per_holder() / 64)
        })
    }

    /// Returns up to `limit` groups, the busiest first, each with its load in units per second and whether it is throttled.
    pub fn busiest(&self, limit: usize) -> Vec<(GroupId, f64, bool)> {
        let now = Instant::now();
        let report = |tenant: &Arc<Tenant>| {
            let Activity {
                units_per_second,
                is_throttled,
            } = tenant.bucket.activity(now);
            (units_per_second >= MIN_ACTIVE_LOAD || is_throttled).then_some((
                tenant.group,
                units_per_second,
                is_throttled,
            ))
        };
        let mut all: Vec<_> = self.groups.read().values().filter_map(report).collect();
        all.sort_unstable_by(|(_, load, _), (_, other_load, _)| other_load.total_cmp(load));
        all.truncate(limit);
        all
    }

    /// Throttles the busiest groups and addresses while `is_saturated` returns true and smaller groups share the node.
    /// Never returns.
    pub(crate) async fn share_fairly(&self, mut is_saturated: impl FnMut() -> bool) {
        loop {
            tokio::time::sleep(DECISION_PERIOD).await;
            // The closure receives the largest load, and returns whether the ceiling must fall.
            self.fairness.adjust_ceiling(|peak_load| {
                let now = Instant::now();
                // A group is protected if it is active, and has less than a quarter of the largest load.
                let protected_loads = MIN_ACTIVE_LOAD..f64::from(peak_load) / 4.0;
                let groups = self.groups.read();
                let mut protected = groups.values().filter(|tenant| {
                    protected_loads.contains(&tenant.bucket.activity(now).units_per_second)
                });
                let has_enough_protected = protected.nth(MIN_PROTECTED_GROUPS - 1).is_some();
                has_enough_protected && is_saturated()
            });
        }
    }

    /// Changes the memory budget for the requests of all groups.
    pub(super) fn resize(&self, request_bytes: usize) {
        self.memory.resize(request_bytes);
    }

    /// Runs the periodic cleanup: removes the state of idle groups and addresses, and logs a throttled address. Never returns.
    pub async fn tend(&self) {
        let mut last_warning_at = None::<Instant>;
        loop {
            tokio::time::sleep(CLEANUP_PERIOD).await;
            let now = Instant::now();
            self.groups
                .write()
                .retain(|_, tenant| Arc::strong_count(tenant) > 1 || !tenant.bucket.is_idle(now));
            let mut addresses = self.addresses.lock();
            addresses.retain(|_, bucket| Arc::strong_count(bucket) > 1 || !bucket.is_idle(now));
            let mut throttled = addresses
                .iter()
                .filter(|(_, bucket)| bucket.activity(now).is_throttled);
            if last_warning_at.is_none_or(|at| now - at > WARNING_PERIOD)
                && let Some((from, _)) = throttled.next()
            {
                last_warning_at = Some(now);
                let others = throttled.count();
                tracing::warn!(%from, others, "an address is slowed: it opens many connections, or sends many calls that fail or belong to no group");
            }
        }
    }
}

impl Permit<'_> {
    /// Waits for the group's rate limit. A returned guard keeps the next waiting request queued until it is dropped.
    async fn wait(&self) -> Result<Option<OwnedMutexGuard<()>>, BackendError> {
        if !self.tenant.bucket.is_limited() {
            return Ok(None);
        }
        let waiting = Box::pin(tokio::time::timeout(
            MAX_WAIT,
            self.tenant.bucket.wait(self.lane),
        ));
        waiting.await.map_err(|_| BackendError::Busy)
    }

    /// Waits for the group's rate limit, and charges `cost`. The next waiting request proceeds only after the charge.
    pub async fn pay(&self, cost: Cost) -> Result<(), BackendError> {
        let _queue_guard = self.wait().await?;
        self.charge(cost);
        Ok(())
    }

    /// Charges `cost` to the group without waiting.
    pub fn charge(&self, cost: Cost) {
        self.tenant.bucket.charge(self.lane, cost);
    }

    /// Makes a scan (a read of many keys) wait for the rate limit a second time. Other requests do not wait here.
    ///
    /// A scan's cost is known only after it has run, so many scans can be admitted before the first one is charged. In a throttled
    /// group, the next scan therefore waits here until this one has ended.
    pub async fn before_reading(&mut self) -> Result<(), BackendError> {
        if self.kind == Kind::Scan {
            self.queue_guard = self.wait().await?;
        }
        Ok(())
    }

    /// Records the current time as the end of these stages.
    pub fn stamp(&self, stages: &[Stage]) {
        let now = Instant::now();
        for &stage in stages {
            self.timeline.stamp(stage, now);
        }
    }

    /// Marks the request as successful, and charges for a response of `bytes` bytes.
    pub fn succeed(mut self, bytes: usize) {
        self.has_failed = false;
        if bytes >= SMALL_BYTES {
            self.charge(Cost::of_answer(bytes));
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        self.tenants.traces.record(
            self.tenant.group,
            self.kind,
            &self.timeline,
            now,
            self.has_failed,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_beyond_a_limit_share_one_rate() {
        let tenants = Tenants::default();
        let of = |number: usize| tenants.of_address(Ipv6Addr::from(1 + number as u128).into());
        let first = of(0);
        (1..2 * MAX_ADDRESSES).for_each(|number| drop(of(number)));
        assert_eq!(tenants.addresses.lock().len(), MAX_ADDRESSES + 1);
        assert!(Arc::ptr_eq(&first, &of(0)));
        assert!(Arc::ptr_eq(&of(MAX_ADDRESSES), &of(MAX_ADDRESSES + 1)));
    }

    #[tokio::test]
    async fn an_admitted_scan_waits_until_the_previous_scan_is_paid_for() -> Result<(), BackendError>
    {
        let tenants = Tenants::new(1 << 20);
        let tenant = tenants.of(GroupId(1), || true);
        tenant.bucket.set_quota(10);
        let scan = || tenants.admit(Arc::clone(&tenant), Lane::Scans, Kind::Scan, 0);
        let (first, mut second) = (scan().await?, scan().await?);
        first.succeed(1 << 20);
        tokio::select! {
            biased;
            _ = second.before_reading() => panic!("the group is in debt"),
            () = async {} => tenant.bucket.set_quota(0),
        }
        second.before_reading().await
    }
}
