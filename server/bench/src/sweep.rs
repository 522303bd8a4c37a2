//! Runs `multiraft bench log append --sweep`. A sweep runs the append workload briefly for each combination ("cell") of a number of
//! Raft groups and a number of writer threads.

use std::collections::{BTreeMap, BTreeSet};

use indicatif::ProgressBar;

use super::append::{self, Plan};
use super::raw::Raw;
use super::report::AppendReport;
use super::work_dir::{MARGIN_BYTES, WorkDir};
use super::{BenchError, Stop, append_to_log};
use crate::args::AppendBenchArgs;

/// The results of a sweep.
#[derive(Default)]
pub(super) struct Sweep {
    /// The reports, sorted by the number of groups and then by the number of threads.
    pub(super) cells: Vec<AppendReport>,
    /// The baseline: the appends per second of a plain ("raw") file, by the number of threads. It is empty with `--no-raw`.
    pub(super) raw: BTreeMap<u32, f64>,
}

impl Sweep {
    /// Returns the measured numbers of groups, in ascending order.
    pub(super) fn groups(&self) -> Vec<u32> {
        let mut groups: Vec<u32> = self.cells.iter().map(|cell| cell.groups).collect();
        groups.dedup();
        groups
    }

    /// Returns the reports for this number of groups, sorted by the number of threads.
    pub(super) fn row(&self, groups: u32) -> impl Iterator<Item = &AppendReport> {
        self.cells.iter().filter(move |cell| cell.groups == groups)
    }
}

/// Returns the combinations to measure, as `(groups, writer threads)`.
///
/// A thread appends to `--depth` groups at once, and each group belongs to one thread. A combination is therefore skipped if it has
/// fewer than `--depth` groups for each thread.
pub(super) fn cells(args: &AppendBenchArgs) -> Vec<(u32, u32)> {
    let ascending = |numbers: &[u32]| numbers.iter().copied().collect::<BTreeSet<_>>();
    let (groups, writers) = (
        ascending(&args.sweep_groups),
        ascending(&args.sweep_writers),
    );
    let all = groups
        .iter()
        .flat_map(|groups| writers.iter().map(move |writers| (*groups, *writers)));
    let depth = u64::from(args.depth);
    all.filter(|(groups, writers)| u64::from(*writers) * depth <= u64::from(*groups))
        .collect()
}

/// Measures each combination on a new log, and then a plain file for each number of threads.
pub(super) fn run(args: &AppendBenchArgs, plan: &Plan, stop: &Stop) -> Result<Sweep, BenchError> {
    let cells = cells(args);
    let max_groups = cells.iter().map(|cell| cell.0).max().unwrap_or(1);
    let raw_bytes = args.raw_file_mib << 20;
    let work = WorkDir::create(&args.place.dir, raw_bytes + MARGIN_BYTES, args.place.keep)?;
    let bar = progress_bar(cells.len());
    let mut sweep = Sweep::default();
    for (groups, writers) in cells {
        bar.set_message(format!("{writers} writers, {groups} groups"));
        let plan = Plan {
            groups,
            writers,
            ..*plan
        };
        let dir = WorkDir::create(work.path(), MARGIN_BYTES, args.place.keep)?;
        let (report, _sync_count) =
            append_to_log(args.writes.into(), args.payload, &plan, &dir, stop, &bar)?;
        sweep.cells.push(report);
        bar.inc(1);
    }
    if !args.no_raw {
        let path = work.path().join("raw.log");
        let raw = Raw::create(&path, raw_bytes, args.payload, stop)?;
        let writer_counts: BTreeSet<u32> = sweep.cells.iter().map(|cell| cell.writers).collect();
        for writers in writer_counts {
            bar.set_message(format!("{writers} writers, a bare file"));
            let plan = Plan {
                groups: max_groups,
                writers,
                ..*plan
            };
            let measurement = append::run(&raw, &plan, stop, &bar, work.path())?;
            sweep.raw.insert(writers, measurement.appends_per_s());
        }
    }
    bar.finish_and_clear();
    Ok(sweep)
}

pub(super) fn progress_bar(cells: usize) -> ProgressBar {
    let bar = ProgressBar::new(cells as u64);
    crate::styled(bar, "{bar:40} {pos}/{len} {msg} {eta}")
}
