//! `etcdserverpb.Maintenance`: a replica's status, alarms, hashes and snapshots, and leadership transfer.
//!
//! Requests reach a group through the [`Gate`]. `Gate::admit` checks the caller's permission and returns the selected group.
//! `Gate::ask` queries the local state machine.
//!
//! A group's alarms have three sources:
//! - A client raises a *client alarm* through the `Alarm` call. It is stored in the group's replicated settings, its *options*, until
//!   a client disarms it.
//! - A node raises CORRUPT for a member whose state differs from the others. That alarm is replicated too, but is not an option.
//! - A node reports NOSPACE while its disk is full or the group's quota is exhausted. That alarm is not stored, and ends by itself.

use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::host::Host;
use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::auth::Need;
use multiraft_kv::command::OptionChange;
use multiraft_kv::machine::Hash;
use multiraft_kv::{Credentials, KvMachine, Refusal, command};
use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::downgrade_request::DowngradeAction;
use multiraft_proto::etcdserverpb::maintenance_server::Maintenance;
use multiraft_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse,
    StatusRequest, StatusResponse,
};
use tokio_stream::StreamExt;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::{LINEARIZABLE, SERIALIZABLE};
use crate::admission::{Cost, Lane};
use crate::api::Reply;
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::gate::Gate;
use crate::groups::status::refused;
use crate::methods::{CLUSTER_VERSION, ETCD_VERSION};
use crate::operations::Operations;

/// How long a leadership transfer may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a leadership transfer is requested again and its result is checked.
const TRANSFER_POLL_PERIOD: Duration = Duration::from_millis(20);

/// etcd's `Maintenance` service.
pub struct MaintenanceService<B> {
    pub(crate) gate: Gate<B>,
    /// The Raft engine that runs this node's replicas.
    pub(crate) host: Arc<Host<KvMachine>>,
    /// The node's administrative operations, which stream the snapshots.
    pub(crate) operations: Arc<Operations>,
}

impl<B: Backend> MaintenanceService<B> {
    /// Returns the status of the group's local replica.
    async fn replica_status(&self, group: GroupId) -> Result<GroupStatus, Status> {
        let found = self.host.status(&[group]).await.pop();
        Ok(found.ok_or(BackendError::UnknownGroup(group))?)
    }

    /// Returns a group's active alarms from all three sources, without duplicates.
    async fn active_alarms(&self, group: GroupId) -> Result<Vec<AlarmMember>, Status> {
        let corrupt = self
            .gate
            .ask(group, move |machine| machine.corrupt_members(group));
        let corrupt = corrupt.await?.into_iter();
        let corrupt = corrupt.map(|member_id| AlarmMember {
            member_id,
            alarm: AlarmType::Corrupt as i32,
        });
        let no_space = AlarmMember {
            member_id: self.gate.backend().header_info().member_id,
            alarm: AlarmType::Nospace as i32,
        };
        let mut alarms = self.client_alarms(group).await?;
        let no_space = self.gate.is_full(group).then_some(no_space);
        for alarm in no_space.into_iter().chain(corrupt) {
            if !alarms.contains(&alarm) {
                alarms.push(alarm);
            }
        }
        Ok(alarms)
    }

    /// Returns the alarms that clients have raised.
    async fn client_alarms(&self, group: GroupId) -> Result<Vec<AlarmMember>, Status> {
        self.gate
            .ask(group, move |machine| machine.client_alarms(group))
            .await
    }

    /// Waits until this replica has applied all acknowledged writes. Without a quorum, the local state is used.
    async fn catch_up(&self, group: GroupId) -> Result<(), Status> {
        // `barrier` waits until the replica can serve a read of the given consistency.
        if !self.gate.backend().has_leader(group)
            || self.gate.barrier(group, LINEARIZABLE).await.is_err()
        {
            self.gate.barrier(group, SERIALIZABLE).await?;
        }
        Ok(())
    }

    /// Returns the hash of the local replica's keys at `revision`, with a complete response header. Zero selects the latest
    /// revision.
    async fn hash_at_revision(&self, group: GroupId, revision: i64) -> Result<Hash, Status> {
        self.gate.barrier(group, SERIALIZABLE).await?;
        let hash = self
            .gate
            .ask(group, move |machine| machine.hash(group, revision));
        let mut hash = hash.await?;
        let mut header = Some(hash.header);
        // Fill in the ids of the cluster and the member.
        self.gate.sign_for(group, &mut header);
        hash.header = header.unwrap_or_default();
        Ok(hash)
    }
}

#[tonic::async_trait]
impl<B: Backend> Maintenance for MaintenanceService<B> {
    type SnapshotStream = BoxStream<SnapshotResponse>;

    /// Lists, raises or disarms alarms.
    async fn alarm(&self, request: Request<AlarmRequest>) -> Reply<AlarmResponse> {
        let is_get = request.get_ref().action == AlarmAction::Get as i32;
        // Any authenticated ("known") user may list the alarms.
        let permission = if is_get { Need::Known } else { Need::Root };
        let group = self.gate.admit(&request, permission.clone()).await?;
        self.catch_up(group).await?;
        // Check again, because catching up may have applied new access rules.
        self.gate.admit(&request, permission).await?;
        // `call_gate` makes the group refuse a change of its alarms once it has lost the name or the port that the client has used.
        let call_gate = self.gate.for_call(&request)?;
        let request = request.into_inner();
        let requested = AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let is_client_alarm = self.client_alarms(group).await?.contains(&requested);
        let mut alarms = self.active_alarms(group).await?;
        // `alarms` starts as all active alarms. Each arm reduces or replaces it with the alarms that the response lists.
        match AlarmAction::try_from(request.action) {
            // The alarm type `None` selects all alarms.
            Ok(AlarmAction::Get) => alarms.retain(|active| {
                request.alarm == AlarmType::None as i32 || active.alarm == request.alarm
            }),
            // The alarm type `None` activates nothing, so the response is empty.
            Ok(AlarmAction::Activate) if request.alarm == AlarmType::None as i32 => alarms.clear(),
            // The request raises a client alarm, or disarms an existing one. `change_options` proposes either change to the log.
            Ok(action) if action == AlarmAction::Activate || is_client_alarm => {
                match call_gate
                    .change_options(group, OptionChange::Alarm(request))
                    .await?
                {
                    multiraft_kv::Response::Alarm(changed) => alarms = changed.alarms,
                    // Any other response leaves the outcome unknown, which the client sees as a timeout.
                    _ => return Err(BackendError::Timeout.into()),
                }
            }
            // `Deactivate` of a CORRUPT alarm that a node has raised.
            Ok(_) if request.alarm == AlarmType::Corrupt as i32 && alarms.contains(&requested) => {
                // The proposal needs no credentials, because the caller's permission was checked above.
                let disarm = command::Request::Alarm(request);
                return Ok(Response::new(
                    self.gate.propose(group, &Credentials::None, disarm).await?,
                ));
            }
            // `Deactivate` of an alarm that is not stored changes nothing. The response lists it if it is active, as NOSPACE can be.
            Ok(_) => alarms.retain(|active| *active == requested),
            Err(_) => {
                return Err(Status::invalid_argument(
                    "multiraft: the action is none of GET, ACTIVATE and DEACTIVATE",
                ));
            }
        }
        let revision = self.gate.ask(group, move |machine| machine.revision(group));
        let header = self.gate.header(group, revision.await?);
        Ok(Response::new(AlarmResponse { header, alarms }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Reply<StatusResponse> {
        let group = self.gate.admit(&request, Need::Known).await?;
        let replica = self.replica_status(group).await?;
        let alarms = self.active_alarms(group).await?;
        let alarms = alarms.into_iter().map(alarm_text);
        let size = self.gate.ask(group, move |machine| machine.size(group));
        let (revision, bytes) = size.await?;
        // The size is never zero, as in etcd, because `etcdctl endpoint status` divides by it.
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX).max(1);
        let failure = replica.failure.map(|failure| failure.to_string());
        let no_leader = "etcdserver: no leader".to_owned();
        let no_leader = replica.leader.is_none().then_some(no_leader);
        Ok(Response::new(StatusResponse {
            header: self.gate.header(group, revision),
            version: ETCD_VERSION.to_owned(),
            db_size: bytes,
            leader: replica.leader.map_or(0, |leader| u64::from(leader.get())), // 0 means no leader
            raft_index: replica.commit.0,
            raft_term: replica.term.0,
            raft_applied_index: replica.applied.0,
            errors: failure.into_iter().chain(no_leader).chain(alarms).collect(),
            db_size_in_use: bytes,
            db_size_quota: i64::try_from(self.gate.backend().group_quota(group))
                .unwrap_or(i64::MAX),
            is_learner: replica.member_role == Some(MemberRole::Learner),
            storage_version: ETCD_VERSION.to_owned(),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    /// Frees the space of this replica's compacted history at once. The replica keeps serving meanwhile.
    async fn defragment(&self, request: Request<DefragmentRequest>) -> Reply<DefragmentResponse> {
        let group = self.gate.admit(&request, Need::Root).await?;
        self.catch_up(group).await?;
        let done = self
            .gate
            .ask(group, move |machine| machine.defragment(group));
        done.await?;
        // Compact the Raft log too, which may still contain the deleted values.
        self.gate.backend().empty_log(group);
        // The response reports no revision.
        let header = self.gate.header(group, 0);
        Ok(Response::new(DefragmentResponse { header }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Reply<HashResponse> {
        let group = self.gate.admit(&request, Need::Root).await?;
        let latest_revision = 0;
        let Hash { hash, header, .. } = self.hash_at_revision(group, latest_revision).await?;
        let header = Some(header);
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Reply<HashKvResponse> {
        let group = self.gate.admit(&request, Need::Root).await?;
        let hash = self
            .hash_at_revision(group, request.into_inner().revision)
            .await?;
        Ok(Response::new(HashKvResponse {
            header: Some(hash.header),
            hash: hash.hash,
            // etcd reports -1 if the history was never compacted.
            compact_revision: if hash.compacted == 0 {
                -1
            } else {
                hash.compacted
            },
            hash_revision: hash.revision,
        }))
    }

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Reply<Self::SnapshotStream> {
        // `call_gate` remembers the name by which the client chose the group. Its barriers fail if the group has lost that name meanwhile.
        let call_gate = self.gate.for_call(&request)?;
        let group = self.gate.admit(&request, Need::Root).await?;
        // The log index that the snapshot must include. The call has no way to ask for a stale copy, or to mark one. Only a node that
        // replaces an etcd member gives its local state without a leader, because etcd's recovery procedure depends on that.
        let index = if self.gate.mode().member().is_some() {
            call_gate.export_barrier(group).await?.index
        } else {
            call_gate.barrier(group, LINEARIZABLE).await?
        };
        self.gate.admit(&request, Need::Root).await?; // check again: a lagging replica may have applied new rules
        if self.gate.is_corrupt(group).await {
            return Err(refused(Refusal::Corrupt));
        }
        // `tenant.bucket` is the group's rate limiter, a token bucket. Each part of the snapshot counts as background work.
        let tenant = self.gate.tenant(group);
        let rate_limited_parts = self
            .operations
            .stream_snapshot(group, index)?
            .then(move |part| {
                let tenant = Arc::clone(&tenant);
                async move {
                    tenant.bucket.wait(Lane::Background).await;
                    part.inspect(|part| {
                        tenant
                            .bucket
                            .charge(Lane::Background, Cost::of_answer(part.blob.len()));
                    })
                }
            });
        Ok(Response::new(Box::pin(rate_limited_parts)))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Reply<MoveLeaderResponse> {
        let group = self.gate.admit(&request, Need::Root).await?;
        let target = u32::try_from(request.into_inner().target_id).ok();
        let target = target.and_then(NodeId::new);
        let replica = self.replica_status(group).await?;
        let transferee = target.filter(|id| replica.membership.configuration().may_lead(*id));
        let transferee = transferee
            .ok_or_else(|| Status::failed_precondition("etcdserver: bad leader transferee"))?;
        let transferring = async {
            while self.replica_status(group).await?.leader != Some(transferee) {
                self.host.transfer_leadership(group, transferee);
                tokio::time::sleep(TRANSFER_POLL_PERIOD).await;
            }
            Ok::<(), Status>(())
        };
        let transferred = tokio::time::timeout(TRANSFER_TIMEOUT, transferring).await;
        transferred.map_err(|_| {
            Status::unavailable("etcdserver: request timed out, leader transfer took too long")
        })??;
        // The response reports no revision.
        let header = self.gate.header(group, 0);
        Ok(Response::new(MoveLeaderResponse { header }))
    }

    /// Refuses every downgrade. Cancelling always succeeds, because no downgrade can be in progress.
    ///
    /// As in etcd 3.7, only 3.6 is a valid target version. That target is refused as unimplemented, and any other as invalid.
    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Reply<DowngradeResponse> {
        let group = self.gate.admit(&request, Need::Root).await?;
        let request = request.into_inner();
        let action = DowngradeAction::try_from(request.action);
        if action.map_err(|_| Status::unknown("etcdserver: unknown method"))?
            == DowngradeAction::Cancel
        {
            let revision = self.gate.ask(group, move |machine| machine.revision(group));
            return Ok(Response::new(DowngradeResponse {
                header: self.gate.header(group, revision.await?),
                version: CLUSTER_VERSION.to_owned(),
            }));
        }
        Err(match parse_major_minor(&request.version) {
            None => Status::invalid_argument("etcdserver: wrong downgrade target version format"),
            Some((3, 6)) => Status::unimplemented(
                "multiraft: a group does not become an etcd 3.6, but one can be restored from its snapshot",
            ),
            Some(_) => Status::invalid_argument("etcdserver: invalid downgrade target version"),
        })
    }
}

/// Formats an alarm as Go's protobuf library prints the message.
fn alarm_text(AlarmMember { member_id, alarm }: AlarmMember) -> String {
    let kind =
        AlarmType::try_from(alarm).map_or(alarm.to_string(), |kind| kind.as_str_name().to_owned());
    match member_id {
        // Go omits a field that is zero.
        0 => format!("alarm:{kind} "),
        _ => format!("memberID:{member_id} alarm:{kind} "),
    }
}

/// Returns the major and minor number of a version such as `3.5`, `3.5.1` or `3.5.0-rc.1`.
fn parse_major_minor(version: &str) -> Option<(u64, u64)> {
    let release = version.split(['-', '+']).next()?;
    let numbers = release.split('.').map(|number| number.parse().ok());
    match numbers.collect::<Option<Vec<u64>>>()?[..] {
        // A suffix such as `-rc.1` is valid only after a patch number.
        [major, minor] if release == version => Some((major, minor)),
        [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}
