//! `atomix.multiraft.v1.Node`: the calls that make a node create (bootstrap), join or leave a group, and a stream of its groups' events.

use std::pin::Pin;
use std::sync::Arc;

use multiraft_engine::host::Host;
use multiraft_kv::KvMachine;
use multiraft_proto::node::node_server::Node;
use multiraft_proto::node::{
    BootstrapRequest, BootstrapResponse, Event, JoinRequest, JoinResponse, LeaveRequest,
    LeaveResponse, WatchRequest,
};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::{Reply, call_timeout};
use crate::groups::convert;
use crate::groups::events::EventHub;
use crate::groups::events::feed::Lost;
use crate::operations::lifecycle::{BootstrapMode, Lifecycle};

/// The `Node` service of a running node.
/// `Lifecycle` starts and stops the node's replicas.
pub struct NodeService(pub(crate) Lifecycle);

impl NodeService {
    /// Creates the service for `host`, the Raft engine that runs the node's replicas. The service's `Watch` streams deliver `events`.
    pub fn new(host: Arc<Host<KvMachine>>, events: Arc<EventHub>) -> Self {
        Self(Lifecycle {
            host,
            events,
            operations: None,
        })
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<Event, Status>> + Send>>;

    async fn bootstrap(&self, request: Request<BootstrapRequest>) -> Reply<BootstrapResponse> {
        // In this mode, the call also registers the group in the cluster's metadata before it returns.
        let mode = BootstrapMode::Confirmed(call_timeout(&request));
        let group = convert::new_group(request.into_inner().group)?;
        // `bootstrap` returns only the groups that were refused, each with its error.
        match self.0.bootstrap(vec![group], mode).await.pop() {
            Some((_, refusal)) => Err(refusal),
            None => Ok(Response::new(BootstrapResponse {})),
        }
    }

    async fn join(&self, request: Request<JoinRequest>) -> Reply<JoinResponse> {
        let timeout = call_timeout(&request);
        let (group, membership) = convert::group(request.into_inner().group)?;
        self.0.join(group, membership, timeout).await?;
        Ok(Response::new(JoinResponse {}))
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Reply<LeaveResponse> {
        let timeout = call_timeout(&request);
        let group = convert::group_id(request.into_inner().group_id)?;
        self.0.leave(group, timeout).await?;
        Ok(Response::new(LeaveResponse {}))
    }

    async fn watch(&self, _request: Request<WatchRequest>) -> Reply<Self::WatchStream> {
        // The stream starts with events that describe the current state.
        let (initial_events, later_events) = self.0.events.subscribe();
        let later_events = later_events.map(|event| {
            event.map_err(|Lost(lost)| {
                Status::resource_exhausted(format!(
                    "the watcher was too slow and lost {lost} events: watch again for the present \
                     state"
                ))
            })
        });
        let stream = tokio_stream::iter(initial_events.into_iter().map(Ok)).chain(later_events);
        Ok(Response::new(Box::pin(stream)))
    }
}
