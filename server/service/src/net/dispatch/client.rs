//! The HTTP service of one connection. It passes each request to the `Dispatcher`, which runs the request's handler or forwards the
//! request to another node. A JSON request is first translated into gRPC.
//!
//! A *tunnel* is a connection on which another node forwards the calls of many clients. It also carries that node's own calls, which go
//! to the service for peers.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, Request, Response};
use futures_util::{TryFutureExt, future};
use hyper::body::Incoming;
use multiraft_transport::pending::holder;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

use super::response_future::ResponseFuture;
use super::{DirectKvService, Dispatcher, JsonOrigin};
use crate::access::Principal;
use crate::admission::connection::{ConnectionUsage, OpenCall};
use crate::admission::pacing::BatchDriver;
use crate::admission::progress;
use crate::groups::route::DedicatedPort;
use crate::methods::{self, Method};
use crate::net::listen_options::Protocols;
use crate::net::{forward, gateway};

/// One client's connection.
pub(super) struct Client<K> {
    pub dispatcher: Arc<Dispatcher<K>>,
    /// The client's identity.
    pub principal: Arc<Principal>,
    pub from: SocketAddr,
    /// The group that the port is dedicated to, if any.
    pub group: Option<DedicatedPort>,
    /// The kinds of request that the listen address serves.
    pub protocols: Protocols,
    /// The connection's use of its limits, such as those on open calls and on request memory.
    pub usage: Arc<ConnectionUsage>,
    /// Limits the frames that are processed in one poll of the connection.
    pub batch_driver: Arc<BatchDriver>,
    /// The client's certificate chain. It is sent along when this node forwards one of the client's calls.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// Whether the connection is a tunnel. Each request then comes from a different client, which the forwarding node identifies.
    pub is_tunnel: bool,
}

impl<K> Client<K> {
    /// Counts a new call against its client's limits, and returns the call with the client's address. A call from a tunnel is charged to
    /// the original client's address, not to that of the forwarding node.
    pub(super) fn open_call(
        &self,
        method: Method,
        headers: &HeaderMap,
    ) -> (Arc<OpenCall>, SocketAddr) {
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
        if self.protocols.excludes(&request) {
            return self.refuse(&Status::not_found("Not Found"));
        }
        let Some(translated) = gateway::translate(&mut request) else {
            return future::Either::Left(self.dispatcher.dispatch(request, None, self));
        };
        match translated {
            Ok(endpoint) => {
                let json = JsonOrigin { endpoint, version };
                let reply = self.dispatcher.dispatch(request, Some(json), self);
                future::Either::Right(Box::pin(async { Ok(endpoint.respond(reply.await?).await) }))
            }
            Err(status) => self.refuse(&status),
        }
    }

    /// Responds with an error in the JSON gateway's format. The refusal is charged to the connection like a call.
    fn refuse(&self, status: &Status) -> Responding {
        let is_stream = false;
        let call = self.usage.open(Method::non_grpc());
        let refusal = call.keep_open_until_sent(gateway::failure(status, is_stream));
        future::Either::Right(Box::pin(future::ok(refusal)))
    }
}
