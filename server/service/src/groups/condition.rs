//! Monitors a node's *condition*: whether its disk is healthy, full, stuck (hanging or too slow) or failed.
//!
//! [`watch`] is for programs that assemble a node from its parts. A complete node instead runs all
//! [health rules](multiraft_server_cluster::internal::health), in `local/health.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::host::Host;
use multiraft_engine::traits::Log;
use multiraft_kv::KvMachine;
use multiraft_logdb::LogDb;
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::etcdserverpb::kv_server::SERVICE_NAME as KV;
use multiraft_proto::node::node_server::SERVICE_NAME as NODE;
use multiraft_server_cluster::internal::health::{Change, Condition, Leadership, STEP_PERIOD};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::local::health::host::{HostDriver, observe_disk};
use super::records::now;

/// Returns the node's current condition. A disk counts as full as soon as it refuses puts.
pub fn condition(host: &Host<KvMachine>, log: &LogDb) -> NodeCondition {
    observe_disk(host, || log.has_room()).condition().into()
}

/// Sets the status in the gRPC health service, for the whole server (the empty name) and for each service that clients query.
pub async fn tell(health: &HealthReporter, status: ServingStatus) {
    for service in ["", KV, NODE] {
        health.set_service_status(service, status).await;
    }
}

/// Keeps the health service up to date, and transfers leaderships away while the disk is full or hangs. Never returns.
pub async fn watch(host: Arc<Host<KvMachine>>, log: Arc<LogDb>, health: HealthReporter) {
    let mut driver = HostDriver::new(Arc::clone(&host), health);
    let (mut leadership, mut last_condition) = (Leadership::default(), Condition::Well);
    loop {
        driver.measure().await;
        let condition = observe_disk(&host, || log.has_room()).condition();
        if std::mem::replace(&mut last_condition, condition) != condition {
            driver.report(&Change::Condition(condition)).await;
        }
        // `step` decides whether this node gives up its leaderships, or accepts leadership again. Such a decision is a "shift".
        // This task checks no peers, so it names no preferred successors (the empty set), and assumes that a transfer is possible
        // (`|| true`).
        for shift in leadership.step(now(), condition, &BTreeSet::new(), || true) {
            driver.shift(shift).await;
        }
        tokio::time::sleep(STEP_PERIOD).await;
    }
}
