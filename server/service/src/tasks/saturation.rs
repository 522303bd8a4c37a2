//! Detects the saturation of a resource that all groups share: the processors, a shard (an engine thread) or the log's disk.
//!
//! Admission control throttles the busiest groups only while such a resource is saturated.

use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::host::Host;
use multiraft_kv::KvMachine;
use multiraft_logdb::LogDb;

use crate::telemetry::cgroup::CpuLimit;
use crate::telemetry::process;

/// The utilisation above which queues grow quickly.
const SATURATED: f64 = 0.8;
/// The load of the machine and of the cgroups counts only if this process has at least this CPU utilisation. Below it, other
/// programs cause the load, and throttling this node would not help.
const MIN_OWN_UTILISATION: f64 = 0.1;
/// The disk counts as fully used when the Raft log spends this fraction of the time on large writes. The fraction is below 1, because
/// the key-value store writes the same bytes again, to its own files.
const LOG_TIME_AT_FULL_LOAD: f64 = 0.5;
/// The maximum age of the previous sample. An older one says nothing about the current load.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(1);

/// The time after which the CPU quota is read again, because it can change while the node runs.
const QUOTA_LIFETIME: Duration = Duration::from_secs(2);

/// The cumulative busy times of the shared resources at one moment.
struct Sample {
    at: Instant,
    /// The CPU time of this process.
    process_time: Duration,
    /// The busy time and the total time of each resource that other programs use too: the machine's processors (in clock ticks), and
    /// each cgroup's CPU quota (in the kernel's scheduling periods).
    system_times: Vec<(u64, u64)>,
    /// The busy time of each shard.
    shard_times: Vec<Duration>,
    /// The time that the log has spent writing large batches.
    large_batch_time: Duration,
}

impl Sample {
    /// Returns the highest utilisation of any resource since an earlier sample.
    #[expect(clippy::cast_precision_loss, reason = "an estimate")]
    fn utilisation(&self, previous: &Self, cores: f64) -> f64 {
        let busy_fraction = |now: Duration, earlier| {
            now.saturating_sub(earlier)
                .div_duration_f64(self.at - previous.at)
        };
        let ratio = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
        let process = busy_fraction(self.process_time, previous.process_time) / cores;
        let busiest_system = std::iter::zip(&self.system_times, &previous.system_times)
            .map(|((busy, total), (was_busy, was_total))| {
                ratio(
                    busy.saturating_sub(*was_busy),
                    total.saturating_sub(*was_total),
                )
            })
            .fold(0.0, f64::max);
        let system = if process >= MIN_OWN_UTILISATION {
            busiest_system
        } else {
            0.0
        };
        let disk =
            busy_fraction(self.large_batch_time, previous.large_batch_time) / LOG_TIME_AT_FULL_LOAD;
        let shards = std::iter::zip(&self.shard_times, &previous.shard_times)
            .map(|(now, earlier)| busy_fraction(*now, *earlier));
        shards.chain([process, system, disk]).fold(0.0, f64::max)
    }
}

/// Returns a function that tells whether any resource was saturated since the previous call of that function.
pub(crate) fn probe(host: Arc<Host<KvMachine>>, log: &LogDb) -> impl FnMut() -> bool + use<> {
    let (large_batch_micros, mut last_sample) = (log.large_batch_micros(), None);
    let (mut quota, mut quota_read_at) = (CpuLimit::read(), Instant::now());
    move || {
        if quota_read_at.elapsed() > QUOTA_LIFETIME {
            (quota, quota_read_at) = (CpuLimit::read(), Instant::now());
        }
        let machine = process::machine_ticks().unwrap_or_default();
        let now = Sample {
            at: Instant::now(),
            process_time: process::cpu_time(),
            // A cgroup counts as busy in the periods in which the kernel has throttled it.
            system_times: [machine]
                .into_iter()
                .chain(quota.throttled_periods())
                .collect(),
            shard_times: host.shard_times(),
            large_batch_time: Duration::from_micros(large_batch_micros.get()),
        };
        let previous = last_sample
            .take()
            .filter(|previous: &Sample| now.at - previous.at < MAX_SAMPLE_AGE);
        let is_saturated =
            previous.is_some_and(|previous| now.utilisation(&previous, quota.cores) > SATURATED);
        last_sample = Some(now);
        is_saturated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_saturated_resource_saturates_the_node() {
        let at = Instant::now();
        // The arguments are the elapsed seconds, the CPU seconds, the machine's busy ticks (of 100 a second), and the busy seconds
        // of a shard and of the log.
        let sample = |seconds, process, busy, shard, log| Sample {
            at: at + Duration::from_secs(seconds),
            process_time: Duration::from_secs(process),
            system_times: vec![(0, seconds), (busy, seconds * 100)],
            shard_times: vec![Duration::ZERO, Duration::from_secs(shard)],
            large_batch_time: Duration::from_secs(log),
        };
        let start = sample(0, 0, 0, 0, 0);
        for (end, is_saturated) in [
            // The node has 4 cores.
            (sample(10, 30, 700, 7, 3), false),
            (sample(10, 36, 700, 7, 3), true), // the process
            (sample(10, 30, 900, 7, 3), true), // the machine
            (sample(10, 1, 900, 1, 3), false), // the machine, because of other programs
            (sample(10, 30, 700, 9, 3), true), // a shard
            (sample(10, 30, 700, 7, 5), true), // the log
        ] {
            assert_eq!(end.utilisation(&start, 4.0) > SATURATED, is_saturated);
        }
        let on_idle_machine = sample(100, 14, 0, 0, 0);
        assert!(on_idle_machine.utilisation(&start, 0.15) > SATURATED);
        assert!(on_idle_machine.utilisation(&start, 0.5) < SATURATED);
    }
}
