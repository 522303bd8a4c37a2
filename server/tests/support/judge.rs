//! Programs that judge a cluster by clients that others wrote.
#![allow(
    dead_code,
    clippy::unwrap_used,
    reason = "shared by tests that each use a part"
)]

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use multiraft_proto::admin::group_status::Role;
use multiraft_tests_harness::Running;

use super::lines::Lines;
use super::{Cluster, group_status, wait};

/// What a judge prints when it is to see the group's leader die. A line on its standard input says that it has died.
const READY: &str = "a node may go now";
/// How long a node is away then.
const AWAY: Duration = Duration::from_secs(2);

/// Where a judge's source is.
pub fn source(judge: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests")
        .join(judge)
}

/// Where what is built of it goes.
pub fn output(judge: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(judge.replace('/', "_"))
}

/// Builds a judge in Go; Go keeps what it has built before.
///
/// # Errors
/// Go is not there or too old, or cannot fetch what the judge is built on.
pub fn build_go(judge: &str) -> Result<PathBuf, String> {
    // Simultaneous builds would each compile all libraries.
    static BUILDING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _building = BUILDING.lock();
    let go = |arguments: &[&str]| {
        let mut go = Command::new("go");
        go.current_dir(source(judge)).env("CGO_ENABLED", "0");
        succeeds(go.args(arguments))
    };
    go(&["list", "-deps", "."])?;
    let program = output(judge);
    let path = program.to_str().unwrap();
    let flags = [
        "-buildvcs=false",
        "-gcflags=all=-dwarf=false",
        "-ldflags=-s -w",
    ]; // debug information is slow to build
    go(&[&["build"], &flags[..], &["-o", path, "."]].concat()).unwrap();
    Ok(program)
}

/// Runs a program to its end.
///
/// # Errors
/// It is not there, or fails: its words.
pub fn succeeds(command: &mut Command) -> Result<(), String> {
    let program = command.get_program().to_owned();
    let output = command.output();
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    let words = String::from_utf8_lossy(&output.stderr).into_owned();
    output.status.success().then_some(()).ok_or(words)
}

/// The nodes, as judges take them. A router stands in for all, as a load balancer would.
pub fn endpoints(cluster: &Cluster) -> String {
    let nodes = cluster.nodes.iter();
    let ports = nodes.map(|node| cluster.router.as_ref().unwrap_or(node).api_port);
    let endpoints = ports.map(|port| format!("127.0.0.1:{port}"));
    endpoints.collect::<Vec<_>>().join(",")
}

/// Runs a judge to its verdict. Each time that it asks for it the group's leader is killed, and started again soon.
///
/// # Panics
/// The verdict is a bad one: with all that the judge said.
pub async fn holds(judge: &mut Command, cluster: &mut Cluster, group: u32) {
    let (mut judge, lines) = start(judge);
    let mut said = Vec::new();
    for words in lines {
        if words == READY {
            let victim = leader(cluster, group).await;
            cluster.nodes[victim].kill();
            writeln!(judge.0.stdin.as_mut().unwrap()).unwrap();
            tokio::time::sleep(AWAY).await;
            cluster.nodes[victim].start();
        }
        said.push(words);
    }
    end(judge, &said);
}

/// Starts a judge that needs more than a death, with what it says.
pub fn start(judge: &mut Command) -> (Running, Lines) {
    let pipes = judge.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut judge = Running::spawn(pipes);
    let words = Lines::of(judge.0.stdout.take().unwrap());
    (judge, words)
}

/// Its verdict is a good one, or this panics with all that it said.
pub fn end(judge: Running, said: &[String]) {
    let said = said.join("\n");
    let status = judge.ended().unwrap();
    assert!(status.success(), "{said}");
    println!("{said}");
}

async fn leader(cluster: &Cluster, group: u32) -> usize {
    wait::until("a node leads", async || {
        for (at, node) in cluster.nodes.iter().enumerate() {
            let status = group_status(node, group).await;
            if status.is_some_and(|status| status.role() == Role::Leader) {
                return Ok(at);
            }
        }
        Err(group)
    })
    .await
}
