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
///
/// The pair holds the sampled values, the newest first, and the number of CPU cores that the process used in the last period.
#[derive(Default)]
pub(super) struct History(pub Mutex<(Series, f64)>);

impl History {
    /// Takes a sample in each period, until the future is dropped.
    #[expect(clippy::cast_precision_loss, reason = "figures for the eye")]
    pub async fn keep(&self, node: &NodeParts) {
        // The tuple has the time (0), the CPU time (1), and the counts of committed entries (2), log syncs (3) and durable entries (4).
        let read_counters = || {
            (
                Instant::now(),
                cpu_time(),
                node.host.metrics().committed.get(),
                node.log.metrics().syncs.get(),
                node.log.durable_entries().get(),
            )
        };
        loop {
            let previous = read_counters();
            tokio::time::sleep(PERIOD).await;
            // `take_served` returns the statistics of the client requests since its previous call.
            let (now, request_stats) = (read_counters(), node.gate.tenants().traces.take_served());
            let elapsed = now.0 - previous.0;
            let rate = |count: u64| count as f32 / elapsed.as_secs_f32();
            let millis =
                |quantile| request_stats.micros.value_at_quantile(quantile) as f32 / 1000.0;
            let (series, cores) = &mut *self.0.lock();
            *cores = now.1.saturating_sub(previous.1).div_duration_f64(elapsed);
            for (values, value) in [
                (&mut series.puts, rate(request_stats.writes)),
                (&mut series.gets, rate(request_stats.reads)),
                (&mut series.p50, millis(0.5)),
                (&mut series.p99, millis(0.99)),
                (&mut series.entries, rate(now.2 - previous.2)),
                (&mut series.syncs, rate(now.3 - previous.3)),
                (&mut series.durable_entries, rate(now.4 - previous.4)),
            ] {
                values.truncate(SAMPLES - 1);
                values.insert(0, value);
            }
        }
    }
}
