//! Reads the CPU time, disk writes and memory of the server processes from `/proc`. `multiraft bench kv` and `multiraft bench tenants`
//! report these for the processes in `--pids`.

use std::fs::read_to_string;

use serde::Serialize;

use crate::measure::{count_f64, number_after};
use crate::{BenchError, Figure};

/// Linux reports CPU time in hundredths of a second.
pub(super) const TICKS_PER_SECOND: f64 = 100.0;

/// Tells the reader of a text report what its figures of memory leave out.
pub(super) const MEMORY_NOTE: &str =
    "Neither anonymous memory nor mapped files include the page cache of unmapped files.";

/// The resource counters at one moment, summed over the processes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    cpu_ticks: u64,
    written_bytes: u64,
    /// The proportional set size, which divides shared memory among the processes that map it.
    pss_kib: u64,
    /// The part of `pss_kib` that no file backs, such as heaps and stacks.
    anonymous_kib: u64,
    /// The part of `pss_kib` in mapped files, including the program itself.
    mapped_files_kib: u64,
}

/// The servers' resource usage during the measurement.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Servers {
    /// The CPU time divided by the elapsed time.
    pub cores: Figure,
    pub written_mib_per_s: Figure,
    /// This counts a cached page of a file only while it is mapped, so it cannot compare a server that maps its data with one that
    /// reads it.
    pub pss_mib: u64,
    pub anonymous_mib: u64,
    /// The resident pages of mapped files. The page cache of unmapped files is in no field.
    pub mapped_files_mib: u64,
}

impl Usage {
    /// Reads the current counters of these processes.
    pub fn of(pids: &[u32]) -> Result<Self, BenchError> {
        let mut usage = Self::default();
        for pid in pids {
            let read = |name: &str| {
                let path = format!("/proc/{pid}/{name}");
                read_to_string(&path).map_err(BenchError::file("reading", path.as_ref()))
            };
            // The fields are counted from the end of the process's name, which may contain spaces.
            let stat = read("stat")?;
            let fields = stat
                .rsplit(')')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            // The user and system times are the 12th and 13th fields after the name.
            let times = fields
                .skip(11)
                .take(2)
                .filter_map(|ticks| ticks.parse::<u64>().ok());
            usage.cpu_ticks += times.sum::<u64>();
            usage.written_bytes += number_after(&read("io")?, "write_bytes:");
            let rollup = read("smaps_rollup")?;
            usage.pss_kib += number_after(&rollup, "Pss:");
            usage.anonymous_kib += number_after(&rollup, "Pss_Anon:");
            usage.mapped_files_kib += number_after(&rollup, "Pss_File:");
        }
        Ok(usage)
    }

    /// Returns the average rates over the `seconds` since `before`, and the current memory.
    pub fn since(self, before: Self, seconds: f64) -> Servers {
        let rate = |now: u64, earlier: u64| count_f64(now.saturating_sub(earlier)) / seconds;
        Servers {
            cores: Figure(rate(self.cpu_ticks, before.cpu_ticks) / TICKS_PER_SECOND),
            written_mib_per_s: Figure(
                rate(self.written_bytes, before.written_bytes) / f64::from(1 << 20),
            ),
            pss_mib: self.pss_kib >> 10,
            anonymous_mib: self.anonymous_kib >> 10,
            mapped_files_mib: self.mapped_files_kib >> 10,
        }
    }
}
