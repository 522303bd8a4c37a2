//! Helpers that the `log` subcommands share, to locate the Raft log and to print reports about it.

use std::path::{Path, PathBuf};

use multiraft_logdb::Problem;
use serde::Serialize;

use crate::cli::{Failure, print_line};
use crate::drop_in::node_dir;

/// Returns the log directory inside a node's data directory, or `dir` itself if it is not a data directory.
pub(crate) fn log_dir(dir: &Path) -> PathBuf {
    // `node_dir` also handles an etcd member's data directory, in which the node's files are below `member`.
    let nested_log_dir = node_dir(dir).join("log");
    // Only a log directory has the file `IDENTITY`.
    if nested_log_dir.is_dir() && !dir.join("IDENTITY").exists() {
        return nested_log_dir;
    }
    dir.to_owned()
}

pub(crate) fn print_json(report: &impl Serialize) -> Result<(), Failure> {
    let json = serde_json::to_string(report);
    print_line(&json.map_err(|source| Failure::Json {
        what: "log",
        source,
    })?)
}

/// Formats a damaged part of the log: its segment file, its offset, the problem, and the affected groups.
pub(crate) fn problem_text(problem: &Problem) -> String {
    let Problem {
        segment,
        offset,
        what,
        groups,
    } = problem;
    let groups = match groups.as_slice() {
        [] => String::new(),
        groups => format!(", groups {groups:?}"),
    };
    format!("segment {segment} offset {offset}: {what}{groups}")
}
