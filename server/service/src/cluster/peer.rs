//! The client and the server of the gRPC service `Peer`, by which nodes talk to the directory, the cluster's metadata group.
//!
//! The directory stores a *record* of each node and each group, and every node keeps a copy of the records. Each node sends periodic
//! reports of its state to the directory's leader, and gets the changed records in return. A node also submits *orders*, which are
//! requests to read or change the records.
//!
//! The calls run through tunnels, which are HTTP/2 connections on the Raft port. A call to the local node needs no tunnel.
//! `Agent`, the node's client of the directory, implements both sides.

use std::sync::Arc;

use axum::Router;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::peer_client::PeerClient;
use multiraft_proto::cluster::peer_server::{Peer, PeerServer};
use multiraft_proto::cluster::{
    DescribeRequest, Description, NotifyRequest, NotifyResponse, Outcome, ReportRequest,
    ReportResponse, SubmitRequest, UsersRequest, UsersResponse,
};
use multiraft_server_client::ANSWER_BYTES;
use multiraft_server_client::refusal::Advice;
use multiraft_server_cluster::address;
use multiraft_server_cluster::internal::follow;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::links::Channel;
use super::{Agent, no_leader};

impl Agent {
    /// Returns the service, for incoming tunnels.
    pub fn peer_service(self: &Arc<Self>) -> Router {
        let service = PeerServer::from_arc(Arc::clone(self));
        Routes::new(service.max_decoding_message_size(ANSWER_BYTES)).into_axum_router()
    }

    /// Returns a client for the node at this address.
    pub(super) fn peer_at(&self, peer: NodeId, address: PeerAddress) -> PeerClient<Channel> {
        PeerClient::new(self.links.channel(peer, address)).max_decoding_message_size(ANSWER_BYTES)
    }

    /// Returns the Raft address in a node's record.
    pub fn address_of(&self, node: u32) -> Option<PeerAddress> {
        address(&self.records().read().node(node)?.raft_address)
    }

    /// Returns a client for a node, at the address in its record.
    pub(super) fn peer(&self, peer: NodeId) -> Result<PeerClient<Channel>, Status> {
        let address = self.address_of(peer.get()).ok_or_else(no_leader)?;
        Ok(self.peer_at(peer, address))
    }

    /// Sends a report to any node, including this one.
    pub(super) async fn report_to(
        &self,
        peer: NodeId,
        report: ReportRequest,
    ) -> Result<ReportResponse, Status> {
        let response = if peer == self.node.about.node {
            Peer::report(self, Request::new(report)).await
        } else {
            self.peer(peer)?.report(report).await
        };
        Ok(response?.into_inner())
    }

    /// Sends an order to the node that is believed to lead the directory, which may be this node.
    pub(super) async fn submit_to(
        &self,
        peer: NodeId,
        order: SubmitRequest,
    ) -> Result<Outcome, Status> {
        let outcome = if peer == self.node.about.node {
            Peer::submit(self, Request::new(order)).await
        } else {
            self.peer(peer)?.submit(order).await
        };
        match outcome {
            Ok(outcome) => Ok(outcome.into_inner()),
            // An error with a source comes from the tunnel, and not from the leader.
            Err(status) if std::error::Error::source(&status).is_some() => Err(no_leader()),
            // The tunnel's headers are dropped, and the leader's advice is kept.
            Err(status) => {
                let bare = Status::new(status.code(), status.message());
                Err(match Advice::of(&status) {
                    Some(advice) => advice.attach(bare),
                    None => bare,
                })
            }
        }
    }
}

#[tonic::async_trait]
impl Peer for Agent {
    async fn report(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportResponse>, Status> {
        let report = request.into_inner();
        // `copy` identifies the version of the records that the sender has.
        let senders_copy = report.copy.unwrap_or_default();
        if self.cluster()?.directory_id != senders_copy.directory_id {
            return Err(Status::failed_precondition(
                "the node belongs to another directory",
            ));
        }
        // `self.leader()` is `Some` only while this node leads the directory. Term 0 tells the sender that this node does not.
        let term = match self.leader() {
            Some(leader) => leader.serve_report(report).await,
            None => 0,
        };
        let records = self.records();
        // A local replica of the directory is the preferred source for the leader's id. The fallback is the leader that has recently
        // responded to this node.
        let leader_by_local_replica = records
            .directory()
            .and_then(|group| self.node.events.leader(group));
        let leader = leader_by_local_replica.or(records
            .recent_leader_contact()
            .map(|contact| contact.leader));
        // The response names the leader, and carries the records that the sender lacks.
        let response = follow::response(&records.read(), &senders_copy, leader, term);
        Ok(Response::new(response))
    }

    async fn submit(&self, request: Request<SubmitRequest>) -> Result<Response<Outcome>, Status> {
        let order = request.into_inner().order;
        let order = order.ok_or_else(|| Status::invalid_argument("the request has no order"))?;
        let leader = self.leader().ok_or_else(no_leader)?;
        leader.execute(order).await.map(Response::new)
    }

    /// Describes this node to a peer that wants to enrol it, or to recover the directory.
    async fn describe(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<Description>, Status> {
        self.describe_and_claim(request.into_inner())
            .await
            .map(Response::new)
    }

    /// Stores the received records, which must list this node. The node then belongs to their directory (it is "enrolled").
    async fn notify(
        &self,
        request: Request<NotifyRequest>,
    ) -> Result<Response<NotifyResponse>, Status> {
        let _enrolling = self.enrolling.lock().await;
        self.enrol(request.into_inner().records.unwrap_or_default())
            .await?;
        Ok(Response::new(NotifyResponse {}))
    }

    async fn users(
        &self,
        request: Request<UsersRequest>,
    ) -> Result<Response<UsersResponse>, Status> {
        self.local_users(request.into_inner())
            .await
            .map(Response::new)
    }
}
