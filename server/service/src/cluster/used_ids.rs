//! The directory skips the group ids that its backup has.
//!
//! Otherwise: 1. all volumes are set back to earlier copies; 2. a new tenant gets the id of one that the rollback has dropped;
//! 3. the two share a folder in the bucket, and each one's certificates open the other's data.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use multiraft_proto::cluster::UpdateClusterRequest;
use multiraft_proto::cluster::submit_request::Order;

use super::Agent;

/// A witness of the ids that the directory has given out.
pub(crate) trait UsedIds: Send + Sync {
    /// The id from which on all are unused. `next` is that id by the directory's own records.
    fn first_unused(self: Arc<Self>, next: u32) -> BoxFuture<'static, u32>;
}

impl Agent {
    /// The order that has to precede one that may give out an id.
    pub(super) async fn skip_before(&self, order: &Order) -> Option<Order> {
        let takes_id = matches!(
            order,
            Order::CreateGroups(_) | Order::ReplaceGroup(_) | Order::RestoreGroup(_)
        );
        let witness = self.used_ids.clone().filter(|_| takes_id)?;
        let next = self.records().cluster()?.next_group_id;
        let least_group_id = witness.first_unused(next).await;
        (least_group_id > next).then(|| {
            tracing::info!(
                from = next,
                to = least_group_id,
                "the directory skips group ids that the bucket may have"
            );
            Order::UpdateCluster(UpdateClusterRequest {
                least_group_id,
                ..UpdateClusterRequest::default()
            })
        })
    }
}
