//! Imports whose node becomes unusable. Maintenance stands for a stalled disk, because a command can begin and end it.

use std::fs::File;
use std::io;
use std::process::Stdio;

use multiraft_tests_harness::Running;

use super::Shell;
use super::backup::with_bucket;
use crate::support::lines::Lines;

/// Begins a replacement of `orders` from standard input, and returns when the command waits for node 1.
async fn stall(shell: &Shell<'_>) -> (Running, Lines) {
    shell.done("group create orders");
    shell.done("kv put --group orders key good");
    shell.done("group export orders good.db");
    shell.done("kv put --group orders key damaged");
    let mut command = shell.command("group import orders - --replace --confirm orders");
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut import = Running::spawn(command.stderr(Stdio::piped()));
    let mut notes = Lines::of(import.0.stderr.take().unwrap());
    shell.awaits("group list --json", "1000000001").await;
    shell.done("node maintain 1");
    let note = notes.find(|line| line.contains("node 1")).unwrap();
    assert!(note.contains("the import waits"), "{note}");
    (import, notes)
}

#[tokio::test]
async fn an_import_outlasts_a_stall_of_its_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let _nodes = shell.found("node", 3, &[]).await;
    let (mut import, notes) = stall(&shell).await;
    shell.done("node activate 1");
    let mut snapshot = File::open(dir.path().join("good.db")).unwrap();
    io::copy(&mut snapshot, &mut import.0.stdin.take().unwrap()).unwrap();
    let notes: Vec<_> = notes.collect();
    assert!(import.ended().unwrap().success(), "{notes:?}");
    shell.awaits("kv get --group orders key", "good").await;
}

#[tokio::test]
#[ignore = "takes long"]
async fn an_import_is_undone_if_its_node_stays_unusable() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let _nodes = shell.found("node", 3, &[]).await;
    let (import, notes) = stall(&shell).await;
    let notes: String = notes.collect();
    assert!(notes.contains("the import is undone"), "{notes}");
    assert_eq!(import.ended().unwrap().code(), Some(1));
    assert_eq!(shell.done("kv get --group orders key"), "damaged");
}
