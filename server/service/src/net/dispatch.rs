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
//! 1. `serve` accepts the connection, and runs it in a task of its own.
//! 2. `Client::respond` translates a JSON request into gRPC.
//! 3. `Dispatcher::dispatch` identifies the client, decides where the call is served, and starts it.
//! 4. `ResponseFuture` awaits the response, enforces the client's deadline, and records the outcome.

mod responses;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use futures_util::{TryFutureExt, future};
use h2::Reason;
use http_body_util::Either;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use multiraft_engine::types::GroupId;
use multiraft_transport::pending::holder;
use multiraft_transport::woken::when_woken;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Sleep;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

use self::responses::{drain_and_refuse, serve_until_abandoned};
use super::authority;
use super::cork::Corked;
use super::forward::{self, Credentials, ForwardTarget, Forwarder, Protocol};
use super::gateway::{self, Endpoint};
use super::listen_options::Protocols;
use super::listener::Listener;
use crate::access::{Principal, SharedAccess, audit_refusal};
use crate::admission::address::Outcome;
use crate::admission::connection::{CloseReason, ConnectionUsage, OpenCall};
use crate::admission::pacing::{BATCH_FRAMES, Batches};
use crate::admission::progress;
use crate::admission::request_body::RequestBody;
use crate::admission::{Admission, request_body};
use crate::error::{BackendError, ELSEWHERE};
use crate::groups::convert;
use crate::groups::gate::call::ResolvedCall;
use crate::groups::route::{DedicatedPort, Routes, keep_authority};
use crate::methods::{self, Kind, Method, Shape, is_grpc};
use crate::telemetry::calls::{Call, CallMetrics, code_in};

/// The idle time after which a client is sent an HTTP/2 ping.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The bytes that HTTP/2 buffers for a stream whose client does not read.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The maximum size of an HTTP/1.1 request head. It equals the limit in HTTP/2.
const HEAD_BYTES: usize = 16 << 10;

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
    /// Admits and starts a request. `json` is the gateway endpoint and the client's HTTP version, if the request came as JSON.
    fn dispatch(
        &self,
        mut request: Request<Incoming>,
        json: Option<(&Endpoint, hyper::Version)>,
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
        // The outcome decides how the call affects the connection's balance. A call for a group's data counts against that group's
        // rate limit instead, unless its requests are a stream. An HTTP page gets `Failed` only because it has the same cost.
        let outcome = match is_grpc_call {
            true if method.is_data() && !method.has_request_stream() => Outcome::ChargedToGroup,
            true => Outcome::ServedWithoutGroupCharge,
            false => Outcome::Failed,
        };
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
                Some((endpoint, version)) => {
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
        let with_router_body = |request| RequestBody::for_router(request, &client.batches);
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
            Err(status) => {
                let mut refusal = status.into_http();
                if !is_grpc_call {
                    *refusal.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                }
                Box::pin(async { Ok(refusal) })
            }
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
            outcome,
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
        if let Some(group) = client.group {
            request.extensions_mut().insert(DedicatedPort(group));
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

/// Returns whether the client's library retries a refused stream by itself, as the official gRPC libraries do. A program may put
/// its own name before the library's in the user agent.
fn retries_refused_streams(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT);
    let agent = agent.map_or(&[][..], HeaderValue::as_bytes);
    let mut products = agent.split(|byte| *byte == b' ');
    products.any(|product| product.starts_with(b"grpc-"))
}

/// A request in progress, which completes with its response.
struct ResponseFuture {
    reply: Reply,
    /// Counts the call in the metrics.
    counted_call: Option<Call>,
    /// The call's group and credentials. This cached lookup expires after the first poll, because both may change while the call
    /// waits.
    resolved: Option<Arc<ResolvedCall>>,
    /// The call's reservations in its connection's budgets.
    reservations: Option<Arc<OpenCall>>,
    /// The client's deadline. The node enforces it too, because a lost connection may never deliver the cancellation.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Whether the call belongs to multiraft's own Node API, which reports timeouts differently from etcd's API.
    is_node_api: bool,
    /// How the call affects the connection's balance. An error code in the response overrides it.
    outcome: Outcome,
    /// Whether the call ends with `REFUSED_STREAM` without being run, because this node has failed and cannot forward it.
    is_refused_by_failed_node: bool,
    /// Whether the call may still end with `REFUSED_STREAM` after it has started. The client then retries it on another connection.
    is_retryable_once_started: bool,
}

impl Future for ResponseFuture {
    type Output = Result<Response<Body>, h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.is_refused_by_failed_node {
            return Poll::Ready(Err(Reason::REFUSED_STREAM.into()));
        }
        let polled = self.reply.as_mut().poll(cx);
        if let Some(resolved) = self.resolved.take() {
            resolved.expire();
        }
        let response = match (polled, &mut self.deadline) {
            (Poll::Ready(Ok(response)), _) => response,
            (Poll::Pending, Some(deadline)) => {
                ready!(deadline.as_mut().poll(cx));
                if self.is_node_api {
                    Status::deadline_exceeded("there was no answer in time").into_http()
                } else {
                    Status::from(BackendError::Timeout).into_http()
                }
            }
            (Poll::Pending, None) => return Poll::Pending,
        };
        // `ELSEWHERE` marks a call that had no effect, and that another node can serve. A refused stream makes the client's
        // library retry it. Otherwise a client that balances over three endpoints would see every third write fail.
        if self.is_retryable_once_started && response.headers().contains_key(ELSEWHERE) {
            return Poll::Ready(Err(Reason::REFUSED_STREAM.into()));
        }
        // Each `follow` wraps the response: the first to count its final status, the second to keep the call's reservations
        // until the response is sent.
        let mut response = match self.counted_call.take() {
            Some(counted_call) => counted_call.follow(response),
            None => response,
        };
        if let Some(reservations) = self.reservations.take() {
            reservations
                .set_outcome(code_in(response.headers()).map_or(self.outcome, Outcome::of_failure));
            response = reservations.follow(response);
        }
        Poll::Ready(Ok(response))
    }
}

/// One client's connection.
struct Client<K> {
    dispatcher: Arc<Dispatcher<K>>,
    /// The client's identity.
    principal: Arc<Principal>,
    from: SocketAddr,
    /// The group that the port is dedicated to, if any.
    group: Option<GroupId>,
    /// The kinds of request that the listen address serves.
    protocols: Protocols,
    usage: Arc<ConnectionUsage>,
    /// Limits the frames that are processed in one poll of the connection.
    batches: Arc<Batches>,
    /// The client's certificate chain, which forwarded calls carry.
    chain: Arc<[CertificateDer<'static>]>,
    /// Whether the connection is a tunnel. Each request then comes from a different client, which the forwarder identifies.
    is_tunnel: bool,
}

impl<K> Client<K> {
    /// Registers a new call in the budgets, and returns it with its client's address. A forwarded call is charged to the original
    /// client's address, not to the peer's.
    fn open_call(&self, method: Method, headers: &HeaderMap) -> (Arc<OpenCall>, SocketAddr) {
        let origin = self.is_tunnel.then(|| forward::client_address(headers));
        let Some(from) = origin.flatten() else {
            return (self.usage.open(method), self.from);
        };
        let connections = &self.dispatcher.admission.connections;
        // `holder` returns the address under which a client is counted: for IPv6, its /64 network.
        (connections.new_usage(holder(from.ip())).open(method), from)
    }
}

/// The future response to any request: the dispatcher's own future, or a boxed one for the JSON gateway and for peers.
type Responding = future::Either<ResponseFuture, BoxFuture<Response<Body>, h2::Error>>;

impl<K: DirectKvService> hyper::service::Service<Request<Incoming>> for Client<K> {
    type Response = Response<Body>;
    type Error = h2::Error;
    type Future = future::MapOk<Responding, fn(Response<Body>) -> Response<Body>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        // `track` records whether the client keeps reading a large response.
        self.respond(request).map_ok(progress::track)
    }
}

impl<K: DirectKvService> Client<K> {
    /// Passes a request to the service for peers, to the JSON gateway, or directly to the dispatcher.
    fn respond(&self, mut request: Request<Incoming>) -> Responding {
        let forwarder = self.dispatcher.forwarder.as_ref();
        if let Some(forwarder) =
            forwarder.filter(|_| self.is_tunnel && methods::is_peer_call(request.uri().path()))
        {
            let reply = forwarder.peer_service.clone().call(request);
            return future::Either::Right(Box::pin(async {
                let Ok(response) = reply.await;
                Ok(response.map(Body::new))
            }));
        }
        let version = request.version();
        // `None`: the request is not for the JSON gateway. `Some(Ok)`: its gateway endpoint. `Some(Err)`: the request is refused.
        let endpoint = if self.protocols.excludes(&request) {
            Some(Err(Status::not_found("Not Found")))
        } else {
            gateway::translate(&mut request)
        };
        future::Either::Right(match endpoint {
            None => return future::Either::Left(self.dispatcher.dispatch(request, None, self)),
            Some(Ok(endpoint)) => {
                let reply = self
                    .dispatcher
                    .dispatch(request, Some((endpoint, version)), self);
                Box::pin(async { Ok(endpoint.respond(reply.await?).await) })
            }
            Some(Err(status)) => {
                // The refusal is charged to the connection like a call.
                let is_stream = false;
                let refusal = self
                    .usage
                    .open(Method::non_grpc())
                    .follow(gateway::failure(&status, is_stream));
                Box::pin(future::ok(refusal))
            }
        })
    }
}

/// Returns the HTTP settings for client connections.
fn client_builder(concurrent_streams: u32) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        // This timeout is off because it would also run between requests. `ConnectionUsage::monitor` closes idle connections.
        .header_read_timeout(None)
        .max_buf_size(HEAD_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(concurrent_streams)
        .max_pending_accept_reset_streams(BATCH_FRAMES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .keep_alive_interval(KEEPALIVE);
    builder
}

/// Returns the HTTP settings for tunnels. A tunnel gets higher limits, because many clients share it. The forwarding node applies
/// the normal limits to each client.
pub(super) fn tunnel_builder() -> Builder<TokioExecutor> {
    let mut builder = client_builder(u32::MAX);
    builder
        .http2()
        // The limit also applies to the encoded headers, and HPACK's Huffman code takes up to 30 bits for one byte.
        .max_header_list_size(4 * crate::cluster::links::LARGE_HEAD_BYTES)
        .initial_connection_window_size(u32::MAX >> 1)
        .initial_stream_window_size(2 * crate::cluster::links::STREAM_WINDOW_BYTES)
        .max_local_error_reset_streams(None);
    builder
}

/// Why the node closes a connection.
enum Closing {
    /// The client may no longer use the connection, for this reason.
    AccessLost(&'static str),
    /// `ConnectionUsage::monitor` has found a reason, such as idleness.
    ByMonitor(CloseReason),
    NodeStopping,
}

/// Accepts connections until `shutdown` completes, and returns when all of them have ended.
pub(crate) async fn serve<K: DirectKvService + Send + Sync + 'static>(
    mut listener: Listener,
    dispatcher: Dispatcher<K>,
    shutdown: impl Future<Output = ()>,
) {
    let limits = dispatcher.admission.limits;
    let builder = client_builder(limits.concurrent_streams);
    let for_tunnels = tunnel_builder();
    let mut tunnels = dispatcher.forwarder.as_deref().map(Forwarder::tunnels);
    let dispatcher = Arc::new(dispatcher);
    let (stop, stopping) = watch::channel(());
    let mut shutdown = pin!(shutdown);
    let mut clients = JoinSet::new(); // aborting this task aborts all connections
    loop {
        // A client's connection holds a `slot` of the listener's connection limit. A tunnel holds none.
        let (mut connection, slot) = tokio::select! {
            () = &mut shutdown => break,
            Some(_) = clients.join_next() => continue,
            (connection, slot) = listener.next() => (connection, Some(slot)),
            Some(tunnel) = async { tunnels.as_mut()?.recv().await } => (tunnel.into(), None),
        };
        // Five futures each complete when the connection must be closed: `certificate_invalid`, `port_closed`, `access_lost`,
        // `revocation` and `monitor`. `close_signal`, below, combines them with the node's shutdown.
        let certificate_invalid = listener.certificate_invalid(&connection);
        let port_closed = Box::pin(connection.options.closed());
        let access = dispatcher.access.clone().filter(|_| !connection.is_tunnel);
        let batches = Arc::<Batches>::default();
        // Received frames are passed to HTTP/2 in batches, so that a burst cannot exceed the limits of the `h2` library.
        connection.enable_http2_filters(Arc::clone(&batches));
        let client = Client {
            dispatcher: Arc::clone(&dispatcher),
            principal: Principal::new(access, connection.certificate.clone()),
            from: connection.from,
            group: connection.options.group,
            protocols: connection.options.protocols,
            usage: dispatcher
                .admission
                .connections
                .new_usage(holder(connection.from.ip())),
            batches: Arc::clone(&batches),
            chain: Arc::clone(&connection.chain),
            is_tunnel: connection.is_tunnel,
        };
        let is_tunnel = client.is_tunnel;
        if !is_tunnel {
            let tenants = Arc::clone(&dispatcher.admission.tenants);
            // Received frames are charged to the connection's balance.
            connection.limit_frame_rate(Arc::clone(&client.usage.balance), tenants);
        }
        let access_lost = Arc::clone(&client.principal).access_lost();
        // Completes when the client's certificate is revoked, if it was issued to a tenant (the clients of one group).
        let revocation = match (&dispatcher.forwarder, &connection.certificate) {
            (Some(forwarder), Some(certificate)) => forwarder.revocation(certificate),
            _ => None,
        };
        let revocation = future::OptionFuture::from(revocation.map(Box::pin));
        let monitor =
            Arc::clone(&client.usage).monitor(limits.timeout, Arc::clone(&connection.written));
        let builder = if is_tunnel { &for_tunnels } else { &builder };
        let mut stopping = stopping.clone();
        // `Corked` buffers the connection's small writes, and `cork` sends them to the socket as larger ones.
        let (connection, cork) = Corked::pair(connection);
        // The futures are boxed to save memory. An async block would store each of them twice: once captured, and once pinned.
        let http_connection = builder.serve_connection(TokioIo::new(connection), client);
        let mut http_connection = Box::pin(http_connection.into_owned());
        let (certificate_invalid, access_lost, monitor) = (
            Box::pin(certificate_invalid),
            Box::pin(access_lost),
            Box::pin(monitor),
        );
        // `when_woken` polls these futures only after one of them has been woken, not on each poll of the connection.
        let close_signal = when_woken(async move {
            tokio::select! {
                () = certificate_invalid => Closing::AccessLost("its certificate has expired, or is revoked"),
                () = port_closed => Closing::AccessLost("its port no longer serves its group"),
                () = access_lost => Closing::AccessLost("it has no name, or has lost a right"),
                Some(()) = revocation => Closing::AccessLost("its tenant is deleted, or its credentials are revoked"),
                close_reason = monitor, if !is_tunnel => Closing::ByMonitor(close_reason),
                _ = stopping.changed() => Closing::NodeStopping,
            }
        });
        let serving = async move {
            let _slot = slot;
            let ended = tokio::select! {
                ended = http_connection.as_mut() => ended,
                closing = close_signal => match closing {
                    Closing::AccessLost(reason) => Err(reason.into()),
                    Closing::ByMonitor(close_reason) => {
                        if close_reason == CloseReason::Idle {
                            http_connection.as_mut().graceful_shutdown();
                            drop(tokio::time::timeout(limits.timeout, http_connection).await);
                        }
                        Err(close_reason.into())
                    }
                    Closing::NodeStopping => {
                        http_connection.as_mut().graceful_shutdown();
                        http_connection.await
                    }
                }
            };
            if let Err(error) = ended {
                tracing::debug!(error, "a client's connection has failed");
            }
        };
        // On each poll, `cork` flushes the buffered writes, and `batches` admits the next batch of frames.
        clients.spawn(cork.drive(batches.drive(serving)));
    }
    drop((listener, tunnels));
    drop(stopping);
    stop.send_replace(());
    while clients.join_next().await.is_some() {}
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::groups::Gate;
    use crate::groups::testing::{GROUPS, GroupOfOne};

    #[tokio::test]
    async fn a_call_is_resolved_again_only_after_it_has_waited() {
        let (gate, mut request) = (Gate::new(GroupOfOne::new()), tonic::Request::new(()));
        let resolved = gate
            .resolve(request.metadata(), request.extensions(), || {})
            .unwrap();
        request.extensions_mut().insert(Arc::clone(&resolved));
        // The port now selects another group. The handler sees that group only once the cached resolution has expired.
        request.extensions_mut().insert(DedicatedPort(GROUPS[1]));
        let reply = Box::pin(async move {
            assert_eq!(gate.sender(&request).unwrap().0, GROUPS[0]);
            tokio::task::yield_now().await;
            assert_eq!(gate.sender(&request).unwrap().0, GROUPS[1]);
            Ok(Response::default())
        });
        let response = ResponseFuture {
            reply,
            counted_call: None,
            resolved: Some(resolved),
            reservations: None,
            deadline: None,
            is_node_api: false,
            outcome: Outcome::ServedWithoutGroupCharge,
            is_refused_by_failed_node: false,
            is_retryable_once_started: false,
        };
        response.await.unwrap();
    }

    #[tokio::test]
    async fn a_call_times_out_at_the_clients_deadline() {
        let responding = |reply, millis, is_node_api| ResponseFuture {
            reply,
            counted_call: None,
            resolved: None,
            reservations: None,
            deadline: Some(Box::pin(tokio::time::sleep(Duration::from_millis(millis)))),
            is_node_api,
            outcome: Outcome::ServedWithoutGroupCharge,
            is_refused_by_failed_node: false,
            is_retryable_once_started: false,
        };
        // etcd's API must return etcd's own timeout error. After any other error, etcd's clients repeat the write.
        for (is_node_api, code) in [(true, Code::DeadlineExceeded), (false, Code::Unavailable)] {
            let never = Box::pin(std::future::pending());
            let ended = responding(never, 1, is_node_api).await.unwrap();
            let status = Status::from_header_map(ended.headers()).unwrap();
            assert_eq!(status.code(), code);
            assert_eq!(
                !is_node_api,
                status.message() == "etcdserver: request timed out"
            );
        }
        let at_once = Box::pin(std::future::ready(Ok(Response::default())));
        let ended = responding(at_once, 0, false).await.unwrap();
        assert!(Status::from_header_map(ended.headers()).is_none());
    }
}
