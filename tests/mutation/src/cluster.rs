//! The simulators of `server/cluster`, which are tests of that crate and no programs.

use std::ops::Range;
use std::path::Path;
use std::process::Command;

/// The test of the control plane.
pub const CONTROL_PLANE: &str = "simulation";
/// The test of space and health.
pub const RESOURCES: &str = "resources";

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
        .env("MULTIRAFT_PLANTED", bug)
        .env("SEEDS", format!("{}..{}", seeds.start, seeds.end))
        .env_remove("REQUIRE_COVERAGE");
    let output = cargo.output().expect("cargo has built the other tests");
    let failure = super::failure_in(&output.stdout);
    assert!(
        output.status.success() || failure.is_some(),
        "the test `{test}` failed without a seed, with the bug {bug}:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    failure
}
