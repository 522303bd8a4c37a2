//! Shows that the tests would find the bugs they are there for: builds each bug in on purpose, and tries all
//! scenarios, random histories and random clusters on it. A scenario compares texts: it guards against a change, but
//! had the bug been there from the start, its text would have it too. So only what a history, a seed or the fuzzer
//! catches is caught. Where chance has a part in it, the median of several tries counts. For a bug that breaks only
//! liveness, a directed test counts too.

mod cluster;
mod directed;
mod fuzz;
mod patches;

use std::collections::BTreeSet;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Output};

use clap::Parser;
use comfy_table::Table;
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use indicatif::ProgressBar;

use self::directed::Directed;
use self::fuzz::Fuzzer;
use self::patches::{Breaks, Patch};

/// Builds bugs in on purpose and counts the scenarios, histories and seeds that catch them.
#[derive(Parser)]
struct Arguments {
    /// Seeds and histories of one try.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// Tries, each with other seeds.
    #[arg(long, default_value_t = 3)]
    tries: u64,
    /// Ticks of each seed.
    #[arg(long, default_value_t = 1_500)]
    ticks: u64,
    /// Threads; the number of cores if it is not given.
    #[arg(long)]
    jobs: Option<usize>,
    /// How to build: `release`, or `dev`, which takes less time to build and more to run.
    #[arg(long, default_value = "release")]
    profile: String,
    /// Only these bugs, by their present or former names, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Run only the fuzzer, on the bugs of the Raft core and its driver, and print the median time to find each.
    #[arg(long, conflicts_with_all = ["seeds", "tries", "ticks"])]
    fuzz: bool,
    /// Run only the directed tests, on the bugs that break liveness, and print a failed test for each.
    #[arg(long, conflicts_with_all = ["seeds", "tries", "ticks", "fuzz"])]
    directed: bool,
    /// The duration of one search of the fuzzer.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The longest search for a bug that breaks no safety rule.
    #[arg(long, default_value_t = 10)]
    liveness_seconds: u64,
    /// Searches of the fuzzer for each bug, each with another seed.
    #[arg(long, default_value = "5")]
    fuzz_seeds: NonZero<u64>,
    /// One target of the fuzzer instead of its default.
    #[arg(long)]
    target: Option<String>,
}

/// Rules of Raft and of clients that prove something only when each has found a bug, and words of what they say.
const RULES: [(&str, &str); 5] = [
    ("linearizability", "is not linearizable"),
    ("one leader a term", " lead group "),
    ("leader completeness", " without committed entry "),
    ("log matching", " writes another entry "),
    ("a quorum of disks", ", but no quorum of "),
];
/// The name of no bug.
const NONE: &str = "none";
/// A bug with such a name shows only in runs that swap volumes.
const VOLUME_PREFIX: &str = "volume-";
/// Bytes of the longest history: some bugs need a full segment or two.
const HISTORY_BYTES: usize = 20_000;
/// The fuzz targets whose inputs are histories.
const HISTORIES: [&str; 3] = ["logdb_ops", "logdb_recover", "message_decode"];

/// The first failure of each try: after how many, and the rule that was broken.
type Tries = Vec<Option<(u64, String)>>;

/// What became of a bug.
struct Findings {
    /// Scenarios whose text is another one.
    scenarios: Vec<String>,
    /// By the target that found it soonest.
    histories: Option<(&'static str, Tries)>,
    seeds: Tries,
}

fn main() -> ExitCode {
    run_all(&Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn run_all(arguments: &Arguments) -> Result<ExitCode, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let target = root.join("target/planted");
    let bugs = patches::bugs(&root)
        .map_err(|error| format!("tests/mutation/bugs cannot be read: {error}"))?;
    let bugs = chosen(&bugs, arguments)?;
    eprintln!("building with the bugs compiled in…");
    let source = target.join("source");
    patches::copy_with_bugs(&root, &source)
        .map_err(|error| format!("the sources cannot be copied: {error}"))?;
    if !build(&source, &target, arguments) {
        return Err("the build failed".to_owned());
    }
    let programs = target.join(match arguments.profile.as_str() {
        "dev" => "debug",
        other => other,
    });
    let directed = Directed::new(&target, &programs);
    if !arguments.fuzz && bugs.iter().any(|bug| bug.breaks_liveness()) {
        directed.check_baseline()?;
    }
    if arguments.directed {
        return directed::report(&directed, &bugs);
    }
    let fuzzer = Fuzzer::new(&programs, arguments);
    if bugs.iter().any(|bug| bug.is_fuzzed()) {
        fuzzer.check_baseline()?;
    }
    if arguments.fuzz {
        return Ok(fuzz::report(&fuzzer, &bugs));
    }
    check_baseline(&target, &programs, arguments)?;
    report(&bugs, &target, &programs, &fuzzer, &directed, arguments)
}

/// The bugs that the arguments ask for.
fn chosen<'a>(bugs: &'a [Patch], arguments: &Arguments) -> Result<Vec<&'a Patch>, String> {
    let obstacle = |bug: &Patch| {
        if arguments.fuzz && !bug.is_fuzzed() {
            Some("is not in the Raft core or its driver: omit --fuzz")
        } else if arguments.directed && !bug.breaks_liveness() {
            Some("has no line `Breaks: liveness`: omit --directed")
        } else {
            None
        }
    };
    for name in &arguments.only {
        let Some(bug) = bugs.iter().find(|bug| bug.is_named(name)) else {
            return Err(format!("there is no tests/mutation/bugs/{name}.patch"));
        };
        if let Some(obstacle) = obstacle(bug) {
            return Err(format!("{name} {obstacle}"));
        }
    }
    let only = &arguments.only;
    let is_wanted = |bug: &Patch| only.is_empty() || only.iter().any(|name| bug.is_named(name));
    let chosen = bugs
        .iter()
        .filter(|bug| obstacle(bug).is_none() && is_wanted(bug));
    Ok(chosen.collect())
}

fn check_baseline(target: &Path, programs: &Path, arguments: &Arguments) -> Result<(), String> {
    // What fails without a bug catches every bug.
    let mut alarm = look_for(NONE, programs, arguments);
    for test in [cluster::CONTROL_PLANE, cluster::RESOURCES] {
        alarm
            .seeds
            .extend(look_in_cluster(test, NONE, target, arguments).seeds);
    }
    alarm
        .seeds
        .extend(look_for(VOLUME_PREFIX, programs, arguments).seeds);
    if !alarm.scenarios.is_empty() || alarm.is_caught() || alarm.seeds.iter().any(Option::is_some) {
        return Err(format!(
            "without any bug this fails, mend it first: {:?}",
            alarm.row()
        ));
    }
    Ok(())
}

/// Tries all tests on each bug. The fuzzer gets the bugs of the core that the others miss.
fn report(
    bugs: &[&Patch],
    target: &Path,
    programs: &Path,
    fuzzer: &Fuzzer,
    directed: &Directed,
    arguments: &Arguments,
) -> Result<ExitCode, String> {
    let bar = ProgressBar::new(bugs.len() as u64);
    let mut table = Table::new();
    table.load_style(UTF8_HORIZONTAL_ONLY);
    table.set_header([
        "BUG",
        "WHAT IT DOES",
        "SCENARIOS",
        "HISTORIES",
        "SEEDS",
        "RULE",
        "FUZZER",
        "DIRECTED TEST",
    ]);
    let (mut missed, mut rules) = (Vec::new(), BTreeSet::new());
    for bug in bugs {
        let found = if bug.is_in_resources() {
            look_in_cluster(cluster::RESOURCES, &bug.name, target, arguments)
        } else if bug.is_in_control_plane() {
            look_in_cluster(cluster::CONTROL_PLANE, &bug.name, target, arguments)
        } else {
            look_for(&bug.name, programs, arguments)
        };
        let mut finding = None;
        if !found.is_caught() && bug.is_fuzzed() {
            finding = fuzzer.measure(bug)?;
        }
        let mut test = None;
        if bug.breaks_liveness() {
            test = directed.first_failure(&bug.name)?;
        }
        let is_due = bug.breaks() != Some(Breaks::Nothing);
        if is_due && !found.is_caught() && finding.is_none() && test.is_none() {
            missed.push(&bug.name);
        }
        rules.extend(
            found
                .seeds
                .iter()
                .flatten()
                .filter_map(|(_, words)| rule_in(words)),
        );
        let mut row = [vec![bug.name.clone(), bug.what().to_owned()], found.row()].concat();
        row.push(finding.map_or("-".to_owned(), |it| {
            format!("{:.2} s: {}", it.seconds, it.rule)
        }));
        row.push(test.unwrap_or_else(|| "-".to_owned()));
        bar.suspend(|| println!("{}", row.join(" | ")));
        table.add_row(row);
        bar.inc(1);
    }
    bar.finish_and_clear();
    println!("{table}");
    let silent = RULES
        .iter()
        .map(|(rule, _)| *rule)
        .filter(|rule| !rules.contains(rule));
    let silent: Vec<_> = silent.filter(|_| arguments.only.is_empty()).collect();
    if missed.is_empty() && silent.is_empty() {
        println!("all required bugs are caught, and every rule has caught one");
        return Ok(ExitCode::SUCCESS);
    }
    println!("not caught: {missed:?}; rules that caught nothing: {silent:?}");
    Ok(ExitCode::FAILURE)
}

fn build(source: &Path, target: &Path, arguments: &Arguments) -> bool {
    let mut command = Command::new(env!("CARGO"));
    command
        .args(["build", "--quiet", "--profile", &arguments.profile])
        .args(["-p", "multiraft-judges", "--bin", "fuzz"]);
    if !arguments.fuzz && !arguments.directed {
        command
            .args(["-p", "multiraft-tests-fuzzing", "--no-default-features"])
            .args(["--bin", "simulate"])
            .args(["--bin", "raftscript", "--bin", "histories"]);
    }
    let built = command
        .arg("--target-dir")
        .arg(target)
        .current_dir(source)
        .status();
    built.is_ok_and(|status| status.success())
}

fn rule_in(words: &str) -> Option<&'static str> {
    let rule = RULES.iter().find(|(_, part)| words.contains(part));
    rule.map(|(rule, _)| *rule)
}

/// Tries everything on a bug.
fn look_for(bug: &str, target: &Path, arguments: &Arguments) -> Findings {
    let histories = HISTORIES.iter().filter_map(|&fuzz| {
        let flags = [
            format!("--target={fuzz}"),
            format!("--max-bytes={HISTORY_BYTES}"),
        ];
        let tries = tries(&target.join("histories"), bug, &flags, arguments);
        tries.iter().any(Option::is_some).then_some((fuzz, tries))
    });
    let mut flags = vec![
        format!("--ticks={}", arguments.ticks),
        format!("--out={}", target.join("traces").display()),
    ];
    flags.extend(arguments.jobs.map(|jobs| format!("--jobs={jobs}")));
    if bug.starts_with(VOLUME_PREFIX) {
        flags.push("--volumes".to_owned());
    }
    Findings {
        scenarios: changed_scenarios(target, bug),
        histories: histories.min_by_key(|(_, tries)| median(tries).1),
        seeds: tries(&target.join("simulate"), bug, &flags, arguments),
    }
}

/// Tries one simulator of `server/cluster`. No other test of this program runs that crate.
fn look_in_cluster(test: &str, bug: &str, target: &Path, arguments: &Arguments) -> Findings {
    let failure = |first| {
        cluster::first_failure(
            test,
            target,
            &arguments.profile,
            bug,
            first..first + arguments.seeds,
        )
    };
    Findings {
        scenarios: Vec::new(),
        histories: None,
        seeds: tries_of(arguments, failure),
    }
}

impl Findings {
    /// Whether a history or a seed of most tries has found it.
    fn is_caught(&self) -> bool {
        let by_history = self
            .histories
            .as_ref()
            .and_then(|(_, tries)| median(tries).0);
        by_history.or(median(&self.seeds).0).is_some()
    }

    fn row(&self) -> Vec<String> {
        let scenarios = match self.scenarios.first() {
            None => "-".to_owned(),
            Some(first) => format!("{}: {first}", self.scenarios.len()),
        };
        let histories = match &self.histories {
            None => "-".to_owned(),
            Some((target, tries)) => format!("{}: {target}", shown(tries)),
        };
        let rules: BTreeSet<&str> = self
            .seeds
            .iter()
            .flatten()
            .map(|(_, words)| rule_in(words).unwrap_or(words))
            .collect();
        let rules: Vec<&str> = rules.into_iter().collect();
        vec![scenarios, histories, shown(&self.seeds), rules.join("; ")]
    }
}

/// The median of all tries; `None` sorts behind every number.
fn median(tries: &Tries) -> (Option<u64>, u64) {
    let mut sorted: Vec<u64> = tries
        .iter()
        .map(|found| found.as_ref().map_or(u64::MAX, |f| f.0))
        .collect();
    sorted.sort_unstable();
    let median = sorted.get(sorted.len() / 2).copied().unwrap_or(u64::MAX);
    ((median < u64::MAX).then_some(median), median)
}

/// Each try, the median first.
fn shown(tries: &Tries) -> String {
    let number = |count: Option<u64>| count.map_or("never".to_owned(), |count| count.to_string());
    if tries.iter().all(Option::is_none) {
        return "-".to_owned();
    }
    let all: Vec<String> = tries
        .iter()
        .map(|found| number(found.as_ref().map(|f| f.0)))
        .collect();
    format!("{} ({})", number(median(tries).0), all.join(", "))
}

fn run(program: &Path, bug: &str, arguments: &[String]) -> Option<Output> {
    let command = Command::new(program)
        .args(arguments)
        .env("MULTIRAFT_PLANTED", bug)
        .output();
    command.ok()
}

/// The scenarios that no longer say what their files say.
fn changed_scenarios(target: &Path, bug: &str) -> Vec<String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../raft/scenarios");
    let files = std::fs::read_dir(dir).into_iter().flatten();
    let mut files: Vec<PathBuf> = files.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.sort();
    let program = target.join("raftscript");
    let is_changed = |file: &PathBuf| {
        let output = run(
            &program,
            bug,
            &["run".to_owned(), file.display().to_string()],
        );
        output.is_none_or(|output| !output.status.success())
    };
    let changed = files.iter().filter(|file| is_changed(file));
    let names = changed.filter_map(|file| Some(file.file_stem()?.to_string_lossy().into_owned()));
    names.collect()
}

/// How many seeds each try took, `None` if that many were not enough, and the rule that was broken.
fn tries(program: &Path, bug: &str, flags: &[String], arguments: &Arguments) -> Tries {
    tries_of(arguments, |first| {
        first_failure(program, bug, flags, first, arguments.seeds)
    })
}

/// The same for any search that begins at a given seed.
fn tries_of(arguments: &Arguments, search: impl Fn(u64) -> Option<(u64, String)>) -> Tries {
    let failure = |nth: u64| {
        let first = nth * arguments.seeds;
        let (seed, rule) = search(first)?;
        Some((seed - first + 1, rule))
    };
    (0..arguments.tries).map(failure).collect()
}

/// The first seed of a range that breaks a rule, and the rule.
fn first_failure(
    program: &Path,
    bug: &str,
    flags: &[String],
    first: u64,
    count: u64,
) -> Option<(u64, String)> {
    let mut flags = flags.to_vec();
    flags.extend([format!("--seed={first}"), format!("--seeds={count}")]);
    failure_in(&run(program, bug, &flags)?.stdout)
}

/// Parses the first line `seed N failed: RULE`.
fn failure_in(output: &[u8]) -> Option<(u64, String)> {
    String::from_utf8_lossy(output).lines().find_map(|line| {
        let (seed, rule) = line.strip_prefix("seed ")?.split_once(" failed: ")?;
        Some((seed.parse().ok()?, rule.chars().take(200).collect()))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_failed_seed_is_found_after_the_message_of_its_panic() {
        let rule = "assertion `left == right` failed: a write is lost";
        let output = format!("{rule}\nseed 7 failed: {rule}\nseed 9 failed: another rule\n");
        let found = super::failure_in(output.as_bytes());
        assert_eq!(found, Some((7, rule.to_owned())));
    }
}
