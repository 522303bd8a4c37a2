//! The arguments of `multiraft bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand, ValueEnum};

use multiraft_logdb::Writes;

use crate::bench::MAX_PAYLOAD_BYTES;

/// The most threads that append.
const MAX_WRITERS: i64 = 4096;

/// The arguments of `multiraft bench`.
#[derive(Debug, Clone, Args)]
pub struct BenchArgs {
    /// What to measure.
    #[command(subcommand)]
    pub command: BenchCommand,
}

/// What can be measured.
#[derive(Debug, Clone, Subcommand)]
pub enum BenchCommand {
    /// Measures the log that all groups share, beside a bare file on the same disk.
    Log(BenchLogArgs),
    /// Measures groups.
    #[command(flatten)]
    Groups(GroupsCommand),
}

/// What can be measured of groups, on three nodes in this process.
#[derive(Debug, Clone, Subcommand)]
pub enum GroupsCommand {
    /// Clients propose, and each waits until its entry is applied.
    Replicate(GroupsBenchArgs),
    /// Clients read what is newest: linearizable, at the leader.
    Read(GroupsBenchArgs),
    /// Groups that nobody uses: what do they cost?
    Idle(GroupsBenchArgs),
    /// A node dies under load: how long until its groups go on?
    Failover(GroupsBenchArgs),
    /// Writes, stops all nodes and opens them again: how long until all groups go on?
    Restart(GroupsBenchArgs),
}

/// Which one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "see GroupsCommand")]
pub enum GroupsWorkload {
    Replicate,
    Read,
    Idle,
    Failover,
    Restart,
}

impl GroupsWorkload {
    /// As in the command line.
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
    /// Which one, and how.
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

/// How groups are measured.
#[derive(Debug, Clone, Args)]
#[expect(clippy::struct_excessive_bools, reason = "flags")]
pub struct GroupsBenchArgs {
    /// An existing directory on the disk to be measured. The benchmark makes a new directory in it, multiraft-bench-…, and
    /// touches nothing else.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub dir: PathBuf,
    /// Leave the data there afterwards, and say where.
    #[arg(long)]
    pub keep: bool,
    /// Take a directory in memory too.
    #[arg(long)]
    pub allow_tmpfs: bool,
    /// The number of groups, each with three replicas. With several, as in 1,10,100, each is measured in a process of its own,
    /// and a table is printed.
    #[arg(long, default_value = "48", value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub groups: Vec<u32>,
    /// The bytes of a proposal.
    #[arg(long, default_value_t = 128,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_PAYLOAD_BYTES)))]
    pub payload: u32,
    /// Operations in flight, over all groups; a failover has at least one for each group. With several numbers, as in
    /// 1,64,4096, each is measured: latency over load.
    #[arg(long, default_value = "512", value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub inflight: Vec<u32>,
    /// Measure latency over load: the same as --inflight 1,8,64,512,4096,32768. For `replicate` and `read`.
    #[arg(long, conflicts_with = "inflight")]
    pub latency_curve: bool,
    /// The most operations that one client has in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    pub chunk: u32,
    /// How long to measure, in seconds; the default is 10, and 30 for groups that nobody uses, whose leaders speak every
    /// 22 seconds. A failover and a restart end by themselves.
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<Duration>,
    /// How long to run before that, in seconds.
    #[arg(long, visible_alias = "settle", default_value = "3", value_parser = seconds)]
    pub warmup: Duration,
    /// End a run with an error after this many seconds.
    #[arg(long, value_parser = seconds)]
    pub limit: Option<Duration>,
    /// The node that `failover` stops: 0, 1 or 2. The default is the leader of the first group.
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=2))]
    pub victim: Option<u8>,
    /// Entries that `restart` writes first, in all groups together.
    #[arg(long, default_value_t = 100_000)]
    pub entries: u64,
    /// Threads of each node that run groups. The default is the number of cores.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub shards: Option<u32>,
    /// Have the nodes talk within TLS, with certificates of this run.
    #[arg(long)]
    pub tls: bool,
    /// Write a page with curves to this new file, which needs several numbers of groups or of operations in flight.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Print all figures as JSON, one object on a line.
    #[arg(long)]
    pub json: bool,
    /// Print all figures as indented JSON.
    #[arg(long)]
    pub json_pretty: bool,
}

/// The arguments of `multiraft bench log`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Each prints a line, or with --json an object with all figures; a sweep prints a table \
    and curves, or an object for each cell. It works in a new directory below --dir and removes that, \
    also after Ctrl-C. Run it on an idle machine: on a busy one the time of a sync varies by a factor of \
    three.\n\n\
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
    /// Print all figures as JSON, one object on each line.
    #[arg(long, global = true)]
    pub json: bool,
}

/// The workloads.
#[derive(Debug, Clone, Subcommand)]
pub enum LogWorkload {
    /// Threads append to their groups in turn, and each waits until its append is durable.
    Append(Box<AppendBenchArgs>),
    /// Loads entries, stops, and measures how long the log takes to open again.
    Recover(RecoverBenchArgs),
    /// Loads entries, and reads random groups from their first to their last entry.
    Read(ReadBenchArgs),
    /// Loads entries, compacts each group to its last tenth, and waits for the space.
    Compact(CompactBenchArgs),
    /// Loads entries and leaves the data there. Prints the seconds that it took.
    Load(LoadBenchArgs),
}

/// Where to work.
#[derive(Debug, Clone, Args)]
pub struct BenchPlaceArgs {
    /// An existing directory on the disk to be measured. The benchmark makes a new directory in it,
    /// multiraft-bench-…, and touches nothing else.
    #[arg(long)]
    pub dir: PathBuf,
    /// Leave the data there afterwards, and say where.
    #[arg(long)]
    pub keep: bool,
    /// The store to be measured; for scripts that measure several.
    #[arg(long, default_value = "multiraft", value_parser = PossibleValuesParser::new(["multiraft"]))]
    pub backend: String,
}

/// How groups live.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Variant {
    /// The log grows for as long as is measured.
    Default,
    /// Groups compact their logs behind them, so that segments are used again as in a running node.
    Steady,
}

/// How a log writes its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WritesArg {
    /// Past the page cache, durable by themselves (`O_DIRECT`, `O_DSYNC`), where the file system can.
    Direct,
    /// Through the page cache, then `fdatasync`.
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
    /// Where to work.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// The number of groups, dealt out to the threads.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    pub groups: u32,
    /// The number of threads that append.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=MAX_WRITERS))]
    pub writers: u32,
    /// Append as a node does, from this many shards instead of --writers: each hands the log's thread one batch of --depth
    /// groups, and takes its next turn when the log reports the batch as durable.
    #[arg(long, conflicts_with_all = ["writers", "sweep"], value_parser = clap::value_parser!(u32).range(1..=MAX_WRITERS))]
    pub shards: Option<u32>,
    /// The entries of one append.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub batch: u64,
    /// The bytes of an entry.
    #[arg(long, default_value_t = 256,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_PAYLOAD_BYTES)))]
    pub payload: u32,
    /// The groups that a thread appends to in one round, waiting for all of them.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub depth: u32,
    /// How long to measure, in seconds. The default is 5, with --sweep 1 for each cell.
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<Duration>,
    /// How long to run before that, in seconds. The default is 1, with --sweep 0.2.
    #[arg(long, value_parser = seconds)]
    pub warmup: Option<Duration>,
    /// How groups live.
    #[arg(long, default_value = "default")]
    pub variant: Variant,
    /// How the log writes: the default, or through the page cache.
    #[arg(long, default_value = "direct")]
    pub writes: WritesArg,
    /// The size of the bare file, in MiB.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(64..=65_536))]
    pub raw_file_mib: u64,
    /// Do not measure the bare file.
    #[arg(long)]
    pub no_raw: bool,
    /// Measure many numbers of writers and groups, --seconds each, and print a table and curves.
    #[arg(long, conflicts_with_all = ["writers", "groups"])]
    pub sweep: bool,
    /// With --sweep: the numbers of writers, separated by commas.
    #[arg(long, requires = "sweep", value_delimiter = ',', value_name = "NUMBERS",
        default_value = "1,4,16,64,256,1024",
        value_parser = clap::value_parser!(u32).range(1..=MAX_WRITERS))]
    pub sweep_writers: Vec<u32>,
    /// With --sweep: the numbers of groups. Where there are more writers than groups, nothing is
    /// measured.
    #[arg(long, requires = "sweep", value_delimiter = ',', value_name = "NUMBERS",
        default_value = "1,10,100,1000,10000", value_parser = clap::value_parser!(u32).range(1..))]
    pub sweep_groups: Vec<u32>,
    /// With --sweep: write a page with the curves, the percentiles and the data to this new file.
    #[arg(long, requires = "sweep", value_name = "FILE")]
    pub html: Option<PathBuf>,
}

/// What is loaded.
#[derive(Debug, Clone, Args)]
pub struct LoadArgs {
    /// The number of groups.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    pub groups: u32,
    /// The number of entries of all groups together.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub entries: u64,
    /// The bytes of an entry.
    #[arg(long, default_value_t = 256,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_PAYLOAD_BYTES)))]
    pub payload: u32,
    /// The entries of a group that are written together.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub batch: u64,
    /// The groups that are written together.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub load_groups: u16,
}

/// The arguments of `multiraft bench log load`.
#[derive(Debug, Clone, Args)]
pub struct LoadBenchArgs {
    /// Where to work.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// What is loaded.
    #[command(flatten)]
    pub load: LoadArgs,
    /// End without closing the log.
    #[arg(long)]
    pub crash: bool,
    /// The directory of the benchmark that this process loads for.
    #[arg(long, hide = true)]
    pub into: Option<PathBuf>,
    /// Load a bare file too.
    #[arg(long, hide = true)]
    pub with_raw: bool,
}

/// The arguments of `multiraft bench log recover`.
#[derive(Debug, Clone, Args)]
pub struct RecoverBenchArgs {
    /// Where to work.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// What is loaded.
    #[command(flatten)]
    pub load: LoadArgs,
    /// The process that loads ends without closing the log.
    #[arg(long)]
    pub crash: bool,
    /// Forget what the page cache holds of the files before they are opened.
    #[arg(long)]
    pub cold: bool,
    /// Do not measure the bare file.
    #[arg(long)]
    pub no_raw: bool,
}

/// The arguments of `multiraft bench log read`.
#[derive(Debug, Clone, Args)]
pub struct ReadBenchArgs {
    /// Where to work.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// What is loaded.
    #[command(flatten)]
    pub load: LoadArgs,
    /// How long to read, in seconds.
    #[arg(long, default_value = "3", value_parser = seconds)]
    pub seconds: Duration,
    /// The number of threads that read.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub readers: u32,
    /// The MiB that one call reads, about.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub read_mib: u64,
    /// Forget what the page cache holds of the files before they are opened.
    #[arg(long)]
    pub cold: bool,
}

/// The arguments of `multiraft bench log compact`.
#[derive(Debug, Clone, Args)]
pub struct CompactBenchArgs {
    /// Where to work.
    #[command(flatten)]
    pub place: BenchPlaceArgs,
    /// What is loaded.
    #[command(flatten)]
    pub load: LoadArgs,
}

/// Seconds, with decimals, from a thousandth to a day.
fn seconds(text: &str) -> Result<Duration, String> {
    let number: f64 = text.parse().map_err(|_| format!("`{text}` is no number"))?;
    if !(0.001..=86_400.0).contains(&number) {
        return Err("from 0.001 to 86400 seconds are allowed".to_owned());
    }
    Ok(Duration::from_secs_f64(number))
}
