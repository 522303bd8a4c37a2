//! Detects CPU and disk load from other processes, which would distort the fsync benchmark.
//!
//! The disk is sampled only before the run. During the run, the benchmark causes writes to the file system's journal, and those writes
//! would look like load from another process.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::measure::{Counters, MIB, count_f64, cpu_s};
use crate::usage::TICKS_PER_SECOND;
use crate::{BenchError, Stop};

/// How long the disk is observed before the run.
const DISK_SAMPLE_TIME: Duration = Duration::from_millis(500);
/// An idle machine stays below these three limits. The CPU share includes the kernel threads that work for the benchmark.
const IDLE_CPU_SHARE: f64 = 0.25;
const IDLE_MIB_PER_S: f64 = 4.0;
const IDLE_FLUSHES_PER_S: f64 = 20.0;

/// Cumulative times over all cores, in seconds: the busy time of other processes, and the total time.
#[derive(Clone, Copy)]
pub(super) struct CpuTimes {
    other_processes_s: f64,
    total_s: f64,
}

impl CpuTimes {
    pub fn now() -> Self {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        Self::parse(&stat, cpu_s())
    }

    /// Parses the first line of `/proc/stat`. `own_s` is the CPU time of this process, in seconds.
    fn parse(stat: &str, own_s: f64) -> Self {
        let mut fields = stat.split_whitespace().skip(1);
        let [user, nice, system, idle, iowait, irq, softirq, steal] = std::array::from_fn(|_| {
            let ticks = fields.next().and_then(|field| field.parse().ok());
            count_f64(ticks.unwrap_or(0)) / TICKS_PER_SECOND
        });
        let busy = user + nice + system;
        Self {
            other_processes_s: busy - own_s,
            total_s: busy + idle + iowait + irq + softirq + steal,
        }
    }

    /// Describes the CPU load of other processes since `before`. Returns `None` if the machine was otherwise idle.
    pub fn load_since(self, before: Self) -> Option<String> {
        let share =
            (self.other_processes_s - before.other_processes_s) / (self.total_s - before.total_s);
        (share > IDLE_CPU_SHARE).then(|| format!("used {:.0} % of the CPU", share * 100.0))
    }
}

/// Samples and describes the load on the disk that holds `dir`. Returns `None` if the disk is idle.
pub(super) fn on_disk(dir: &Path, stop: &Stop) -> Result<Option<String>, BenchError> {
    let (started_at, start_counters) = (Instant::now(), Counters::now(dir, 0));
    stop.sleep_until(started_at + DISK_SAMPLE_TIME, || Ok(()))?;
    Ok(disk_load(
        &Counters::now(dir, 0).since(&start_counters),
        started_at.elapsed(),
    ))
}

/// Describes the disk load that `counters` show over `time`. Returns `None` if the load is within the limits for an idle machine.
fn disk_load(counters: &Counters, time: Duration) -> Option<String> {
    let rate = |count| count_f64(count) / time.as_secs_f64();
    let (mib, flushes) = (
        rate(counters.device_bytes) / MIB,
        rate(counters.device_flushes),
    );
    (mib > IDLE_MIB_PER_S || flushes > IDLE_FLUSHES_PER_S)
        .then(|| format!("wrote {mib:.1} MiB/s to the disk, with {flushes:.0} flushes/s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_of_other_processes_is_load() {
        let before = CpuTimes::parse("cpu  100 0 100 100 0 0 0 0 0 0", 1.0);
        let load =
            |own_s| CpuTimes::parse("cpu  200 100 200 150 50 0 0 0 0 0", own_s).load_since(before);
        assert_eq!(load(2.0).as_deref(), Some("used 50 % of the CPU"));
        assert_eq!(load(3.5), None);
        let unknown = |own_s| CpuTimes::parse("", own_s);
        assert_eq!(unknown(2.0).load_since(unknown(1.0)), None);
    }

    #[test]
    fn high_write_or_flush_rates_count_as_disk_load() {
        for (device_bytes, device_flushes, want) in
            [(1 << 20, 2, false), (9 << 20, 0, true), (4096, 99, true)]
        {
            let counters = Counters {
                device_bytes,
                device_flushes,
                ..Counters::default()
            };
            assert_eq!(disk_load(&counters, Duration::from_secs(1)).is_some(), want);
        }
    }
}
