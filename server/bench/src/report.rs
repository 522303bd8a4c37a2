//! The reports of `multiraft bench log`, which measures the write-ahead log that all Raft groups of a node share.
//!
//! Each run prints one JSON object. Its fields match those of the benchmarks of other log stores, so that results can be compared.
//! A `Figure` is a measured number. The suffix `_s` means seconds, and an "apparent" size is the files' length rather than their
//! allocated disk space.

use std::path::Path;

use serde::Serialize;

use super::append::{Compaction, Measurement, Plan};
use super::measure::{Figure, Latency, MIB, count_f64, disk_usage, max_rss_mib};

/// The name of this log store in comparisons with others.
pub(super) const BACKEND: &str = "multiraft";
/// The report's `variant` for an ordinary run. An append run that compacts the log continuously has the variant `steady` instead.
pub(super) const DEFAULT_VARIANT: &str = "default";
/// The text of the report's `fsync_counter`, which says what the field `fsyncs` counts.
const FSYNC_COUNTER: &str =
    "the log's Disk interface: syncs, and writes that are durable by themselves (O_DSYNC)";

/// The report of `bench log append`. The results exclude the warm-up.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct AppendReport {
    pub bench: &'static str,
    pub backend: &'static str,
    pub variant: &'static str,
    pub groups: u32,
    pub writers: u32,
    /// Whether the writers left the disk writes to the log's thread, as in a node (`--shards`).
    pub asynchronous: bool,
    /// The number of entries in one append.
    pub batch: u64,
    /// The size of one entry's payload, in bytes.
    pub payload: u32,
    /// The number of groups to which a thread appends before it waits.
    pub depth: u32,
    pub io_threads: u32,
    pub seconds: Figure,
    pub appends_per_s: Figure,
    pub entries_per_s: Figure,
    pub payload_mib_per_s: Figure,
    pub latency_us: Latency,
    pub fsyncs: u64,
    pub fsyncs_per_s: Figure,
    pub fsyncs_per_append: Figure,
    pub appends_per_fsync: Figure,
    pub fsync_counter: &'static str,
    pub disk_bytes_written_per_payload_byte: Figure,
    pub cpu_s_per_million_appends: Figure,
    pub cpu_cores_used: Figure,
    pub max_rss_mib: Figure,
    pub file_bytes_on_disk: u64,
    pub file_bytes_apparent: u64,
    pub device_bytes_written_per_payload_byte: Figure,
    pub device_flushes_per_s: Figure,
    /// The bytes that the log wrote into its segment files for each append, including padding.
    pub log_bytes_per_append: Figure,
    /// The sync calls of the whole process, including the warm-up and the comparison run on a plain file.
    pub fsyncs_of_run: u64,
    /// The results for a plain file in the same directory, unless `--no-raw` is given.
    pub raw: Option<RawAppend>,
}

/// The results of the same append workload on a plain ("raw") file.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RawAppend {
    pub appends_per_s: Figure,
    pub latency_us: Latency,
    pub fsyncs: u64,
    pub appends_per_fsync: Figure,
    pub cpu_s_per_million_appends: Figure,
    /// The log's throughput divided by the raw file's. 1 means that the log is as fast as the file.
    pub log_per_raw: Figure,
}

impl AppendReport {
    pub(super) fn new(plan: &Plan, payload: u32, measurement: &Measurement, dir: &Path) -> Self {
        let seconds = measurement.time.as_secs_f64();
        let appends = count_f64(measurement.latency.len());
        let entries = appends * count_f64(plan.batch);
        let bytes = entries * f64::from(payload);
        // `spent` is the increase of the resource counters during the measurement.
        let syncs = count_f64(measurement.spent.syncs);
        let (device_bytes, device_flushes) = (
            measurement.spent.device_bytes,
            measurement.spent.device_flushes,
        );
        let (file_bytes_on_disk, file_bytes_apparent) = disk_usage(dir);
        Self {
            bench: "append",
            backend: BACKEND,
            variant: match plan.compaction {
                Compaction::Never => DEFAULT_VARIANT,
                Compaction::Steady => "steady",
            },
            groups: plan.groups,
            writers: plan.writers,
            asynchronous: plan.is_asynchronous,
            batch: plan.batch,
            payload,
            depth: plan.depth,
            io_threads: 1,
            seconds: Figure(plan.seconds.as_secs_f64()),
            appends_per_s: Figure(appends / seconds),
            entries_per_s: Figure(entries / seconds),
            payload_mib_per_s: Figure(bytes / seconds / MIB),
            latency_us: Latency::of(&measurement.latency),
            fsyncs: measurement.spent.syncs,
            fsyncs_per_s: Figure(syncs / seconds),
            fsyncs_per_append: Figure(syncs / appends),
            appends_per_fsync: Figure(appends / syncs),
            fsync_counter: FSYNC_COUNTER,
            disk_bytes_written_per_payload_byte: Figure(
                count_f64(measurement.spent.write_bytes) / bytes,
            ),
            cpu_s_per_million_appends: Figure(measurement.spent.cpu_s / appends * 1e6),
            cpu_cores_used: Figure(measurement.spent.cpu_s / seconds),
            max_rss_mib: Figure(max_rss_mib()),
            file_bytes_on_disk,
            file_bytes_apparent,
            device_bytes_written_per_payload_byte: Figure(count_f64(device_bytes) / bytes),
            device_flushes_per_s: Figure(count_f64(device_flushes) / seconds),
            log_bytes_per_append: Figure(count_f64(measurement.log_bytes) / appends),
            fsyncs_of_run: 0,
            raw: None,
        }
    }

    /// Adds the results of the raw file to the report.
    pub(super) fn compare(&mut self, raw: &Measurement) {
        let appends = count_f64(raw.latency.len());
        let per_s = raw.appends_per_s();
        self.raw = Some(RawAppend {
            appends_per_s: Figure(per_s),
            latency_us: Latency::of(&raw.latency),
            fsyncs: raw.spent.syncs,
            appends_per_fsync: Figure(appends / count_f64(raw.spent.syncs)),
            cpu_s_per_million_appends: Figure(raw.spent.cpu_s / appends * 1e6),
            log_per_raw: Figure(self.appends_per_s.0 / per_s),
        });
    }

    /// Returns a one-line summary.
    pub fn summary(&self) -> String {
        let latency = &self.latency_us;
        let line = format!(
            "{:.0} appends/s, {:.1} for each fsync; latency p50 {:.0} µs, p99 {:.0} µs",
            self.appends_per_s.0, self.appends_per_fsync.0, latency.p50.0, latency.p99.0
        );
        match &self.raw {
            None => line,
            Some(raw) => format!(
                "{line}; {:.0} % of the {:.0} that a bare file takes here",
                raw.log_per_raw.0 * 100.0,
                raw.appends_per_s.0
            ),
        }
    }
}

/// The fields that the reports of `recover`, `read` and `compact` share. They describe the data that was loaded first.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct LoadFields {
    pub bench: &'static str,
    pub backend: &'static str,
    pub variant: &'static str,
    pub groups: u32,
    pub entries: u64,
    pub payload: u32,
    pub batch: u64,
    /// Whether the files were evicted from the page cache before the measurement.
    pub cold: bool,
    /// The seconds that writing the data took.
    pub load_s: Figure,
}

/// The report of `bench log recover`.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RecoverReport {
    #[serde(flatten)]
    pub load: LoadFields,
    /// Whether the process that wrote the log exited without closing it.
    pub crash: bool,
    pub recovery_s: Figure,
    pub mib_per_s: Figure,
    pub file_mib_per_s: Figure,
    pub entries_per_s: Figure,
    pub cpu_s: Figure,
    pub max_rss_mib: Figure,
    pub file_bytes_on_disk: u64,
    pub file_bytes_apparent: u64,
    /// The number of groups whose last index after the recovery is not the expected one.
    pub groups_wrong: u64,
    pub ok: bool,
    pub raw: Option<RawRecovery>,
}

/// The results of scanning the same entries in a plain ("raw") file.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RawRecovery {
    pub recovery_s: Figure,
    pub mib_per_s: Figure,
    /// The time of the scan divided by the log's recovery time. 1 means that the recovery is as fast as the scan.
    pub raw_time_per_log_time: Figure,
}

impl RecoverReport {
    /// Returns a one-line summary.
    pub fn summary(&self) -> String {
        let line = format!(
            "{:.3} s, {:.0} MiB/s of payload",
            self.recovery_s.0, self.mib_per_s.0
        );
        match &self.raw {
            None => line,
            Some(raw) => format!(
                "{line}; scanning a bare file takes {:.0} % of that",
                raw.raw_time_per_log_time.0 * 100.0
            ),
        }
    }
}

/// The report of `bench log read`.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ReadReport {
    #[serde(flatten)]
    pub load: LoadFields,
    pub readers: u32,
    pub groups_read: u64,
    pub entries_read: u64,
    pub entries_per_s: Figure,
    pub mib_per_s: Figure,
    pub cpu_s_per_million_entries: Figure,
    pub max_rss_mib: Figure,
    /// The number of entries that were read with wrong content.
    pub entries_wrong: u64,
    pub ok: bool,
}

impl ReadReport {
    /// Returns a one-line summary.
    pub fn summary(&self) -> String {
        format!(
            "{:.0} entries/s, {:.0} MiB/s of payload",
            self.entries_per_s.0, self.mib_per_s.0
        )
    }
}

/// The report of `bench log compact`.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct CompactReport {
    #[serde(flatten)]
    pub load: LoadFields,
    /// The total seconds, which are `truncate_s` plus `reclaim_s`.
    pub compact_s: Figure,
    /// The seconds until the compaction was durable.
    pub truncate_s: Figure,
    /// The further seconds until the disk space was free.
    pub reclaim_s: Figure,
    pub disk_bytes_before: u64,
    pub disk_bytes_after: u64,
    pub disk_bytes_reclaimed: u64,
    pub apparent_bytes_before: u64,
    pub apparent_bytes_after: u64,
    pub live_payload_bytes: u64,
    pub write_bytes: u64,
    pub fsyncs: u64,
    pub cpu_s: Figure,
    pub max_rss_mib: Figure,
    /// The number of groups whose first or last index after the compaction is not the expected one.
    pub groups_wrong: u64,
    pub ok: bool,
}

impl CompactReport {
    /// Returns a one-line summary.
    pub fn summary(&self) -> String {
        let mib = |bytes: u64| bytes >> 20;
        format!(
            "{:.3} s: {} MiB on disk before, {} after, {} MiB of payload stay",
            self.compact_s.0,
            mib(self.disk_bytes_before),
            mib(self.disk_bytes_after),
            mib(self.live_payload_bytes)
        )
    }
}
