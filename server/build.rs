//! Finds the commit that `--version` prints. The script tries the variable `SOURCE_COMMIT`, the commit that `git archive` has
//! inserted, and the git checkout, in this order. If none is available, the version has no commit.
//!
//! Cargo runs this script again only when that variable or the checkout's HEAD changes. Uncommitted changes are not marked.

use std::path::Path;
use std::process::Command;

/// `git archive` replaces this text with the commit: see `.gitattributes`.
const ARCHIVED_COMMIT: &str = "$Format:%H$";

fn main() {
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    let commit = std::env::var("SOURCE_COMMIT")
        .ok()
        .or_else(|| (!ARCHIVED_COMMIT.starts_with('$')).then(|| ARCHIVED_COMMIT.to_owned()))
        .or_else(checked_out_commit)
        .filter(|commit| !commit.is_empty())
        .map_or_else(String::new, |commit| format!(" ({commit:.7})"));
    let release = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=PROGRAM_VERSION={release}{commit}");
}

/// Returns the checkout's commit, and tells Cargo to watch the files that change when HEAD moves.
fn checked_out_commit() -> Option<String> {
    let commit = git(&["rev-parse", "HEAD"])?;
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    let path = |name: &str| git(&["rev-parse", "--git-path", name]);
    // A repository stores its branches either in a `reftable` directory, or in one file for each branch.
    let table = path("reftable").filter(|table| Path::new(table).exists());
    for file in [path("HEAD")?, table.or_else(|| path(&branch))?] {
        // A branch that is only in `packed-refs` has no file until its next commit. Cargo would rerun the script at each build for
        // a missing file, so the nearest existing directory is watched instead.
        let watched = Path::new(&file).ancestors().find(|path| path.exists())?;
        println!("cargo::rerun-if-changed={}", watched.display());
    }
    Some(commit)
}

/// Runs git on the workspace's own repository only, because a copy of the sources may lie inside another repository.
fn git(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.arg("--git-dir=../.git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
