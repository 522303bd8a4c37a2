//! Collects the latencies and failures of `multiraft bench tenants`, and reports them as a table, charts or JSON.
//!
//! A tenant is one simulated Kubernetes control plane.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, Table};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::measure::{count_f64, new_histogram};
use crate::page::{self, Axis, Curve};
use crate::usage::{MEMORY_NOTE, Servers};
use crate::{BenchError, Figure, Latency, plot};

/// The label of the horizontal axis of the tail latency charts.
const X_AXIS_LABEL: &str = "N, where 1 call in N is slower";

/// Collects the results of all tenants.
#[derive(Default)]
pub(super) struct Tally {
    /// Calls that were scheduled before this time are not recorded.
    warmup_end: OnceLock<Instant>,
    /// The latencies in nanoseconds, by the name of the call. Watch events have the name `event`.
    latencies: Mutex<BTreeMap<&'static str, Histogram<u64>>>,
    problems: Mutex<Problems>,
}

#[derive(Debug, Default, Clone, Serialize)]
struct Problems {
    /// The number of failed calls, by Unix time in seconds.
    errors: BTreeMap<u64, u64>,
    first_error: Option<String>,
    /// The number of watch events that were skipped, repeated or never sent.
    wrong_events: u64,
}

impl Tally {
    /// Sets the end of the warm-up. No latency is recorded before this method has been called.
    pub fn measure_from(&self, start: Instant) {
        self.warmup_end.get_or_init(|| start);
    }

    /// Records the latency of a call or watch event, from its scheduled time `scheduled_at` until now.
    pub fn record(&self, what: &'static str, scheduled_at: Instant) {
        if self
            .warmup_end
            .get()
            .is_some_and(|end| scheduled_at >= *end)
        {
            let nanos = u64::try_from(scheduled_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
            let mut latencies = self.latencies.lock();
            *latencies.entry(what).or_insert_with(new_histogram) += nanos;
        }
    }

    /// Counts a failed call, even during the warm-up. Only the first error message is kept.
    pub fn fail(&self, error: String) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let mut problems = self.problems.lock();
        *problems
            .errors
            .entry(now.unwrap_or_default().as_secs())
            .or_default() += 1;
        problems.first_error.get_or_insert(error);
    }

    pub fn count_wrong_event(&self) {
        self.problems.lock().wrong_events += 1;
    }

    /// Returns the report. `missing` is the number of watch events that never arrived.
    pub fn report(
        &self,
        tenants: u32,
        seconds: u64,
        missing: u64,
        servers: Option<Servers>,
        entries_per_fsync: Option<Figure>,
    ) -> Report {
        let mut problems = self.problems.lock().clone();
        problems.wrong_events += missing;
        let latencies = self.latencies.lock();
        let figures = latencies
            .iter()
            .map(|(what, histogram)| (*what, Figures::of(histogram)));
        Report {
            tenants,
            seconds,
            calls: figures.collect(),
            problems,
            servers,
            entries_per_fsync,
        }
    }
}

/// The results for one kind of call.
#[derive(Serialize)]
struct Figures {
    count: u64,
    latency_us: Latency,
    /// The points `(N, latency)` of the tail latency curve, for N = 2, 4, 8 and so on. One call in N takes longer than `latency`
    /// microseconds.
    #[serde(skip)]
    tail: Vec<(f64, f64)>,
}

impl Figures {
    fn of(histogram: &Histogram<u64>) -> Self {
        let point = |power: u32| {
            let one_in = f64::from(power).exp2();
            (
                one_in,
                count_f64(histogram.value_at_quantile(1.0 - 1.0 / one_in)) / 1e3,
            )
        };
        Self {
            count: histogram.len(),
            latency_us: Latency::of(histogram),
            tail: (1..=histogram.len().max(4).ilog2()).map(point).collect(),
        }
    }
}

/// The results of one run.
#[derive(Serialize)]
pub(super) struct Report {
    tenants: u32,
    seconds: u64,
    calls: BTreeMap<&'static str, Figures>,
    #[serde(flatten)]
    problems: Problems,
    /// The resource usage of the server processes, if `--pids` was given.
    servers: Option<Servers>,
    /// The number of Raft entries that shared one fsync in the nodes' logs, if the nodes report it.
    entries_per_fsync: Option<Figure>,
}

impl Report {
    pub fn write_p99(&self) -> Option<Duration> {
        let micros = self.calls.get("write")?.latency_us.p99.0;
        Some(Duration::from_secs_f64(micros / 1e6))
    }

    /// Returns the number of failed calls plus the number of lost or repeated events.
    pub fn failures(&self) -> u64 {
        self.problems.errors.values().sum::<u64>() + self.problems.wrong_events
    }

    fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(UTF8_HORIZONTAL_ONLY);
        table.set_header(["", "PER SECOND", "P50 ms", "P99 ms", "MAX ms"]);
        for (what, figures) in &self.calls {
            let Latency { p50, p99, max, .. } = figures.latency_us;
            let rate = count_f64(figures.count) / count_f64(self.seconds);
            let cells =
                [rate, p50.0 / 1e3, p99.0 / 1e3, max.0 / 1e3].map(|cell| format!("{cell:.1}"));
            table.add_row([(*what).to_owned()].into_iter().chain(cells));
        }
        for column in table.column_iter_mut().skip(1) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        let problems = &self.problems;
        let mut lines = vec![
            format!("{table}"),
            format!(
                "Tenants: {}. Failed calls: {}. Lost or repeated events: {}.",
                self.tenants,
                problems.errors.values().sum::<u64>(),
                problems.wrong_events
            ),
        ];
        lines.extend((problems.first_error.iter()).map(|error| format!("First failure: {error}")));
        if let Some(servers) = self.servers {
            lines.push(format!(
                "Servers: {:.2} cores, {:.1} MiB/s written, {} MiB of anonymous memory, {} MiB of mapped files.",
                servers.cores.0, servers.written_mib_per_s.0, servers.anonymous_mib, servers.mapped_files_mib
            ));
            lines.push(MEMORY_NOTE.to_owned());
        }
        if let Some(Figure(entries)) = self.entries_per_fsync {
            lines.push(format!("Log: {entries:.1} entries per fsync."));
        }
        lines.join("\n")
    }

    pub fn text(&self) -> String {
        let plots = self.calls.iter().map(|(what, figures)| {
            let chart = plot::over_powers_of_two(std::slice::from_ref(&figures.tail));
            format!("{what}: µs, over \"{X_AXIS_LABEL}\"\n{chart}")
        });
        plots.chain([self.table()]).collect::<Vec<_>>().join("\n")
    }

    pub fn page(&self) -> Result<String, BenchError> {
        let curves = self.calls.iter().map(|(what, figures)| Curve {
            name: (*what).to_owned(),
            points: figures.tail.clone(),
        });
        let charts = vec![("latency, µs", curves.collect())];
        // The table can quote a server's error message, so it is escaped for HTML.
        let table = self.table().replace('&', "&amp;").replace('<', "&lt;");
        page::html_page(
            "multiraft bench tenants",
            Axis(X_AXIS_LABEL),
            charts,
            &table,
            &self.calls,
        )
    }
}
