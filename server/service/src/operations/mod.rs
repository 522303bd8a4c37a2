//! The administrative operations of a node. Both its own gRPC services and etcd's membership calls use them.
//!
//! An operation retries until its result is visible on this node. A caller may safely repeat an interrupted operation.
//!
//! All gRPC services share one `Operations` value, so no service depends on another.

mod adding;
mod backup;
mod directory;
pub mod lifecycle;
mod maintenance;
mod members;
mod naming;
mod port;
mod readdress;
mod status;

use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::shard::GroupStatus;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_backup::bucket::Bucket;
use tonic::Status;

pub(crate) use self::adding::{is_unstarted, url_exists};
pub(crate) use self::members::OnRefusal;
use crate::admission::concurrency::ConcurrencyLimit;
use crate::backup::Shipper;
use crate::cluster::Agent;
use crate::groups::NodeParts;

/// How long an operation waits for its result, unless its client gives up sooner.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two polls of a group's status.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of polls after which a request is repeated. A repeat is needed because, for example, a leader abandons a leadership
/// transfer after an election timeout.
const POLLS_PER_REQUEST: u32 = 50;

/// The operations of a running node. Its services share one value.
pub(crate) struct Operations {
    pub node: NodeParts,
    /// The node's client of the cluster's directory, which is the Raft group that stores the records of all nodes and groups.
    pub agent: Arc<Agent>,
    /// The uploader of the continuous backup. `None` if no backup bucket is configured.
    pub shipper: Option<Arc<Shipper>>,
    /// Permits one import (the creation of a replica from a backup) at a time for each group. With two concurrent imports, one
    /// would start the group with the other's state.
    imports: ConcurrencyLimit,
}

impl Operations {
    pub fn new(node: NodeParts, bucket: Option<Arc<Bucket>>) -> Arc<Self> {
        let backup = node.gate.config().backup.clone().zip(bucket);
        let shipper = backup.map(|(settings, bucket)| Shipper::new(node.clone(), settings, bucket));
        Arc::new(Self {
            // The agent asks the shipper which group ids the backup contains, because those ids are already assigned.
            agent: Agent::new(node.clone(), shipper.clone().map(|shipper| shipper as _)),
            shipper,
            node,
            imports: ConcurrencyLimit::new(1),
        })
    }

    /// Returns the status of a group. Fails if it has no local replica.
    async fn group(&self, group: GroupId) -> Result<GroupStatus, Status> {
        let found = self.node.host.status(&[group]).await.pop();
        found.ok_or_else(|| Status::not_found(format!("group {group} is not on this node")))
    }

    /// Repeats a request until the group's status satisfies the predicate, for at most [`OPERATION_TIMEOUT`].
    async fn request_until(
        &self,
        group: GroupId,
        send_request: impl Fn(),
        is_done: impl Fn(&GroupStatus) -> bool,
    ) -> Result<GroupStatus, Status> {
        let polling = async {
            let mut polls = 0;
            loop {
                let status = self.group(group).await?;
                if is_done(&status) {
                    return Ok(status);
                }
                if polls == 0 {
                    send_request();
                }
                polls = (polls + 1) % POLLS_PER_REQUEST;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let timeout_error = |_| {
            Status::unavailable(format!(
                "group {group} did not get there: look at its status"
            ))
        };
        tokio::time::timeout(OPERATION_TIMEOUT, polling)
            .await
            .map_err(timeout_error)?
    }

    /// Transfers a group's leadership to `to`, and waits until that node leads.
    async fn transfer_and_wait(&self, group: GroupId, to: NodeId) -> Result<GroupStatus, Status> {
        let send_request = || self.node.host.transfer_leadership(group, to);
        self.request_until(group, send_request, |status| status.leader == Some(to))
            .await
    }
}
