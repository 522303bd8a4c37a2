//! Serves the client connections of the API port, and dispatches each request to its handler.
//!
//! ```text
//! connection ─ hyper ─▶ Dispatcher ─┬─ /etcdserverpb.KV/… ─▶ the KV service, directly
//!                                   ├─ /v3/… ─────────────▶ the JSON gateway, then dispatched as gRPC
//!                                   └─ all else ──────────▶ the router: other services, and HTTP pages
//! ```
//! KV calls are the most frequent. They bypass the router and tonic's own server, whose layers would take a quarter of a read's
//! processor time.
//!
//! A call that this node cannot serve is [forwarded](crate::net::forward) to a member of its group. Forwarded calls travel on a
//! *tunnel*, which is a connection between two nodes that many clients share.
//!
//! A *failed* node, whose log or store has failed, forwards calls too. It keeps its connections so that an operator can query its
//! status. If it cannot forward a call from an official gRPC library, it resets the call's HTTP/2 stream with `REFUSED_STREAM`.
//! Those libraries then retry once on another connection.
//!
//! Each connection has a credit *balance*, which limits the work that no group's rate limit covers. Such work lowers the balance, and
//! a connection is not read while its balance is negative (see [`crate::admission::address`]).
//!
//! A request passes through these steps:
//! 1. [`connections`] accepts the connection, and runs it in a task of its own.
//! 2. [`client`] translates a JSON request into gRPC.
//! 3. `Dispatcher::dispatch` identifies the client, decides where the call is served, and starts it.
//! 4. [`response_future`] awaits the response, enforces the client's deadline, and records the outcome.

mod client;
mod connections;
mod response_future;
mod responses;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Either;
use hyper::body::Incoming;
use multiraft_engine::types::GroupId;
use prometheus_client::metrics::gauge::Gauge;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

use self::client::Client;
pub(crate) use self::connections::serve;
pub(super) use self::connections::tunnel_builder;
use self::response_future::ResponseFuture;
use self::responses::{drain_and_refuse, serve_until_abandoned};
use super::authority;
use super::forward::{Credentials, ForwardTarget, Forwarder, Protocol};
use super::gateway::Endpoint;
use crate::access::{SharedAccess, audit_refusal};
use crate::admission::Admission;
use crate::admission::address::Outcome;
use crate::admission::connection::OpenCall;
use crate::admission::request_body::{self, RequestBody};
use crate::groups::convert;
use crate::groups::gate::call::ResolvedCall;
use crate::groups::route::{Routes, keep_authority};
use crate::methods::{Kind, Method, Shape, is_grpc};
use crate::telemetry::calls::{Call, CallMetrics};

/// The future response of a service.
type Reply = BoxFuture<Response<Body>, Infallible>;

/// The KV service, which is called without the router.
pub(crate) trait DirectKvService:
    Service<Request<RequestBody>, Response = Response<Body>, Error = Infallible, Future = Reply> + Clone
{
}

impl<K> DirectKvService for K where
    K: Service<Request<RequestBody>, Response = Response<Body>, Error = Infallible, Future = Reply>
        + Clone
{
}

/// Passes each request to a local service, or forwards it to another node.
pub(crate) struct Dispatcher<K> {
    /// The KV service. If it is `None`, KV calls go through the router too.
    pub kv_service: Option<K>,
    /// The router for all other services, and for the HTTP pages.
    pub router: Router,
    /// The metrics that count each call.
    pub metrics: Arc<CallMetrics>,
    /// The node's rate limits and memory budgets.
    pub admission: Arc<Admission>,
    /// Nonzero if the log or the store has failed.
    pub failed: Gauge,
    /// The access rules, or `None` if clients are not authenticated.
    pub access: Option<SharedAccess>,
    /// The rules that map host names to groups. The dispatcher needs them only for old clients that list several hosts in their
    /// `:authority`, to choose one of those hosts.
    pub routes: Option<Routes>,
    /// Forwards calls to other nodes. If it is `None`, no call is forwarded, and no tunnel is accepted.
    pub forwarder: Option<Arc<Forwarder>>,
}

impl<K: DirectKvService> Dispatcher<K> {
    /// Admits and starts a request. `json` is set if the request came as JSON.
    fn dispatch(
        &self,
        mut request: Request<Incoming>,
        json: Option<JsonOrigin<'_>>,
        client: &Client<K>,
    ) -> ResponseFuture {
        let bearer = request.headers().get(header::AUTHORIZATION).cloned();
        let method = Method::of(request.uri().path());
        let (reservations, from) = client.open_call(method, request.headers());
        let identified = self.identify(&mut request, method, client, from);
        let is_grpc_call = is_grpc(&request);
        let (counted_call, resolved) = self.resolve_and_count(&mut request, method, &reservations);
        let timeout = convert::timeout(request.headers()).filter(|_| is_grpc_call);
        let is_node_api = matches!(method.kind, Kind::Node(_));
        // A call is retryable if its client's library repeats it on another connection after `REFUSED_STREAM`.
        let is_retryable =
            method.is_data() && json.is_none() && retries_refused_streams(request.headers());
        // A lock or election call that has started must not be retried, because it may already have joined the wait queue.
        let is_retryable_once_started = is_retryable && method.kind != Kind::LockOrElection;
        let is_unary_kv_call =
            is_grpc_call && method.kind == Kind::Keys && method.shape == Shape::Unary;
        let kv_service = self.kv_service.as_ref();
        let kv_service =
            kv_service.filter(|_| is_unary_kv_call && !request_body::is_compressed(&request));
        let admitted = identified.and_then(|()| {
            let target = self.target(&mut request, method, json.is_some(), client);
            let request = request.map(|body| match json {
                Some(JsonOrigin { endpoint, version }) => {
                    Either::Right(endpoint.grpc_body(body, version, Arc::clone(&reservations)))
                }
                None => Either::Left(body),
            });
            Ok((
                RequestBody::of(request, method, Arc::clone(&reservations))?,
                target,
            ))
        });
        let is_forwarded = matches!(admitted, Ok((_, Target::Forward(..))));
        let is_refused_by_failed_node = self.failed.get() != 0 && is_retryable && !is_forwarded;
        let with_router_body = |request| RequestBody::for_router(request, &client.batch_driver);
        let serve_locally = |request| -> BoxFuture<_, _> {
            if let Some(kv_service) = kv_service {
                return kv_service.clone().call(request);
            }
            let reply = self.router.clone().call(with_router_body(request));
            Box::pin(async { reply.await.map(|response| response.map(Body::new)) })
        };
        let reply: BoxFuture<_, _> = match admitted {
            Ok((request, Target::Local)) => serve_locally(request),
            Ok((request, Target::LocalForPeer(forwarder, group))) => {
                // The call fails early if the replica becomes unable to serve it, so that the peer can try another member.
                serve_until_abandoned(serve_locally(request), forwarder, group, method)
            }
            Ok((request, Target::Forward(forwarder, destination))) => {
                let call = (with_router_body(request), Arc::clone(&reservations));
                let credentials = Credentials {
                    chain: Arc::clone(&client.chain),
                    bearer,
                    from,
                };
                let reply = forwarder.forward(call, destination, credentials, self.router.clone());
                Box::pin(async {
                    Ok(reply
                        .await
                        .map_or_else(Status::into_http, |response| response.map(Body::new)))
                })
            }
            Ok((request, Target::Refuse(status))) => {
                drain_and_refuse(request, method, Arc::clone(&reservations), status)
            }
            Err(status) => refuse_unadmitted(status, is_grpc_call),
        };
        // A call from a peer does not wait for this node's startup, because the peer must learn at once that it is declined.
        let reply = if client.is_tunnel {
            reply
        } else {
            self.delay_until_started(method, reply)
        };
        let deadline = timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout)));
        ResponseFuture {
            reply,
            counted_call,
            resolved,
            reservations: Some(reservations),
            deadline,
            is_node_api,
            outcome: outcome_on_success(method, is_grpc_call),
            is_refused_by_failed_node,
            is_retryable_once_started,
        }
    }

    /// Delays a call to etcd's API until the node has finished starting, if the node runs in place of an etcd member.
    fn delay_until_started(&self, method: Method, reply: Reply) -> Reply {
        let forwarder = self.forwarder.as_ref().filter(|_| method.is_etcd_api());
        match forwarder.and_then(|forwarder| forwarder.startup_wait()) {
            Some(startup) => Box::pin(async {
                startup.await;
                reply.await
            }),
            None => reply,
        }
    }

    /// Looks up ("resolves") a call's group and credentials. Counts the call for the node, and for its group if the group is on this
    /// node. Returns the handle that counts the call, and the result of the lookup.
    ///
    /// The metrics, the routing and the handler share that result (`groups/gate/call.rs`). The lookup is repeated only if the call has
    /// had to wait, or if a peer has forwarded it.
    fn resolve_and_count(
        &self,
        request: &mut Request<Incoming>,
        method: Method,
        reservations: &OpenCall,
    ) -> (Option<Call>, Option<Arc<ResolvedCall>>) {
        if !is_grpc(request) {
            return (None, None);
        }
        let forwarder = self.forwarder.as_ref().filter(|_| method.is_etcd_api());
        let resolved = forwarder.and_then(|forwarder| forwarder.resolve(request, reservations));
        let (path, group) = (
            request.uri().path(),
            reservations.group.get().map(Arc::as_ref),
        );
        (self.metrics.begin_for(path, group), resolved)
    }

    /// Attaches to a request its client's identity and address, the group of its port, and its host name (`:authority`).
    fn identify(
        &self,
        request: &mut Request<Incoming>,
        method: Method,
        client: &Client<K>,
        from: SocketAddr,
    ) -> Result<(), Status> {
        let identified = client.principal.identify(request);
        if identified.is_err() || method.kind != Kind::Keys {
            request.extensions_mut().insert(from); // for the audit log
        }
        identified.inspect_err(|_| audit_refusal(request.uri().path(), request.extensions()))?;
        if let Some(port) = client.group {
            request.extensions_mut().insert(port);
        }
        keep_authority(request);
        let routes = self.routes.as_ref();
        // Some old clients send an invalid `:authority`, which the connection has escaped. `restore` extracts the host from it.
        routes.map_or(Ok(()), |routes| authority::restore(request, routes))
    }

    /// Decides whether a request is served here, forwarded or refused.
    fn target(
        &self,
        request: &mut Request<Incoming>,
        method: Method,
        is_json: bool,
        client: &Client<K>,
    ) -> Target {
        let Some(forwarder) = &self.forwarder else {
            return Target::Local;
        };
        if client.is_tunnel {
            // `admit` returns a group if the call must end as soon as that group's local replica stalls.
            return match forwarder.admit(request, method) {
                Ok(None) => Target::Local,
                Ok(Some(group)) => Target::LocalForPeer(Arc::clone(forwarder), group),
                Err(status) => Target::Refuse(status),
            };
        }
        let protocol = if is_json {
            Protocol::Json
        } else if !is_grpc(request) {
            Protocol::HttpPage
        } else if retries_refused_streams(request.headers()) {
            Protocol::OfficialGrpc
        } else {
            Protocol::OtherGrpc
        };
        match forwarder.route(request, method, protocol) {
            Ok(None) => Target::Local,
            Ok(Some(target)) => Target::Forward(Arc::clone(forwarder), (target, protocol)),
            Err(status) => Target::Refuse(status),
        }
    }
}

/// The form in which a request has arrived, before the JSON gateway translated it into gRPC.
#[derive(Clone, Copy)]
struct JsonOrigin<'a> {
    endpoint: &'a Endpoint,
    /// The client's HTTP version.
    version: hyper::Version,
}

/// Where a request is served.
enum Target {
    Local,
    /// On this node, for a peer that has forwarded the call. The peer can try other members if this node fails.
    LocalForPeer(Arc<Forwarder>, GroupId),
    /// On another node.
    Forward(Arc<Forwarder>, (ForwardTarget, Protocol)),
    /// Nowhere: the request fails with this status.
    Refuse(Status),
}

/// Returns how a successful request affects its connection's balance. A call for a group's data counts against that group's rate limit
/// instead, unless its requests are a stream.
fn outcome_on_success(method: Method, is_grpc_call: bool) -> Outcome {
    if !is_grpc_call {
        Outcome::ChargedOneUnit // an HTTP page
    } else if method.is_data() && !method.has_request_stream() {
        Outcome::ChargedToGroup
    } else {
        Outcome::ChargedBySize
    }
}

/// Returns the reply to a request that has failed its identification or its admission.
fn refuse_unadmitted(status: Status, is_grpc_call: bool) -> Reply {
    let mut refusal = status.into_http();
    if !is_grpc_call {
        *refusal.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    }
    Box::pin(async { Ok(refusal) })
}

/// Returns whether the client's library retries a refused stream by itself, as the official gRPC libraries do. A program may put
/// its own name before the library's in the user agent.
fn retries_refused_streams(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT);
    let agent = agent.map_or(&[][..], HeaderValue::as_bytes);
    let mut products = agent.split(|byte| *byte == b' ');
    products.any(|product| product.starts_with(b"grpc-"))
}
