//! Publishes a node's condition in the gRPC health service.

use multiraft_proto::etcdserverpb::kv_server::SERVICE_NAME as KV;
use multiraft_proto::node::node_server::SERVICE_NAME as NODE;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// Sets the status in the gRPC health service, for the whole server (the empty name) and for each service that clients query.
pub async fn tell(health: &HealthReporter, status: ServingStatus) {
    for service in ["", KV, NODE] {
        health.set_service_status(service, status).await;
    }
}
