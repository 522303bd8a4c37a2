//! Whether a node has caught up since its start.
//!
//! A rolling update or a drain stops the next node as soon as this one is ready. If this one is still behind, its groups
//! then take no writes until it has caught up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use multiraft_engine::error::ReadError;
use multiraft_engine::host::Host;
use multiraft_engine::types::GroupId;
use multiraft_kv::KvMachine;
use tokio::task::JoinSet;

/// The longest wait. A group without a quorum must not keep a node from being ready for good.
const LONGEST_WAIT: Duration = Duration::from_secs(120);
/// Groups that are waited for at a time.
const BATCH_GROUPS: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Starts as not caught up, and changes once.
#[derive(Default)]
pub(crate) struct Readiness(AtomicBool);

impl Readiness {
    pub fn has_caught_up(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Waits for the replicas that the node has now, at most [`LONGEST_WAIT`].
    pub async fn catch_up(self: Arc<Self>, host: Arc<Host<KvMachine>>) {
        if tokio::time::timeout(LONGEST_WAIT, all_current(host))
            .await
            .is_err()
        {
            tracing::warn!(waited = ?LONGEST_WAIT, "the node reports ready although some replicas have not caught up");
        }
        self.0.store(true, Ordering::Relaxed);
    }
}

async fn all_current(host: Arc<Host<KvMachine>>) {
    let groups: Vec<_> = host
        .survey(&[])
        .await
        .iter()
        .map(|summary| summary.group)
        .collect();
    for batch in groups.chunks(BATCH_GROUPS) {
        // A quiesced replica has all entries, and a read would wake its group.
        let active = host
            .status(batch)
            .await
            .into_iter()
            .filter(|status| !status.is_resting || status.applied < status.commit);
        let waits = active.map(|status| current(Arc::clone(&host), status.group));
        waits.collect::<JoinSet<()>>().join_all().await;
    }
}

/// A follower learns the commit index only as far as its own log reaches, so the leader's read index is the measure.
async fn current(host: Arc<Host<KvMachine>>, group: GroupId) {
    loop {
        match host.read_index_within(group, LONGEST_WAIT).await {
            Ok(_) | Err(ReadError::UnknownGroup(_)) => return,
            // A witness serves no reads and has no data to fetch.
            Err(ReadError::Witness(_)) if knows_leader(&host, group).await => return,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn knows_leader(host: &Host<KvMachine>, group: GroupId) -> bool {
    let status = host.status(&[group]).await;
    status.iter().all(|status| status.leader.is_some())
}
