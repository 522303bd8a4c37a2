//! A node that cannot serve a group forwards its unary calls to a member that can.
//!
//! etcd's clients send each call to the next of their endpoints, and do not repeat a write. Without forwarding, one endpoint in
//! three that has failed, is a witness, or has lost the group would fail a third of the writes.
//!
//! ```text
//! client ─▶ this node: its own access rules ─▶ tunnel on the Raft port ─▶ member: its own access rules ─▶ the service
//! ```
//! Invariants:
//! - A call gains no rights. It carries the client's certificate chain and tokens, and never an identity of the node.
//!   The member verifies them against its own authorities, revocation lists and names. The forwarding node vouches only that
//!   the client has the certificate's key; a node of the cluster could join the group in any case.
//! - A token or password that arrived within TLS leaves within TLS, or not at all.
//! - A call is forwarded once, so there are no loops.
//! - A call goes to a second member only if the first has done nothing for it.
//! - Request and response are buffered within the client's memory budget, so a slow client cannot stall a shared tunnel.

mod links;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Request, Response, Uri, header};
use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_client::{GROUP_METADATA, GroupRef};
use multiraft_transport::tunnel::Tunnel;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tonic::codegen::Service;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Extensions, Status};

use self::links::{Links, Unanswered};
use crate::access::Principal;
use crate::access::certificate::ClientCertificate;
use crate::admission::connection::OpenCall;
use crate::admission::request_body;
use crate::error::{BackendError, ELSEWHERE};
use crate::groups::{Backend, NodeParts};
use crate::methods::{Kind, Method};
use crate::telemetry::counts::GroupCounts;

/// The headers in which clients send tokens.
const TOKENS: [&str; 2] = ["authorization", "token"];
/// One certificate of the client's chain, as DER. It is read only from a tunnel.
const CERTIFICATE: &str = "multiraft-certificate-bin";
/// In the response of a member that has done nothing for a forwarded call.
const DECLINED: &str = "multiraft-declined";
/// In the response of a member that has declined only because it reaches no leader. In a request: no member reaches one.
const LEADERLESS: &str = "multiraft-leaderless";
/// How long the list of members for unknown names is used.
const LIST_TIME: Duration = Duration::from_secs(1);

/// Members that store a group's data, with their Raft addresses.
type Members = Vec<(NodeId, PeerAddress)>;

/// Both ends of forwarding.
pub(crate) struct Forwarder {
    node: NodeParts,
    links: Links,
    has_peer_tls: bool,
    /// The members of all groups whose data is elsewhere. Listing them looks at every group.
    of_any_group: Mutex<Option<(Instant, Members)>>,
}

/// Where a call is to go.
pub(crate) struct ForwardTarget {
    /// The group as the client has named it. A name may belong to another id by now.
    group: GroupRef,
    members: Members,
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
    pub fn new(node: NodeParts) -> Arc<Self> {
        Arc::new(Self {
            links: Links::new(Arc::clone(&node.transport)),
            has_peer_tls: node.transport.certificate().is_some(),
            of_any_group: Mutex::default(),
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

    fn serves(&self, group: GroupId) -> bool {
        let backend = self.node.gate.backend();
        backend.check_local(group).is_ok() && !backend.machine().is_corrupt(group)
    }

    /// Where a call of an identified client is to go, if not to this node. An error is this node's refusal of the call.
    pub fn detour<B>(&self, request: &mut Request<B>) -> Result<Option<ForwardTarget>, Status> {
        with_metadata(request, |metadata, extensions| {
            let (mut members, id) = match self.node.gate.group_of(metadata, extensions) {
                Ok(group) if self.serves(group) => return Ok(None),
                Ok(group) => (self.node.events.other_data_members(group), Some(group)),
                // Names are part of a group's data, which a witness never has.
                Err(status) if status.code() == Code::NotFound => (self.of_any_group(), None),
                Err(status) => return Err(status),
            };
            // Without an id, nothing has checked that a request is for the group in its client's certificate.
            let group = self
                .sole_name(metadata, extensions)?
                .or(id.map(GroupRef::Id));
            let Some(group) = group.filter(|_| !members.is_empty()) else {
                return Ok(None);
            };
            let connected = self.node.events.connected();
            members.sort_by_cached_key(|(node, _)| {
                (self.links.state(*node), !connected.contains(node))
            });
            Ok(Some(ForwardTarget { group, members }))
        })
    }

    /// Refuses a stream with UNAVAILABLE if its unknown name may be that of a replica without state.
    ///
    /// etcd's clients then reopen the stream at another endpoint. `NOT_FOUND` would end it for good.
    pub fn check_stream<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        let gate = &self.node.gate;
        match with_metadata(request, |metadata, known| gate.group_of(metadata, known)) {
            Err(status) if status.code() == Code::NotFound && self.node.events.has_stateless() => {
                Err(Status::unavailable(
                    "multiraft: the group's name is unknown on this node, which has replicas without names: ask another node",
                ))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn of_any_group(&self) -> Members {
        let mut list = self.of_any_group.lock();
        list.take_if(|(made, _)| made.elapsed() > LIST_TIME);
        let make = || (Instant::now(), self.node.events.remote_data_members());
        list.get_or_insert_with(make).1.clone()
    }

    /// The id or name that a request and its client's certificate agree on. `None`: they give different ones.
    ///
    /// This node's routes apply. The member may have another default group, and other domains.
    fn sole_name(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Option<GroupRef>, Status> {
        let mut names = self.node.gate.choices(metadata, extensions)?;
        names.dedup();
        Ok(names.pop().filter(|_| names.is_empty()))
    }

    /// Returns the response of the first member that takes the call, or else that of `local`.
    ///
    /// Members that reach no leader are asked again after all others, because the group may be electing one.
    pub async fn forward(
        self: Arc<Self>,
        (request, call): (Request<Body>, Arc<OpenCall>),
        detour: ForwardTarget,
        client: Credentials,
        mut local: Router,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let message = request_body::read_message(body, &call).await?;
        let headers = client.headers(&head, &detour.group)?;
        let is_secret = Method::of(head.uri.path()).kind == Kind::Auth
            || TOKENS.iter().any(|name| headers.contains_key(*name));
        if self.has_peer_tls || !(is_secret && self.node.about.has_tls) {
            let members = detour.members.iter();
            let mut turns: VecDeque<_> = members.map(|member| (member, false)).collect();
            while let Some((member @ (peer, address), is_second)) = turns.pop_front() {
                let mut request = outgoing(&head, headers.clone(), message.clone())?;
                if is_second {
                    let mark = header::HeaderValue::from_static("1");
                    request.headers_mut().insert(LEADERLESS, mark);
                }
                match self.links.call(*peer, address, request).await {
                    Ok(response) if response.headers().contains_key(DECLINED) => {
                        if !is_second && response.headers().contains_key(LEADERLESS) {
                            turns.push_back((member, true));
                        }
                    }
                    Ok(response) => return buffered(response, &call).await,
                    Err(Unanswered::NotSent) => {}
                    Err(Unanswered::Lost) => return Err(BackendError::Timeout.into()),
                }
            }
        }
        if self.node.host.metrics().fenced.get() != 0 {
            return Err(marked(BackendError::Fenced.into(), ELSEWHERE));
        }
        let Ok(response) = local
            .call(Request::from_parts(head, Body::from(message)))
            .await;
        Ok(response)
    }

    /// Identifies the client of a call from a tunnel. Declines a call that this node cannot serve, or would refuse.
    pub fn admit<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        self.check_forwarded(request)
            .map_err(|status| marked(status, DECLINED))
    }

    fn check_forwarded<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        if !Method::of(request.uri().path()).is_forwardable() {
            return Err(Status::permission_denied("this call cannot be forwarded"));
        }
        let chain = with_metadata(request, |metadata, _| {
            let chain = metadata.get_all_bin(CERTIFICATE).iter();
            let chain = chain.map(|value| value.to_bytes().map(|der| der.to_vec().into()));
            chain.collect::<Result<Vec<CertificateDer>, _>>()
        });
        let chain = chain.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut certificate = None;
        if let Some(certificates) = self.node.certificates.as_ref().filter(|tls| tls.asks()) {
            let verified = certificates.verify(&chain);
            verified.map_err(|error| Status::unauthenticated(error.to_string()))?;
            certificate = chain.first().map(|own| ClientCertificate::read(own));
        } else if !chain.is_empty() {
            return Err(Status::unauthenticated(
                "this node has no authority to verify the client's certificate",
            ));
        }
        let gate = &self.node.gate;
        Principal::new(gate.backend().access().cloned(), certificate).identify(request)?;
        let group = with_metadata(request, |metadata, known| gate.group_of(metadata, known))?;
        if !self.serves(group) {
            return Err(BackendError::Elsewhere(group).into());
        }
        if !self.reaches_leader(group) && !request.headers().contains_key(LEADERLESS) {
            return Err(marked(BackendError::NoLeader.into(), LEADERLESS));
        }
        Ok(())
    }

    /// A quiesced replica may still name a leader from which it is cut off.
    fn reaches_leader(&self, group: GroupId) -> bool {
        let events = &self.node.events;
        let is_near =
            |leader| leader == self.node.about.node || events.connected().contains(&leader);
        events.leader(group).is_some_and(is_near)
    }
}

/// What identifies a client beside the headers of its request.
pub(crate) struct Credentials {
    pub chain: Arc<[CertificateDer<'static>]>,
    /// The `authorization` header as it was sent. A request loses it if it has a token of this node.
    pub bearer: Option<header::HeaderValue>,
}

impl Credentials {
    /// The headers of a forwarded call. All others of the client are dropped.
    fn headers(self, head: &Parts, group: &GroupRef) -> Result<HeaderMap, Status> {
        let mut headers = HeaderMap::new();
        for name in [
            "content-type",
            "grpc-timeout",
            "grpc-encoding",
            "hasleader",
            "token",
        ] {
            if let Some(value) = head.headers.get(name) {
                headers.insert(name, value.clone());
            }
        }
        headers.extend(self.bearer.map(|value| (header::AUTHORIZATION, value)));
        // Clients share the tunnel's HPACK table, which must not hold their secrets.
        headers
            .values_mut()
            .for_each(|value| value.set_sensitive(true));
        let mut metadata = MetadataMap::from_headers(headers);
        let group = group.to_string().parse();
        let group = group.map_err(|_| Status::invalid_argument("the group's name is not text"))?;
        metadata.insert(GROUP_METADATA, group);
        for certificate in self.chain.iter() {
            metadata.append_bin(CERTIFICATE, MetadataValue::from_bytes(certificate));
        }
        Ok(metadata.into_headers())
    }
}

fn outgoing(head: &Parts, headers: HeaderMap, message: Bytes) -> Result<Request<Body>, Status> {
    let uri = Uri::builder().scheme("http").authority("peer");
    let uri = uri.path_and_query(head.uri.path()).build();
    let mut request = Request::new(Body::from(message));
    *request.uri_mut() = uri.map_err(|error| Status::invalid_argument(error.to_string()))?;
    *request.method_mut() = head.method.clone();
    *request.headers_mut() = headers;
    Ok(request)
}

/// Reads a member's whole response. The call may have taken effect, so no error invites the client to repeat it.
async fn buffered(response: Response<Body>, call: &OpenCall) -> Result<Response<Body>, Status> {
    let (head, mut body) = response.into_parts();
    if head.headers.contains_key("grpc-status") {
        return Ok(Response::from_parts(head, Body::empty()));
    }
    let (mut frames, mut bytes) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| BackendError::Timeout)?;
        bytes += frame.data_ref().map_or(0, Bytes::len);
        if !call.may_take(bytes) {
            return Err(Status::resource_exhausted(
                "multiraft: the request has taken effect on another node, but its response is too large to be forwarded",
            ));
        }
        // A copy: a frame would keep the tunnel's whole receive buffer.
        frames.push(Ok::<_, Status>(
            frame.map_data(|data| Bytes::copy_from_slice(&data)),
        ));
    }
    let body = StreamBody::new(tokio_stream::iter(frames));
    Ok(Response::from_parts(head, Body::new(body)))
}

fn marked(mut status: Status, mark: &'static str) -> Status {
    let value = MetadataValue::from_static("1");
    status.metadata_mut().insert(mark, value);
    status
}
