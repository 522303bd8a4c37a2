//! Measures the resources that this process uses in a "window", the time between two samples of its counters.
//!
//! The benchmarks of Raft groups call this module. They run all three nodes and the clients in this one process.

use std::path::Path;
use std::time::Instant;

use serde_json::json;

use super::super::measure::{Counters, Figure, count_f64, max_rss_mib, proc_number};
use super::{Fields, put};

/// The clock ticks per second of the CPU times in `/proc` (`USER_HZ`).
const TICKS_PER_S: f64 = 100.0;

/// The values of all counters at one moment.
pub(super) struct Sample {
    pub at: Instant,
    /// The CPU time, disk writes and syncs so far.
    spent: Counters,
    /// The pair `[bytes, packets]` that the loopback interface has received, including the traffic of other programs.
    loopback: [u64; 2],
    /// The pair `[user time, system time]` of this process, in clock ticks.
    own_ticks: [u64; 2],
    /// The clock ticks of all cores: user, nice, system, idle, I/O wait, interrupts, soft interrupts, steal.
    machine_ticks: [u64; 8],
    /// The context switches of this process.
    context_switches: u64,
}

/// The differences between two samples, and the rates that follow from them.
pub(super) struct Window {
    seconds: f64,
    /// The CPU time, disk writes and syncs in the window.
    spent: Counters,
    /// The number of operations that completed in the window.
    ops: f64,
    /// The CPU use of this process. 100 means one whole core.
    pub cpu_percent: f64,
    /// The CPU time for each operation, in microseconds.
    pub cpu_us_per_op: f64,
    /// The bytes per second that the loopback interface has received.
    pub loopback_bytes_per_s: f64,
    /// The context switches of this process in the window.
    context_switches: f64,
    /// The packets that the loopback interface has received in the window.
    loopback_packets: f64,
    /// The increase of `Sample::own_ticks`.
    own_ticks: [f64; 2],
    /// The increase of `Sample::machine_ticks`.
    machine_ticks: [f64; 8],
}

impl Sample {
    /// Reads all counters. `dir` selects the disk to observe, and `syncs` is the number of fsyncs that the logs have counted.
    pub fn take(dir: &Path, syncs: u64) -> Self {
        Self {
            at: Instant::now(),
            spent: Counters::now(dir, syncs),
            loopback: proc_numbers("/proc/self/net/dev", " lo:", 0),
            // The user and system times are the 12th and 13th fields after the process's name.
            own_ticks: proc_numbers("/proc/self/stat", ")", 11),
            machine_ticks: proc_numbers("/proc/stat", "cpu ", 0),
            context_switches: context_switches(),
        }
    }

    /// Returns the window from `before` to this sample. `ops` is the number of operations that completed in that time.
    pub fn since(&self, before: &Self, ops: f64) -> Window {
        let seconds = (self.at - before.at).as_secs_f64();
        let spent = self.spent.since(&before.spent);
        let [loopback_bytes, loopback_packets] = increase(before.loopback, self.loopback);
        Window {
            seconds,
            ops,
            loopback_packets,
            own_ticks: increase(before.own_ticks, self.own_ticks),
            machine_ticks: increase(before.machine_ticks, self.machine_ticks),
            cpu_percent: spent.cpu_s / seconds * 100.0,
            cpu_us_per_op: spent.cpu_s / ops * 1e6,
            loopback_bytes_per_s: loopback_bytes / seconds,
            context_switches: count_f64(
                self.context_switches
                    .saturating_sub(before.context_switches),
            ),
            spent,
        }
    }
}

impl Window {
    pub fn ops_per_sync(&self) -> f64 {
        self.ops / count_f64(self.spent.syncs)
    }

    /// Adds the CPU times of this process, and the load of the whole machine, to a run's JSON report.
    fn add_cpu_to_report(&self, fields: &mut Fields) {
        let [user, system] = self.own_ticks;
        put(fields, "cpu_user_s", &Figure(user / TICKS_PER_S));
        put(fields, "cpu_sys_s", &Figure(system / TICKS_PER_S));
        let all: f64 = self.machine_ticks.iter().sum();
        let [_, _, _, idle, io_wait, _, _, steal] = self.machine_ticks;
        let busy = all - idle - io_wait - steal;
        let percent = |ticks: f64| Figure(ticks.max(0.0) / all * 100.0);
        let machine = json!({
            "busy_percent": percent(busy),
            "others_percent": percent(busy - user - system),
            "steal_percent": percent(steal),
        });
        put(fields, "machine", &machine);
    }

    /// Adds the window's results to a run's JSON report.
    pub fn add_to_report(&self, fields: &mut Fields) {
        let written = count_f64(self.spent.write_bytes);
        put(fields, "window_s", &Figure(self.seconds));
        put(fields, "fsyncs", &self.spent.syncs);
        put(fields, "cpu_percent", &Figure(self.cpu_percent));
        put(fields, "disk_bytes_written", &self.spent.write_bytes);
        put(fields, "max_rss_mib", &Figure(max_rss_mib()));
        put(fields, "fsync_source", &"the logs' own counters");
        put(fields, "device_flushes", &self.spent.device_flushes);
        let packets_per = |divisor: f64| Figure(self.loopback_packets / divisor);
        put(fields, "loopback_packets_per_s", &packets_per(self.seconds));
        self.add_cpu_to_report(fields);
        if self.ops > 0.0 {
            put(fields, "loopback_packets_per_op", &packets_per(self.ops));
            let syncs = count_f64(self.spent.syncs) / self.ops;
            put(fields, "fsyncs_per_op", &Figure(syncs));
            // Microseconds for each operation equal seconds for a million operations.
            put(fields, "cpu_s_per_million", &Figure(self.cpu_us_per_op));
            let context_switches = self.context_switches / self.ops;
            put(fields, "context_switches_per_op", &Figure(context_switches));
            put(
                fields,
                "disk_bytes_written_per_op",
                &Figure(written / self.ops),
            );
            let loopback = self.loopback_bytes_per_s * self.seconds / self.ops;
            put(fields, "loopback_bytes_per_op", &Figure(loopback));
        }
    }
}

pub(super) fn resident_kib() -> u64 {
    proc_number("/proc/self/status", "VmRSS:")
}

/// Reads `N` numbers from a file in `/proc`, starting `skipped` words after the last occurrence of `label`. A missing number is zero.
fn proc_numbers<const N: usize>(path: &str, label: &str, skipped: usize) -> [u64; N] {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let (_, rest) = text.rsplit_once(label).unwrap_or_default();
    let mut words = rest.split_whitespace().skip(skipped);
    std::array::from_fn(|_| words.next().and_then(|word| word.parse().ok()).unwrap_or(0))
}

fn increase<const N: usize>(before: [u64; N], after: [u64; N]) -> [f64; N] {
    std::array::from_fn(|index| count_f64(after[index].saturating_sub(before[index])))
}

/// Returns the total number of context switches of this process's threads.
fn context_switches() -> u64 {
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten();
    let switches_of_thread = |status: &str| {
        let names = ["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"];
        names
            .iter()
            .map(|name| proc_number(status, name))
            .sum::<u64>()
    };
    let files = tasks.flatten().map(|task| task.path().join("status"));
    files
        .map(|file| switches_of_thread(&file.to_string_lossy()))
        .sum()
}
