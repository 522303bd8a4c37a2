//! The leases of a group that follows an etcd: there they end, not here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseLeasesRequest};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::Target;
use crate::Error;

/// How often leases are looked at.
const LOOK_PERIOD: Duration = Duration::from_millis(200);

/// The leases that are kept alive. Dropping it lets them end.
pub struct Leases {
    kept: Arc<Mutex<Kept>>,
    _keeper: JoinSet<()>,
}

#[derive(Default)]
struct Kept {
    /// Each with its time, and when it was renewed: then the group has told the time.
    leases: BTreeMap<i64, (Duration, Option<Instant>)>,
    /// Whether those that the group began with are among them.
    is_complete: bool,
}

impl Leases {
    /// Keeps all leases of a group alive that it has now.
    pub fn keep(mut target: Target) -> Self {
        let kept = Arc::new(Mutex::new(Kept::default()));
        let keeper = Arc::clone(&kept);
        Self {
            kept,
            _keeper: JoinSet::from_iter([async move {
                loop {
                    // The one who writes to the group tells that it does not answer.
                    keep(&target, &keeper).await.ok();
                    target.pass_over();
                    tokio::time::sleep(LOOK_PERIOD).await;
                }
            }]),
        }
    }

    /// The ids of those that the group has; `None`: that is not known yet.
    pub(super) fn ids(&self) -> Option<Vec<i64>> {
        let kept = self.kept.lock();
        let ids = || kept.leases.keys().copied().collect();
        kept.is_complete.then(ids)
    }

    pub(super) fn has(&self, id: i64) -> bool {
        self.kept.lock().leases.contains_key(&id)
    }

    /// The group has got one.
    pub(super) fn add(&self, id: i64, seconds: i64) {
        let time = Duration::from_secs(seconds.unsigned_abs());
        self.kept.lock().leases.insert(id, (time, None));
    }

    /// The group has it no longer.
    pub(super) fn remove(&self, id: i64) {
        self.kept.lock().leases.remove(&id);
    }

    /// All are renewed soon, so that their owners have time to come.
    pub(super) fn renew_all(&self) {
        for (_, renewed) in self.kept.lock().leases.values_mut() {
            *renewed = None;
        }
    }

    /// Whether all were renewed since [`Self::renew_all`].
    pub(super) fn are_renewed(&self) -> bool {
        let kept = self.kept.lock();
        kept.leases.values().all(|(_, renewed)| renewed.is_some())
    }
}

/// Renews leases until the group does not answer.
async fn keep(target: &Target, kept: &Mutex<Kept>) -> Result<(), Error> {
    let client = target.connect().await?;
    if !kept.lock().is_complete {
        let request = client.group_request(&target.group, LeaseLeasesRequest {});
        let mut lease = client.lease();
        let answer = client.answer("import", lease.lease_leases(request)).await?;
        // All are renewed at once, and only then is their time known: the shortest would not outlast a question for each.
        let mut kept = kept.lock();
        for lease in answer.leases {
            let unknown = (Duration::ZERO, None);
            kept.leases.entry(lease.id).or_insert(unknown);
        }
        kept.is_complete = true;
    }
    loop {
        let now = Instant::now();
        let is_due = |(time, renewed): &(Duration, Option<Instant>)| {
            renewed.is_none_or(|renewed| now >= renewed + *time / 3)
        };
        let due: Vec<i64> = {
            let kept = kept.lock();
            let due = kept.leases.iter().filter(|(_, lease)| is_due(lease));
            due.map(|(id, _)| *id).collect()
        };
        if !due.is_empty() {
            let requests = due.into_iter().map(|id| LeaseKeepAliveRequest { id });
            let requests = tokio_stream::iter(requests.collect::<Vec<_>>());
            let request = client.group_request(&target.group, requests);
            let mut lease = client.lease();
            let answers = lease.lease_keep_alive(request);
            let mut answers = client.answer("import", answers).await?;
            while let Some(answer) = client.next("import", &mut answers).await? {
                let leases = &mut kept.lock().leases;
                if answer.ttl <= 0 {
                    leases.remove(&answer.id); // it was too late: it begins again if it is still there
                } else if let Some(lease) = leases.get_mut(&answer.id) {
                    *lease = (Duration::from_secs(answer.ttl.unsigned_abs()), Some(now));
                }
            }
        }
        tokio::time::sleep(LOOK_PERIOD).await;
    }
}
