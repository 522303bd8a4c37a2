//! The simulators of `server/cluster`, which are tests of that crate and no programs.

use std::ops::Range;
use std::path::Path;
use std::process::Command;

/// The test of the control plane.
pub const CONTROL_PLANE: &str = "simulation";
/// The test of space and health.
pub const RESOURCES: &str = "resources";
/// The control plane's test goes on after a failure, so one process gets only this many seeds.
const SEEDS_AT_ONCE: u16 = 20;

/// The first seed that breaks a rule with a bug, and the rule. `target` is the directory of the build with the bugs.
pub fn first_failure(
    test: &str,
    target: &Path,
    profile: &str,
    bug: &str,
    seeds: Range<u64>,
) -> Option<(u64, String)> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .args(["test", "--quiet", "--profile", profile])
        .args(["-p", "multiraft-server-cluster", "--test", test])
        .arg("--target-dir")
        .arg(target)
        .arg("survives")
        .current_dir(target.join("source"))
        .env("MULTIRAFT_PLANTED", bug);
    seeds
        .clone()
        .step_by(SEEDS_AT_ONCE.into())
        .find_map(|first| {
            let end = seeds.end.min(first + u64::from(SEEDS_AT_ONCE));
            let output = cargo
                .env("SEEDS", format!("{first}..{end}"))
                .output()
                .expect("cargo has built the other tests");
            let failure = super::failure_in(&output.stdout);
            assert!(
                output.status.success() || failure.is_some(),
                "the test `{test}` failed without a seed, with the bug {bug}:\n{}",
                String::from_utf8_lossy(&output.stderr)
            );
            failure
        })
}
