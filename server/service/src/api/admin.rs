//! Implements the gRPC service `multiraft.admin.v1.Admin`, which has the operator's calls to a node. Each handler converts its
//! request, and passes it to `Operations`, which does the work.

use std::sync::Arc;

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::GroupId;
use multiraft_proto::admin::admin_server::Admin;
use multiraft_proto::admin::{
    BackUpRequest, BackUpResponse, BootstrapGroupsRequest, BootstrapGroupsResponse,
    CompactLogRequest, CompactLogResponse, ContinueWithoutRequest, ContinueWithoutResponse,
    DemoteMemberRequest, DemoteMemberResponse, DrainRequest, DrainResponse, ExportRequest,
    ImportRequest, ImportResponse, JoinGroupsRequest, JoinGroupsResponse, MakeSnapshotRequest,
    MakeSnapshotResponse, NameGroupRequest, NameGroupResponse, PromoteMemberRequest,
    PromoteMemberResponse, RecoverQuorumRequest, RecoverQuorumResponse, RefusedGroup,
    RemoveMemberRequest, RemoveMemberResponse, SetGroupPortRequest, SetGroupPortResponse,
    StatusRequest, StatusResponse, TransferLeadershipRequest, TransferLeadershipResponse,
};
use multiraft_proto::etcdserverpb::SnapshotResponse;
use multiraft_proto::node::GroupConfig;
use multiraft_server_client::export::UNCONFIRMED;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{Reply, call_timeout};
use crate::groups::{NodeParts, convert};
use crate::operations::lifecycle::{BootstrapMode, Refusals};
use crate::operations::{OnRefusal, Operations};

/// The metadata key that marks an export from a replica with etcd's CORRUPT alarm. Such a replica can be exported on request, because
/// an operator may still need its data.
pub const CORRUPT_EXPORT: &str = multiraft_server_client::export::CORRUPT;

/// The `Admin` service of a running node.
pub struct AdminService(pub(crate) Arc<Operations>);

impl AdminService {
    /// Creates the service for a node.
    pub fn new(node: NodeParts) -> Self {
        Self(Operations::new(node, None))
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    type ExportStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    async fn status(&self, request: Request<StatusRequest>) -> Reply<StatusResponse> {
        self.0.status(request.into_inner()).await.map(Response::new)
    }

    async fn bootstrap_groups(
        &self,
        request: Request<BootstrapGroupsRequest>,
    ) -> Reply<BootstrapGroupsResponse> {
        let groups = parse_group_configs(request.into_inner().groups, convert::new_group)?;
        // `Lifecycle` starts and stops this node's replicas. `Bulk` does not wait until the cluster's metadata records the groups.
        let lifecycle = self.0.lifecycle();
        let refused = encode_refusals(&lifecycle.bootstrap(groups, BootstrapMode::Bulk).await);
        Ok(Response::new(BootstrapGroupsResponse { refused }))
    }

    async fn join_groups(&self, request: Request<JoinGroupsRequest>) -> Reply<JoinGroupsResponse> {
        let timeout = call_timeout(&request);
        let groups = parse_group_configs(request.into_inner().groups, convert::group)?;
        let refused = encode_refusals(&self.0.lifecycle().join_all(groups, timeout).await?);
        Ok(Response::new(JoinGroupsResponse { refused }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Reply<TransferLeadershipResponse> {
        let TransferLeadershipRequest { group_id, node_id } = request.into_inner();
        let (group, to) = (convert::group_id(group_id)?, convert::node_id(node_id)?);
        let term = self.0.transfer_leadership(group, to).await?.term.0;
        Ok(Response::new(TransferLeadershipResponse { term }))
    }

    async fn make_snapshot(
        &self,
        request: Request<MakeSnapshotRequest>,
    ) -> Reply<MakeSnapshotResponse> {
        let group = convert::group_id(request.into_inner().group_id)?;
        // `take_snapshot` returns the group's status, whose field `snapshot` is the log index of the latest snapshot.
        let index = self.0.take_snapshot(group).await?.snapshot.0;
        Ok(Response::new(MakeSnapshotResponse { index }))
    }

    async fn promote_member(
        &self,
        request: Request<PromoteMemberRequest>,
    ) -> Reply<PromoteMemberResponse> {
        let PromoteMemberRequest { group_id, node_id } = request.into_inner();
        let (group, node) = (convert::group_id(group_id)?, convert::node_id(node_id)?);
        // With `OnRefusal::Wait`, a refused promotion is retried instead of failing at once.
        let members = self.0.promote(group, node, OnRefusal::Wait).await?;
        Ok(Response::new(PromoteMemberResponse { members }))
    }

    async fn demote_member(
        &self,
        request: Request<DemoteMemberRequest>,
    ) -> Reply<DemoteMemberResponse> {
        let DemoteMemberRequest { group_id, node_id } = request.into_inner();
        let (group, node) = (convert::group_id(group_id)?, convert::node_id(node_id)?);
        let members = self.0.demote(group, node).await?;
        Ok(Response::new(DemoteMemberResponse { members }))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Reply<RemoveMemberResponse> {
        let RemoveMemberRequest { group_id, node_id } = request.into_inner();
        let (group, node) = (convert::group_id(group_id)?, convert::node_id(node_id)?);
        let members = self.0.remove(group, node).await?;
        Ok(Response::new(RemoveMemberResponse { members }))
    }

    async fn compact_log(&self, request: Request<CompactLogRequest>) -> Reply<CompactLogResponse> {
        let group = convert::group_id(request.into_inner().group_id)?;
        let first_index = self.0.compact(group).await?.0;
        Ok(Response::new(CompactLogResponse { first_index }))
    }

    async fn name_group(&self, request: Request<NameGroupRequest>) -> Reply<NameGroupResponse> {
        self.0.name(request.into_inner()).await?;
        Ok(Response::new(NameGroupResponse {}))
    }

    async fn set_group_port(
        &self,
        request: Request<SetGroupPortRequest>,
    ) -> Reply<SetGroupPortResponse> {
        self.0.set_port(request.into_inner()).await?;
        Ok(Response::new(SetGroupPortResponse {}))
    }

    async fn drain(&self, _request: Request<DrainRequest>) -> Reply<DrainResponse> {
        Ok(Response::new(self.0.drain().await))
    }

    async fn recover_quorum(
        &self,
        request: Request<RecoverQuorumRequest>,
    ) -> Reply<RecoverQuorumResponse> {
        self.0
            .recover(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn continue_without(
        &self,
        request: Request<ContinueWithoutRequest>,
    ) -> Reply<ContinueWithoutResponse> {
        let request = request.into_inner();
        let absent = request.node_ids.into_iter().map(convert::node_id);
        let absent = absent.collect::<Result<_, _>>()?;
        let selected = request.group_ids.into_iter().map(convert::group_id);
        let selected = selected.collect::<Result<Vec<_>, _>>()?;
        let groups = self.0.node.host.continue_without(&selected, &absent).await;
        let group_ids = groups.iter().map(|group| group.0).collect();
        Ok(Response::new(ContinueWithoutResponse { group_ids }))
    }

    async fn export(&self, request: Request<ExportRequest>) -> Reply<Self::ExportStream> {
        let group = convert::group_id(request.get_ref().group_id)?;
        // With this metadata key, the client accepts an export that is corrupt, or that no quorum has confirmed as current.
        let may_be_stale = request.metadata().contains_key(UNCONFIRMED);
        let gate = &self.0.node.gate;
        let from = gate.credentials(request.metadata(), request.extensions())?;
        let export = self.0.export(group, &from, may_be_stale).await?;
        let mut response = Response::new(export.parts);
        // Metadata keys flag an export that is corrupt, or that no quorum has confirmed as current. Their value means nothing.
        let stale = (!export.is_confirmed).then_some(UNCONFIRMED);
        let corrupt = export.is_corrupt.then_some(CORRUPT_EXPORT);
        for metadata_key in stale.into_iter().chain(corrupt) {
            response.metadata_mut().insert(metadata_key, 1_u32.into());
        }
        Ok(response)
    }

    async fn back_up(&self, request: Request<BackUpRequest>) -> Reply<BackUpResponse> {
        Ok(Response::new(self.0.back_up(request.into_inner()).await?))
    }

    /// Starts a group from the uploaded snapshot file.
    async fn import(&self, request: Request<Streaming<ImportRequest>>) -> Reply<ImportResponse> {
        self.0
            .import_snapshot(request.into_inner())
            .await
            .map(Response::new)
    }
}

/// Converts all group configurations. One malformed group fails the whole batch before any group is started.
fn parse_group_configs(
    groups: Vec<GroupConfig>,
    convert: impl Fn(Option<GroupConfig>) -> Result<(GroupId, Membership), Status>,
) -> Result<Vec<(GroupId, Membership)>, Status> {
    groups.into_iter().map(Some).map(convert).collect()
}

/// Converts the groups that were not started, each with its error, to their protobuf form.
fn encode_refusals(refusals: &Refusals) -> Vec<RefusedGroup> {
    let refused = refusals.iter().map(|(group, status)| RefusedGroup {
        group_id: group.0,
        code: status.code().into(),
        message: status.message().to_owned(),
    });
    refused.collect()
}
