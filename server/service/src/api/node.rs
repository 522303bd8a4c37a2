//! `atomix.multiraft.v1.Node`: groups are bootstrapped, joined, left and watched.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::error::BootstrapError;
use multiraft_engine::host::Host;
use multiraft_engine::types::GroupId;
use multiraft_kv::KvMachine;
use multiraft_proto::node::node_server::Node;
use multiraft_proto::node::{
    BootstrapRequest, BootstrapResponse, Event, JoinRequest, JoinResponse, LeaveRequest,
    LeaveResponse, WatchRequest,
};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::admin::AdminService;
use crate::cluster::Agent;
use crate::groups::convert;
use crate::groups::events::EventHub;
use crate::groups::events::feed::Lost;

/// How long a call waits for other nodes if its client sets no deadline. A client that goes away sooner
/// ends the call.
const PATIENCE: Duration = Duration::from_secs(60);

/// The service on a running host.
pub struct NodeService {
    host: Arc<Host<KvMachine>>,
    events: Arc<EventHub>,
    /// `None`: the service takes no part in a directory, and corrects no addresses.
    admin: Option<Arc<AdminService>>,
}

impl NodeService {
    /// Serves `host`; watchers see `events`.
    pub fn new(host: Arc<Host<KvMachine>>, events: Arc<EventHub>) -> Self {
        let admin = None;
        Self {
            host,
            events,
            admin,
        }
    }

    pub(crate) fn with_admin(self, admin: Arc<AdminService>) -> Self {
        let admin = Some(admin);
        Self { admin, ..self }
    }

    fn agent(&self) -> Option<&Agent> {
        Some(&self.admin.as_ref()?.agent)
    }

    /// What became of a join that took too long.
    async fn join_timed_out(&self, group: GroupId) -> Status {
        let status = self.host.status(&[group]).await;
        if status.iter().any(|status| status.leader.is_some()) {
            Status::deadline_exceeded(format!(
                "this node is catching up with group {group}, and goes on: call again to have its role"
            ))
        } else {
            Status::unavailable(format!(
                "no leader of group {group} answered: are the members listed with their Raft \
                 addresses, and do they run?"
            ))
        }
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<Event, Status>> + Send>>;

    async fn bootstrap(
        &self,
        request: Request<BootstrapRequest>,
    ) -> Result<Response<BootstrapResponse>, Status> {
        let patience = convert::patience(request.metadata()).unwrap_or(PATIENCE);
        let (group, membership) = convert::new_group(request.into_inner().group)?;
        if let Some(agent) = self.agent() {
            agent.check_new(group)?;
        }
        let is_new = self.events.term(group).is_none();
        let started = self.host.bootstrap(group, membership.clone()).await;
        match (started, &self.admin) {
            (Ok(()), Some(admin)) => admin.warn_of_api_address(group, &membership),
            (Err(BootstrapError::Exists(_)), Some(admin)) => {
                admin.readdress(group, &membership, patience).await?;
            }
            (started, _) => started.map_err(|error| convert::bootstrap_status(&error))?,
        }
        if let Some(agent) = self.agent().filter(|_| is_new) {
            let noted = agent.note_new(group, &membership).await;
            noted.inspect_err(|_| self.host.discard(group))?;
        }
        Ok(Response::new(BootstrapResponse {}))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let patience = convert::patience(request.metadata()).unwrap_or(PATIENCE);
        let (group, membership) = convert::group(request.into_inner().group)?;
        if let Some(agent) = self.agent() {
            agent.pin_to_join(group, &membership).await?;
        }
        let joining = self.host.join(group, membership);
        let Ok(joined) = tokio::time::timeout(patience, joining).await else {
            return Err(self.join_timed_out(group).await);
        };
        joined.map_err(|error| convert::join_status(&error))?;
        Ok(Response::new(JoinResponse {}))
    }

    async fn leave(
        &self,
        request: Request<LeaveRequest>,
    ) -> Result<Response<LeaveResponse>, Status> {
        let patience = convert::patience(request.metadata()).unwrap_or(PATIENCE);
        let group = convert::group_id(request.into_inner().group_id)?;
        let members = self
            .events
            .membership(group)
            .map(|membership| membership.members.len());
        let mut is_last = false;
        if let Some(agent) = self.agent().filter(|_| members.is_some()) {
            agent.pin(group).await?;
            is_last = members == Some(1) && agent.is_last_member(group).await;
        }
        let leaving = tokio::time::timeout(patience, self.host.leave(group));
        let left = leaving.await.map_err(|_| {
            Status::unavailable(format!(
                "no quorum of group {group} answered in time: it may still take this node out; call again \
                 when more members run, until it is known"
            ))
        })?;
        left.map_err(|error| convert::leave_status(&error))?;
        if let Some(agent) = self.agent().filter(|_| is_last) {
            agent.note_end(group).await;
        }
        Ok(Response::new(LeaveResponse {}))
    }

    async fn watch(
        &self,
        _request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (present, live) = self.events.subscribe();
        let live = live.map(|event| {
            event.map_err(|Lost(lost)| {
                Status::resource_exhausted(format!(
                    "the watcher was too slow and lost {lost} events: watch again for the present \
                     state"
                ))
            })
        });
        let stream = tokio_stream::iter(present.into_iter().map(Ok)).chain(live);
        Ok(Response::new(Box::pin(stream)))
    }
}
