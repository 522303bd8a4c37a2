//! Assembles everything that a node serves on its API port: the gRPC services, the web console, and etcd's HTTP pages.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use multiraft_proto::FILE_DESCRIPTOR_SET;
use multiraft_proto::admin::admin_server::AdminServer;
use multiraft_proto::cluster::directory_server::DirectoryServer;
use multiraft_proto::console::console_server::ConsoleServer;
use multiraft_proto::etcdserverpb::auth_server::AuthServer;
use multiraft_proto::etcdserverpb::cluster_server::ClusterServer;
use multiraft_proto::etcdserverpb::kv_server::KvServer;
use multiraft_proto::etcdserverpb::lease_server::LeaseServer;
use multiraft_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use multiraft_proto::node::node_server::NodeServer;
use multiraft_proto::v3electionpb::election_server::ElectionServer;
use multiraft_proto::v3lockpb::lock_server::LockServer;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic_health::pb::health_server::{Health, HealthServer};

use super::console::ConsoleService;
use super::directory::DirectoryService;
use super::etcd::auth::AuthService;
use super::etcd::cluster::ClusterService;
use super::etcd::election::ElectionService;
use super::etcd::kv::KvService;
use super::etcd::lease::LeaseService;
use super::etcd::lock::LockService;
use super::etcd::maintenance::MaintenanceService;
use super::etcd::streamed;
use super::etcd::watch::WatchService;
use super::http::health;
use super::http::metrics::Metrics;
use super::{console, guard};
use crate::api::admin::AdminService;
use crate::api::node::NodeService;
use crate::console::Console;
use crate::groups::Backend;
use crate::methods::{self, is_grpc};
use crate::net::dispatch;
use crate::net::dispatch::Dispatcher;
use crate::net::forward::Forwarder;
use crate::net::listener::Listener;
use crate::operations::Operations;

/// Spawns the task that serves `port` until `stopped` completes.
pub(crate) fn serve(
    operations: &Arc<Operations>,
    health_service: HealthServer<impl Health>,
    metrics: &Arc<Metrics>,
    console: Arc<Console>,
    port: Listener,
    stopped: oneshot::Receiver<()>,
) -> Result<JoinHandle<()>, tonic_reflection::server::Error> {
    let node = operations.node.clone();
    // The agent is the part of this node that communicates with the cluster's metadata group (the directory).
    let agent = Arc::clone(&operations.agent);
    // This gauge is nonzero once the node's log or state machine has failed.
    let failed = node.host.metrics().fenced.clone();
    let call_metrics = Arc::clone(&metrics.calls);
    let health_and_metrics_routes = health::router(node.gate.clone(), Arc::clone(metrics));
    // `node.gate` is the entry point through which all services reach the groups.
    let kv_service = KvServer::new(KvService::new(node.gate.clone()))
        .max_decoding_message_size(node.gate.config().message_bytes());
    // The guard authorizes and audits each request before it reaches a service.
    let guard_layer = middleware::from_fn_with_state(node.gate.clone(), guard::guard);
    let grpc_routes = services(Arc::clone(operations), health_service)?
        .add_service(ConsoleServer::new(ConsoleService(console.clone())))
        .add_service(kv_service.clone())
        .into_axum_router()
        // These routes serve large streamed responses, and count each message against the memory budget.
        .merge(streamed::router(&node.gate))
        .layer(guard_layer);
    let console_routes = console::router(grpc_routes.clone(), console);
    // The dispatcher passes each request to its handler, or forwards the request to a node that can serve its group. KV calls
    // bypass the router, because they are the most frequent.
    let dispatcher = Dispatcher {
        kv_service: Some(kv_service),
        router: grpc_routes
            .layer(middleware::from_fn(grpc_only))
            .merge(health_and_metrics_routes)
            .merge(console_routes),
        access: node.gate.backend().access().cloned(),
        // This field has no HTTP routes, but the rules by which a request selects its group.
        routes: Some(node.gate.backend().routes().clone()),
        forwarder: Some(Forwarder::new(node.clone(), agent)),
        metrics: call_metrics,
        admission: Arc::clone(&node.gate.admission),
        failed,
    };
    let shutdown = async {
        drop(stopped.await); // a stop was requested, or the node was dropped
    };
    let serving = dispatch::serve(port, dispatcher, shutdown);
    metrics.serves_api.store(true, Ordering::Release);
    Ok(tokio::spawn(serving))
}

/// Returns the routes of all gRPC services, except for the KV and console services, which [`serve`] adds.
fn services(
    operations: Arc<Operations>,
    health_service: HealthServer<impl Health>,
) -> Result<Routes, tonic_reflection::server::Error> {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let gate = operations.node.gate.clone();
    let cluster = ClusterService {
        gate: gate.clone(),
        operations: operations.clone(),
    };
    let maintenance = MaintenanceService {
        gate: gate.clone(),
        host: operations.node.host.clone(),
        operations: operations.clone(),
    };
    Ok(Routes::new(health_service)
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?)
        .add_service(NodeServer::new(NodeService(operations.lifecycle())))
        .add_service(DirectoryServer::new(DirectoryService(operations.clone())))
        .add_service(AdminServer::new(AdminService(operations)))
        .add_service(AuthServer::new(AuthService::new(gate.clone())))
        .add_service(WatchService::new(gate.clone()))
        .add_service(LeaseServer::new(LeaseService::new(gate.clone())))
        .add_service(LockServer::new(LockService::new(gate.clone())))
        .add_service(ElectionServer::new(ElectionService::new(gate)))
        .add_service(MaintenanceServer::new(maintenance))
        .add_service(ClusterServer::new(cluster)))
}

/// Refuses requests that are not gRPC, to prevent cross-site request forgery.
///
/// Tonic accepts any request, and the port supports HTTP/1.1 for the pages. Without this check:
/// 1. an operator runs a node on their own machine;
/// 2. they open a malicious web page;
/// 3. the page's script posts to the node, which does not authenticate local clients.
///
/// A browser cannot pass the check: it uses HTTP/2 only with TLS, and sends a preflight request before it uses gRPC's content type.
async fn grpc_only(request: axum::extract::Request, next: Next) -> Response {
    if is_grpc(&request) {
        next.run(request).await
    } else if methods::descriptor(request.uri().path()).is_none() {
        StatusCode::NOT_FOUND.into_response()
    } else {
        StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response()
    }
}
