//! The counts and times of one history, or of several.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;

use super::name_of;
use super::record::{Ask, Binding, History, Selector};
use super::sickness::Sickness;

/// A measured time. The first four are of tenants with a replica on the sick node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    Member,
    Forwarded,
    MemberWatch,
    ForwardedWatch,
    Bystander,
    Top,
}

const COLUMNS: [(Wait, &str); 6] = [
    (Wait::Member, "Calls, member"),
    (Wait::Forwarded, "Calls, non-member"),
    (Wait::MemberWatch, "Watch, member"),
    (Wait::ForwardedWatch, "Watch, non-member"),
    (Wait::Bystander, "Other tenants"),
    (Wait::Top, "Named by top"),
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
    times: BTreeMap<Sickness, Vec<(Wait, Duration)>>,
}

impl Report {
    /// Adds another history.
    pub fn add(&mut self, other: Self) {
        self.problems.extend(other.problems);
        self.stall = self.stall.max(other.stall);
        for (kind, count) in other.counts {
            self.count(&kind, count);
        }
        for (sickness, times) in other.times {
            self.times.entry(sickness).or_default().extend(times);
        }
    }

    pub(super) fn count(&mut self, kind: &str, count: usize) {
        *self.counts.entry(kind.to_owned()).or_default() += count;
    }

    pub(super) fn time(&mut self, sickness: Sickness, wait: Wait, time: Duration) {
        self.times.entry(sickness).or_default().push((wait, time));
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
        if self.times.is_empty() {
            return Ok(());
        }
        let mut table = Table::new();
        table.load_style(ASCII_MARKDOWN);
        table.set_header(["Fault"].into_iter().chain(COLUMNS.map(|(_, title)| title)));
        for (sickness, times) in &self.times {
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
            table.add_row([name_of(sickness)].into_iter().chain(cells));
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
