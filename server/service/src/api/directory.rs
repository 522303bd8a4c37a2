//! `multiraft.cluster.v1.Directory`: the calls to the directory, the Raft group that holds the cluster's metadata.
//!
//! Any node accepts these calls from an operator. The node's `agent`, its client for the directory's leader, forwards them. Most
//! calls are sent as an [`Order`], which is the protobuf type for a command to that leader.

use std::sync::Arc;

use multiraft_proto::cluster::directory_server::Directory;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    AdoptRequest, AdoptResponse, Changed, CreateGroupsRequest, DeleteGroupRequest, InitRequest,
    ListGroupsRequest, ListGroupsResponse, PlanRequest, PlanResponse, RecoverRequest,
    ReplaceGroupRequest, RestoreGroupRequest, SurveyRequest, SurveyResponse, UndeleteGroupRequest,
    UpdateClusterRequest, UpdateGroupRequest, UpdateNodeRequest,
};
use tonic::{Request, Response};

use super::Reply;
use crate::operations::Operations;

/// The `Directory` service of a running node.
pub(crate) struct DirectoryService(pub Arc<Operations>);

impl DirectoryService {
    /// Submits a command that changes the directory's records, and returns the result.
    async fn change(&self, order: Order) -> Reply<Changed> {
        self.0.change_directory(order).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl Directory for DirectoryService {
    /// Creates the directory.
    async fn init(&self, request: Request<InitRequest>) -> Reply<AdoptResponse> {
        let request = request.into_inner();
        self.0.agent.init(request).await.map(Response::new)
    }

    /// Adds running nodes and their groups to the directory.
    async fn adopt(&self, request: Request<AdoptRequest>) -> Reply<AdoptResponse> {
        let order = Order::Adopt(request.into_inner());
        let outcome = self.0.agent.submit(order).await?;
        Ok(Response::new(outcome.adoption.unwrap_or_default()))
    }

    /// Recovers a directory that has lost its quorum.
    async fn recover(&self, request: Request<RecoverRequest>) -> Reply<Changed> {
        let request = request.into_inner();
        self.0.agent.recover(request).await.map(Response::new)
    }

    /// Returns the cluster's status.
    async fn survey(&self, _: Request<SurveyRequest>) -> Reply<SurveyResponse> {
        self.0.agent.survey().await.map(Response::new)
    }

    async fn list_groups(&self, request: Request<ListGroupsRequest>) -> Reply<ListGroupsResponse> {
        let listed = self.0.list_groups(request.into_inner());
        listed.await.map(Response::new)
    }

    /// Returns the moves of replicas between nodes that the directory's leader plans.
    async fn plan(&self, request: Request<PlanRequest>) -> Reply<PlanResponse> {
        let order = Order::Plan(request.into_inner());
        let outcome = self.0.agent.submit(order).await?;
        Ok(Response::new(outcome.plan.unwrap_or_default()))
    }

    async fn create_groups(&self, request: Request<CreateGroupsRequest>) -> Reply<Changed> {
        self.change(Order::CreateGroups(request.into_inner())).await
    }

    async fn update_group(&self, request: Request<UpdateGroupRequest>) -> Reply<Changed> {
        self.change(Order::UpdateGroup(request.into_inner())).await
    }

    async fn delete_group(&self, request: Request<DeleteGroupRequest>) -> Reply<Changed> {
        self.change(Order::DeleteGroup(request.into_inner())).await
    }

    async fn undelete_group(&self, request: Request<UndeleteGroupRequest>) -> Reply<Changed> {
        self.change(Order::UndeleteGroup(request.into_inner()))
            .await
    }

    async fn replace_group(&self, request: Request<ReplaceGroupRequest>) -> Reply<Changed> {
        self.change(Order::ReplaceGroup(request.into_inner())).await
    }

    async fn restore_group(&self, request: Request<RestoreGroupRequest>) -> Reply<Changed> {
        self.change(Order::RestoreGroup(request.into_inner())).await
    }

    async fn update_node(&self, request: Request<UpdateNodeRequest>) -> Reply<Changed> {
        self.change(Order::UpdateNode(request.into_inner())).await
    }

    async fn update_cluster(&self, request: Request<UpdateClusterRequest>) -> Reply<Changed> {
        self.change(Order::UpdateCluster(request.into_inner()))
            .await
    }
}
