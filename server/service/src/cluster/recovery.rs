//! The calls for two recoveries after a lost quorum: that of an ordinary group, and that of the directory.
//!
//! The directory is the group that holds a record of each node and each group.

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

use super::{Agent, RETRY_PAUSE};

/// How long the directory must keep refusing before the recovery fails. A node that has just failed counts as up for 3 s.
const REFUSAL_TIME: Duration = Duration::from_secs(4);
/// How long the other nodes may take to report whether they reach the directory's leader.
const PROBE_TIME: Duration = Duration::from_secs(2);

impl Agent {
    /// Fails if the directory refuses the recovery of a group's quorum. A directory without a leader refuses nothing.
    pub async fn check_recovery(&self, group: GroupId, survivors: Vec<u32>) -> Result<(), Status> {
        let (mut proposal, started_at) = (Sighting::default(), Instant::now());
        (proposal.group_id, proposal.nodes) = (group.0, survivors);
        while record_of(&self.records().read(), group, self.node.about.node).is_some()
            && let Some(status) = self.reason_to_refuse(&proposal).await
        {
            if started_at.elapsed() > REFUSAL_TIME {
                return Err(status);
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Returns the directory's reason against a quorum recovery, if it has one.
    ///
    /// The recovery is also refused if only this node cannot reach the directory's leader.
    /// This node may then merely be cut off from the group's majority too.
    async fn reason_to_refuse(&self, proposal: &Sighting) -> Option<Status> {
        let status = self
            .read(Order::CheckRecovery(proposal.clone()))
            .await
            .err()?;
        if status.code() != Code::Unavailable {
            return (status.code() == Code::FailedPrecondition).then_some(status);
        }
        let nodes: Vec<_> = self.records().read().nodes().cloned().collect();
        let others = nodes.iter().filter(|node| node.node_id != self.id());
        let descriptions =
            join_all(others.map(|node| timeout(PROBE_TIME, self.fetch_records(node, 0)))).await;
        let mut descriptions = descriptions.into_iter().flatten().flatten();
        descriptions.any(|description| description.hears_leader).then(|| {
            refused("other nodes hear the directory's leader, and this node does not: repair the network")
        })
    }

    /// Recovers the directory: creates it again on this node, with a higher generation number.
    pub async fn recover(&self, request: RecoverRequest) -> Result<Changed, Status> {
        self.cluster()?;
        if self.submit(Order::Barrier(SurveyRequest {})).await.is_ok() {
            return Err(refused("the directory has a leader, and needs no recovery"));
        }
        // A claim reserves a surviving node for one recovery. Each survivor grants one at a time, so two recoveries cannot create
        // the same generation.
        let claim = self.node.about.incarnation;
        let wants_records = true;
        let own = self
            .description(DescribeRequest {
                wants_records,
                claim,
            })
            .await?;
        let mut recovery = Recovery::new(
            self.node.about.node,
            own.records.unwrap_or_default(),
            request.lost_nodes,
        );
        let (records, survivors) = loop {
            match recovery.next()? {
                Next::Claim(node) => {
                    recovery.on_copy(&node, self.fetch_records(&node, claim).await);
                }
                Next::Probe(node) => recovery.on_copy(&node, self.fetch_records(&node, 0).await),
                // The new directory is created ("founded") from these records.
                Next::Found(records, survivors) => break (records, survivors),
            }
        };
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
        let enrolling = self.enrolling.lock().await;
        self.enrol(records).await?;
        drop(enrolling);
        let outcome = self.submit(Order::Adopt(AdoptRequest::default())).await?;
        Ok(outcome.changed.unwrap_or_default())
    }

    /// Requests a node's copy of the records. A nonzero `claim` also reserves the node for this recovery.
    ///
    /// Returns `None` if the node does not respond, or runs with another data directory than its record names.
    async fn fetch_records(&self, node: &NodeRecord, claim: u64) -> Option<Description> {
        let request = DescribeRequest {
            wants_records: true,
            claim,
        };
        let (id, address) = (NodeId::new(node.node_id)?, address(&node.raft_address)?);
        let description = self.describe_peer(id, address, request).await.ok()?;
        (description.node.as_ref()?.incarnation == node.incarnation).then_some(description)
    }
}
