//! Reads the resource counters of this process and its disk for the benchmarks, and defines the number types of their reports.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use serde::{Serialize, Serializer};

use super::BenchError;

/// The bytes in a MiB, as a float.
pub(super) const MIB: f64 = 1_048_576.0;

/// The values of the resource counters at one moment, or their increase between two moments.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counters {
    /// The user and system time of this process, in seconds.
    pub(super) cpu_s: f64,
    /// The value of `write_bytes` in `/proc/self/io`, or zero if it cannot be read.
    pub(super) write_bytes: u64,
    /// The bytes written to the whole block device, including those of other processes and of the file system's journal.
    pub(super) device_bytes: u64,
    /// The cache flushes of the whole block device, including those of other processes and of the file system's journal.
    pub(super) device_flushes: u64,
    /// The number of syncs of the log or file that is being measured.
    pub(super) syncs: u64,
}

impl Counters {
    /// Reads the counters. `dir` selects the block device, and the caller supplies the current number of `syncs`.
    pub(super) fn now(dir: &Path, syncs: u64) -> Self {
        let (device_bytes, device_flushes) = device_counters(dir);
        Self {
            cpu_s: cpu_s(),
            write_bytes: proc_number("/proc/self/io", "write_bytes:"),
            device_bytes,
            device_flushes,
            syncs,
        }
    }

    /// Returns the increase of each counter since `before`.
    pub(super) fn since(&self, before: &Self) -> Self {
        Self {
            cpu_s: self.cpu_s - before.cpu_s,
            write_bytes: self.write_bytes - before.write_bytes,
            device_bytes: self.device_bytes - before.device_bytes,
            device_flushes: self.device_flushes - before.device_flushes,
            syncs: self.syncs - before.syncs,
        }
    }
}

/// Returns the processor time that this process has used, in seconds.
pub(super) fn cpu_s() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    count_f64(time.tv_sec.unsigned_abs()) + count_f64(time.tv_nsec.unsigned_abs()) * 1e-9
}

/// Returns the peak resident memory of this process.
pub(super) fn max_rss_mib() -> f64 {
    count_f64(proc_number("/proc/self/status", "VmHWM:")) / 1024.0
}

/// Returns the number that follows `name` in a file in `/proc`, or zero if there is none.
pub(super) fn proc_number(path: &str, name: &str) -> u64 {
    number_after(&std::fs::read_to_string(path).unwrap_or_default(), name)
}

/// Returns the number that follows `name` on the first line that starts with `name`, or zero if there is none.
pub(super) fn number_after(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    number.unwrap_or(0)
}

/// Returns the written bytes and the flushes of the block device that holds `dir`, or zeros if there is no such device.
fn device_counters(dir: &Path) -> (u64, u64) {
    const SECTOR_BYTES: u64 = 512;
    let Ok(metadata) = std::fs::metadata(dir) else {
        return (0, 0);
    };
    let (major, minor) = (
        rustix::fs::major(metadata.dev()),
        rustix::fs::minor(metadata.dev()),
    );
    let path = format!("/sys/dev/block/{major}:{minor}/stat");
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let field = |nth: usize| -> u64 {
        let field = text.split_whitespace().nth(nth);
        field.and_then(|field| field.parse().ok()).unwrap_or(0)
    };
    // Counted from 0, field 6 has the written sectors, and field 15 the completed flushes.
    (field(6) * SECTOR_BYTES, field(15))
}

/// Returns the allocated disk space and the total length of all files below `dir`, in bytes. A file that disappears is skipped.
pub(super) fn disk_usage(dir: &Path) -> (u64, u64) {
    const BLOCK_BYTES: u64 = 512;
    let (mut allocated, mut apparent) = (0, 0);
    for_each_file(dir, &mut |path| {
        if let Ok(metadata) = std::fs::symlink_metadata(path) {
            allocated += metadata.blocks() * BLOCK_BYTES;
            apparent += metadata.len();
        }
    });
    (allocated, apparent)
}

/// Syncs all files below `dir`, and evicts them from the page cache.
pub(super) fn drop_cache(dir: &Path) -> Result<(), BenchError> {
    let mut result = Ok(());
    for_each_file(dir, &mut |path| {
        let dropped = std::fs::File::open(path).and_then(|file| {
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            Ok(())
        });
        if let Err(error) = dropped {
            result = Err(BenchError::file("dropping the page cache of", path)(error));
        }
    });
    result
}

/// Syncs the whole file system that holds `dir`.
pub(super) fn sync_file_system(dir: &Path) -> Result<(), BenchError> {
    let synced = std::fs::File::open(dir).and_then(|file| Ok(rustix::fs::syncfs(&file)?));
    synced.map_err(BenchError::file("syncing the file system of", dir))
}

/// Calls `visit` for each file below `dir`, recursively. A directory that cannot be read is skipped.
pub(super) fn for_each_file(dir: &Path, visit: &mut dyn FnMut(&Path)) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => for_each_file(&entry.path(), visit),
            Ok(_) => visit(&entry.path()),
            // The entry has been deleted meanwhile.
            Err(_) => {}
        }
    }
}

/// Converts a count to a float.
#[expect(
    clippy::cast_precision_loss,
    reason = "no count of a benchmark has more than 52 bits that matter"
)]
pub(super) fn count_f64(count: u64) -> f64 {
    count as f64
}

/// A measured number. In JSON it is rounded to four decimals, and is null if it is not finite.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub(crate) struct Figure(pub f64);

impl Serialize for Figure {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_finite() {
            serializer.serialize_f64((self.0 * 1e4).round() / 1e4)
        } else {
            serializer.serialize_none()
        }
    }
}

/// The latency distribution of an operation, in microseconds.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Latency {
    pub p50: Figure,
    pub p99: Figure,
    pub p999: Figure,
    pub max: Figure,
    pub mean: Figure,
}

impl Latency {
    /// Summarises a histogram of nanoseconds.
    pub(super) fn of(histogram: &Histogram<u64>) -> Self {
        let micros_at = |quantile| Figure(count_f64(histogram.value_at_quantile(quantile)) / 1e3);
        Self {
            p50: micros_at(0.5),
            p99: micros_at(0.99),
            p999: micros_at(0.999),
            max: Figure(count_f64(histogram.max()) / 1e3),
            mean: Figure(histogram.mean() / 1e3),
        }
    }
}

/// Returns a histogram for nanoseconds, with a precision of one part in a thousand.
pub(super) fn new_histogram() -> Histogram<u64> {
    Histogram::new(3).expect("three figures are allowed")
}
