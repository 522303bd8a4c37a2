//! Forwards a call that this node cannot serve to a node that can, through a tunnel: an HTTP/2 connection over the Raft port.
//!
//! ```text
//! client ─▶ this node: its own access rules ─▶ tunnel on the Raft port ─▶ member: its own access rules ─▶ the service
//! ```
//! Forwarding matters because etcd's clients rotate through their endpoints, and do not retry a write. Suppose that one of three
//! endpoints has a failed disk, or lacks the group's data. Without forwarding, a third of the writes would fail.
//!
//! The node's request dispatcher passes such a call to the `Forwarder`. The steps are:
//! 1. [`route`] decides whether the call is forwarded, and [`members`] lists the nodes to try: the members of the call's group.
//! 2. [`offer`] sends the call to one member after another, with the client's identity in its headers ([`envelope`]). If all
//!    decline, a second round offers the call as a last resort.
//! 3. On each member, [`receive`] accepts or declines the call by its [`Fitness`], which says how well its replica can serve.
//! 4. [`relay`](mod@relay) passes the response back to the client.
//!
//! The *directory* is the optional Raft group that stores the cluster's metadata. A node that has joined it keeps a copy of that
//! metadata, the *catalog*, and forwards calls for any group of the cluster. Any other node knows only its own replicas' groups.
//!
//! Invariants:
//! - A call gains no rights. It carries the client's certificate chain and tokens, and never an identity of the node.
//!   The member verifies them against its own CAs, revocation lists and names. It trusts the forwarding node only for the fact
//!   that the client has the certificate's key. That trust adds no risk, because a node of the cluster could join the group anyway.
//! - A token or password that arrived over TLS is forwarded over TLS, or not at all.
//! - A forwarded call is never forwarded again, so there are no loops.
//! - A call goes to a second member only if it has had no effect on the first member, or if it is read-only.
//! - A slow client cannot stall a shared tunnel ([`relay`](mod@relay)).
//! - Oversized request headers cannot end a shared tunnel ([`offer`]).

mod envelope;
mod members;
mod offer;
mod receive;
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
use self::offer::{Offer, OfferOutcome};
use self::relay::{Upload, UploadError, relay};
pub(crate) use self::starting::decline_calls;
use crate::access::certificate::ClientCertificate;
use crate::admission::connection::OpenCall;
use crate::cluster::Agent;
use crate::error::{BackendError, ELSEWHERE};
use crate::groups::events::EventHub;
use crate::groups::gate::call::ResolvedCall;
use crate::groups::{Backend, NodeParts};
use crate::methods::Method;

/// The response header of a member that has declined a forwarded call without any effect.
const DECLINED: &str = "multiraft-declined";
/// The header for the second round of offers, the *last resort*, which follows if all members decline in the first round.
/// - In a response, it means that the member declines now, but would accept the call in the second round.
/// - In a request, it marks the second round.
const LAST_RESORT: &str = "multiraft-leaderless";
/// A response header that accompanies [`LAST_RESORT`] if the member's disk hangs or is full ([`Fitness::Sick`]). Without this
/// header, the member only waits for a leader or is catching up ([`Fitness::Waiting`]).
const SICK: &str = "multiraft-sick";
/// A response header that accompanies [`SICK`] if the member is the leader and its disk is full ([`Fitness::FullLeader`]).
const LEADS: &str = "multiraft-leads";
/// How long a call waits for the local replica to catch up after its start (its *replay*), before the call is forwarded. Most replays
/// take one round trip.
const REPLAY_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a call is retried while no member accepts it. Retries help because the catalog may lag behind a replica move.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(2);
const ROUTE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Members that store a group's data, with their Raft addresses.
type Members = Vec<(NodeId, PeerAddress)>;

/// Forwards calls to peers, and receives the calls that peers forward.
pub(crate) struct Forwarder {
    node: NodeParts,
    /// The part of this node that communicates with the directory.
    agent: Arc<Agent>,
    /// The service for the calls that other nodes make on their own behalf.
    pub peer_service: Router,
    has_peer_tls: bool,
    /// The nodes that store the data of the groups that this node knows but cannot serve, and when they were listed.
    unserved_group_members: Mutex<Option<(Instant, Members)>>,
    /// A cache of the verified client certificate chains of recent calls from peers.
    verified_chains: Mutex<receive::VerifiedChains>,
}

/// How a client has sent a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// With one of the official gRPC libraries, which spread calls over their endpoints.
    OfficialGrpc,
    /// With any other gRPC library.
    OtherGrpc,
    /// Through etcd's JSON gateway.
    Json,
    /// As a plain HTTP request, for example for a health or metrics page.
    HttpPage,
}

/// The destination of a call that is not served locally.
pub(crate) enum ForwardTarget {
    /// The first of these nodes that accepts the call.
    Nodes(Route),
    /// The catalog has no such group. It may be stale, so only the directory can confirm that the group does not exist.
    UnknownGroup,
}

/// The nodes that may serve a call.
pub(crate) struct Route {
    /// The group's name or id, as the client gave it, or `None` if the call addresses a node. The receiver looks a name up again,
    /// because the name may belong to another group by then.
    group_ref: Option<GroupRef>,
    /// The id of the group, if it is known here.
    group_id: Option<GroupId>,
    /// Whether `members` comes from the group's record in the catalog, instead of the Raft membership that this node knows.
    is_from_catalog: bool,
    members: Members,
}

/// Calls `inspect` with a request's headers as metadata, without copying them.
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
            unserved_group_members: Mutex::default(),
            verified_chains: Mutex::default(),
            peer_service: agent.peer_service(),
            agent,
            node,
        })
    }

    /// Returns the tunnels that peers open from now on.
    pub fn tunnels(&self) -> mpsc::Receiver<Tunnel> {
        self.node.transport.tunnels()
    }

    /// Finds the group and the credentials of a call, and stores them in the request. The group's metrics are attached to `open_call`,
    /// which tracks the call's resource usage.
    ///
    /// Returns `None` on an error. The call's handler then meets the same error, and reports it.
    pub fn resolve<B>(
        &self,
        request: &mut Request<B>,
        open_call: &OpenCall,
    ) -> Option<Arc<ResolvedCall>> {
        let gate = &self.node.gate;
        let resolved = with_metadata(request, |metadata, extensions| {
            self.resolve_without_audit(metadata, extensions)
        })
        .ok()?;
        if let Some(counts) = gate.counts(resolved.group) {
            open_call.group.get_or_init(|| counts);
        }
        request.extensions_mut().insert(Arc::clone(&resolved));
        Some(resolved)
    }

    /// Finds the group and the credentials of a call. A refusal is not written to the audit log, because the call's handler does that.
    fn resolve_without_audit(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Arc<ResolvedCall>, Status> {
        let on_refusal = || {};
        self.node.gate.resolve(metadata, extensions, on_refusal)
    }

    /// Returns a future that completes when this node has first caught up with its group. Calls to etcd's API must await it.
    ///
    /// Returns `None` unless the node runs in place of an etcd member and has just started.
    pub fn startup_wait(&self) -> Option<impl Future<Output = ()> + use<>> {
        let gate = &self.node.gate;
        let gate = gate.is_starting_up().then(|| gate.clone())?;
        Some(async move { gate.startup_complete().await })
    }

    /// Returns a future that completes when `certificate` is revoked. The connection must then be closed, because a stream is
    /// authorized only when it opens.
    ///
    /// Returns `None` unless the certificate was issued to a tenant, which is the set of clients of one group.
    pub fn revocation(
        &self,
        certificate: &ClientCertificate,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let claim = certificate.tenant()?;
        let records = Arc::clone(self.node.gate.backend().records());
        Some(async move { records.revoked(claim).await })
    }

    fn own_id(&self) -> NodeId {
        self.node.about.node
    }

    /// Returns the latest known state of this node's replicas and peer connections.
    fn replicas(&self) -> &EventHub {
        &self.node.events
    }

    fn fitness(&self, group: GroupId) -> Fitness {
        self.node.gate.backend().fitness(group)
    }

    /// Returns the response of the first node that accepts the call, or else that of `local_router`.
    ///
    /// The call is routed again after each wait, because the catalog or the local replica may have changed meanwhile.
    pub async fn forward(
        self: Arc<Self>,
        (request, open_call): (Request<Body>, Arc<OpenCall>),
        (target, protocol): (ForwardTarget, Protocol),
        credentials: Credentials,
        mut local_router: Router,
    ) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        head.extensions.remove::<Arc<ResolvedCall>>(); // the cached group may be stale after a wait
        let method = Method::of(head.uri.path());
        let upload_error = UploadError::default();
        let upload = Upload::of(body, method, &open_call, &upload_error).await?;
        let mut offer = Offer::new(&self, head, upload, method, credentials, &open_call);
        // The target becomes `None` if this node can serve the call after all. A `break` also leaves the call to this node.
        let mut target = Some(target);
        let mut is_catalog_current = false;
        while let Some(current_target) = &target {
            match current_target {
                // Even the current catalog has no such group. The local service reports that error.
                ForwardTarget::UnknownGroup if is_catalog_current => {
                    self.refuse_if_replica_is_unnamed()?;
                    break;
                }
                // Wait for a current catalog, and route again.
                ForwardTarget::UnknownGroup => {
                    self.agent.await_current_records().await?;
                    is_catalog_current = true;
                }
                // `wait_for_replay` returns true if the local replica has just caught up. The call is then routed again, below.
                ForwardTarget::Nodes(route) if self.wait_for_replay(route).await => {}
                ForwardTarget::Nodes(route) => {
                    let outcome = offer.send_to_members(route).await;
                    match outcome.map_err(|status| upload_error.recorded_or(status))? {
                        OfferOutcome::Accepted(response) => {
                            // The relayed response counts against this group's limits. Id 0 stands for an unknown group.
                            let group = route.group_id.unwrap_or(GroupId(0));
                            let admission = &self.node.gate.admission;
                            return relay(
                                response,
                                method,
                                protocol,
                                upload_error,
                                admission,
                                group,
                            )
                            .await;
                        }
                        OfferOutcome::Retry => tokio::time::sleep(ROUTE_RETRY_INTERVAL).await,
                        OfferOutcome::Local => {
                            self.refuse_stream_if_name_may_be_local(route, method)?;
                            break;
                        }
                    }
                }
            }
            let mut request = Request::from_parts(offer.head, ());
            target = self.route(&mut request, method, protocol)?;
            offer.head = request.into_parts().0;
        }
        // This node serves the call, unless it is "fenced": its log or store has failed. `ELSEWHERE` tells the client to try another node.
        if self.node.host.metrics().fenced.get() != 0 {
            return Err(with_flag(BackendError::Fenced.into(), ELSEWHERE));
        }
        let Ok(response) = local_router.call(offer.into_request()).await;
        Ok(response)
    }

    /// Waits briefly if the local replica is replaying its log. Returns whether it was replaying and has caught up.
    async fn wait_for_replay(&self, route: &Route) -> bool {
        let backend = self.node.gate.backend();
        let is_replaying_with_leader = |group: &GroupId| {
            backend.has_leader(*group) && backend.obstacle(*group) == Some(Obstacle::Replaying)
        };
        let Some(group) = route.group_id.filter(is_replaying_with_leader) else {
            return false;
        };
        tokio::time::timeout(REPLAY_TIMEOUT, backend.catch_up(group)).await == Ok(Ok(()))
    }

    /// Fails with UNAVAILABLE if a local replica does not know its group's name yet. A name that the catalog lacks may then belong to
    /// that replica, so `NOT_FOUND` could be wrong.
    ///
    /// A replica learns its group's name from its data or from the catalog. A witness (a voter without data) has neither while its
    /// group is being added to the directory.
    fn refuse_if_replica_is_unnamed(&self) -> Result<(), Status> {
        let catalog = self.node.gate.backend().catalog();
        let is_unnamed = |group: &GroupId| {
            catalog.group(group.0).is_none() && self.fitness(*group) == Fitness::Unable
        };
        if self.replicas().groups().iter().any(is_unnamed) {
            let reason = "this node has replicas whose names it does not know yet";
            return Err(BackendError::Unfit(reason.to_owned()).into());
        }
        Ok(())
    }

    /// Checks a call that no member has accepted. Fails with UNAVAILABLE if all of these hold:
    /// - The call is a stream, such as a watch.
    /// - This node does not know the group name that the call gives.
    /// - A local replica has no data or is still catching up, so the name could be that replica's.
    ///
    /// etcd's clients reopen the stream at another endpoint after UNAVAILABLE. `NOT_FOUND` would end the stream for good.
    fn refuse_stream_if_name_may_be_local(
        &self,
        route: &Route,
        method: Method,
    ) -> Result<(), Status> {
        let is_name_unknown = route.group_id.is_none();
        if is_name_unknown && method.has_response_stream() && self.replicas().has_unready_replica()
        {
            let reason =
                "the group's name is unknown on this node, which has replicas without names";
            return Err(BackendError::Unfit(reason.to_owned()).into());
        }
        Ok(())
    }
}

/// Adds the header `header_name` to a status, as a flag.
fn with_flag(mut status: Status, header_name: &'static str) -> Status {
    let value = MetadataValue::from_static("1");
    status.metadata_mut().insert(header_name, value);
    status
}
