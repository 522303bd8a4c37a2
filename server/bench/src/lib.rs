//! The benchmarks of `multiraft bench`.
//!
//! - `kv` and `tenants` put load on any etcd endpoint.
//! - `groups` measures the Raft engine with three nodes in this process.
//! - The remaining benchmarks measure only "the log", the write-ahead log that all Raft groups of a node share. They compare the log
//!   with plain files on the same disk.
//!
//! **This crate is internal to the `multiraft` program, and can change in any release.**
//!
//! The benchmarks of the log are:
//!
//! - `append`: threads append to the log (`log_store.rs`), and then to a plain file (`raw.rs`), which gives the upper bound.
//! - `append --shards`: the threads append asynchronously, like a node's *shards*, the threads that run its groups (`shards.rs`).
//! - `append --sweep`: a *sweep* repeats a workload for many combinations of its parameters (`sweep.rs`). Each combination is a *cell*.
//!   The result is a table with charts (`plot.rs`), or an HTML page (`page.rs`).
//! - `fsync`: `append` runs for several numbers of groups, and is compared with one file for each group (`fsync.rs`).
//! - `recover`, `read` and `compact`: a child process fills a log, and `stored.rs` measures the operation on it.
//!
//! The workloads, flags and output fields match the benchmarks of other log stores, so that one script can run them all.
//!
//! Invariant: a benchmark works in its own new directory (`work_dir.rs`). It removes that directory even after a signal or a
//! failure, unless `--keep` is given.

#![forbid(unsafe_code)]

mod append;
mod args;
mod command;
mod error;
mod fsync;
mod groups;
mod kv;
mod log_store;
mod measure;
mod page;
mod payload;
mod plot;
mod raw;
mod report;
mod shards;
mod stop;
mod store;
mod stored;
mod sweep;
mod sync_counter;
mod tenants;
mod usage;
mod work_dir;

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use append::{Compaction, Plan};
pub use command::{Command, Running};
pub use error::{BenchError, Error};
use indicatif::{ProgressBar, ProgressStyle};
use log_store::LogStore;
use measure::{Figure, Latency};
use multiraft::Authentication;
use multiraft_logdb::Writes;
use payload::MAX_PAYLOAD_BYTES;
use raw::Raw;
use report::AppendReport;
use serde::Serialize;
use serde_json::{Value, json};
use shards::Shards;
use stop::Signals;
use stop::Stop;
use store::Store;
use sync_counter::NEW_LOG_SYNCS;
use work_dir::{MARGIN_BYTES, WorkDir};

use crate::args::{
    AppendBenchArgs, BenchLogArgs, GroupsCommand, GroupsWorkload, LogWorkload, Variant,
};

/// The command's name in error messages.
const WHAT: &str = "bench log";
/// The numbers of concurrent operations at which `--latency-curve` measures.
const LATENCY_CURVE: [u32; 6] = [1, 8, 64, 512, 4096, 32_768];

/// A function that returns a node's peer certificates for `--tls`. Its first call creates them in the given directory.
pub type Issuer = fn(&Path, u32) -> Result<Authentication, String>;

/// Returns the future that runs a benchmark of the log. SIGINT or SIGTERM stops the benchmark early.
#[inline(never)]
fn start_log(args: BenchLogArgs) -> Running {
    Box::pin(async move {
        let mut signals = Signals::listen()?;
        check_flags(&args.workload)?;
        signals
            .run_blocking(move |stop| run_log_benchmark(&args, stop))
            .await
    })
}

/// Returns the future that runs a benchmark of Raft groups. SIGINT or SIGTERM stops the benchmark early.
#[inline(never)]
fn start_groups(command: GroupsCommand, issuer: Issuer) -> Running {
    Box::pin(run_groups(command, issuer))
}

/// Runs a benchmark of Raft groups. A single run happens in this process, and a sweep starts a child process for each run.
async fn run_groups(command: GroupsCommand, issuer: Issuer) -> Result<(), Error> {
    let mut signals = Signals::listen()?;
    let (workload, mut args) = command.split();
    let format = match (args.json_pretty, args.json) {
        (true, _) => OutputFormat::PrettyJson,
        (false, true) => OutputFormat::Json,
        (false, false) => OutputFormat::Text,
    };
    if args.latency_curve {
        if !matches!(workload, GroupsWorkload::Replicate | GroupsWorkload::Read) {
            let message = "use --latency-curve with `replicate` or `read`";
            return Err(Error::usage(message));
        }
        args.inflight = LATENCY_CURVE.into();
    }
    let is_single_run = args.groups.len() * args.inflight.len() == 1;
    if is_single_run && args.html.is_some() {
        let message = "--html needs several --groups or --inflight (1,10,100), or --latency-curve";
        return Err(Error::usage(message));
    }
    if let Some(path) = &args.html {
        check_new(path)?;
    }
    if is_single_run {
        let limit = args.limit.unwrap_or(Duration::MAX);
        // This future ends the run early, after a signal or when the time in `--limit` has passed.
        let interruption = async {
            let signal = tokio::time::timeout(limit, signals.next()).await;
            signal.map_or(BenchError::Limit, |()| BenchError::Stopped)
        };
        let result = groups::run(workload, &args, issuer, interruption).await;
        if let Err(error) = &result
            && format != OutputFormat::Text
        {
            let report = json!({ "workload": workload.name(), "error": error.to_string() });
            print(format, &report, "")?;
        }
        let (report, summary) = result?;
        return print(format, &report, &summary);
    }
    let html = args.html.clone();
    let work = signals.run_blocking(move |stop| {
        let on_report = |run: &Value| {
            if format != OutputFormat::Text
                && let Err(error) = print(format, run, "")
            {
                eprintln!("{error}");
            }
        };
        // `Cells` collects the report of each run. The finished runs are printed even if a later one fails.
        let runs = Vec::new();
        let mut cells = groups::Cells { workload, runs };
        let result = groups::sweep(&mut cells, &args, stop, &on_report);
        (cells, result)
    });
    let (cells, result) = work.await;
    if format == OutputFormat::Text && !cells.runs.is_empty() {
        print_line(&cells.table())?;
    }
    result?;
    match html {
        Some(path) => write_page(&path, &cells.page()?),
        None => Ok(()),
    }
}

/// Fails if the output file exists already. This is checked before anything is measured.
fn check_new(path: &Path) -> Result<(), Error> {
    if path.exists() {
        let path = path.display();
        let message = format!("{path} is there already: remove it or name another");
        return Err(Error::usage(message));
    }
    Ok(())
}

/// Checks the constraints between flags that clap cannot express.
fn check_flags(workload: &LogWorkload) -> Result<(), Error> {
    let refused = |message: &str| Err(Error::usage(message));
    let load = match workload {
        // A sweep has one cell for each valid combination of groups and writers.
        LogWorkload::Append(args) if args.sweep => {
            if sweep::cells(args).is_empty() {
                return refused("no number of groups is as large as a number of writers");
            }
            return args.html.as_deref().map_or(Ok(()), check_new);
        }
        LogWorkload::Append(args) => {
            let writers = args.shards.unwrap_or(args.writers);
            if u64::from(args.groups) < u64::from(writers) * u64::from(args.depth) {
                return refused(
                    "--groups must be at least --writers times --depth: a group always has the \
                     same writer (with --shards, a shard)",
                );
            }
            return Ok(());
        }
        LogWorkload::Recover(args) => &args.load,
        LogWorkload::Read(args) => &args.load,
        LogWorkload::Compact(args) => &args.load,
        LogWorkload::Load(args) => &args.load,
    };
    if load.entries < u64::from(load.groups) {
        return refused("--entries must be at least --groups");
    }
    Ok(())
}

/// How a report is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutputFormat {
    /// A summary line, or a table and charts.
    Text,
    /// A JSON object with all results, on one line.
    Json,
    /// An indented JSON object with all results.
    PrettyJson,
}

impl OutputFormat {
    fn of_json_flag(is_json: bool) -> Self {
        if is_json { Self::Json } else { Self::Text }
    }
}

/// Runs a benchmark of the log, and prints its report.
fn run_log_benchmark(args: &BenchLogArgs, stop: &Stop) -> Result<(), Error> {
    let format = OutputFormat::of_json_flag(args.json);
    match &args.workload {
        LogWorkload::Append(args) if args.sweep => append_sweep(args, format, stop),
        LogWorkload::Append(args) => {
            let report = append_once(args, stop)?;
            print(format, &report, &report.summary())
        }
        LogWorkload::Load(args) => Ok(stored::load(args, stop)?),
        LogWorkload::Recover(args) => {
            let report = stored::recover(args, stop)?;
            print(format, &report, &report.summary())?;
            check_intact(report.ok)
        }
        LogWorkload::Read(args) => {
            let report = stored::read(args, stop)?;
            print(format, &report, &report.summary())?;
            check_intact(report.ok)
        }
        LogWorkload::Compact(args) => {
            let report = stored::compact(args, stop)?;
            print(format, &report, &report.summary())?;
            check_intact(report.ok)
        }
    }
}

/// Prints `summary` for the text format, and `report` for the JSON formats.
fn print(format: OutputFormat, report: &impl Serialize, summary: &str) -> Result<(), Error> {
    let json = match format {
        OutputFormat::Text => return print_line(summary),
        OutputFormat::Json => serde_json::to_string(report),
        OutputFormat::PrettyJson => serde_json::to_string_pretty(report),
    };
    print_line(&json.map_err(|error| Error::Output(error.into()))?)
}

fn print_line(text: &str) -> Result<(), Error> {
    writeln!(std::io::stdout(), "{text}").map_err(Error::Output)
}

/// Fails unless `is_intact`, which says whether the data that was read back equals the data that was written.
fn check_intact(is_intact: bool) -> Result<(), Error> {
    if is_intact {
        return Ok(());
    }
    Err(Error::refused(
        WHAT,
        "the log does not hold what was written",
    ))
}

/// Returns the parameters of an append run. `warmup` and `seconds` are the defaults for flags that were not given.
fn plan(args: &AppendBenchArgs, warmup: Duration, seconds: Duration) -> Plan {
    Plan {
        groups: args.groups,
        writers: args.shards.unwrap_or(args.writers),
        is_asynchronous: args.shards.is_some(),
        batch: args.batch,
        depth: args.depth,
        warmup: args.warmup.unwrap_or(warmup),
        seconds: args.seconds.unwrap_or(seconds),
        compaction: match args.variant {
            Variant::Default => Compaction::Never,
            Variant::Steady => Compaction::Steady,
        },
    }
}

/// Runs the append workload on a new log, and then on a plain file in the same directory.
fn append_once(args: &AppendBenchArgs, stop: &Stop) -> Result<AppendReport, BenchError> {
    let plan = plan(args, Duration::from_secs(1), Duration::from_secs(5));
    let raw_bytes = args.raw_file_mib << 20;
    let work = WorkDir::create(&args.place.dir, raw_bytes + MARGIN_BYTES, args.place.keep)?;
    let bar = spinner(&format!("{} writers, {} groups", plan.writers, plan.groups));
    let (mut report, mut syncs) =
        append_to_log(args.writes.into(), args.payload, &plan, &work, stop, &bar)?;
    if !args.no_raw {
        let path = work.path().join("raw.log");
        let raw = Raw::create(&path, raw_bytes, args.payload, stop)?;
        let measurement = append::run(&raw, &plan, stop, &bar, work.path())?;
        report.compare(&measurement);
        syncs += raw.syncs();
    }
    bar.finish_and_clear();
    report.fsyncs_of_run = syncs;
    Ok(report)
}

/// Runs the append sweep, and prints a table and charts or one JSON object for each run. `--html` also writes a page.
fn append_sweep(args: &AppendBenchArgs, format: OutputFormat, stop: &Stop) -> Result<(), Error> {
    let plan = plan(args, Duration::from_millis(200), Duration::from_secs(1));
    let sweep = sweep::run(args, &plan, stop)?;
    match format {
        OutputFormat::Text => print_line(&plot::text(&sweep))?,
        OutputFormat::Json | OutputFormat::PrettyJson => {
            for cell in &sweep.cells {
                print(format, cell, "")?;
            }
        }
    }
    if let Some(path) = &args.html {
        write_page(path, &page::page(&sweep)?)?;
    }
    Ok(())
}

fn write_page(path: &Path, page: &str) -> Result<(), Error> {
    let file = File::create_new(path).and_then(|mut file| file.write_all(page.as_bytes()));
    Ok(file.map_err(BenchError::file("writing", path))?)
}

/// Runs the append workload on a new log. Returns the report, and the number of syncs from the log's creation to its close.
fn append_to_log(
    writes: Writes,
    payload: u32,
    plan: &Plan,
    work: &WorkDir,
    stop: &Stop,
    bar: &ProgressBar,
) -> Result<(AppendReport, u64), BenchError> {
    let store = LogStore::open(&work.path().join("log"), writes, payload, stop)?;
    let measurement = if plan.is_asynchronous {
        append::run(&Shards::new(&store), plan, stop, bar, work.path())?
    } else {
        append::run(&store, plan, stop, bar, work.path())?
    };
    // `wrong` counts the groups for which the log does not have the expected first and last index.
    let wrong = measurement
        .bounds
        .iter()
        .filter(|(group, first, last)| !store.has_bounds(*group, *first, *last))
        .count() as u64;
    if wrong > 0 {
        return Err(BenchError::Wrong {
            what: "groups",
            wrong,
            of: measurement.bounds.len() as u64,
        });
    }
    let report = AppendReport::new(plan, payload, &measurement, work.path());
    store.close();
    // The store's counter misses the syncs that created the log.
    Ok((report, store.syncs() + NEW_LOG_SYNCS))
}

/// Returns a spinner that shows the elapsed time and the message on a terminal.
fn spinner(message: &str) -> ProgressBar {
    let bar = styled(ProgressBar::new_spinner(), "{spinner} {elapsed} {msg}");
    bar.set_message(message.to_owned());
    bar
}

fn styled(bar: ProgressBar, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template);
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}
