//! What each group's clients may ask of this node, and what they have asked.
//!
//! ```text
//! request ─▶ its group's lane ─▶ ticket ─▶ the log, or a read ─▶ the ticket ends ─▶ traces: rates, slow requests
//!            waits while the group is in debt
//! ```
//! Work is counted in request units ([`Cost`]). A group's rate is the lower of its quota and of what [`fairness`] allows.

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
use super::rate::{Lane, RateLimit};
use super::tenant::Tenant;
use crate::config::ClientLimits;
use crate::error::BackendError;
use crate::telemetry::traces::{Kind, Traces};

/// How long a request waits for its group's rate before it is refused.
const MAX_WAIT: Duration = Duration::from_secs(30);
const CLEANUP_PERIOD: Duration = Duration::from_secs(2);
const DECISION_PERIOD: Duration = Duration::from_millis(100);
/// Smaller users without which nobody is slowed: a group that has the node to itself may saturate it.
const PROTECTED_GROUPS: usize = 3;
const WARNING_PERIOD: Duration = Duration::from_secs(60);
/// Smaller requests are not counted against their group's memory.
const SMALL_BYTES: usize = 4 << 10;
/// What a watch or a renewal takes at least.
const ITEM_BYTES: usize = 512;
/// So many addresses have a rate of their own. All further ones share the rate of [`OTHER_ADDRESSES`].
const MAX_ADDRESSES: usize = 16 << 10;
const OTHER_ADDRESSES: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// All groups with recent requests.
#[derive(Debug)]
pub struct Tenants {
    groups: RwLock<HashMap<GroupId, Arc<Tenant>>>,
    /// Each address has a rate like a group, for the work that no group pays for.
    addresses: Mutex<HashMap<IpAddr, Arc<RateLimit>>>,
    fairness: Arc<Fairness>,
    /// Requests under way, and watches.
    memory: Arc<Budget<GroupId>>,
    /// What was served, and what was slow.
    pub traces: Traces,
}

/// A request that was let in. Its end is recorded when this is dropped, also where its client has gone.
pub struct Permit<'a> {
    tenants: &'a Tenants,
    tenant: Arc<Tenant>,
    pub(crate) lane: Lane,
    kind: Kind,
    /// Where its time goes.
    pub timeline: Arc<Timeline>,
    has_failed: bool,
    _memory: Reservation<GroupId>,
    queue_guard: Option<OwnedMutexGuard<()>>,
}

impl Default for Tenants {
    fn default() -> Self {
        Self::new(ClientLimits::default().request_bytes)
    }
}

impl Tenants {
    /// With so many bytes for the requests of all groups.
    pub fn new(bytes: usize) -> Self {
        Self {
            groups: RwLock::default(),
            addresses: Mutex::default(),
            fairness: Arc::default(),
            memory: Budget::with_floor(bytes, 16 * SMALL_BYTES),
            traces: Traces::default(),
        }
    }

    /// No group is slowed below so many units a second for the sake of the others; 0: none is slowed at all.
    pub fn guarantee(&self, units: u32) {
        self.fairness.guarantee(units);
    }

    /// Names the figures in a registry.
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

    /// The tenant of a group. Nothing is kept of a group that does not exist.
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

    /// The rate of a client's address.
    pub fn of_address(&self, from: IpAddr) -> Arc<RateLimit> {
        let mut addresses = self.addresses.lock();
        let has_own = addresses.len() < MAX_ADDRESSES || addresses.contains_key(&from);
        let bucket = addresses.entry(if has_own { from } else { OTHER_ADDRESSES });
        Arc::clone(bucket.or_insert_with(|| Arc::new(RateLimit::new(Arc::clone(&self.fairness)))))
    }

    /// Waits until a request of so many bytes may begin.
    pub async fn admit(
        &self,
        tenant: Arc<Tenant>,
        lane: Lane,
        kind: Kind,
        bytes: usize,
    ) -> Result<Permit<'_>, BackendError> {
        let counted = if bytes < SMALL_BYTES { 0 } else { bytes };
        let permit = Permit {
            _memory: self
                .memory
                .take(tenant.group, counted)
                .ok_or(BackendError::Busy)?,
            tenants: self,
            tenant,
            lane,
            kind,
            timeline: Timeline::new(Instant::now()),
            has_failed: true,
            queue_guard: None,
        };
        let cost = if kind == Kind::Renewal {
            Cost::MESSAGE
        } else {
            Cost::of_request(bytes)
        };
        permit.pay(cost).await?;
        Ok(permit)
    }

    /// Room for something that a stream keeps, a watch or a renewal, with so many bytes of its own.
    pub fn room_in_stream(&self, group: GroupId, bytes: usize) -> Option<Reservation<GroupId>> {
        self.memory.take(group, ITEM_BYTES + bytes)
    }

    /// The same for a watch. Watches stay, so they leave room for writes and renewals.
    pub fn room_for_watch(&self, group: GroupId, bytes: usize) -> Option<Reservation<GroupId>> {
        self.room_in_stream(group, bytes)
            .filter(|_| self.memory.can_take(group, self.memory.max_per_holder() / 64))
    }

    /// So many of the groups, the busiest first: their units a second, and whether they are throttled.
    pub fn busiest(&self, limit: usize) -> Vec<(GroupId, f64, bool)> {
        let now = Instant::now();
        let load = |tenant: &Arc<Tenant>| {
            let (units, is_throttled) = tenant.bucket.load(now);
            (units >= 0.1 || is_throttled).then_some((tenant.group, units, is_throttled))
        };
        let mut all: Vec<_> = self.groups.read().values().filter_map(load).collect();
        all.sort_unstable_by(|a, b| b.1.total_cmp(&a.1));
        all.truncate(limit);
        all
    }

    /// Slows the largest users while `is_saturated` says so and smaller groups share the node. Never ends.
    pub(crate) async fn share_fairly(&self, mut is_saturated: impl FnMut() -> bool) {
        loop {
            tokio::time::sleep(DECISION_PERIOD).await;
            self.fairness.decide(|peak| {
                let (now, smaller) = (Instant::now(), 0.1..f64::from(peak) / 4.0);
                let groups = self.groups.read();
                let mut protected = groups
                    .values()
                    .filter(|tenant| smaller.contains(&tenant.bucket.load(now).0));
                protected.nth(PROTECTED_GROUPS - 1).is_some() && is_saturated()
            });
        }
    }

    pub(super) fn resize(&self, request_bytes: usize) {
        self.memory.resize(request_bytes);
    }

    /// Forgets the groups and addresses that have become quiet, and names a throttled address, until it is dropped.
    pub async fn tend(&self) {
        let mut warned = None::<Instant>;
        loop {
            tokio::time::sleep(CLEANUP_PERIOD).await;
            let now = Instant::now();
            self.groups
                .write()
                .retain(|_, tenant| Arc::strong_count(tenant) > 1 || !tenant.bucket.is_idle(now));
            let mut addresses = self.addresses.lock();
            addresses.retain(|_, bucket| Arc::strong_count(bucket) > 1 || !bucket.is_idle(now));
            let mut throttled = addresses.iter().filter(|(_, bucket)| bucket.load(now).1);
            if warned.is_none_or(|at| now - at > WARNING_PERIOD)
                && let Some((from, _)) = throttled.next()
            {
                warned = Some(now);
                let others = throttled.count();
                tracing::warn!(%from, others, "an address is slowed: it opens many connections, or sends many calls that fail or belong to no group");
            }
        }
    }
}

impl Permit<'_> {
    async fn wait(&self) -> Result<Option<OwnedMutexGuard<()>>, BackendError> {
        if !self.tenant.bucket.is_limited() {
            return Ok(None);
        }
        let waited = Box::pin(tokio::time::timeout(
            MAX_WAIT,
            self.tenant.bucket.wait(self.lane),
        ));
        waited.await.map_err(|_| BackendError::Busy)
    }

    /// Waits until the group is out of debt, and counts more work. The next request sees that debt.
    pub async fn pay(&self, cost: Cost) -> Result<(), BackendError> {
        let _queue_guard = self.wait().await?;
        self.charge(cost);
        Ok(())
    }

    /// Counts more work.
    pub fn charge(&self, cost: Cost) {
        self.tenant.bucket.charge(self.lane, cost);
    }

    /// A scan looks at its group's debt again before it reads: many may have been let in before the first one's cost was known.
    /// The next scan of a throttled group waits for this one's end.
    pub async fn before_reading(&mut self) -> Result<(), BackendError> {
        if self.kind == Kind::Scan {
            self.queue_guard = self.wait().await?;
        }
        Ok(())
    }

    /// These stages have ended now.
    pub fn stamp(&self, stages: &[Stage]) {
        let now = Instant::now();
        for &stage in stages {
            self.timeline.stamp(stage, now);
        }
    }

    /// The request is answered with so many bytes.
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
    async fn a_scan_that_was_let_in_waits_for_the_cost_of_the_one_before()
    -> Result<(), BackendError> {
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
