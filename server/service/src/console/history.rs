//! Samples this node's rates and latencies for the web console, and keeps those of the last five minutes.

use std::time::{Duration, Instant};

use multiraft_proto::console::Series;
use parking_lot::Mutex;

use crate::groups::NodeParts;
use crate::telemetry::process::cpu_time;

/// The time between two samples.
const PERIOD: Duration = Duration::from_secs(2);
/// The number of samples that are kept.
pub(super) const SAMPLES: usize = 150;

/// This node's recent samples.
#[derive(Default)]
pub(super) struct History {
    pub samples: Mutex<Samples>,
}

#[derive(Default)]
pub(super) struct Samples {
    /// The sampled rates and latencies, the newest first.
    pub series: Series,
    /// The number of CPU cores that the process used in the last period.
    pub cores: f64,
}

/// The node's cumulative counters at one moment.
struct Counters {
    read_at: Instant,
    cpu_time: Duration,
    committed_entries: u64,
    log_syncs: u64,
    /// The number of log entries that have been synced to the disk.
    durable_entries: u64,
}

impl History {
    /// Takes a sample in each period, until the future is dropped.
    #[expect(clippy::cast_precision_loss, reason = "figures for the eye")]
    pub async fn run_sampler(&self, node: &NodeParts) {
        let read_counters = || Counters {
            read_at: Instant::now(),
            cpu_time: cpu_time(),
            committed_entries: node.host.metrics().committed.get(),
            log_syncs: node.log.metrics().syncs.get(),
            durable_entries: node.log.durable_entries().get(),
        };
        loop {
            let previous = read_counters();
            tokio::time::sleep(PERIOD).await;
            // `take_served` returns the statistics of the client requests since its previous call.
            let (now, request_stats) = (read_counters(), node.gate.tenants().traces.take_served());
            let elapsed = now.read_at - previous.read_at;
            let rate = |count: u64| count as f32 / elapsed.as_secs_f32();
            let millis =
                |quantile| request_stats.micros.value_at_quantile(quantile) as f32 / 1000.0;
            let Samples { series, cores } = &mut *self.samples.lock();
            *cores = now
                .cpu_time
                .saturating_sub(previous.cpu_time)
                .div_duration_f64(elapsed);
            for (values, value) in [
                (&mut series.puts, rate(request_stats.writes)),
                (&mut series.gets, rate(request_stats.reads)),
                (&mut series.p50, millis(0.5)),
                (&mut series.p99, millis(0.99)),
                (
                    &mut series.entries,
                    rate(now.committed_entries - previous.committed_entries),
                ),
                (&mut series.syncs, rate(now.log_syncs - previous.log_syncs)),
                (
                    &mut series.durable_entries,
                    rate(now.durable_entries - previous.durable_entries),
                ),
            ] {
                values.truncate(SAMPLES - 1);
                values.insert(0, value);
            }
        }
    }
}
