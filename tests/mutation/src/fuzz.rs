//! Measures the fuzzer: the time that it takes to find each bug of the Raft core and its driver.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use crate::patches::{Breaks, Patch};
use crate::{Arguments, NONE};

/// The distance between two seeds. Some targets count up from their seed, and two searches must share no input.
const SEED_DISTANCE: u64 = 1_000_000_000;
/// The longest search without a bug.
const BASELINE_SECONDS: u64 = 10;
/// Characters of a rule in the table.
const RULE_LENGTH: usize = 60;

/// The `fuzz` program of the build with the bugs.
pub struct Fuzzer<'a> {
    programs: PathBuf,
    arguments: &'a Arguments,
}

/// A broken rule, and the time until the fuzzer found it.
#[derive(Debug, PartialEq)]
pub struct Finding {
    pub seconds: f64,
    pub rule: String,
}

impl<'a> Fuzzer<'a> {
    pub fn new(programs: &Path, arguments: &'a Arguments) -> Self {
        Self {
            programs: programs.to_owned(),
            arguments,
        }
    }

    /// Fails if the fuzzer reports a finding without a bug, because every bug would then count as found.
    pub fn check_baseline(&self) -> Result<(), String> {
        match self.search(NONE, 0, self.arguments.seconds.min(BASELINE_SECONDS))? {
            None => Ok(()),
            Some(finding) => Err(format!("the fuzzer fails without a bug: {}", finding.rule)),
        }
    }

    /// The duration of a search for this bug.
    fn seconds_for(&self, bug: &Patch) -> u64 {
        let Arguments {
            seconds,
            liveness_seconds,
            ..
        } = *self.arguments;
        match bug.breaks() {
            Some(Breaks::Safety) | None => seconds,
            Some(Breaks::Liveness | Breaks::Nothing) => seconds.min(liveness_seconds),
        }
    }

    /// The finding with the median time, or `None` if the median search finds nothing.
    pub fn measure(&self, bug: &Patch) -> Result<Option<Finding>, String> {
        let count = self.arguments.fuzz_seeds.get();
        median(count, self.seconds_for(bug), |nth, seconds| {
            self.search(&bug.name, nth * SEED_DISTANCE, seconds)
        })
    }

    fn search(&self, bug: &str, seed: u64, seconds: u64) -> Result<Option<Finding>, String> {
        let Arguments { jobs, target, .. } = self.arguments;
        let failed = |error| format!("the fuzzer does not run: {error}");
        let mut fuzzer = Command::new(self.programs.join("fuzz"))
            .args([format!("--seconds={seconds}"), format!("--seed={seed}")])
            .args(jobs.map(|jobs| format!("--jobs={jobs}")))
            .args(target.iter().map(|target| format!("--target={target}")))
            .arg("--out")
            .arg(self.programs.join("findings"))
            .env("MULTIRAFT_PLANTED", bug)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let errors = BufReader::new(fuzzer.stderr.take().expect("it is a pipe"));
        let mut text = Vec::new();
        for line in errors.lines().map_while(Result::ok) {
            if let Some(finding) = finding_in(&line) {
                // It would go on to shrink the finding.
                fuzzer.kill().and_then(|()| fuzzer.wait()).map_err(failed)?;
                return Ok(Some(finding));
            }
            text.push(line);
        }
        let status = fuzzer.wait().map_err(failed)?;
        if status.success() {
            return Ok(None);
        }
        Err(format!(
            "the fuzzer ended without a finding ({status}) for {bug} at seed {seed}:\n{}",
            text.join("\n")
        ))
    }
}

/// Prints a Markdown table with a row for each bug. Fails if a safety bug is missed, or a search ends abnormally.
pub fn report(fuzzer: &Fuzzer, bugs: &[&Patch]) -> ExitCode {
    println!("| Bug | What it does | Median time | Broken rule |\n|---|---|---|---|");
    let mut failed = Vec::new();
    for bug in bugs {
        let (time, rule) = match fuzzer.measure(bug) {
            Ok(Some(Finding { seconds, rule })) => (format!("{seconds:.2} s"), rule),
            Ok(None) => {
                let note = match bug.breaks() {
                    Some(Breaks::Nothing) => {
                        format!("None. {}", bug.header("Because").unwrap_or_default())
                    }
                    Some(Breaks::Liveness) => "Missed (liveness)".to_owned(),
                    Some(Breaks::Safety) | None => {
                        failed.push(bug.name.as_str());
                        "Missed (safety)".to_owned()
                    }
                };
                (format!("over {} s", fuzzer.seconds_for(bug)), note)
            }
            Err(error) => {
                eprintln!("{error}");
                failed.push(&bug.name);
                ("-".to_owned(), "The fuzzer failed".to_owned())
            }
        };
        let rule = rule.replace('|', "\\|");
        println!("| `{}` | {} | {time} | {rule} |", bug.name, bug.what());
    }
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    eprintln!("not found: {}", failed.join(","));
    ExitCode::FAILURE
}

/// Runs the searches 1 to `count`, each for as many seconds as can change the median. Of two middle searches the slower one
/// counts.
fn median(
    count: u64,
    seconds: u64,
    mut search: impl FnMut(u64, u64) -> Result<Option<Finding>, String>,
) -> Result<Option<Finding>, String> {
    let rank = usize::try_from(count / 2).map_err(|error| error.to_string())?;
    let (mut findings, mut misses) = (Vec::<Finding>::new(), 0);
    for nth in 1..=count {
        let bound = findings
            .get(rank)
            .map(|it| Duration::from_secs_f64(it.seconds));
        let limit = bound.map_or(seconds, |bound| seconds.min(bound.as_secs() + 1));
        match search(nth, limit)? {
            Some(finding) => findings.push(finding),
            None => misses += 1,
        }
        if misses >= count.div_ceil(2) {
            return Ok(None);
        }
        findings.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
    }
    Ok(findings.into_iter().nth(rank))
}

/// Parses `TARGET failed at seed N after T s: RULE`, or the line that the fuzzer prints before it shrinks a schedule.
fn finding_in(line: &str) -> Option<Finding> {
    let (_, rest) = (line.split_once(" failed at seed ")).or(line.split_once(" breaks a rule"))?;
    let (seconds, text) = rest.split_once(" after ")?.1.split_once(" s: ")?;
    let rule = text.split_once(": ").map_or(text, |(rule, _)| rule);
    Some(Finding {
        seconds: seconds.parse().ok()?,
        rule: rule.chars().take(RULE_LENGTH).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(seconds: f64, rule: &str) -> Finding {
        let rule = rule.to_owned();
        Finding { seconds, rule }
    }

    #[test]
    fn a_failure_line_gives_the_time_and_the_rule() {
        let long = format!("raft_step failed at seed 7 after 3 s: {}", "§".repeat(99));
        for (line, want) in [
            (
                "raft_search failed at seed 7 after 0.25 s: log matching: entry 3",
                Some(finding(0.25, "log matching")),
            ),
            (
                "raft_search breaks a rule after 0.25 s: Commit: shrinking 90 steps",
                Some(finding(0.25, "Commit")),
            ),
            (&long, Some(finding(3.0, &"§".repeat(RULE_LENGTH)))),
            ("  10 of 60 s: 300 inputs", None),
        ] {
            assert_eq!(finding_in(line), want, "{line}");
        }
    }

    #[test]
    fn a_miss_ranks_last_and_half_of_the_misses_end_the_searches() {
        let (a, b, c) = (Some(1.0), Some(2.0), Some(3.0));
        for (times, want, searches) in [
            (&[c, a, b][..], b, 3),
            (&[None, c, None, a, b], c, 5),
            (&[None, None, a, None, b], None, 4),
            (&[b, a], b, 2),
            (&[None, a], None, 1),
        ] {
            let mut rest = times.iter();
            let found = median(times.len() as u64, 60, |_, _| {
                Ok(rest.next().and_then(|time| Some(finding((*time)?, ""))))
            });
            assert_eq!(found, Ok(want.map(|time| finding(time, ""))), "{times:?}");
            assert_eq!(times.len() - rest.len(), searches, "{times:?}");
        }
    }

    #[test]
    fn a_search_ends_when_it_is_slower_than_the_median() {
        let (mut times, mut limits) = ([9.5, 1.0, 30.0, 4.0, 50.0].into_iter(), Vec::new());
        let found = median(5, 60, |_, seconds| {
            limits.push(seconds);
            let limit = Duration::from_secs(seconds).as_secs_f64();
            let time = times.next().filter(|time| *time < limit);
            Ok(time.map(|time| finding(time, "")))
        });
        assert_eq!(found, Ok(Some(finding(9.5, ""))));
        assert_eq!(limits, [60, 60, 60, 31, 10]);
    }
}
