//! Spawns the tasks that run for as long as the node does.

use std::sync::Arc;

use multiraft_transport::TcpTransport;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::config::Config;
use crate::groups::NodeParts;
use crate::groups::events::EventHub;
use crate::net::forward;
use crate::spawning::SpawnBoxed;
use crate::tasks::{auto_compaction, corruption, log_size, memory, saturation, scrub};
use crate::telemetry::traces::otlp;

/// Spawns the two tasks that start before the engine. One wakes the clients that watch the node's events (`Node.Watch`). The other
/// declines the calls that peers forward while this node is starting.
pub(super) fn spawn_early_tasks(events: &Arc<EventHub>, transport: &TcpTransport) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn_boxed(events.waking());
    tasks.spawn_boxed(forward::decline_calls(transport.tunnels()));
    tasks
}

/// Spawns the background tasks that maintain the node's groups. `collector` is the OpenTelemetry endpoint for traces, if any.
pub(super) fn spawn_background(
    node: &NodeParts,
    config: &Config,
    collector: Option<Channel>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    if let Some(certificates) = node.certificates.clone() {
        tasks.spawn_boxed(certificates.renew_forever());
    }
    tasks.spawn_boxed(auto_compaction::compact(
        node.gate.clone(),
        config.retention,
    ));
    if let Some(collector) = collector {
        let (gate, id) = (node.gate.clone(), config.node);
        tasks.spawn_boxed(async move { otlp::export(&gate.tenants().traces, id, collector).await });
    }
    // `tend` periodically removes the admission state of idle groups and client addresses.
    let gate = node.gate.clone();
    tasks.spawn_boxed(async move { gate.tenants().tend().await });
    // `share_fairly` throttles the busiest groups and client addresses while the node's processors or its disk are saturated.
    let (gate, is_saturated) = (
        node.gate.clone(),
        saturation::probe(node.host.clone(), &node.log),
    );
    tasks.spawn_boxed(async move { gate.tenants().share_fairly(is_saturated).await });
    let (host, log, events) = (node.host.clone(), node.log.clone(), node.events.clone());
    tasks.spawn_boxed(crate::tasks::waiting_snapshots::report(Arc::clone(&host)));
    tasks.spawn_boxed(log_size::bound(host, log, events, config.snapshot_bytes));
    let gate = node.gate.clone();
    // The address book lists where each node serves clients.
    tasks.spawn_boxed(async move { gate.backend().maintain_address_book().await });
    tasks.spawn_boxed(memory::watch(node.clone()));
    let interval = node.gate.config().scrub_interval;
    // The scrub checks the files of the key-value store for corruption.
    tasks.spawn_boxed(scrub::run(node.gate.backend().clone(), interval));
    // A restarted replica serves only after it has got a read index and applied its log up to it. `end_replays` requests that index.
    tasks.spawn_boxed(Arc::clone(node.gate.backend()).end_replays());
    // This task compares the checksums of each group's members, to detect replicas that have diverged.
    tasks.spawn_boxed(corruption::watch(
        node.gate.clone(),
        config.corrupt_check_time,
    ));
    tasks
}
