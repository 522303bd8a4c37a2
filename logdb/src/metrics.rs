//! The log's Prometheus metrics.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// Counters and histograms of one log. Cloning shares them.
#[derive(Debug, Clone)]
pub struct Metrics {
    /// The number of syncs. The log writes the appends of many groups in one batch, and syncs each batch once.
    pub syncs: Counter,
    /// The duration of each sync, in seconds.
    pub sync_seconds: Histogram,
    /// The bytes written to the log's segment files, including the padding of each batch to whole pages.
    pub written_bytes: Counter,
    /// The number of batches written.
    pub batches: Counter,
    /// The number of appends that each sync has made durable.
    pub appends_per_sync: Histogram,
    /// The size of each batch in bytes, including its padding.
    pub batch_bytes: Histogram,
    /// The number of corrupt batches found by the background check that runs after a crash.
    pub damaged_batches: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            syncs: Counter::default(),
            sync_seconds: Histogram::new(exponential_buckets(50e-6, 2.0, 16)),
            written_bytes: Counter::default(),
            batches: Counter::default(),
            appends_per_sync: Histogram::new(exponential_buckets(1.0, 2.0, 12)),
            batch_bytes: Histogram::new(exponential_buckets(4096.0, 2.0, 14)),
            damaged_batches: Counter::default(),
        }
    }
}

impl Metrics {
    /// Registers the metrics, with the prefix `log_`.
    pub fn register(&self, registry: &mut Registry) {
        let log = registry.sub_registry_with_prefix("log");
        log.register("fsyncs", "Syncs of batches", self.syncs.clone());
        let sync_seconds = self.sync_seconds.clone();
        log.register("fsync_seconds", "Duration of each sync", sync_seconds);
        let written = self.written_bytes.clone();
        log.register("written_bytes", "Bytes written to segments", written);
        log.register("batches", "Batches written", self.batches.clone());
        let appends = self.appends_per_sync.clone();
        log.register("appends_per_fsync", "Appends that share a sync", appends);
        let batch_bytes = self.batch_bytes.clone();
        log.register("batch_bytes", "Bytes of each batch", batch_bytes);
        log.register(
            "damaged_batches",
            "Batches found damaged by the check after a crash",
            self.damaged_batches.clone(),
        );
    }

    /// Records a written batch of `bytes` bytes that holds `appends` appends. `sync` is the duration of its sync.
    pub(crate) fn on_batch(&self, bytes: u64, appends: u32, sync: Duration) {
        self.syncs.inc();
        self.batches.inc();
        self.written_bytes.inc_by(bytes);
        self.sync_seconds.observe(sync.as_secs_f64());
        self.appends_per_sync.observe(f64::from(appends));
        // A batch is smaller than 4 GiB.
        self.batch_bytes
            .observe(f64::from(u32::try_from(bytes).unwrap_or(u32::MAX)));
    }
}
