//! Whether a resource that all groups share is saturated: the processors, a shard or the log's disk.

use std::num::NonZero;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::host::Host;
use multiraft_kv::KvMachine;
use multiraft_logdb::LogDb;

use crate::telemetry::process;

/// The utilisation above which queues grow quickly.
const SATURATED: f64 = 0.8;
/// With less of its processors, throttling this node would not relieve a busy machine.
const LEAST_OWN_SHARE: f64 = 0.1;
/// A mean batch of this size shows that appends queue behind the disk.
const FULL_BATCH_BYTES: u64 = 512 << 10;
/// An older sample says nothing about the present.
const STALE: Duration = Duration::from_secs(1);

/// Counters at one moment.
struct Sample {
    at: Instant,
    process_time: Duration,
    /// The busy and the total time of the machine's processors.
    machine_ticks: (u64, u64),
    shard_times: Vec<Duration>,
    log_bytes: u64,
    log_batches: u64,
}

impl Sample {
    /// The highest utilisation of any resource since an earlier sample.
    #[expect(clippy::cast_precision_loss, reason = "an estimate")]
    fn utilisation(&self, before: &Self, cores: usize) -> f64 {
        let share = |now: Duration, then| {
            now.saturating_sub(then)
                .div_duration_f64(self.at - before.at)
        };
        let ratio = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
        let (busy, total) = self.machine_ticks;
        let batches = self.log_batches - before.log_batches;
        let shards = self.shard_times.iter().zip(&before.shard_times);
        let own = share(self.process_time, before.process_time) / cores as f64;
        let machine = ratio(
            busy.saturating_sub(before.machine_ticks.0),
            total.saturating_sub(before.machine_ticks.1),
        );
        [
            own,
            if own >= LEAST_OWN_SHARE { machine } else { 0.0 },
            ratio(
                self.log_bytes - before.log_bytes,
                batches.max(1) * FULL_BATCH_BYTES,
            ),
        ]
        .into_iter()
        .chain(shards.map(|(now, then)| share(*now, *then)))
        .fold(0.0, f64::max)
    }
}

/// Each call tells whether a resource was saturated since the call before.
pub(crate) fn probe(host: Arc<Host<KvMachine>>, log: &LogDb) -> impl FnMut() -> bool + use<> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let (log, mut last) = (log.metrics(), None);
    move || {
        let now = Sample {
            at: Instant::now(),
            process_time: process::cpu_time(),
            machine_ticks: process::machine_ticks().unwrap_or_default(),
            shard_times: host.shard_times(),
            log_bytes: log.written_bytes.get(),
            log_batches: log.batches.get(),
        };
        let before = last
            .take()
            .filter(|before: &Sample| now.at - before.at < STALE);
        let is_saturated = before.is_some_and(|before| now.utilisation(&before, cores) > SATURATED);
        last = Some(now);
        is_saturated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_resource_counts() {
        let at = Instant::now();
        let sample = |seconds, process, busy, shard, log_bytes| Sample {
            at: at + Duration::from_secs(seconds),
            process_time: Duration::from_secs(process),
            machine_ticks: (busy, seconds * 100),
            shard_times: vec![Duration::ZERO, Duration::from_secs(shard)],
            log_bytes,
            log_batches: seconds,
        };
        let start = sample(0, 0, 0, 0, 0);
        for (end, is_saturated) in [
            (sample(10, 30, 700, 7, 3 << 20), false),
            (sample(10, 36, 700, 7, 3 << 20), true),
            (sample(10, 30, 900, 7, 3 << 20), true),
            (sample(10, 1, 900, 1, 3 << 20), false),
            (sample(10, 30, 700, 9, 3 << 20), true),
            (sample(10, 30, 700, 7, 5 << 20), true),
        ] {
            assert_eq!(end.utilisation(&start, 4) > SATURATED, is_saturated);
        }
    }
}
