//! The `fuzz` program: the README's command, and the way from a finding to its replay.

use std::num::NonZero;
use std::process::Command;
use std::time::{Duration, Instant};

use multiraft_judges::caught::caught;
use multiraft_judges::fuzz::search::Search;

const CARGO: &str = "cargo run --release -p multiraft-judges --bin fuzz --";

/// Runs a shell command, with the built program in place of Cargo.
fn assert_holds(command: &str) {
    let line = format!("\"$0\" {}", command.strip_prefix(CARGO).unwrap());
    let arguments = ["-c", &line, env!("CARGO_BIN_EXE_fuzz")];
    let output = Command::new("/bin/sh").args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(output.stdout.ends_with(b": all rules held\n"), "{output:?}");
}

#[test]
fn the_command_of_the_readme_fuzzes_for_its_time() {
    let began = Instant::now();
    assert_holds(&format!("{CARGO} --seconds 1 --seed 0 --jobs 1"));
    assert!(began.elapsed() >= Duration::from_secs(1));
    let readme = concat!(env!("CARGO_MANIFEST_DIR"), "/../../README.md");
    let readme = std::fs::read_to_string(readme).unwrap();
    assert!(readme.contains(&format!("{CARGO} --seconds 60")));
}

#[test]
fn a_finding_ends_the_search_and_can_be_replayed() {
    fn faulty(input: &[u8]) {
        assert!(input.first() != Some(&7), "a planted bug");
    }
    let search = Search {
        targets: &[("raft_input", faulty)],
        first_seed: u64::MAX,
        time: Duration::MAX,
        jobs: NonZero::<usize>::MIN,
    };
    let finding = search.run(|_, _| ()).unwrap_err();
    assert_eq!(finding.rule, "a planted bug");

    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("a user's findings");
    let command = finding.save(&out).unwrap();
    let input = std::fs::read(out.join(format!("raft_input-{}", finding.seed))).unwrap();
    assert_eq!(caught(|| faulty(&input)), Err(finding.rule));
    // The real target of that name lacks the bug.
    assert_holds(&command);
}
