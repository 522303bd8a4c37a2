//! `multiraft.admin.v1.Admin`: what operators ask a node.
//!
//! A call returns when what it asked for is so, as this node knows it; until then it asks again. So
//! repeating a call that was cut off is safe.

mod adding;
mod backup;
mod members;
mod naming;
mod port;
mod readdress;
mod status;
mod upkeep;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use adding::{is_unstarted, url_exists};
pub(crate) use members::OnRefusal;
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::admin::admin_server::Admin;
use multiraft_proto::admin::{
    BackUpRequest, BackUpResponse, BootstrapGroupsRequest, BootstrapGroupsResponse,
    CompactLogRequest, CompactLogResponse, DemoteMemberRequest, DemoteMemberResponse, DrainRequest,
    DrainResponse, ExportRequest, ImportRequest, ImportResponse, JoinGroupsRequest,
    JoinGroupsResponse, MakeSnapshotRequest, MakeSnapshotResponse, NameGroupRequest,
    NameGroupResponse, PromoteMemberRequest, PromoteMemberResponse, RecoverQuorumRequest,
    RecoverQuorumResponse, RefusedGroup, RemoveMemberRequest, RemoveMemberResponse,
    SetGroupPortRequest, SetGroupPortResponse, StatusRequest, StatusResponse,
    TransferLeadershipRequest, TransferLeadershipResponse,
};
use multiraft_proto::etcdserverpb::SnapshotResponse;
use multiraft_proto::node::GroupConfig;
use multiraft_server_backup::bucket::Bucket;
use parking_lot::Mutex;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use crate::backup::Shipper;
use crate::cluster::Agent;
use crate::groups::{NodeParts, convert};

/// In the metadata of an export: the replica has the alarm CORRUPT. An operator may need its data all the same.
pub const CORRUPT_EXPORT: &str = "multiraft-corrupt";
/// In the metadata of an export's request: the caller accepts a state that no quorum has confirmed. In the response: it gets one.
#[doc(hidden)]
pub const UNCONFIRMED_EXPORT: &str = "multiraft-unconfirmed";

/// How long a call waits for what it has asked for, if its client does not give up sooner.
const PATIENCE: Duration = Duration::from_secs(60);
/// How often it looks.
const LOOK_PERIOD: Duration = Duration::from_millis(20);
/// Looks after which it asks again: a leader gives up handing over after an election timeout.
const LOOKS_PER_REQUEST: u32 = 50;

/// The service on a running node.
pub struct AdminService {
    pub(crate) node: NodeParts,
    /// The node's part in the cluster's directory.
    pub(crate) agent: Arc<Agent>,
    /// `None`: the node has no bucket.
    pub(crate) shipper: Option<Arc<Shipper>>,
    /// Groups that are being imported.
    imports: Arc<Mutex<BTreeSet<GroupId>>>,
}

impl AdminService {
    /// Serves this node.
    pub fn new(node: NodeParts) -> Self {
        Self {
            agent: Agent::new(node.clone()),
            node,
            shipper: None,
            imports: Arc::default(),
        }
    }

    /// The same on a node that may have a bucket.
    pub(crate) fn with_bucket(node: NodeParts, bucket: Option<Arc<Bucket>>) -> Self {
        let backup = node.gate.settings().backup.clone().zip(bucket);
        Self {
            shipper: backup.map(|(settings, bucket)| Shipper::new(node.clone(), settings, bucket)),
            ..Self::new(node)
        }
    }

    /// The state of a group that must be here.
    async fn group(&self, group: GroupId) -> Result<GroupStatus, Status> {
        let found = self.node.host.status(&[group]).await.pop();
        found.ok_or_else(|| Status::not_found(format!("group {group} is not on this node")))
    }

    /// Asks for something until the group's state shows that it is so.
    async fn insist(
        &self,
        group: GroupId,
        ask: impl Fn(),
        is_so: impl Fn(&GroupStatus) -> bool,
    ) -> Result<GroupStatus, Status> {
        let insisting = async {
            let mut looks = 0;
            loop {
                let status = self.group(group).await?;
                if is_so(&status) {
                    return Ok(status);
                }
                if looks == 0 {
                    ask();
                }
                looks = (looks + 1) % LOOKS_PER_REQUEST;
                tokio::time::sleep(LOOK_PERIOD).await;
            }
        };
        let too_long = |_| {
            Status::unavailable(format!(
                "group {group} did not get there: look at its status"
            ))
        };
        tokio::time::timeout(PATIENCE, insisting)
            .await
            .map_err(too_long)?
    }

    /// Has `to` lead a group.
    async fn hand_over(&self, group: GroupId, to: NodeId) -> Result<GroupStatus, Status> {
        let ask = || self.node.host.transfer_leadership(group, to);
        self.insist(group, ask, |s| s.leader == Some(to)).await
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    type ExportStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let StatusRequest { group_ids, names } = request.into_inner();
        let mut wanted: Vec<GroupId> = group_ids.into_iter().map(GroupId).collect();
        for name in names {
            wanted.push(self.group_named(name)?);
        }
        self.tell_status(&wanted).await.map(Response::new)
    }

    async fn bootstrap_groups(
        &self,
        request: Request<BootstrapGroupsRequest>,
    ) -> Result<Response<BootstrapGroupsResponse>, Status> {
        let mut groups = memberships(request.into_inner().groups, convert::new_group)?;
        let checked = groups
            .iter()
            .map(|(group, _)| (*group, self.agent.check_new(*group)));
        let taken: Vec<_> = checked
            .filter_map(|(group, checked)| Some((group, checked.err()?)))
            .collect();
        groups.retain(|(group, _)| taken.iter().all(|(other, _)| other != group));
        let failed = self.node.host.bootstrap_all(groups).await;
        self.agent.note_new_groups();
        let mut refused = refused_groups(&failed, convert::bootstrap_status);
        refused.extend(refused_groups(&taken, Status::clone));
        Ok(Response::new(BootstrapGroupsResponse { refused }))
    }

    async fn join_groups(
        &self,
        request: Request<JoinGroupsRequest>,
    ) -> Result<Response<JoinGroupsResponse>, Status> {
        let patience = convert::patience(request.metadata()).unwrap_or(PATIENCE);
        let groups = memberships(request.into_inner().groups, convert::group)?;
        for (group, membership) in &groups {
            self.agent.pin_to_join(*group, membership).await?;
        }
        let failed = self.node.host.join_all(groups, patience).await;
        let refused = refused_groups(&failed, convert::join_status);
        Ok(Response::new(JoinGroupsResponse { refused }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let TransferLeadershipRequest { group_id, node_id } = request.into_inner();
        let (group, to) = (convert::group_id(group_id)?, convert::node_id(node_id)?);
        let status = self.group(group).await?;
        if convert::role_in(&status, to) != Some(MemberRole::Voter) {
            return Err(Status::failed_precondition(format!(
                "node {to} cannot lead group {group}: it is no voter with data there"
            )));
        }
        let term = self.hand_over(group, to).await?.term.0;
        Ok(Response::new(TransferLeadershipResponse { term }))
    }

    async fn make_snapshot(
        &self,
        request: Request<MakeSnapshotRequest>,
    ) -> Result<Response<MakeSnapshotResponse>, Status> {
        let group = convert::group_id(request.into_inner().group_id)?;
        let index = self.snapshot_of(group).await?.snapshot.0;
        Ok(Response::new(MakeSnapshotResponse { index }))
    }

    async fn promote_member(
        &self,
        request: Request<PromoteMemberRequest>,
    ) -> Result<Response<PromoteMemberResponse>, Status> {
        let PromoteMemberRequest { group_id, node_id } = request.into_inner();
        let (group, node) = (convert::group_id(group_id)?, convert::node_id(node_id)?);
        let members = self.promote(group, node, OnRefusal::Wait).await?;
        Ok(Response::new(PromoteMemberResponse { members }))
    }

    async fn demote_member(
        &self,
        request: Request<DemoteMemberRequest>,
    ) -> Result<Response<DemoteMemberResponse>, Status> {
        let DemoteMemberRequest { group_id, node_id } = request.into_inner();
        let (group, node) = (convert::group_id(group_id)?, convert::node_id(node_id)?);
        let members = self.demote(group, node).await?;
        Ok(Response::new(DemoteMemberResponse { members }))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        let RemoveMemberRequest { group_id, node_id } = request.into_inner();
        let (group, node) = (convert::group_id(group_id)?, convert::node_id(node_id)?);
        let members = self.remove(group, node).await?;
        Ok(Response::new(RemoveMemberResponse { members }))
    }

    async fn compact_log(
        &self,
        request: Request<CompactLogRequest>,
    ) -> Result<Response<CompactLogResponse>, Status> {
        let group = convert::group_id(request.into_inner().group_id)?;
        let first_index = self.compact(group).await?.0;
        Ok(Response::new(CompactLogResponse { first_index }))
    }

    async fn name_group(
        &self,
        request: Request<NameGroupRequest>,
    ) -> Result<Response<NameGroupResponse>, Status> {
        self.name(request.into_inner()).await?;
        Ok(Response::new(NameGroupResponse {}))
    }

    async fn set_group_port(
        &self,
        request: Request<SetGroupPortRequest>,
    ) -> Result<Response<SetGroupPortResponse>, Status> {
        self.set_port(request.into_inner()).await?;
        Ok(Response::new(SetGroupPortResponse {}))
    }

    async fn drain(
        &self,
        _request: Request<DrainRequest>,
    ) -> Result<Response<DrainResponse>, Status> {
        Ok(Response::new(self.lead_nothing().await))
    }

    async fn recover_quorum(
        &self,
        request: Request<RecoverQuorumRequest>,
    ) -> Result<Response<RecoverQuorumResponse>, Status> {
        self.recover(request.into_inner()).await.map(Response::new)
    }

    async fn export(
        &self,
        request: Request<ExportRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        let group = convert::group_id(request.get_ref().group_id)?;
        self.group(group).await?;
        let (index, is_confirmed) = if request.metadata().contains_key(UNCONFIRMED_EXPORT) {
            let point = self.node.gate.copy_point(group).await?;
            (point.index, point.is_confirmed)
        } else {
            let read = self.node.host.read_index(group).await;
            (
                read.map_err(|error| Status::unavailable(error.to_string()))?,
                true,
            )
        };
        let mut response = Response::new(self.copy_out(group, index)?);
        if !is_confirmed {
            let mark = MetadataValue::from_static("1");
            response.metadata_mut().insert(UNCONFIRMED_EXPORT, mark);
        }
        if self.node.gate.is_corrupt(group).await {
            let mark = MetadataValue::from_static("1");
            response.metadata_mut().insert(CORRUPT_EXPORT, mark);
        }
        Ok(response)
    }

    async fn back_up(
        &self,
        request: Request<BackUpRequest>,
    ) -> Result<Response<BackUpResponse>, Status> {
        self.agent.cluster()?;
        let Some(shipper) = &self.shipper else {
            return Err(Status::failed_precondition(
                "the node has no bucket: start it with --backup-url",
            ));
        };
        Ok(Response::new(shipper.back_up(request.into_inner()).await))
    }

    async fn import(
        &self,
        request: Request<Streaming<ImportRequest>>,
    ) -> Result<Response<ImportResponse>, Status> {
        self.copy_in(request.into_inner()).await.map(Response::new)
    }
}

/// One malformed group fails the whole batch, before anything is done.
fn memberships(
    groups: Vec<GroupConfig>,
    convert: impl Fn(Option<GroupConfig>) -> Result<(GroupId, Membership), Status>,
) -> Result<Vec<(GroupId, Membership)>, Status> {
    groups.into_iter().map(Some).map(convert).collect()
}

fn refused_groups<E>(failed: &[(GroupId, E)], status: fn(&E) -> Status) -> Vec<RefusedGroup> {
    let refused = |(group, error): &(GroupId, E)| {
        let status = status(error);
        RefusedGroup {
            group_id: group.0,
            code: status.code().into(),
            message: status.message().to_owned(),
        }
    };
    failed.iter().map(refused).collect()
}
