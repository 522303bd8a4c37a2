//! A node that cannot serve a call forwards it to one that can.
//!
//! ```text
//! client ─▶ this node: its own access rules ─▶ tunnel on the Raft port ─▶ member: its own access rules ─▶ the service
//! ```
//! An enrolled node forwards every call for any group of the cluster ([`route`]). Any other node takes its routes from the
//! memberships that it knows. etcd's clients send each call to the next of their endpoints, and do not repeat a write: without that,
//! one endpoint in three that has failed, is a witness, or has lost the group would fail a third of the writes.
//!
//! Invariants:
//! - A call gains no rights. It carries the client's certificate chain and tokens, and never an identity of the node.
//!   The member verifies them against its own authorities, revocation lists and names. The forwarding node vouches only that
//!   the client has the certificate's key; a node of the cluster could join the group in any case.
//! - A token or password that arrived within TLS leaves within TLS, or not at all.
//! - A call is forwarded once, so there are no loops.
//! - A call goes to a second member only if the first has done nothing for it, or if it changes nothing.
//! - A slow client cannot stall a shared tunnel ([`relay`]).
//! - The size of a head cannot end a shared tunnel ([`offer`]).

mod envelope;
mod hosting;
mod offer;
mod relay;
mod route;
mod starting;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::http::{Request, Response};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_client::GroupRef;
use multiraft_server_cluster::internal::health::Obstacle;
use multiraft_server_cluster::internal::route::Fitness;
use multiraft_transport::tunnel::Tunnel;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::codegen::Service;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Extensions, Status};

pub(crate) use self::envelope::{Credentials, client_address};
use self::offer::{Offer, Offered};
use self::relay::{Refusal, Upload};
pub(crate) use self::route::Protocol;
pub(crate) use self::starting::decline_calls;
use crate::access::certificate::ClientCertificate;
use crate::admission::connection::OpenCall;
use crate::cluster::Agent;
use crate::error::{BackendError, ELSEWHERE};
use crate::groups::gate::call::ResolvedCall;
use crate::groups::{Backend, NodeParts};
use crate::methods::Method;

/// In the response of a member that has done nothing for a forwarded call.
const DECLINED: &str = "multiraft-declined";
/// In the response of a member that would take the call as a last resort. In a request: no member is fit.
const LAST_RESORT: &str = "multiraft-leaderless";
/// Beside that mark: the member is [`Fitness::Sick`], and does not just wait.
const SICK: &str = "multiraft-sick";
/// Beside both marks: the member is a [`Fitness::FullLeader`]. An earlier release takes it for sick.
const LEADS: &str = "multiraft-leads";
/// How long a call waits for the end of a replay here before it is forwarded. Most replays take one round trip.
const REPLAY_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a routed call waits for a member that takes it. The copy of the records may be behind a move.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(2);
const ROUTE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Members that store a group's data, with their Raft addresses.
type Members = Vec<(NodeId, PeerAddress)>;

/// Both ends of forwarding.
pub(crate) struct Forwarder {
    node: NodeParts,
    agent: Arc<Agent>,
    /// What other nodes ask this one for themselves.
    pub peer_service: Router,
    has_peer_tls: bool,
    /// The members of all groups whose data is elsewhere. Listing them looks at every group.
    members_of_all_groups: Mutex<Option<(Instant, Members)>>,
    verified: Mutex<hosting::VerifiedChains>,
}

/// Where a call is to go.
pub(crate) enum ForwardTarget {
    /// To the first of these nodes that takes it.
    Nodes(Route),
    /// The copy of the records has no such group. Only the directory can say that there is none.
    Unknown,
}

/// The nodes that may serve a call.
pub(crate) struct Route {
    /// The group as the client has named it. A name may belong to another id by now. `None`: the call is for a node.
    group: Option<GroupRef>,
    /// The id of the group, if it is known here.
    id: Option<GroupId>,
    /// The group's record has named the nodes, and not a membership.
    is_recorded: bool,
    members: Members,
}

/// Calls `look` with a request's headers as metadata, without a copy.
fn with_metadata<B, T>(
    request: &mut Request<B>,
    inspect: impl FnOnce(&MetadataMap, &Extensions) -> T,
) -> T {
    let metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
    let result = inspect(&metadata, request.extensions());
    *request.headers_mut() = metadata.into_headers();
    result
}

impl Forwarder {
    pub fn new(node: NodeParts, agent: Arc<Agent>) -> Arc<Self> {
        Arc::new(Self {
            has_peer_tls: node.transport.certificate().is_some(),
            members_of_all_groups: Mutex::default(),
            verified: Mutex::default(),
            peer_service: agent.peer_service(),
            agent,
            node,
        })
    }

    /// The tunnels that peers open from now on.
    pub fn tunnels(&self) -> mpsc::Receiver<Tunnel> {
        self.node.transport.tunnels()
    }

    /// Resolves a call of an identified client, and gives it its group's counters. A refusal is left to the handler.
    pub fn resolve<B>(
        &self,
        request: &mut Request<B>,
        open: &OpenCall,
    ) -> Option<Arc<ResolvedCall>> {
        let gate = &self.node.gate;
        let call = with_metadata(request, |head, known| gate.resolve(head, known, || {})).ok()?;
        if let Some(counts) = gate.counts(call.group) {
            open.group.get_or_init(|| counts);
        }
        request.extensions_mut().insert(Arc::clone(&call));
        Some(call)
    }

    /// What a call of etcd's waits for first, if the node is an etcd member that has just started.
    pub fn opening(&self) -> Option<impl Future<Output = ()> + use<>> {
        let gate = self
            .node
            .gate
            .is_opening()
            .then(|| self.node.gate.clone())?;
        Some(async move { gate.opened().await })
    }

    /// What returns when a connection with a tenant's certificate is to end. A stream is admitted only once.
    pub fn revocation(
        &self,
        certificate: &ClientCertificate,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let claim = certificate.tenant()?;
        let records = Arc::clone(self.node.gate.backend().records());
        Some(async move { records.revoked(claim).await })
    }

    fn fitness(&self, group: GroupId) -> Fitness {
        self.node.gate.backend().fitness(group)
    }

    /// Returns the response of the first node that takes the call, or else that of `local`.
    pub async fn forward(
        self: Arc<Self>,
        (request, call): (Request<Body>, Arc<OpenCall>),
        (target, protocol): (ForwardTarget, Protocol),
        client: Credentials,
        mut local: Router,
    ) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        head.extensions.remove::<Arc<ResolvedCall>>(); // each round resolves it again
        let (method, refusal) = (Method::of(head.uri.path()), Refusal::default());
        let upload = Upload::of(body, method, &call, &refusal).await?;
        let mut offer = Offer::new(&self, (head, upload), method, client, &call);
        let (mut target, mut is_confirmed) = (Some(target), false);
        while let Some(present) = &target {
            match present {
                ForwardTarget::Unknown if is_confirmed => {
                    self.check_all_recorded()?;
                    break;
                }
                ForwardTarget::Unknown => {
                    self.agent.confirm().await?;
                    is_confirmed = true;
                }
                ForwardTarget::Nodes(route) if self.wait_for_replay(route).await => {}
                ForwardTarget::Nodes(route) => match offer
                    .make(route)
                    .await
                    .map_err(|status| refusal.or(status))?
                {
                    Offered::Taken(response) => {
                        let payer = (&*self.node.gate.admission, route.id.unwrap_or(GroupId(0)));
                        return relay::relay(response, (method, protocol), refusal, payer).await;
                    }
                    Offered::Retry => tokio::time::sleep(ROUTE_RETRY_INTERVAL).await,
                    Offered::Local => {
                        self.check_stream(route, method)?;
                        break;
                    }
                },
            }
            let mut request = Request::from_parts(offer.head, ());
            target = self.route(&mut request, method, protocol)?;
            offer.head = request.into_parts().0;
        }
        if self.node.host.metrics().fenced.get() != 0 {
            return Err(marked(BackendError::Fenced.into(), ELSEWHERE));
        }
        let Ok(response) = local.call(offer.into_request()).await;
        Ok(response)
    }

    /// Whether the replica here was replaying, and has caught up after a short wait.
    async fn wait_for_replay(&self, route: &Route) -> bool {
        let backend = self.node.gate.backend();
        let is_near_end = |group: &GroupId| {
            backend.has_leader(*group) && backend.obstacle(*group) == Some(Obstacle::Replaying)
        };
        let Some(group) = route.id.filter(is_near_end) else {
            return false;
        };
        tokio::time::timeout(REPLAY_TIMEOUT, backend.catch_up(group)).await == Ok(Ok(()))
    }
}

fn marked(mut status: Status, mark: &'static str) -> Status {
    let value = MetadataValue::from_static("1");
    status.metadata_mut().insert(mark, value);
    status
}
