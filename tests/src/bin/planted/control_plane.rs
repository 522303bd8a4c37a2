//! The simulator of the control plane, which is a test of its crate and no program.

use std::ops::Range;
use std::path::Path;
use std::process::Command;

/// The first seed that breaks a rule with a bug, and the rule. `target` is the directory of the build with the bugs.
pub fn first_failure(
    target: &Path,
    profile: &str,
    bug: &str,
    seeds: Range<u64>,
) -> Option<(u64, String)> {
    let output = Command::new(env!("CARGO"))
        .args(["test", "--quiet", "--profile", profile])
        .args(["-p", "multiraft-server-cluster", "--test", "simulation"])
        .arg("--target-dir")
        .arg(target)
        .arg("survives")
        .current_dir(target.join("source"))
        .env("MULTIRAFT_PLANTED", bug)
        .env("SEEDS", format!("{}..{}", seeds.start, seeds.end))
        .output();
    super::failure_in(&output.ok()?)
}
