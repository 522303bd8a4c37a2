//! A few power cuts of real file systems, where that is possible.
#![allow(missing_docs, reason = "a test")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;

use multiraft_tests_storage::power_cuts::forgetful::Syncs;
use multiraft_tests_storage::power_cuts::{Impossible, Summary, cut_ext4, cut_forgetful};

const CYCLES: u64 = 12;

fn child(dir: &Path, seed: u64) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_powercut"));
    command
        .arg("--append-to")
        .arg(dir)
        .args(["--seed", &seed.to_string()]);
    command
}

fn check(result: Result<Summary, Impossible>) {
    let summary = result.unwrap();
    assert!(summary.acknowledged > 0, "{summary:?}");
}

#[test]
#[ignore = "needs root, mkfs.ext4 and xfs_io"]
fn what_was_acknowledged_survives_power_cuts_of_ext4() {
    check(cut_ext4(CYCLES, 1, child, || ()));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn what_was_acknowledged_survives_on_a_disk_that_forgets_what_was_not_synced() {
    check(cut_forgetful(Syncs::Honoured, CYCLES, 1, child, || ()));
}

/// Else the test above proves nothing.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_log_that_did_not_sync_its_batches_would_be_caught() {
    let cut = || cut_forgetful(Syncs::Ignored, 4 * CYCLES, 1, child, || ());
    match catch_unwind(AssertUnwindSafe(cut)) {
        Err(_) => {}
        Ok(Err(impossible)) => check(Err(impossible)),
        Ok(Ok(summary)) => panic!("nothing was missed: {summary:?}"),
    }
}
