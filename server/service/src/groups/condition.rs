//! Monitors a node's *condition*: whether its disk is healthy, full, stuck (hanging or too slow) or failed.
//!
//! [`watch`] checks only the disk. It is for programs that build their own node from a Raft engine (`Host`) and a log (`LogDb`).
//! The standard node runs all [health rules](multiraft_server_cluster::internal::health) instead, in `local/health.rs`.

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
    // The driver measures the disk, updates the health service, and carries out the decisions of `leadership`.
    let mut driver = HostDriver::new(Arc::clone(&host), health);
    let (mut leadership, mut last_condition) = (Leadership::default(), Condition::Well);
    loop {
        driver.measure().await;
        let condition = observe_disk(&host, || log.has_room()).condition();
        if std::mem::replace(&mut last_condition, condition) != condition {
            driver.report(&Change::Condition(condition)).await;
        }
        // This task checks no peers. It therefore prefers no node as the next leader, and assumes that a transfer is possible.
        let preferred_successors = BTreeSet::new();
        let can_transfer = || true;
        // A "shift" is a decision that this node gives up its leaderships, or accepts leadership again.
        for shift in leadership.step(
            now(),
            condition.fault(),
            &preferred_successors,
            can_transfer,
        ) {
            driver.shift(shift).await;
        }
        tokio::time::sleep(STEP_PERIOD).await;
    }
}
