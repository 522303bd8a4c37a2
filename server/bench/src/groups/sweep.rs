//! Runs a sweep: one workload, repeated for each combination of a number of Raft groups and a number of operations in flight.
//! `multiraft bench` runs a sweep if these flags give more than one combination.
//!
//! The result is a table, or an HTML page with charts. Each combination ("cell") runs in its own process, so that it does not
//! inherit memory from the previous one.

use std::process::Command;

use serde_json::Value;

use super::super::page::{Axis, Curve, html_page};
use super::super::plot::figure_table;
use super::super::work_dir::WorkDir;
use super::super::{BenchError, Stop, stored};
use crate::args::{GroupsBenchArgs, GroupsWorkload};

/// A column of the table: its title, the JSON pointer to its value in a run's report, and the divisor that converts that value to the
/// column's unit.
type Column = (&'static str, &'static str, f64);

/// The reports of a sweep, ordered by the number of groups and then by the operations in flight.
pub(crate) struct Cells {
    pub workload: GroupsWorkload,
    pub runs: Vec<Value>,
}

/// Runs the workload for each combination, and passes each report to `on_report`.
///
/// After a failure, `cells` still holds the reports of the earlier runs.
pub(crate) fn sweep(
    cells: &mut Cells,
    args: &GroupsBenchArgs,
    stop: &Stop,
    on_report: &dyn Fn(&Value),
) -> Result<(), BenchError> {
    let program = std::env::current_exe().map_err(BenchError::io("finding this program"))?;
    // The child processes work inside this directory, because a killed child cannot remove its own files.
    // The 0 means that no minimum of free space is required.
    let work = WorkDir::create(&args.dir, 0, args.keep)?;
    for groups in &args.groups {
        for inflight in &args.inflight {
            let mut command = Command::new(&program);
            command.args(["bench", cells.workload.name(), "--json"]);
            command.arg("--dir").arg(work.path());
            for (flag, value) in [
                ("--groups", groups.to_string()),
                ("--inflight", inflight.to_string()),
                ("--payload", args.payload.to_string()),
                ("--chunk", args.chunk.to_string()),
                ("--entries", args.entries.to_string()),
                ("--warmup", args.warmup.as_secs_f64().to_string()),
            ] {
                command.args([flag, &value]);
            }
            for (flag, value) in [
                ("--seconds", args.seconds.map(|time| time.as_secs_f64())),
                ("--limit", args.limit.map(|time| time.as_secs_f64())),
                ("--shards", args.shards.map(f64::from)),
                ("--victim", args.victim.map(f64::from)),
            ] {
                command.args(value.map(|value| format!("{flag}={value}")));
            }
            command.args(args.allow_tmpfs.then_some("--allow-tmpfs"));
            command.args(args.keep.then_some("--keep"));
            command.args(args.tls.then_some("--tls"));
            let output = stored::run_child(command, "starting a child that measures", stop)?;
            let run = serde_json::from_str(&output);
            let run = run.map_err(|error| BenchError::Node(error.to_string()))?;
            on_report(&run);
            cells.runs.push(run);
        }
    }
    Ok(())
}

impl Cells {
    fn columns(&self) -> &'static [Column] {
        match self.workload {
            GroupsWorkload::Replicate => &[
                ("proposals/s", "/proposals_per_s", 1.0),
                ("appends/fsync", "/appends_per_fsync", 1.0),
                ("p50 ms", "/latency_us/p50", 1e3),
                ("p99 ms", "/latency_us/p99", 1e3),
                ("CPU µs each", "/cpu_s_per_million", 1.0),
                ("MiB", "/rss_mib", 1.0),
                ("set up in s", "/setup_s", 1.0),
            ],
            GroupsWorkload::Read => &[
                ("reads/s", "/reads_per_s", 1.0),
                ("p50 ms", "/latency_us/p50", 1e3),
                ("p99 ms", "/latency_us/p99", 1e3),
                ("CPU µs each", "/cpu_s_per_million", 1.0),
                ("MiB", "/rss_mib", 1.0),
            ],
            GroupsWorkload::Idle => &[
                ("% of a core", "/cpu_percent", 1.0),
                ("network bytes/s", "/loopback_bytes_per_s", 1.0),
                ("MiB", "/rss_mib", 1.0),
                ("KiB a group", "/rss_per_group_kib", 1.0),
            ],
            GroupsWorkload::Failover => &[
                ("commits again, p50 ms", "/recovery_ms/p50", 1.0),
                ("p99 ms", "/recovery_ms/p99", 1.0),
                (
                    "pause of the others, p99 ms",
                    "/unaffected_commit_gap_ms/p99",
                    1.0,
                ),
            ],
            GroupsWorkload::Restart => &[
                ("all commit again in s", "/ready_s", 1.0),
                ("logs open in s", "/hosts_open_s", 1.0),
                ("MiB", "/rss_mib", 1.0),
            ],
        }
    }

    /// Renders the results as a text table.
    pub fn table(&self) -> String {
        let names = self.columns().iter().map(|(name, ..)| *name);
        let mut table = figure_table(["groups", "in flight"].into_iter().chain(names));
        for run in &self.runs {
            let parameters =
                ["/config/groups", "/config/inflight"].map(|pointer| number(run, pointer, 1.0));
            let parameters = parameters.map(|number| format!("{number:.0}"));
            let figures = self.columns().iter();
            let figures =
                figures.map(|(_, pointer, divisor)| readable(number(run, pointer, *divisor)));
            table.add_row(parameters.into_iter().chain(figures));
        }
        table.to_string()
    }

    /// Renders the results as an HTML page. The x-axis shows the operations in flight, or the groups if only those vary.
    pub fn page(&self) -> Result<String, BenchError> {
        let distinct_values = |pointer| {
            let mut all: Vec<f64> = self
                .runs
                .iter()
                .map(|run| number(run, pointer, 1.0))
                .collect();
            all.sort_by(f64::total_cmp);
            all.dedup();
            all
        };
        let (groups_pointer, inflight_pointer) = ("/config/groups", "/config/inflight");
        // One parameter (`x_pointer`) is the x-value. Each value of the other parameter (`curve_pointer`) gets its own curve.
        let (axis, x_pointer, curve_pointer, curve_label) =
            if distinct_values(inflight_pointer).len() > 1 {
                (
                    Axis("operations in flight"),
                    inflight_pointer,
                    groups_pointer,
                    "groups",
                )
            } else {
                (
                    Axis("groups"),
                    groups_pointer,
                    inflight_pointer,
                    "in flight",
                )
            };
        let curve_values = distinct_values(curve_pointer);
        let curve = |value: &f64, (_, pointer, divisor): &Column| {
            let runs = self.runs.iter();
            // The values are whole numbers, so this is a test for equality.
            let runs = runs.filter(|run| (number(run, curve_pointer, 1.0) - value).abs() < 0.5);
            let points =
                runs.map(|run| (number(run, x_pointer, 1.0), number(run, pointer, *divisor)));
            Curve {
                name: format!("{value:.0} {curve_label}"),
                // A logarithmic axis can show only positive values.
                points: points.filter(|(_, y)| *y > 0.0).collect(),
            }
        };
        let charts = self.columns().iter().map(|column| {
            let curves = curve_values.iter().map(|value| curve(value, column));
            let (title, ..) = *column;
            (title, curves.collect())
        });
        let title = format!("multiraft bench {}", self.workload.name());
        let table = self.table();
        html_page(&title, axis, charts.collect(), &table, &self.runs)
    }
}

/// Returns the number at this JSON pointer divided by `divisor`, or NaN if it is missing.
fn number(run: &Value, pointer: &str, divisor: f64) -> f64 {
    let found = run.pointer(pointer).and_then(Value::as_f64);
    found.map_or(f64::NAN, |number| number / divisor)
}

/// Formats a number with about three significant digits. NaN becomes an empty string.
pub(crate) fn readable(number: f64) -> String {
    match number {
        _ if number.is_nan() => String::new(),
        _ if number >= 100.0 => format!("{number:.0}"),
        _ if number >= 10.0 => format!("{number:.1}"),
        _ => format!("{number:.2}"),
    }
}
