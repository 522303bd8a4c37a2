//! Prevents the reuse of group ids after the cluster's disks were rolled back to earlier copies.
//!
//! The directory (the Raft group that lists all groups) assigns the ids. It skips those that it may have assigned before a
//! rollback. Otherwise this could happen:
//! 1. All disks are rolled back, so the directory forgets a group.
//! 2. A new group gets the same id.
//! 3. The two groups share a folder in the backup bucket, and the client certificates of each give access to the other's data.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use multiraft_proto::cluster::UpdateClusterRequest;
use multiraft_proto::cluster::submit_request::Order;

use super::Agent;
use crate::groups::{Backend, NodeParts};

/// How many ids are skipped if no backup bucket shows which ids are in use.
///
/// The number is random, because a fixed skip would repeat itself. A directory that has skipped from id 5 to id 1005, and is then
/// rolled back to id 5, would assign id 1005 again.
const RANDOM_SKIP_RANGE: Range<u32> = 100_000..1_100_000;

/// Finds the ids that the directory may have assigned, without relying on the node's disk.
pub(crate) trait UsedIds: Send + Sync {
    /// Returns an id above all that may be in use. `next` is the next id according to the directory's own records.
    fn first_unused(self: Arc<Self>, next: u32) -> BoxFuture<'static, u32>;
}

/// Returns `next` plus a large random number. The directory is unlikely to have reached that id before a rollback.
pub(crate) fn skip_random_count(next: u32) -> u32 {
    next.saturating_add(rand::random_range(RANDOM_SKIP_RANGE))
}

/// Skips ids once after each start of a node without a backup bucket. Such a node cannot tell whether its disk was rolled back.
#[derive(Default)]
struct RandomSkip(OnceLock<u32>);

impl UsedIds for RandomSkip {
    fn first_unused(self: Arc<Self>, next: u32) -> BoxFuture<'static, u32> {
        Box::pin(async move { *self.0.get_or_init(|| skip_random_count(next)) })
    }
}

/// Returns the [`UsedIds`] of a node without a bucket, if it needs one.
///
/// Without a bucket, a forgotten id can survive only in client certificates. The node therefore skips ids only if it uses TLS, and
/// already belonged to a directory ("was enrolled") at its start.
pub(super) fn without_bucket(node: &NodeParts) -> Option<Arc<dyn UsedIds>> {
    if node.about.has_tls && node.gate.backend().records().is_enrolled() {
        Some(Arc::new(RandomSkip::default()))
    } else {
        None
    }
}

impl Agent {
    /// Returns an order (a request to the directory) that skips the ids that may be in use. Returns `None` unless `order` is about to
    /// assign one of those ids.
    pub(super) async fn order_to_skip_used_ids(&self, order: &Order) -> Option<Order> {
        let assigns_id = matches!(
            order,
            Order::CreateGroups(_) | Order::ReplaceGroup(_) | Order::RestoreGroup(_)
        );
        let source = self.used_ids.clone().filter(|_| assigns_id)?;
        let next = self.records().cluster()?.next_group_id;
        let least_group_id = source.first_unused(next).await;
        (least_group_id > next).then(|| {
            tracing::info!(
                from = next,
                to = least_group_id,
                "the directory skips group ids that may be in use"
            );
            Order::UpdateCluster(UpdateClusterRequest {
                least_group_id,
                ..UpdateClusterRequest::default()
            })
        })
    }
}
