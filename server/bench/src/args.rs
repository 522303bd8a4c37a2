//! The arguments of `multiraft bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand, ValueEnum};
use multiraft_logdb::Writes;

use crate::MAX_PAYLOAD_BYTES;

/// Upper bound for the number of writer threads.
pub(crate) const MAX_WRITERS: i64 = 4096;

/// The benchmarks of groups, which run three nodes in this process.
#[derive(Debug, Clone, Subcommand)]
pub enum GroupsCommand {
    /// Measure proposals, with clients that wait until each entry is applied.
    Replicate(GroupsBenchArgs),
    /// Measure linearizable reads at the leader.
    Read(GroupsBenchArgs),
    /// Measure the cost of idle groups.
    Idle(GroupsBenchArgs),
    /// Measure how long groups take to recover when a node fails under load.
    Failover(GroupsBenchArgs),
    /// Write entries, restart all nodes, and measure how long all groups take to recover.
    Restart(GroupsBenchArgs),
}

/// The workload of a [`GroupsCommand`], without its arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupsWorkload {
    Replicate,
    Read,
    Idle,
    Failover,
    Restart,
}

impl GroupsWorkload {
    /// Returns the name of the workload's subcommand.
    pub fn name(self) -> &'static str {
        match self {
            Self::Replicate => "replicate",
            Self::Read => "read",
            Self::Idle => "idle",
            Self::Failover => "failover",
            Self::Restart => "restart",
        }
    }
}

impl GroupsCommand {
    /// Splits the subcommand into its workload and its arguments.
    pub fn split(self) -> (GroupsWorkload, GroupsBenchArgs) {
        match self {
            Self::Replicate(args) => (GroupsWorkload::Replicate, args),
            Self::Read(args) => (GroupsWorkload::Read, args),
            Self::Idle(args) => (GroupsWorkload::Idle, args),
            Self::Failover(args) => (GroupsWorkload::Failover, args),
            Self::Restart(args) => (GroupsWorkload::Restart, args),
        }
    }
}

/// The arguments of the benchmarks of groups.
#[derive(Debug, Clone, Args)]
#[expect(clippy::struct_excessive_bools, reason = "flags")]
pub struct GroupsBenchArgs {
    /// An existing directory on the disk to measure.
    ///
    /// The benchmark creates a subdirectory, multiraft-bench-…, and touches nothing else. The default is the
    /// system's temporary directory.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub dir: PathBuf,
    /// A switch that keeps the data afterwards and prints its location.
    #[arg(long)]
    pub keep: bool,
    /// Permission to use a directory on an in-memory file system.
    #[arg(long)]
    pub allow_tmpfs: bool,
    /// The number of groups, each with three replicas.
    ///
    /// A list, such as 1,10,100, measures each number in a separate process and prints a table.
    #[arg(long, default_value = "48", value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub groups: Vec<u32>,
    /// The size of a proposal, in bytes.
    #[arg(long, default_value_t = 128,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_PAYLOAD_BYTES)))]
    pub payload: u32,
    /// The number of operations in flight across all groups.
    ///
    /// `failover` uses at least one for each group. A list, such as 1,64,4096, measures the latency at each load.
    #[arg(long, default_value = "512", value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub inflight: Vec<u32>,
    /// A shorthand for --inflight 1,8,64,512,4096,32768.
    ///
    /// It measures latency against load, for `replicate` and `read`.
    #[arg(long, conflicts_with = "inflight")]
    pub latency_curve: bool,
    /// The maximum number of operations in flight for one client.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    pub chunk: u32,
    /// The duration of the measurement, in seconds.
    ///
    /// The default is 10, and 30 for `idle`. `failover` and `restart` end when the groups have recovered.
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<Duration>,
    /// The duration of the warm-up before the measurement, in seconds.
    #[arg(long, visible_alias = "settle", default_value = "3", value_parser = seconds)]
    pub warmup: Duration,
    /// The time after which a run fails, in seconds.
    #[arg(long, value_parser = seconds)]
    pub limit: Option<Duration>,
    /// The node that `failover` stops: 0, 1 or 2.
    ///
    /// The default is the leader of the first group.
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=2))]
    pub victim: Option<u8>,
    /// The total number of entries that `restart` writes first.
    #[arg(long, default_value_t = 100_000)]
    pub entries: u64,
    /// The number of threads that run groups on each node.
    ///
    /// The default is the number of cores.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub shards: Option<u32>,
    /// TLS between the nodes, with certificates generated for this run.
    #[arg(long)]
    pub tls: bool,
    /// A new file for an HTML report with charts.
    ///
    /// The report requires a list in --groups or --inflight.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Output of all results as JSON, one object per line.
    #[arg(long)]
    pub json: bool,
    /// Output of all results as indented JSON.
    #[arg(long)]
    pub json_pretty: bool,
}

/// The arguments of `multiraft bench log`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "Each workload prints one line, or with --json one object with all results. A sweep prints a table \
    and charts, or one object for each cell. The benchmark works in a new directory below --dir and \
    removes it afterwards, even after Ctrl-C. Run it on an idle host, because the sync latency of a \
    busy one varies by a factor of three.\n\n\
    Examples:\n  \
    multiraft bench log append --dir /data --writers 64 --groups 256 --seconds 10\n  \
    multiraft bench log append --dir /data --shards 2 --groups 10000 --depth 1000\n  \
    multiraft bench log append --dir /data --sweep --html log.html\n  \
    multiraft bench log recover --dir /data --entries 1000000"
)]
pub struct BenchLogArgs {
    /// The workload.
    #[command(subcommand)]
    pub workload: LogWorkload,
    /// Output of all results as JSON, one object per line.
    #[arg(long, global = true)]
    pub json: bool,
}

/// The workloads of `multiraft bench log`.
#[derive(Debug, Clone, Subcommand)]
pub enum LogWorkload {
    /// Measure durable appends.
    ///
    /// Each thread appends to its groups in turn, and waits until each append is durable.
    Append(Box<AppendBenchArgs>),
    /// Load entries, stop, and measure how long the log takes to reopen.
    Recover(RecoverBenchArgs),
    /// Load entries, and read random groups from their first to their last entry.
    Read(ReadBenchArgs),
    /// Load entries, compact each group to its last tenth, and wait until the space is free.
    Compact(CompactBenchArgs),
    /// Load entries, keep the data, and print the elapsed seconds.
    Load(LoadBenchArgs),
}

/// The location of a benchmark's data.
#[derive(Debug, Clone, Args)]
pub struct BenchPlaceArgs {
    /// An existing directory on the disk to measure.
    ///
    /// The benchmark creates a subdirectory, multiraft-bench-…, and touches nothing else.
    #[arg(long)]
    pub dir: PathBuf,
    /// A switch that keeps the data afterwards and prints its location.
    #[arg(long)]
    pub keep: bool,
    /// The log store to measure, for scripts that compare several.
    #[arg(long, default_value = "multiraft", value_parser = PossibleValuesParser::new(["multiraft"]))]
    pub backend: String,
}

/// The compaction behaviour of groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Variant {
    /// The log grows throughout the measurement.
    Default,
    /// Groups compact their logs, so segments are reused as in a running node.
    Steady,
}

/// The I/O mode of the log's writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WritesArg {
    /// Direct, synchronous writes (`O_DIRECT`, `O_DSYNC`), if the file system supports them.
    Direct,
    /// Writes through the page cache, followed by `fdatasync`.
    Buffered,
}

impl From<WritesArg> for Writes {
    fn from(writes: WritesArg) -> Self {
        match writes {
            WritesArg::Direct => Self::Direct,
            WritesArg::Buffered => Self::Buffered,
        }
    }
}

/// The arguments of `multiraft bench log append`.
#[derive(Debug, Clone, Args)]
pub struct AppendBenchArgs {
    /// The location of the data.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// The number of groups, divided among the threads.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    pub groups: u32,
    /// The number of threads that append.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=MAX_WRITERS))]
    pub writers: u32,
    /// The number of shards that append as in a node, instead of --writers.
    ///
    /// Each shard submits one batch of --depth groups to the log's thread. It continues when the log reports the
    /// batch as durable.
    #[arg(long, conflicts_with_all = ["writers", "sweep"], value_parser = clap::value_parser!(u32).range(1..=MAX_WRITERS))]
    pub shards: Option<u32>,
    /// The number of entries in one append.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub batch: u64,
    /// The size of an entry, in bytes.
    #[arg(long, default_value_t = 256,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_PAYLOAD_BYTES)))]
    pub payload: u32,
    /// The number of groups to which a thread appends before it waits for all of them.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub depth: u32,
    /// The duration of the measurement, in seconds.
    ///
    /// The default is 5, or 1 for each cell with --sweep.
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<Duration>,
    /// The duration of the warm-up before the measurement, in seconds.
    ///
    /// The default is 1, or 0.2 with --sweep.
    #[arg(long, value_parser = seconds)]
    pub warmup: Option<Duration>,
    /// The compaction behaviour of groups.
    #[arg(long, default_value = "default")]
    pub variant: Variant,
    /// The I/O mode of the log's writes.
    #[arg(long, default_value = "direct")]
    pub writes: WritesArg,
    /// The size of the raw file, in MiB.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(64..=65_536))]
    pub raw_file_mib: u64,
    /// A switch that skips the measurement of the raw file.
    #[arg(long)]
    pub no_raw: bool,
    /// A sweep over several numbers of writers and groups.
    ///
    /// Each combination runs for --seconds. The output is a table and charts.
    #[arg(long, conflicts_with_all = ["writers", "groups"])]
    pub sweep: bool,
    /// The numbers of writers for --sweep, separated by commas.
    #[arg(long, requires = "sweep", value_delimiter = ',', value_name = "NUMBERS",
        default_value = "1,4,16,64,256,1024",
        value_parser = clap::value_parser!(u32).range(1..=MAX_WRITERS))]
    pub sweep_writers: Vec<u32>,
    /// The numbers of groups for --sweep, separated by commas.
    ///
    /// Combinations with more writers than groups are skipped.
    #[arg(long, requires = "sweep", value_delimiter = ',', value_name = "NUMBERS",
        default_value = "1,10,100,1000,10000", value_parser = clap::value_parser!(u32).range(1..))]
    pub sweep_groups: Vec<u32>,
    /// A new file for an HTML report of --sweep, with charts, percentiles and data.
    #[arg(long, requires = "sweep", value_name = "FILE")]
    pub html: Option<PathBuf>,
}

/// The entries to load.
#[derive(Debug, Clone, Args)]
pub struct LoadArgs {
    /// The number of groups.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    pub groups: u32,
    /// The total number of entries in all groups.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub entries: u64,
    /// The size of an entry, in bytes.
    #[arg(long, default_value_t = 256,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_PAYLOAD_BYTES)))]
    pub payload: u32,
    /// The number of a group's entries that are written together.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub batch: u64,
    /// The number of groups that are written together.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub load_groups: u16,
}

/// The arguments of `multiraft bench log load`.
#[derive(Debug, Clone, Args)]
pub struct LoadBenchArgs {
    /// The location of the data.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// The entries to load.
    #[command(flatten)]
    pub load: LoadArgs,
    /// A simulated crash: the process exits without closing the log.
    #[arg(long)]
    pub crash: bool,
    /// The directory of the parent benchmark, for which this process loads.
    #[arg(long, hide = true)]
    pub into: Option<PathBuf>,
    /// A switch that also loads a raw file.
    #[arg(long, hide = true)]
    pub with_raw: bool,
}

/// The arguments of `multiraft bench log recover`.
#[derive(Debug, Clone, Args)]
pub struct RecoverBenchArgs {
    /// The location of the data.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// The entries to load.
    #[command(flatten)]
    pub load: LoadArgs,
    /// A simulated crash: the loading process exits without closing the log.
    #[arg(long)]
    pub crash: bool,
    /// A cold start: the files are evicted from the page cache before they are opened.
    #[arg(long)]
    pub cold: bool,
    /// A switch that skips the measurement of the raw file.
    #[arg(long)]
    pub no_raw: bool,
}

/// The arguments of `multiraft bench log read`.
#[derive(Debug, Clone, Args)]
pub struct ReadBenchArgs {
    /// The location of the data.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// The entries to load.
    #[command(flatten)]
    pub load: LoadArgs,
    /// The duration of the measurement, in seconds.
    #[arg(long, default_value = "3", value_parser = seconds)]
    pub seconds: Duration,
    /// The number of threads that read.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub readers: u32,
    /// The approximate size of one read, in MiB.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub read_mib: u64,
    /// A cold start: the files are evicted from the page cache before they are opened.
    #[arg(long)]
    pub cold: bool,
}

/// The arguments of `multiraft bench log compact`.
#[derive(Debug, Clone, Args)]
pub struct CompactBenchArgs {
    /// The location of the data.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// The entries to load.
    #[command(flatten)]
    pub load: LoadArgs,
}

/// Parses a decimal number of seconds, between one millisecond and one day.
pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    let number: f64 = text.parse().map_err(|_| format!("`{text}` is no number"))?;
    if !(0.001..=86_400.0).contains(&number) {
        return Err("from 0.001 to 86400 seconds are allowed".to_owned());
    }
    Ok(Duration::from_secs_f64(number))
}
