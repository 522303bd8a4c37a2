//! Collects the metrics of the node's log, transport, engine and admission control in one Prometheus registry.

use std::fmt;

use multiraft_logdb::{Disk, SnapshotDir};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::NodeParts;
use crate::telemetry::log_queue::LogQueue;

/// The number of fsyncs, labelled by their origin: the Raft log, the key-value store or the snapshot files.
#[derive(Debug)]
struct Syncs([(&'static str, Counter); 3]);

impl EncodeMetric for Syncs {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (origin, syncs) in &self.0 {
            syncs.encode(encoder.encode_family(&[("origin", *origin)])?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

/// Returns a registry with all these metrics, under the prefix `multiraft`.
pub(super) fn registry(node: &NodeParts, snapshots: &SnapshotDir, log_disk: &dyn Disk) -> Registry {
    let mut registry = Registry::default();
    let prefixed = registry.sub_registry_with_prefix("multiraft");
    node.log.metrics().register(prefixed);
    prefixed.register(
        "log_entries",
        "Entries that became durable",
        node.log.durable_entries(),
    );
    let syncs = Syncs([
        ("log", log_disk.sync_counter()),
        ("store", node.host.machine().sync_counter()),
        ("snapshots", snapshots.sync_counter()),
    ]);
    prefixed.register("fsyncs", "Syncs of files and directories", syncs);
    // `tenants` is the admission control.
    node.gate.tenants().register(prefixed);
    snapshots.metrics().register(prefixed);
    node.transport.metrics().register(prefixed);
    prefixed.register(
        "transport_heartbeats_per_frame",
        "Heartbeats that share a frame",
        node.transport.heartbeats_per_frame(),
    );
    node.host.metrics().register(prefixed);
    // The queue for the process's diagnostic output, which is unrelated to the Raft log.
    if let Some(queue) = LogQueue::of_process() {
        queue.register(prefixed);
    }
    registry
}
