//! The directed tests, for the bugs that break liveness.
//!
//! Most of these bugs only delay a group, or stop it in a rare case, so a short search misses them. Each must instead break a rule
//! of the judge in a scenario, or an assertion in the engine's tests. The recorded text of a scenario does not count.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use crate::NONE;
use crate::patches::Patch;

/// The packages with the engine's tests.
const PACKAGES: [&str; 2] = ["multiraft-engine", "multiraft-engine-tests"];
/// Their test programs, the fastest first.
const PROGRAMS: [&str; 3] = ["--test=raft", "--lib", "--test=host"];
/// A test of the host may wait without a limit for what a bug prevents. Its program needs seconds without a bug, and names a
/// test that has run for a minute.
const RUNNER: &str = "target.'cfg(unix)'.runner = 'timeout --foreground 120'";

/// The directed tests of the build with the bugs.
pub struct Directed {
    target: PathBuf,
    fuzzer: PathBuf,
}

impl Directed {
    /// `target` is the directory of the build with the bugs, and `programs` the one with its fuzzer.
    pub fn new(target: &Path, programs: &Path) -> Self {
        Self {
            target: target.to_owned(),
            fuzzer: programs.join("fuzz"),
        }
    }

    /// Fails if a test fails without a bug, because every bug would then count as found.
    pub fn check_baseline(&self) -> Result<(), String> {
        match self.first_failure(NONE)? {
            None => Ok(()),
            Some(test) => Err(format!("{test} fails without a bug")),
        }
    }

    /// The name of a scenario or a test that fails with this bug.
    pub fn first_failure(&self, bug: &str) -> Result<Option<String>, String> {
        let scenarios = self.target.join("source/tests/raft/scenarios");
        let files = judged_scenarios(&scenarios)
            .map_err(|error| format!("{}: {error}", scenarios.display()))?;
        for file in files {
            if self.breaks_rule(bug, &file)? {
                return Ok(file.file_name().map(|name| name.display().to_string()));
            }
        }
        let mut failures = PROGRAMS.iter().map(|it| self.first_failed_test(bug, it));
        failures.find_map(Result::transpose).transpose()
    }

    fn breaks_rule(&self, bug: &str, scenario: &Path) -> Result<bool, String> {
        let output = Command::new(&self.fuzzer)
            .args(["--target=raft_search", "--replay"])
            .arg(scenario)
            .env("MULTIRAFT_PLANTED", bug)
            .output()
            .map_err(|error| format!("the fuzzer does not run: {error}"))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_broken = errors.trim_end().ends_with(" breaks a rule");
        if is_broken || output.status.success() {
            return Ok(is_broken);
        }
        Err(format!(
            "the replay of {} ended without a verdict ({}) for {bug}:\n{errors}",
            scenario.display(),
            output.status
        ))
    }

    /// The tests get the profile `dev`, because an optimised build would take longer than all their runs.
    fn first_failed_test(&self, bug: &str, program: &str) -> Result<Option<String>, String> {
        let output = Command::new(env!("CARGO"))
            .args(["test", "--locked", program, "--config", RUNNER])
            .args(PACKAGES.map(|package| format!("--package={package}")))
            .arg("--target-dir")
            .arg(&self.target)
            .current_dir(self.target.join("source"))
            .env("MULTIRAFT_PLANTED", bug)
            .output()
            .map_err(|error| format!("cargo does not run: {error}"))?;
        if output.status.success() {
            return Ok(None);
        }
        let Some(test) = failure_in(&String::from_utf8_lossy(&output.stdout)) else {
            return Err(format!(
                "the engine's tests ended without a result for {bug}:\n{}",
                String::from_utf8_lossy(&output.stderr)
            ));
        };
        Ok(Some(test))
    }
}

/// Prints a Markdown table with a row for each bug. Fails if a bug is missed.
pub fn report(directed: &Directed, bugs: &[&Patch]) -> Result<ExitCode, String> {
    println!("| Bug | What it does | Failed scenario or test |\n|---|---|---|");
    let mut missed = Vec::new();
    for bug in bugs {
        let test = directed.first_failure(&bug.name)?;
        if test.is_none() {
            missed.push(bug.name.as_str());
        }
        let test = test.map_or("Missed".to_owned(), |test| format!("`{test}`"));
        println!("| `{}` | {} | {test} |", bug.name, bug.what());
    }
    if missed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!("not found: {}", missed.join(","));
    Ok(ExitCode::FAILURE)
}

/// The files with the command `judge`, in the order of their names.
fn judged_scenarios(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let file = entry?.path();
        let text = fs::read_to_string(&file)?;
        if text.lines().any(|line| line.starts_with("judge ")) {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

/// The first test that has failed, or else one that has not ended.
fn failure_in(output: &str) -> Option<String> {
    let tests = || output.lines().filter_map(|line| line.strip_prefix("test "));
    let failed = tests().find_map(|line| line.strip_suffix(" ... FAILED"));
    let mut slow = tests().filter_map(|line| Some(line.split_once(" has been running for ")?.0));
    let has_passed = |name: &str| tests().any(|line| line == format!("{name} ... ok"));
    let failure = failed.or_else(|| slow.find(|name| !has_passed(name)));
    failure.map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::failure_in;

    #[test]
    fn a_failed_test_is_named_before_one_that_has_not_ended() {
        let slow = "test a has been running for over 60 seconds\ntest a ... ok\n";
        let endless = "test b has been running for over 60 seconds\n";
        let failed = "test c ... FAILED\ntest result: FAILED. 1 passed; 1 failed\n";
        for (lines, want) in [
            (&[slow][..], None),
            (&[slow, endless], Some("b")),
            (&[slow, endless, failed], Some("c")),
        ] {
            assert_eq!(failure_in(&lines.concat()).as_deref(), want);
        }
    }
}
