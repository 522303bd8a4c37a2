//! The recovery of a directory that has lost its quorum, from the newest copy of its records.

use std::collections::BTreeMap;

use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    AdoptRequest, Changed, DescribeRequest, NodeRecord, Records, RecoverRequest, SurveyRequest,
};
use multiraft_server_cluster::{address, founding, position};
use tonic::Status;

use super::Agent;
use super::adoption::refused;

impl Agent {
    /// Founds the next generation of the directory on this node.
    pub async fn recover(&self, request: RecoverRequest) -> Result<Changed, Status> {
        let (cluster, lost) = (self.cluster()?, request.lost_nodes);
        if self.submit(Order::Barrier(SurveyRequest {})).await.is_ok() {
            return Err(refused("the directory has a leader, and needs no recovery"));
        }
        // Each survivor grants one claim at a time, so two recoveries cannot found the same generation.
        let claim = self.node.about.incarnation;
        let wants_records = true;
        let own = self
            .description(DescribeRequest {
                wants_records,
                claim,
            })
            .await?;
        let mut copies = BTreeMap::from([(self.id(), own.records.unwrap_or_default())]);
        // A newer copy may list nodes that this one lacks.
        let newest = loop {
            let newest = copies
                .values()
                .max_by_key(|copy| copy.cluster.as_ref().map(position));
            let newest = newest.cloned().unwrap_or_default();
            let unasked = newest.nodes.iter().find(|node| {
                node.wish() != Wish::Retired
                    && !lost.contains(&node.node_id)
                    && !copies.contains_key(&node.node_id)
            });
            let Some(node) = unasked else {
                break newest;
            };
            let copy = self.copy_of(node, claim).await;
            let copy = copy.filter(|copy| {
                copy.cluster
                    .is_some_and(|other| other.directory_id == cluster.directory_id)
            });
            let id = node.node_id;
            copies.insert(
                id,
                copy.ok_or_else(|| {
                    refused(format!(
                        "node {id} does not answer, or another recovery has claimed it: start it, or name it in --lost"
                    ))
                })?,
            );
        };
        for id in &lost {
            let node = newest.nodes.iter().find(|node| node.node_id == *id);
            let node = node.ok_or_else(|| refused(format!("the cluster has no node {id}")))?;
            if *id == self.id() || self.copy_of(node, 0).await.is_some() {
                return Err(refused(format!("node {id} answers, so it is not lost")));
            }
        }
        let records = founding::recover(newest, self.id(), &lost);
        self.store(&records).await?;
        self.absorb(records);
        let outcome = self.submit(Order::Adopt(AdoptRequest::default())).await?;
        Ok(outcome.changed.unwrap_or_default())
    }

    async fn copy_of(&self, node: &NodeRecord, claim: u64) -> Option<Records> {
        let question = DescribeRequest {
            wants_records: true,
            claim,
        };
        let (id, address) = (NodeId::new(node.node_id)?, address(&node.raft_address)?);
        let description = self.describe_peer(id, address, question).await.ok()?;
        description.records.filter(|_| {
            description
                .node
                .is_some_and(|it| it.incarnation == node.incarnation)
        })
    }
}
