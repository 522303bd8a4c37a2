//! The counts and times of one history, or of several.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;

use super::fault::Fault;
use super::record::{Ask, Binding, History, Selector};
use super::table::Cell;

/// A measured time. The first four are of tenants with a replica on the sick node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    Member,
    Forwarded,
    MemberWatch,
    ForwardedWatch,
    Bystander,
    Top,
    Healed,
}

const COLUMNS: [(Wait, &str); 7] = [
    (Wait::Member, "Calls, member"),
    (Wait::Forwarded, "Calls, non-member"),
    (Wait::MemberWatch, "Watch, member"),
    (Wait::ForwardedWatch, "Watch, non-member"),
    (Wait::Bystander, "Other tenants"),
    (Wait::Top, "Named by top"),
    (Wait::Healed, "Healed"),
];

/// The outcome of a campaign.
#[derive(Debug, Default)]
pub struct Report {
    /// The broken rules.
    pub problems: Vec<String>,
    /// The number of faults, operations and judged calls, by kind.
    pub counts: BTreeMap<String, usize>,
    /// The longest time for which the machine kept the runner waiting.
    pub(super) stall: Duration,
    /// The fault of each round, and whether it took effect and broke no rule.
    pub(super) played: Vec<(Fault, bool)>,
    times: BTreeMap<Fault, Vec<(Wait, Duration)>>,
}

impl Report {
    /// Adds another history.
    pub fn add(&mut self, other: Self) {
        self.problems.extend(other.problems);
        self.played.extend(other.played);
        self.stall = self.stall.max(other.stall);
        for (kind, count) in other.counts {
            self.count(&kind, count);
        }
        for (fault, times) in other.times {
            self.times.entry(fault).or_default().extend(times);
        }
    }

    pub(crate) fn count(&mut self, kind: &str, count: usize) {
        *self.counts.entry(kind.to_owned()).or_default() += count;
    }

    pub(super) fn time(&mut self, fault: Fault, wait: Wait, time: Duration) {
        self.times.entry(fault).or_default().push((wait, time));
    }

    /// A cell that has failed once does not count as passed.
    fn write_cells(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cells = |has_passed| -> BTreeSet<Cell> {
            let rounds = self.played.iter().filter(|it| it.1 == has_passed);
            rounds.filter_map(|it| it.0.cell()).collect()
        };
        for (verdict, cells) in [
            ("passed", &cells(true) - &cells(false)),
            ("failed", cells(false)),
        ] {
            let names: Vec<_> = cells.iter().map(Cell::to_string).collect();
            if !names.is_empty() {
                writeln!(
                    f,
                    "{} of {} cells {verdict}: {}",
                    names.len(),
                    Cell::all().len(),
                    names.join(",")
                )?;
            }
        }
        Ok(())
    }

    pub(super) fn count_calls(&mut self, history: &History) {
        for (call, reply) in history.answered() {
            let kind = match call.selector {
                Selector::Name(_) => "answers by name",
                Selector::Certificate(_) => "answers by certificate",
            };
            self.count(kind, 1);
            self.count(
                "answers forwarded",
                (reply.member != u64::from(call.node)).into(),
            );
            if let Ask::Watch(from) = call.ask {
                self.count("watch events", reply.values.len());
                self.count("watches resumed", (from != 0).into());
            }
        }
        for call in &history.calls {
            let intrudes = |it: &Binding| {
                it.selector == call.selector
                    && it.during.contains(&call.during.start)
                    && history.is_intrusion(call, it.group)
            };
            self.count(
                "calls without credentials",
                history.bindings.iter().any(intrudes).into(),
            );
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = self
            .counts
            .iter()
            .map(|(kind, count)| format!("{kind} {count}"))
            .collect();
        writeln!(f, "{}", counts.join(", "))?;
        self.write_cells(f)?;
        if self.times.is_empty() {
            return Ok(());
        }
        let mut table = Table::new();
        table.load_style(ASCII_MARKDOWN);
        table.set_header(["Fault"].into_iter().chain(COLUMNS.map(|(_, title)| title)));
        for (fault, times) in &self.times {
            let cells = COLUMNS.map(|(wait, _)| {
                let mut times: Vec<_> = times
                    .iter()
                    .filter(|it| it.0 == wait)
                    .map(|it| it.1.as_secs_f64())
                    .collect();
                times.sort_by(f64::total_cmp);
                times.last().map_or_else(String::new, |longest| {
                    format!("{:.1} / {longest:.1}", times[times.len() / 2])
                })
            });
            table.add_row([fault.to_string()].into_iter().chain(cells));
        }
        writeln!(
            f,
            "Seconds without service through a healthy node, median / maximum:\n{table}"
        )?;
        writeln!(
            f,
            "The machine kept the runner waiting for {:.2?} at most.",
            self.stall
        )
    }
}
