//! Test helpers that serve gRPC services on a loopback port. Requests pass through the same request dispatcher as on a real node.
#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use multiraft_proto::etcdserverpb::kv_server::KvServer;
use prometheus_client::metrics::gauge::Gauge;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::transport::{Channel, Endpoint};

use super::etcd::kv::KvService;
use crate::admission::Admission;
use crate::admission::address::ConnectionRate;
use crate::config::ClientLimits;
use crate::groups::testing::GroupOfOne;
use crate::net::dispatch::{self, Dispatcher};
use crate::net::listener::Listener;

/// Serves `services` on a loopback port as a node does, and returns the address.
pub async fn serve(services: tonic::service::Routes) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let dispatcher = Dispatcher {
        kv_service: None::<KvServer<KvService<GroupOfOne>>>,
        router: services.into_axum_router(),
        metrics: Arc::default(),
        admission: Admission::new(&ClientLimits::default(), Arc::default()),
        access: None,
        routes: None,
        forwarder: None,
        failed: Gauge::default(),
    };
    serve_dispatcher(listener, dispatcher);
    address
}

/// Spawns a task that serves `listener` with `dispatcher`.
pub(crate) fn serve_dispatcher(
    listener: TcpListener,
    dispatcher: Dispatcher<KvServer<KvService<GroupOfOne>>>,
) {
    tokio::spawn(dispatch::serve(
        Listener::new(
            listener,
            None,
            1000,
            ConnectionRate::of_api(Arc::clone(&dispatcher.admission.tenants)),
        ),
        dispatcher,
        pending(),
    ));
}

/// Serves `service`, and returns a connection to it. If `host` is given, the client sends it as the HTTP/2 authority (host name).
pub async fn connect<S>(service: S, host: Option<&str>) -> Channel
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + NamedService
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send + 'static,
{
    let address = serve(tonic::service::Routes::new(service)).await;
    let mut endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    if let Some(host) = host {
        endpoint = endpoint.origin(format!("http://{host}").parse().unwrap());
    }
    endpoint.connect().await.unwrap()
}
