//! The `fuzz` program: the README's command, the search for schedules, and the way from a finding to its replay.

use std::num::NonZero;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use multiraft_judges::caught::caught;
use multiraft_judges::fuzz::search::{Finding, Inputs, Search, Share};
use multiraft_judges::scenario;
use multiraft_judges_scenarios::judge::{Rule, Situation};
use multiraft_judges_scenarios::search::{self as schedules, Guidance};
use multiraft_tests_seeds as seeds;

const CARGO: &str = "cargo run --release -p multiraft-judges --bin fuzz --";

/// Runs a shell command, with the built program in place of Cargo.
fn run(command: &str) -> Output {
    let line = format!("\"$0\" {}", command.strip_prefix(CARGO).unwrap());
    let arguments = ["-c", &line, env!("CARGO_BIN_EXE_fuzz")];
    Command::new("/bin/sh").args(arguments).output().unwrap()
}

fn assert_holds(command: &str) -> String {
    let output = run(command);
    assert!(output.status.success(), "{output:?}");
    assert!(output.stdout.ends_with(b": all rules held\n"), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_command_of_the_readme_fuzzes_for_its_time() {
    let began = Instant::now();
    let report = assert_holds(&format!("{CARGO} --seconds 1 --seed 0 --jobs 1"));
    assert!(began.elapsed() >= Duration::from_secs(1));
    for part in [" steps (", " distinct states", "a leader is elected"] {
        assert!(report.contains(part), "{report}");
    }
    let readme = concat!(env!("CARGO_MANIFEST_DIR"), "/../../README.md");
    let readme = std::fs::read_to_string(readme).unwrap();
    assert!(readme.contains(&format!("{CARGO} --seconds 60")));
}

#[test]
fn a_situation_that_was_not_reached_stands_out() {
    let report = assert_holds(&format!("{CARGO} --seconds 0 --seed 0 --jobs 1"));
    assert!(report.contains("raft_search: 1 inputs"), "{report}");
    assert!(report.contains("<- never reached"), "{report}");
}

#[test]
fn a_target_without_a_corpus_refuses_to_run_unguided() {
    let output = run(&format!("{CARGO} --target raft_step --unguided"));
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("only to the target raft_search"));
}

#[test]
fn a_situation_that_was_not_reached_fails_a_search_that_requires_coverage() {
    let output = run(&format!(
        "{CARGO} --seconds 0 --seed 0 --jobs 1 --require-coverage"
    ));
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("never reached: "));
    let output = run(&format!("{CARGO} --target raft_step --require-coverage"));
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

/// `fuzz --require-coverage` demands the rare situations too.
#[test]
fn a_short_search_reaches_most_situations_and_breaks_no_rule() {
    seeds::sweep(2..3, |seed| {
        let mut search = schedules::Search::new(seed);
        for _ in 0..6_000 {
            if let Err(finding) = search.run(Guidance::States) {
                let finding = finding.shrunk();
                panic!("{}\n{}", finding.explanation(), finding.scenario());
            }
        }
        let mut missed = Situation::NAMES.to_vec();
        missed.retain(|&(situation, _)| search.coverage.tally.of(situation) == 0);
        println!("never reached: {missed:?}");
        assert!(missed.len() <= Situation::NAMES.len() / 5);
    });
}

/// The search gets no hint: its leaders only lack the rule of Raft §5.4.2.
#[test]
fn the_search_finds_figure_8() {
    let finds = |seed| {
        let mut search = schedules::Search::new(seed).with_commit_by_counting();
        let mut findings = (0..20_000).filter_map(|_| search.run(Guidance::States).err());
        // In a recovery, the same bug can break another rule first.
        findings.any(|it| it.violation.rule == Rule::LeaderCompleteness)
    };
    assert!((1..=5).any(finds));
}

/// The paper's Figure 8, with a node and some steps that play no part.
const FIGURE_8: &str = "\
judge nodes=4 voters=(1,2,3) learners=(4) single-entries commit-by-counting
timeout 1
deliver 1 2 RequestVote
deliver 1 3 RequestVote
deliver 3 1 RequestVoteResponse
deliver 1 4 AppendEntries
timeout 2
deliver 2 3 RequestVote
deliver 3 2 RequestVoteResponse
read 2
deliver 1 3 AppendEntries
deliver 3 1 StaleTerm
timeout 1
deliver 1 3 RequestVote
deliver 3 1 RequestVoteResponse
deliver 1 3 AppendEntries
deliver 3 1 AppendEntriesResponse
deliver 1 3 AppendEntries
deliver 3 1 AppendEntriesResponse
----
";

fn figure_8() -> schedules::Finding {
    schedules::replay(FIGURE_8).unwrap().unwrap_err()
}

#[test]
fn the_headline_of_a_finding_describes_the_shrunk_run() {
    let mut finding = Finding {
        target: "raft_search",
        seed: 0,
        after: Duration::ZERO,
        rule: "the rule of the original run".to_owned(),
        schedule: Some(figure_8()),
    };
    finding.shrink();
    let shrunk = finding.schedule.unwrap();
    assert!(shrunk.steps() < figure_8().steps());
    assert_eq!(finding.rule, shrunk.violation.to_string());
}

#[test]
fn figure_8_is_explained_on_two_screens() {
    let finding = figure_8().shrunk();
    let (story, file) = (finding.explanation(), finding.scenario());
    println!("{story}");
    assert_eq!(finding.violation.rule, Rule::LeaderCompleteness);
    assert!(story.contains("(Raft §5.4, Figure 8)") && story.contains("  1. timeout"));
    assert!(story.contains("nodes=3") && story.lines().count() <= 48);

    // The file is a regression test: it fails with the bug, cannot be updated to pass, and passes without the bug.
    let differences = scenario::check(&file).unwrap();
    assert_eq!(differences[0].found, format!("{}\n", finding.violation));
    assert!(scenario::update(&file).is_err());
    let mended = file.replace(" commit-by-counting", "");
    assert!(scenario::check(&mended).unwrap().is_empty());
}

#[test]
fn a_seed_repeats_a_search() {
    let search = |seed| {
        let mut search = schedules::Search::new(seed);
        (0..100).for_each(|_| search.run(Guidance::States).unwrap());
        (search.coverage.steps, search.coverage.tally)
    };
    assert_eq!(search(7), search(7));
    assert_ne!(search(7), search(8));
}

#[test]
fn a_schedule_with_a_mistake_names_it() {
    for (command, cause) in [
        ("judge nodes=2 voters=(3)", "the nodes= must include"),
        ("judge nodes=8 voters=(1)", "from 1 to 7"),
        ("judge nodes=1 voters=(1) fast", "unknown option fast"),
        (
            "judge nodes=1 voters=(1)\n\ntimout 1",
            "line 3: unknown step timout",
        ),
        (
            "judge nodes=2 voters=(1)\ndeliver 1 2 Vote",
            "unknown message \"Vote\"",
        ),
        ("judge nodes=2 voters=(1)\nchange 1 x2", "unknown change x2"),
        (
            "judge nodes=2 voters=(1)\ntick 1 times=many",
            "times=many is no number",
        ),
    ] {
        let error = scenario::check(&format!("{command}\n----\n")).unwrap_err();
        assert!(error.to_string().contains(cause), "{command}: {error}");
    }
}

#[test]
fn a_scenario_of_the_search_can_be_replayed() {
    let scenarios = concat!(env!("CARGO_MANIFEST_DIR"), "/../raft/scenarios");
    let replay = |name| format!("{CARGO} --target raft_search --replay '{scenarios}/{name}.txt'");
    assert_holds(&replay("lease_of_first_term"));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("edited");
    let edited = format!("{CARGO} --target raft_step --replay '{}'", file.display());
    std::fs::write(&file, "judge nodes=1 voters=(1)\ntimeout 2\n----\n").unwrap();
    assert!(assert_holds(&edited).contains("not possible: timeout 2"));
    std::fs::write(&file, "judge nodes=1 voters=(1)\ntimeout 1\n").unwrap();
    assert!(String::from_utf8_lossy(&run(&edited).stderr).contains("no ---- behind it"));
    let output = run(&replay("campaign"));
    assert!(String::from_utf8_lossy(&output.stderr).contains("has no command `judge`"));
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn a_finding_ends_the_search_and_can_be_replayed() {
    fn faulty(input: &[u8]) {
        assert!(input.first() != Some(&7), "a planted bug");
    }
    let search = Search {
        targets: &[Share {
            name: "raft_input",
            inputs: Inputs::Bytes(faulty),
            weight: 1,
        }],
        first_seed: u64::MAX,
        time: Duration::MAX,
        jobs: NonZero::<usize>::MIN,
    };
    let finding = search.run(|_, _| ()).err().unwrap();
    assert_eq!(finding.rule, "a planted bug");

    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("a user's findings");
    let command = finding.save(&out).unwrap();
    let input = std::fs::read(out.join(format!("raft_input-{}", finding.seed))).unwrap();
    assert_eq!(caught(|| faulty(&input)), Err(finding.rule));
    // The real target of that name lacks the bug.
    assert_holds(&command);
}
