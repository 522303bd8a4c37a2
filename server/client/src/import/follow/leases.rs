//! Renews the leases of a group while it replicates an etcd, so that only the source etcd decides when they expire.
//!
//! An import copies a snapshot of the etcd into the group (the target). The `Follower` then replays the etcd's later changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseLeasesRequest};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::Target;
use crate::Error;

/// The interval between two checks for leases that need a renewal.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A background task that keeps a group's leases alive. Dropping this handle stops the renewals.
pub struct Leases {
    renewals: Arc<Mutex<Renewals>>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Renewals {
    /// The group's leases, by id.
    leases: BTreeMap<i64, Lease>,
    /// Whether the leases from the imported snapshot have been listed and added to `leases`.
    has_listed_all: bool,
}

/// The renewal state of one lease.
struct Lease {
    /// The TTL, which the response to each renewal updates.
    ttl: Duration,
    /// The time of the last renewal. `None` makes the lease due at once.
    renewed_at: Option<Instant>,
}

impl Lease {
    /// Returns a lease that is due for a renewal at once.
    fn due(ttl: Duration) -> Self {
        Self {
            ttl,
            renewed_at: None,
        }
    }

    fn needs_renewal(&self, now: Instant) -> bool {
        self.renewed_at.is_none_or(|at| now >= at + self.ttl / 3)
    }
}

impl Leases {
    /// Starts to renew all leases that the group has.
    pub fn keep(mut target: Target) -> Self {
        let renewals = Arc::new(Mutex::new(Renewals::default()));
        let shared = Arc::clone(&renewals);
        Self {
            renewals,
            _task: JoinSet::from_iter([async move {
                loop {
                    // The error is ignored, because the `Follower` already reports an unreachable group.
                    renew_until_failure(&target, &shared).await.ok();
                    target.rotate_endpoints();
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }]),
        }
    }

    /// Returns the ids of the group's leases, or `None` if they have not been listed yet.
    pub(super) fn ids(&self) -> Option<Vec<i64>> {
        let renewals = self.renewals.lock();
        let ids = || renewals.leases.keys().copied().collect();
        renewals.has_listed_all.then(ids)
    }

    pub(super) fn has(&self, id: i64) -> bool {
        self.renewals.lock().leases.contains_key(&id)
    }

    /// Starts to renew a lease that was just granted in the group.
    pub(super) fn add(&self, id: i64, seconds: i64) {
        let ttl = Duration::from_secs(seconds.unsigned_abs());
        self.renewals.lock().leases.insert(id, Lease::due(ttl));
    }

    /// Stops renewing a lease that was revoked in the group.
    pub(super) fn remove(&self, id: i64) {
        self.renewals.lock().leases.remove(&id);
    }

    /// Makes all leases due for a renewal, so that the clients that hold them get a full TTL to switch to the group.
    pub(super) fn renew_all(&self) {
        for lease in self.renewals.lock().leases.values_mut() {
            lease.renewed_at = None;
        }
    }

    /// Whether all leases were renewed since [`Self::renew_all`].
    pub(super) fn are_renewed(&self) -> bool {
        let renewals = self.renewals.lock();
        renewals
            .leases
            .values()
            .all(|lease| lease.renewed_at.is_some())
    }
}

/// Renews each lease after a third of its TTL. Returns only when a call to the group fails.
async fn renew_until_failure(target: &Target, renewals: &Mutex<Renewals>) -> Result<(), Error> {
    let client = target.connect().await?;
    if !renewals.lock().has_listed_all {
        let request = client.group_request(&target.group, LeaseLeasesRequest {});
        let mut lease = client.lease();
        // `answer` waits for the response, up to the client's timeout. "import" names the operation in an error.
        let response = client.answer("import", lease.lease_leases(request)).await?;
        // Renew all leases at once, and learn their TTLs from the responses. A separate lookup for each lease would take so long
        // that the leases with the shortest TTLs could expire.
        let mut renewals = renewals.lock();
        for lease in response.leases {
            let unknown_ttl = Lease::due(Duration::ZERO);
            renewals.leases.entry(lease.id).or_insert(unknown_ttl);
        }
        renewals.has_listed_all = true;
    }
    loop {
        let now = Instant::now();
        let to_renew: Vec<i64> = {
            let renewals = renewals.lock();
            let to_renew = renewals
                .leases
                .iter()
                .filter(|(_, lease)| lease.needs_renewal(now));
            to_renew.map(|(id, _)| *id).collect()
        };
        if !to_renew.is_empty() {
            let requests = to_renew.into_iter().map(|id| LeaseKeepAliveRequest { id });
            let requests = tokio_stream::iter(requests.collect::<Vec<_>>());
            let request = client.group_request(&target.group, requests);
            let mut lease = client.lease();
            let responses = lease.lease_keep_alive(request);
            let mut responses = client.answer("import", responses).await?;
            while let Some(response) = client.next("import", &mut responses).await? {
                let leases = &mut renewals.lock().leases;
                if response.ttl <= 0 {
                    // The lease has already expired. The `Follower` grants it again if the etcd still has it.
                    leases.remove(&response.id);
                } else if let Some(lease) = leases.get_mut(&response.id) {
                    lease.ttl = Duration::from_secs(response.ttl.unsigned_abs());
                    lease.renewed_at = Some(now);
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
