//! A node that cannot serve a call forwards it to one that can.
//!
//! ```text
//! client ─▶ this node: its own access rules ─▶ tunnel on the Raft port ─▶ member: its own access rules ─▶ the service
//! ```
//! An enrolled node forwards every call for any group of the cluster ([`route`]). Any other node forwards the unary calls of
//! groups that it knows. etcd's clients send each call to the next of their endpoints, and do not repeat a write: without that,
//! one endpoint in three that has failed, is a witness, or has lost the group would fail a third of the writes.
//!
//! Invariants:
//! - A call gains no rights. It carries the client's certificate chain and tokens, and never an identity of the node.
//!   The member verifies them against its own authorities, revocation lists and names. The forwarding node vouches only that
//!   the client has the certificate's key; a node of the cluster could join the group in any case.
//! - A token or password that arrived within TLS leaves within TLS, or not at all.
//! - A call is forwarded once, so there are no loops.
//! - A call goes to a second member only if the first has done nothing for it.
//! - A slow client cannot stall a shared tunnel ([`relay`]).

mod envelope;
mod hosting;
mod relay;
mod route;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, Response};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_client::GroupRef;
use multiraft_transport::tunnel::Tunnel;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::codegen::Service;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Extensions, Status};

pub(crate) use self::envelope::{Credentials, client_address};
use self::relay::{Refusal, Upload};
use crate::access::certificate::ClientCertificate;
use crate::admission::connection::OpenCall;
use crate::cluster::Agent;
use crate::cluster::links::{Lane, Unanswered};
use crate::error::{BackendError, ELSEWHERE};
use crate::groups::gate::NEEDS_LEADER;
use crate::groups::{Backend, NodeParts};
use crate::methods::{Kind, Method};
use crate::telemetry::counts::GroupCounts;

/// In the response of a member that has done nothing for a forwarded call.
const DECLINED: &str = "multiraft-declined";
/// In the response of a member that has declined only because it reaches no leader. In a request: no member reaches one.
const LEADERLESS: &str = "multiraft-leaderless";
/// How long a routed call waits for a member that takes it. The copy of the records may be behind a move.
const ROUTE_PATIENCE: Duration = Duration::from_secs(2);
const ROUTE_PAUSE: Duration = Duration::from_millis(100);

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
    of_any_group: Mutex<Option<(Instant, Members)>>,
    verified: Mutex<hosting::Verified>,
}

/// Where a call is to go.
pub(crate) enum ForwardTarget {
    /// To the first of these nodes that takes it.
    Nodes {
        /// The group as the client has named it. A name may belong to another id by now. `None`: the call is for a node.
        group: Option<GroupRef>,
        /// The id of the group, if its record has named the nodes.
        routed: Option<GroupId>,
        members: Members,
    },
    /// The copy of the records has no such group. Only the directory can say that there is none.
    Unknown,
}

/// Calls `look` with a request's headers as metadata, without a copy.
fn with_metadata<B, T>(
    request: &mut Request<B>,
    look: impl FnOnce(&MetadataMap, &Extensions) -> T,
) -> T {
    let metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
    let seen = look(&metadata, request.extensions());
    *request.headers_mut() = metadata.into_headers();
    seen
}

impl Forwarder {
    pub fn new(node: NodeParts, agent: Arc<Agent>) -> Arc<Self> {
        Arc::new(Self {
            has_peer_tls: node.transport.certificate().is_some(),
            of_any_group: Mutex::default(),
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

    /// The counters of the group that a call of an identified client is for.
    pub fn counts<B>(&self, request: &mut Request<B>) -> Option<Arc<GroupCounts>> {
        with_metadata(request, |metadata, known| {
            self.node.gate.counts_of(metadata, known)
        })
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

    fn serves(&self, group: GroupId) -> bool {
        let backend = self.node.gate.backend();
        backend.check_local(group).is_ok() && !backend.machine().is_corrupt(group)
    }

    /// Returns the response of the first node that takes the call, or else that of `local`.
    pub async fn forward(
        self: Arc<Self>,
        (request, call): (Request<Body>, Arc<OpenCall>),
        target: ForwardTarget,
        client: Credentials,
        mut local: Router,
    ) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        let method = Method::of(head.uri.path());
        let refusal = Refusal::default();
        let mut upload = Upload::of(body, method, &call, &refusal).await?;
        let (began, mut target, mut is_confirmed) = (Instant::now(), Some(target), false);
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
                ForwardTarget::Nodes {
                    group,
                    routed,
                    members,
                } => {
                    let mut headers = client.headers(&head, group.as_ref())?;
                    if let Ok(cluster) = self.agent.cluster() {
                        headers.insert(envelope::DIRECTORY, cluster.directory_id.into());
                    }
                    let is_secret = method.kind == Kind::Auth || envelope::has_token(&headers);
                    let may_leave = self.has_peer_tls || !(is_secret && self.node.about.has_tls);
                    let outgoing = envelope::outgoing(&head, headers, group.as_ref())?;
                    let members = if may_leave { &members[..] } else { &[] };
                    let is_last = routed.is_none() || began.elapsed() > ROUTE_PATIENCE;
                    let offered = self.offer(&outgoing, (method, is_last), &mut upload, members);
                    let offered = offered.await;
                    if let Some(response) = offered.map_err(|error| refusal.or(error))? {
                        return relay::relay(
                            response,
                            method,
                            (&call, refusal),
                            self.node.gate.answers(),
                            *routed,
                        )
                        .await;
                    }
                    let is_here = routed.is_some_and(|group| self.serves(group));
                    if is_here || (group.is_some() && routed.is_none()) {
                        break;
                    }
                    if !may_leave {
                        return Err(Status::failed_precondition(
                            "multiraft: a token or password cannot be passed on between nodes without TLS: give the nodes peer \
                             certificates, or ask a node that has the group",
                        ));
                    }
                    if is_last {
                        return Err(unreachable(group.as_ref(), members));
                    }
                    tokio::time::sleep(ROUTE_PAUSE).await;
                }
            }
            let mut request = Request::from_parts(head, ());
            target = self.route(&mut request, method)?;
            head = request.into_parts().0;
        }
        if self.node.host.metrics().fenced.get() != 0 {
            return Err(marked(BackendError::Fenced.into(), ELSEWHERE));
        }
        let Ok(response) = local
            .call(Request::from_parts(head, upload.into_body()))
            .await;
        Ok(response)
    }

    /// Offers a call to each member. `None`: none has done anything for it.
    ///
    /// Members that reach no leader are asked again after all others, because the group may be electing one. They would refuse a
    /// stream that needs a leader, so that waits for the last round. Else:
    /// 1. the leader dies, and its forwarded watches end;
    /// 2. the client resumes them at once, during the election;
    /// 3. etcd's client takes "no leader" for final, and an API server lists all its objects again.
    async fn offer(
        &self,
        head: &Parts,
        (method, is_last): (Method, bool),
        upload: &mut Upload,
        members: &[(NodeId, PeerAddress)],
    ) -> Result<Option<Response<Body>>, BackendError> {
        let is_stream = method.has_request_stream() || method.has_response_stream();
        let lane = if is_stream {
            Lane::Streams
        } else {
            Lane::Calls
        };
        let waits = is_stream && !is_last && head.headers.contains_key(NEEDS_LEADER);
        let mut turns: VecDeque<_> = members.iter().map(|member| (member, false)).collect();
        while let Some((member @ (peer, address), is_second)) = turns.pop_front() {
            let (body, start) = upload.offer();
            let mut request = Request::from_parts(head.clone(), body);
            if is_second {
                request
                    .headers_mut()
                    .insert(LEADERLESS, HeaderValue::from_static("1"));
            }
            match self.agent.links.call((*peer, lane), address, request).await {
                Ok(response) if response.headers().contains_key(DECLINED) => {
                    if !is_second && !waits && response.headers().contains_key(LEADERLESS) {
                        turns.push_back((member, true));
                    }
                }
                // A lock or an election may have taken a place in line before its replica left.
                Ok(response)
                    if response.headers().contains_key(ELSEWHERE)
                        && method.kind != Kind::Recipe => {}
                Ok(response) => {
                    upload.start(start);
                    return Ok(Some(response));
                }
                Err(Unanswered::NotSent) => {}
                Err(Unanswered::Lost) => return Err(BackendError::Timeout),
            }
        }
        Ok(None)
    }
}

fn unreachable(group: Option<&GroupRef>, members: &[(NodeId, PeerAddress)]) -> Status {
    let nodes: Vec<u32> = members.iter().map(|(node, _)| node.get()).collect();
    let nodes = multiraft_server_cluster::list(&nodes);
    let why = match group {
        Some(group) => {
            format!("no node of group {group} takes the call from this node (asked: {nodes})")
        }
        None => format!("node {nodes} does not take the call from this node"),
    };
    BackendError::Unavailable(why).into()
}

fn marked(mut status: Status, mark: &'static str) -> Status {
    let value = MetadataValue::from_static("1");
    status.metadata_mut().insert(mark, value);
    status
}
