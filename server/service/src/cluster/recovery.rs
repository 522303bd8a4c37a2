//! Handles two operator requests that follow a lost quorum. `Agent`, the node's client of the directory, runs them.
//!
//! The *directory* is the Raft group that holds a record of each node and each group. Every node keeps a copy of those records.
//! - Before an ordinary group is recovered, `check_recovery` asks the directory whether it objects.
//! - If the directory itself has lost its quorum, `recover` creates it again from the copies on the surviving nodes.

use std::time::Duration;

use futures_util::future::join_all;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    AdoptRequest, Changed, DescribeRequest, Description, NodeRecord, NotifyRequest, RecoverRequest,
    Sighting, SurveyRequest,
};
use multiraft_server_cluster::address;
use multiraft_server_cluster::internal::names::record_of;
use multiraft_server_cluster::internal::recovery::{Next, Recovery, refused};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::adoption::NO_CLAIM;
use super::{Agent, RETRY_PAUSE};

/// How long `check_recovery` keeps asking a directory that refuses. The directory counts a node as up for 3 s after its failure, and
/// may refuse during that time.
const REFUSAL_RETRY_TIME: Duration = Duration::from_secs(4);
/// How long the other nodes may take to report whether they reach the directory's leader.
const PROBE_TIME: Duration = Duration::from_secs(2);

impl Agent {
    /// Fails if the directory refuses the recovery of a group's quorum. A directory without a leader refuses nothing.
    ///
    /// `survivors` has the ids of the nodes that stay in the group.
    pub async fn check_recovery(&self, group: GroupId, survivors: Vec<u32>) -> Result<(), Status> {
        // `Sighting` is the message that describes a group. Here it only carries the group's id and its survivors.
        let (mut planned_group, started_at) = (Sighting::default(), Instant::now());
        (planned_group.group_id, planned_group.nodes) = (group.0, survivors);
        // The directory is asked only about a group for which it has a record.
        while record_of(&self.records().read(), group, self.node.about.node).is_some()
            && let Some(status) = self.reason_to_refuse(&planned_group).await
        {
            if started_at.elapsed() > REFUSAL_RETRY_TIME {
                return Err(status);
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Returns the directory's reason against a quorum recovery, if it has one.
    ///
    /// The recovery is also refused if other nodes reach the directory's leader and this node does not. The group may then still
    /// have a quorum, from which this node is merely cut off.
    async fn reason_to_refuse(&self, planned_group: &Sighting) -> Option<Status> {
        let order = Order::CheckRecovery(planned_group.clone());
        let Err(status) = self.submit_read(order).await else {
            return None;
        };
        // `FailedPrecondition` is a refusal, and `Unavailable` is handled below. Other errors do not prevent the recovery.
        if status.code() != Code::Unavailable {
            return (status.code() == Code::FailedPrecondition).then_some(status);
        }
        // This node cannot reach the directory's leader, so it asks the other nodes whether they can.
        let nodes: Vec<_> = self.records().read().nodes().cloned().collect();
        let others = nodes.iter().filter(|node| node.node_id != self.id());
        let descriptions = join_all(
            others.map(|node| timeout(PROBE_TIME, self.describe_with_records(node, NO_CLAIM))),
        )
        .await;
        // Nodes that have timed out or failed are ignored.
        let mut descriptions = descriptions
            .into_iter()
            .filter_map(Result::unwrap_or_default);
        descriptions.any(|description| description.hears_leader).then(|| {
            refused("other nodes hear the directory's leader, and this node does not: repair the network")
        })
    }

    /// Recovers the directory: creates it again on this node, with a higher generation number. When two copies of the records meet,
    /// the one with the higher generation wins.
    ///
    /// 1. This node collects the copies of the survivors, which are the nodes that the request does not declare lost.
    /// 2. `Recovery` builds the new records from those copies.
    /// 3. The survivors store the new records, and then this node does.
    pub async fn recover(&self, request: RecoverRequest) -> Result<Changed, Status> {
        self.check_enrolled()?;
        // A barrier is an empty request, which succeeds only if the directory has a leader.
        if self.submit(Order::Barrier(SurveyRequest {})).await.is_ok() {
            return Err(refused("the directory has a leader, and needs no recovery"));
        }
        // The recovery reserves ("claims") each survivor, so that two concurrent recoveries cannot create the same generation. A node
        // grants one claim at a time. The claim's id is this node's incarnation, the random id of its disk.
        let claim = self.node.about.incarnation;
        let wants_records = true;
        let own_description = self
            .describe_and_claim(DescribeRequest {
                wants_records,
                claim,
            })
            .await?;
        let mut recovery = Recovery::new(
            self.node.about.node,
            own_description.records.unwrap_or_default(),
            request.lost_nodes,
        );
        let (records, survivors) = loop {
            match recovery.next()? {
                Next::Claim(node) => {
                    recovery.on_copy(&node, self.describe_with_records(&node, claim).await);
                }
                // A node that was declared lost is asked without a claim, to confirm that it does not respond.
                Next::Probe(node) => {
                    recovery.on_copy(&node, self.describe_with_records(&node, NO_CLAIM).await);
                }
                Next::CreateDirectory(records, survivors) => break (records, survivors),
            }
        };
        // The survivors store the new records before this node does. The other order could lose changes:
        // 1. This node stores the records and fails.
        // 2. The others run their own recovery. Its generation may be lower, because the number also depends on the recovering node's id.
        // 3. This node returns, and its outdated records win.
        for node in &records.nodes {
            let id = NodeId::new(node.node_id).filter(|id| survivors.contains(id));
            if let Some((id, address)) = id.zip(address(&node.raft_address)) {
                let request = NotifyRequest {
                    records: Some(records.clone()),
                };
                self.peer_at(id, address)
                    .notify(request)
                    .await
                    .map_err(|status| {
                        Status::unavailable(format!(
                            "node {id} has not stored the new records, so repeat the command: {}",
                            status.message()
                        ))
                    })?;
            }
        }
        // This node stores and applies the records last. The lock prevents a concurrent request from storing other records.
        let enrolling = self.enrolling.lock().await;
        self.enrol(records).await?;
        drop(enrolling);
        // `Adopt` adds nodes to the directory. This empty request only waits until the new directory has a leader, and the
        // nodes have reported to that leader.
        let outcome = self.submit(Order::Adopt(AdoptRequest::default())).await?;
        Ok(outcome.changed.unwrap_or_default())
    }

    /// Requests a node's description, with its copy of the records. Any `claim` other than [`NO_CLAIM`] also claims the node.
    ///
    /// Returns `None` if the node does not respond, or if its disk is not the one in its record.
    async fn describe_with_records(&self, node: &NodeRecord, claim: u64) -> Option<Description> {
        let request = DescribeRequest {
            wants_records: true,
            claim,
        };
        let (id, address) = (NodeId::new(node.node_id)?, address(&node.raft_address)?);
        let description = self.describe_peer(id, address, request).await.ok()?;
        (description.node.as_ref()?.incarnation == node.incarnation).then_some(description)
    }
}
