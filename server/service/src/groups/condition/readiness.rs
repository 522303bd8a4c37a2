//! Whether a node has caught up since its start.
//!
//! A rolling update or a drain stops the next node as soon as this one is ready. If this one is still behind, its groups
//! then take no writes until it has caught up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::groups::events::EventHub;
use crate::groups::events::standing::Standing;

/// The longest wait. A group without a quorum must not keep a node from being ready for good.
const LONGEST_WAIT: Duration = Duration::from_secs(120);
const LOOK_PERIOD: Duration = Duration::from_millis(50);

/// Starts as not caught up, and changes once.
#[derive(Default)]
pub(crate) struct Readiness(AtomicBool);

impl Readiness {
    pub fn has_caught_up(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Waits for the replicas that the node has now, at most [`LONGEST_WAIT`].
    pub async fn catch_up(self: Arc<Self>, events: Arc<EventHub>) {
        if tokio::time::timeout(LONGEST_WAIT, all_current(&events))
            .await
            .is_err()
        {
            tracing::warn!(waited = ?LONGEST_WAIT, "the node reports ready although some replicas have not caught up");
        }
        self.0.store(true, Ordering::Relaxed);
    }
}

async fn all_current(events: &EventHub) {
    let is_behind = |group| match events.standing(group) {
        Standing::Absent | Standing::Current { .. } => false,
        Standing::Witness => events.leader(group).is_none(),
        Standing::Stateless | Standing::Replaying(_) => true,
    };
    for group in events.groups() {
        while is_behind(group) {
            tokio::time::sleep(LOOK_PERIOD).await;
        }
    }
}
