//! Detects when a replica has caught up after its start. Until then, it is in a [replay](crate::groups::events::replays), and does
//! not serve.
//!
//! A replay ends when the replica has applied its log up to a read index (Raft thesis §6.4). A background task of the node requests
//! that index as soon as the replica knows a leader. The group is still active at that time. A later request could wake a group that
//! has *quiesced*, that is, stopped its heartbeats because it is idle.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use multiraft_engine::error::ReadError;
use multiraft_engine::types::GroupId;
use tokio::time::{Instant, sleep_until};

use super::HostBackend;
use super::errors::read_error;
use crate::error::BackendError;
use crate::groups::events::replays::ReplayId;

/// The maximum number of concurrent requests for a read index. They share the engine's queues with clients' requests.
const MAX_IN_FLIGHT: usize = 512;
/// The minimum time between two searches for replicas that need a read index.
const SEARCH_PERIOD: Duration = Duration::from_millis(20);

impl HostBackend {
    /// Requests a read index for each replaying replica that knows a leader, and so ends its replay. Runs until the future is dropped.
    pub(crate) async fn end_replays(self: Arc<Self>) {
        let (mut requested_groups, mut in_flight) = (BTreeSet::new(), FuturesUnordered::new());
        let (this, mut next_search, mut needs_search) = (&*self, Instant::now(), true);
        loop {
            tokio::select! {
                () = self.events.wait_for_new_replays(), if !needs_search => needs_search = true,
                // A finished request triggers a search: it may have failed, or `MAX_IN_FLIGHT` may have held back other replays.
                Some(group) = in_flight.next() => needs_search |= requested_groups.remove(&group),
                () = sleep_until(next_search), if needs_search => {
                    let replays = self.events.replays_with_leader().into_iter();
                    // The filter marks each group as requested. It is lazy, so it marks only the groups that `take` lets through.
                    let unrequested = replays.filter(|(group, _)| requested_groups.insert(*group));
                    for (group, replay) in unrequested.take(MAX_IN_FLIGHT - in_flight.len()) {
                        in_flight.push(this.try_complete_replay(group, replay));
                    }
                    (next_search, needs_search) = (Instant::now() + SEARCH_PERIOD, false);
                }
            }
        }
    }

    /// As [`Self::complete_replay`], but only logs a failure. Returns the group.
    async fn try_complete_replay(&self, group: GroupId, replay: ReplayId) -> GroupId {
        if let Err(error) = self.complete_replay(group, replay).await {
            tracing::debug!(%group, %error, "a replica has not caught up yet");
        }
        group
    }

    /// Requests a read index, waits until the replica has applied it, and then marks the replay as ended.
    pub(super) async fn complete_replay(
        &self,
        group: GroupId,
        replay: ReplayId,
    ) -> Result<(), BackendError> {
        match self
            .host
            .read_index_within(group, self.request_timeout)
            .await
        {
            // A witness stores no data, so it has nothing to catch up on. Another replay begins if it gets data later.
            Ok(_) | Err(ReadError::Witness(_)) => self.events.end_replay(group, replay),
            Err(error) => return Err(self.refine(read_error(error))),
        }
        Ok(())
    }
}
