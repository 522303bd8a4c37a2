//! Serves the operator's command `backup now`, which uploads the requested groups at once.
//!
//! A group's *feed* is its upload task. The *directory*, the Raft group that lists all nodes and groups, has no feed: its records are
//! uploaded instead.

use std::sync::Arc;

use futures_util::future::join_all;
use multiraft_engine::types::GroupId;
use multiraft_proto::admin::{BackUpRequest, BackUpResponse, BackedUp};
use multiraft_server_backup::Error;
use multiraft_server_backup::time::Time;
use multiraft_server_cluster::is_directory;

use super::{QUORUM_TIMEOUT, Shipper, Trigger};

impl Shipper {
    /// Serves `backup now`. The node must be registered in the directory.
    ///
    /// The response omits the groups that this node cannot upload at the moment, such as those that it does not lead.
    pub async fn back_up(self: &Arc<Self>, request: BackUpRequest) -> BackUpResponse {
        let trigger = if request.is_base {
            Trigger::RequestForBase
        } else {
            Trigger::Request
        };
        let (started_at, records_read) = (Time::now(), &self.ensure_records_read().await);
        let back_up_group =
            |group_id| self.back_up_group(group_id, trigger, started_at, records_read);
        let outcomes = request.group_ids.into_iter().map(back_up_group);
        let groups: Vec<_> = join_all(outcomes).await.into_iter().flatten().collect();
        if groups.iter().any(|group| group.error.is_empty()) {
            // The heartbeat is a status object in the bucket. It states up to which time each group's backup is complete.
            self.send_heartbeat(Time::now()).await;
        }
        BackUpResponse { groups }
    }

    /// Uploads one group, or returns `None` if this node cannot at the moment. `records_read` is the result of reading the directory's
    /// records from the bucket, which must precede any group's upload.
    async fn back_up_group(
        self: &Arc<Self>,
        group_id: u32,
        trigger: Trigger,
        started_at: Time,
        records_read: &Result<(), Error>,
    ) -> Option<BackedUp> {
        let group = GroupId(group_id);
        if self.node.events.leader(group) != Some(self.node.about.node) {
            return None;
        }
        let confirmed = self.node.host.read_index_within(group, QUORUM_TIMEOUT);
        confirmed.await.ok()?;
        let feed = self
            .feeds
            .lock()
            .get(&group)
            .map(|running| Arc::clone(&running.feed));
        let text = |error: Error| error.to_string();
        // `shipped` is the revision that the bucket now has (0 for the directory), or the text of an error.
        let shipped = match (records_read, feed) {
            _ if is_directory(group_id) => {
                self.sync_records(trigger).await.map(|()| 0).map_err(text)
            }
            (Err(error), _) => Err(error.to_string()),
            (Ok(()), Some(feed)) => match feed.ship_now(self, trigger).await {
                Ok(Some(revision)) => Ok(revision),
                // The replica is not ready to upload, so the response omits the group.
                Ok(None) => return None,
                Err(error) => Err(text(error)),
            },
            (Ok(()), None) => {
                // The group has no feed yet. The main loop creates one.
                self.wake.notify_one();
                return None;
            }
        };
        // The read index has confirmed this node's leadership, so the upload has every write from before `started_at`.
        // The group's entry in the next heartbeat (its "claim") can therefore state that the backup is complete up to that time.
        if shipped.is_ok()
            && let Some(claim) = self.next_heartbeat.lock().claims.get_mut(&group_id)
        {
            claim.complete_millis = claim.complete_millis.max(started_at.0);
        }
        let (revision, error) =
            shipped.map_or_else(|error| (0, error), |revision| (revision, String::new()));
        Some(BackedUp {
            group_id,
            revision,
            error,
        })
    }
}
