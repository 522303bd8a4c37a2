//! Builds the series of one group's keys, watchers and requests for the metrics pages, under etcd's names.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use multiraft_engine::types::GroupId;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::gauge;
use crate::groups::NodeParts;
use crate::telemetry::counts::GroupCounts;

/// Adds a group's metrics to `registry`. The state machine's metrics are omitted if its statistics are unavailable.
pub(super) async fn register(
    registry: &mut Registry,
    node: &NodeParts,
    group: GroupId,
    counts: &GroupCounts,
) {
    let started = |method| counts.calls.started_and_ended(method).0;
    let mut counters = vec![
        (
            "mvcc_range",
            "Range calls at this member",
            started("Range") + started("RangeStream"),
        ),
        ("mvcc_txn", "Txn calls at this member", started("Txn")),
        (
            "server_slow_read_indexes",
            "Reads that waited half a second for their read index",
            counts.slow_read_indexes.load(Relaxed),
        ),
    ];
    let (opened, closed) = counts.calls.started_and_ended("Watch");
    // Some of these values only rise, but are still registered as gauges. The library appends `_total` to a counter's name, and the
    // name would then differ from etcd's.
    let mut gauges = vec![
        (
            "server_learner_promote_successes",
            "Learners that calls at this member have promoted",
            counts.promotions.load(Relaxed),
        ),
        (
            "server_health_success",
            "Requests of /health that passed",
            counts.health_successes.load(Relaxed),
        ),
        (
            "server_health_failures",
            "Requests of /health that failed",
            counts.health_failures.load(Relaxed),
        ),
        (
            "debugging_mvcc_watch_stream_total",
            "Open watch streams",
            opened.saturating_sub(closed),
        ),
        (
            "debugging_mvcc_watcher_total",
            "Watchers",
            node.gate.tenant(group).watchers() as u64,
        ),
    ];
    let host = Arc::clone(&node.host);
    if let Ok(Some(statistics)) =
        tokio::task::spawn_blocking(move || host.machine().figures(group)).await
    {
        counters.extend([
            ("mvcc_put", "Applied puts", statistics.activity.puts),
            ("mvcc_delete", "Deleted keys", statistics.activity.deletions),
            (
                "server_slow_apply",
                "Batches of entries that took over 100 ms",
                statistics.activity.slow_applies,
            ),
        ]);
        gauges.extend(
            statistics
                .keys
                .map(|keys| ("debugging_mvcc_keys_total", "Keys in the index", keys)),
        );
        registry.register(
            "debugging_mvcc_current_revision",
            "The newest revision",
            ConstGauge::new(statistics.revision),
        );
        registry.register(
            "debugging_mvcc_compact_revision",
            "The compacted revision",
            ConstGauge::new(statistics.compacted),
        );
    }
    for (name, help, value) in counters {
        registry.register(name, help, ConstCounter::new(value));
    }
    for (name, help, value) in gauges {
        registry.register(name, help, gauge(value));
    }
}
