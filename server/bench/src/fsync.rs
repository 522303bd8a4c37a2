//! Runs `multiraft bench fsync`, which compares one write-ahead log for all groups (the shared log) with a separate file for each group.
//!
//! Both sides of the comparison run the append workload, with one writer thread for each group.

mod files;
mod other_load;
mod verdict;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};
use indicatif::ProgressBar;
use multiraft_logdb::Writes;
use serde::Serialize;

use self::files::Files;
use self::other_load::CpuTimes;
use crate::append::{self, Compaction, Plan};
use crate::args::{MAX_WRITERS, seconds};
use crate::groups::readable;
use crate::page::{self, Axis, Curve};
use crate::plot::figure_table;
use crate::stop::Signals;
use crate::sweep::progress_bar;
use crate::work_dir::{MARGIN_BYTES, WorkDir, check_disk};
use crate::{
    BenchError, Error, Figure, Latency, MAX_PAYLOAD_BYTES, OutputFormat, Running, Stop,
    append_to_log, check_new, print, print_line, write_page,
};

/// The flags of `multiraft bench fsync`.
#[derive(Debug, Args)]
pub struct FsyncArgs {
    /// An existing directory on the disk to measure.
    ///
    /// The benchmark works in a new subdirectory, multiraft-bench-…, and removes it.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Permission to use a directory on an in-memory file system.
    #[arg(long)]
    allow_tmpfs: bool,
    /// The numbers of groups, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,4,16,64,256,1024", value_parser = value_parser!(u32).range(1..=MAX_WRITERS))]
    groups: Vec<u32>,
    /// The size of an entry, in bytes.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(1..=i64::from(MAX_PAYLOAD_BYTES)))]
    payload: u32,
    /// The duration of each measurement.
    #[arg(long, default_value = "1.5", value_parser = seconds)]
    seconds: Duration,
    /// The duration of the load before each measurement.
    #[arg(long, value_name = "SECONDS", default_value = "0.5", value_parser = seconds)]
    warmup: Duration,
    /// A new file for a plot, in SVG.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Output as JSON, one object for each number of groups.
    #[arg(long)]
    json: bool,
}

/// The results for one number of groups: with the shared log (`batched`), and with a file for each group (`unbatched`).
#[derive(Serialize)]
struct Row {
    groups: u32,
    batched: Figures,
    unbatched: Figures,
}

/// The results of one side of the comparison.
#[derive(Serialize)]
struct Figures {
    appends_per_fsync: Figure,
    appends_per_s: Figure,
    latency_us: Latency,
}

#[inline(never)]
pub(crate) fn start(args: FsyncArgs) -> Running {
    Box::pin(async move {
        let mut signals = Signals::listen()?;
        signals.run_blocking(move |stop| report(&args, stop)).await
    })
}

/// Measures each number of groups, prints the results, and writes the plot if one was requested.
fn report(args: &FsyncArgs, stop: &Stop) -> Result<(), Error> {
    args.plot.as_deref().map_or(Ok(()), check_new)?;
    let group_counts: BTreeSet<u32> = args.groups.iter().copied().collect();
    // The load from other processes is sampled for the warnings below.
    let (disk_load, mut cpu_load) = (other_load::on_disk(&args.dir, stop)?, None);
    let (bar, mut rows) = (progress_bar(group_counts.len()), Vec::new());
    for groups in group_counts {
        bar.set_message(format!("groups: {groups}"));
        let cpu_before = CpuTimes::now();
        rows.push(measure(args, groups, stop, &bar)?);
        cpu_load = cpu_load.or(CpuTimes::now().load_since(cpu_before));
        bar.inc(1);
    }
    bar.finish_and_clear();
    // The two outputs are independent: a closed pipe does not prevent the plot, and a bad plot path does not prevent the table.
    let printed = if args.json {
        rows.iter()
            .try_for_each(|row| print(OutputFormat::Json, row, ""))
    } else {
        let verdict = verdict::sentence(&rows, sync_ms(&rows, args, stop)?);
        print_line(&format!("{}\n{verdict}", table(&rows, args.payload)))
    };
    for load in [cpu_load, disk_load].into_iter().flatten() {
        eprintln!(
            "warning: other processes {load}. That distorts the figures: repeat the run on an idle machine"
        );
    }
    if let Some(path) = &args.plot {
        write_page(path, &plot(&rows)?)?;
    }
    printed
}

/// Returns the median time of a single sync, in milliseconds, for the summary. The time comes from the row for one group. If `rows`
/// has no such row, that case is measured now.
fn sync_ms(rows: &[Row], args: &FsyncArgs, stop: &Stop) -> Result<f64, BenchError> {
    let median_ms = |row: &Row| row.unbatched.latency_us.p50.0 / 1e3;
    match rows.iter().find(|row| row.groups == 1) {
        Some(row) => Ok(median_ms(row)),
        None => Ok(median_ms(&measure(args, 1, stop, &ProgressBar::hidden())?)),
    }
}

/// Measures both sides for one number of groups.
fn measure(
    args: &FsyncArgs,
    groups: u32,
    stop: &Stop,
    bar: &ProgressBar,
) -> Result<Row, BenchError> {
    let keeps_files = false;
    let work_dir = WorkDir::create(&args.dir, MARGIN_BYTES, keeps_files)?;
    if !args.allow_tmpfs {
        check_disk(&args.dir)?;
    }
    let plan = Plan {
        groups,
        writers: groups,
        is_asynchronous: false,
        batch: 1,
        depth: 1,
        warmup: args.warmup,
        seconds: args.seconds,
        compaction: Compaction::Steady,
    };
    let (shared_log, _) = append_to_log(Writes::Direct, args.payload, &plan, &work_dir, stop, bar)?;
    let files = Files::create(work_dir.path(), groups, args.payload)?;
    let separate_files = append::run(&files, &plan, stop, bar, work_dir.path())?;
    Ok(Row {
        groups,
        batched: Figures {
            appends_per_fsync: shared_log.appends_per_fsync,
            appends_per_s: shared_log.appends_per_s,
            latency_us: shared_log.latency_us,
        },
        unbatched: Figures {
            appends_per_fsync: Figure(1.0),
            appends_per_s: Figure(separate_files.appends_per_s()),
            latency_us: Latency::of(&separate_files.latency),
        },
    })
}

fn table(rows: &[Row], payload: u32) -> String {
    let mut table = figure_table([
        "\nGROUPS",
        "APPENDS\nPER FSYNC",
        "BATCHED\nAPPENDS/S",
        "\nP50 ms",
        "\nP99 ms",
        "UNBATCHED\nAPPENDS/S",
        "\nP50 ms",
        "\nP99 ms",
    ]);
    for row in rows {
        let mut cells = vec![
            row.groups.to_string(),
            readable(row.batched.appends_per_fsync.0),
        ];
        for side in [&row.batched, &row.unbatched] {
            let Latency { p50, p99, .. } = side.latency_us;
            cells.extend([side.appends_per_s.0, p50.0 / 1e3, p99.0 / 1e3].map(readable));
        }
        table.add_row(cells);
    }
    format!(
        "{table}\nEach group has one append of {payload} bytes in flight. Batched: the groups share the log.\n\
         Unbatched: each group has its own file, with one fsync for each append."
    )
}

fn plot(rows: &[Row]) -> Result<String, BenchError> {
    let curves = |figure: fn(&Figures) -> f64| {
        let curve = |name: &str, side: fn(&Row) -> &Figures| {
            let points = rows
                .iter()
                .map(|row| (f64::from(row.groups), figure(side(row))));
            Curve {
                name: name.to_owned(),
                // A measurement without appends is omitted, because a logarithmic axis cannot show zero.
                points: points.filter(|point| point.1.is_normal()).collect(),
            }
        };
        [
            curve("shared log", |row| &row.batched),
            curve("one fsync each", |row| &row.unbatched),
        ]
    };
    let charts = [
        ("Appends per fsync", curves(|side| side.appends_per_fsync.0)),
        ("Appends per second", curves(|side| side.appends_per_s.0)),
        (
            "Latency at p99, ms",
            curves(|side| side.latency_us.p99.0 / 1e3),
        ),
    ];
    page::panels(Axis("groups"), &charts)
}
