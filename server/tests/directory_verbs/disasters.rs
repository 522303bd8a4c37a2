//! Restores after the loss of a cluster, and the drill of the manual. The campaign's disasters draw further faults.

use std::fs;
use std::process::Stdio;

use multiraft_server_backup::time::Time;
use multiraft_server_cluster::directory_group;
use multiraft_tests_harness::{Running, Signal};

use super::backup::with_bucket;
use super::{Shell, api};
use crate::support::Process;
use crate::support::pages::until_page;

const MANUAL: &str = include_str!("../../../docs/operations/continuous-backup.md");

impl Shell<'_> {
    fn directory_id(&self) -> String {
        let id = &self.json("node list")["cluster"]["directoryId"];
        id.as_str().unwrap().to_owned()
    }
}

#[tokio::test]
async fn nodes_that_stop_one_by_one_upload_their_last_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let flags = ["--backup-interval=1h".to_owned()];
    let mut nodes = shell.found("node", 3, &flags).await;
    shell.done("group create early");
    shell.done("backup now");
    shell.done("group create late");
    for (round, node) in nodes.iter_mut().enumerate() {
        for name in ["early", "late"].into_iter().filter(|_| round < 2) {
            shell.done(&format!("kv put --group {name} key {round}"));
        }
        assert_eq!(node.stop(), Some(0));
    }
    for name in ["early", "late"] {
        let exported = shell.json(&format!("backup export {name} {name}.db"));
        assert_eq!(exported["revision"], 3, "{name}");
    }
    shell.done("backup verify --all");
}

#[tokio::test]
async fn nodes_that_stop_together_upload_their_last_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let flags = ["--backup-interval=1h".to_owned()];
    let mut nodes = shell.found("node", 3, &flags).await;
    let names = ["a", "b", "c"];
    shell.done(&format!("group create {}", names.join(" ")));
    shell.done("backup now");
    for name in names {
        shell.done(&format!("kv put --group {name} key value"));
    }
    for node in &nodes {
        node.signal(Signal::TERM);
    }
    for node in &mut nodes {
        assert_eq!(node.exit_code(), Some(0));
    }
    for name in names {
        let exported = shell.json(&format!("backup export {name} {name}.db"));
        assert_eq!(exported["revision"], 2, "{name}");
    }
    shell.done("backup verify --all");
}

#[tokio::test]
async fn a_node_warns_when_its_last_upload_fails() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let flags = ["--backup-interval=1h".to_owned()];
    let mut node = shell.found("node", 1, &flags).await.remove(0);
    shell.done("group create orders");
    shell.done("backup now");
    fs::rename(dir.path().join("bucket"), dir.path().join("away")).unwrap();
    shell.done("kv put --group orders key value");
    assert_eq!(node.stop(), Some(0));
    node.until_logged("the node stops before the bucket has its last writes");
}

#[tokio::test]
#[ignore = "takes long"]
async fn an_earlier_time_keeps_names_apart_and_an_erased_tenant_stays_erased() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let nodes = shell.found("old", 1, &[]).await;
    let old = shell.directory_id();
    shell.done("group create leaver reused");
    shell.done("backup now");
    // The outage delays the records of a new tenant.
    let (bucket, away) = (dir.path().join("bucket"), dir.path().join("away"));
    fs::rename(&bucket, &away).unwrap();
    shell.done("group create young");
    shell.done("kv put --group young key value");
    shell.says("backup now young", 1, "No such file");
    shell.awaits("top", "is late with its backup").await;
    let time = Time::now();
    fs::rename(&away, &bucket).unwrap();
    shell.done("backup now");
    let id = shell.group("reused")["groupId"].clone();
    shell.done("group delete reused --confirm reused");
    shell.done("group create reused");
    shell.done("backup now");
    drop(nodes);

    let nodes = shell.found("new", 1, &[]).await;
    let restore = format!("cluster restore --at {time}");
    shell.says(&restore, 0, &format!("is named restored-{id}"));
    assert_eq!(shell.done("kv get --group young key"), "value");
    assert!(shell.group("reused").is_null());
    shell.done("backup now");
    shell.says("backup list", 1, &format!("restored with tenants of {old}"));
    let forget =
        |directory: &str| format!("backup forget leaver --confirm leaver --directory {directory}");
    shell.says(&forget(&old), 1, "as purged");
    shell.done("group delete leaver --confirm leaver --now");
    shell.done("backup now");
    shell.says(
        &forget(&shell.directory_id()),
        0,
        &format!("--directory {old}` erases"),
    );
    shell.says(&restore, 0, "was purged, and is left out");
    drop(nodes);
    let _nodes = shell.found("third", 1, &[]).await;
    shell.says(
        &format!("cluster restore --directory {old}"),
        0,
        "was purged, and is left out",
    );
    shell.done(&forget(&old));
    shell.says(
        &format!("backup export leaver leaver.db --directory {old}"),
        1,
        "is missing",
    );

    fs::remove_dir_all(bucket.join(&old).join("records")).unwrap();
    shell.says(
        &format!("backup list --directory {old}"),
        1,
        "needs no records",
    );
    shell.done(&format!("backup export {id} reused.db --directory {old}"));
}

#[tokio::test]
async fn a_name_that_is_used_again_gets_new_revisions() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let _nodes = shell.found("node", 1, &[]).await;
    shell.done("group create orders");
    shell.done("kv put --group orders key value");
    shell.done("backup now");
    let mut last = 2;
    for _ in 0..2 {
        shell.done("group delete orders --confirm orders --now");
        let clone = shell.json("group restore 1000000000 --revision 1 --as orders");
        let revision = clone["newRevision"].as_u64().unwrap();
        assert!(std::mem::replace(&mut last, revision) < revision, "{clone}");
    }
}

#[tokio::test]
async fn a_leader_without_its_peers_confirms_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let mut nodes = shell.found("node", 3, &[]).await;
    shell.done("group create orders");
    shell.done("group transfer orders --to 1");
    // The directory's leader is its own contact until it misses its quorum. A node does not ask for what it has handed over.
    for node in [1, 2] {
        let transfer = format!("group transfer {} --to {node}", directory_group(0));
        shell.awaits(&transfer, &format!("node {node} leads")).await;
    }
    shell.done("backup now");
    nodes[0].freeze();
    nodes[1..].iter_mut().for_each(Process::kill);
    let frozen = Time::now();
    // A stop makes a last round and a last heartbeat.
    nodes[0].resume();
    assert_eq!(nodes[0].stop(), Some(0));
    let complete = shell.json("backup verify orders")["completeUntil"].clone();
    assert!(
        complete.as_str().unwrap().parse::<Time>().unwrap() <= frozen,
        "{complete}"
    );
}

#[tokio::test]
async fn the_drill_of_the_manual_harms_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut production = with_bucket(dir.path());
    let _nodes = production.found("node", 1, &[]).await;
    production.done("group create orders");
    production.done("kv put --group orders key before");
    production.done("backup now");

    let section = MANUAL.split("\n## ").find(|it| it.starts_with("Drill"));
    let lines = section.unwrap().lines();
    let mut lines = lines.filter_map(|line| line.strip_prefix("multiraft "));
    let ports = Process::new(1, dir.path().join("drill"), Vec::new());
    let variables = vec![
        ("MULTIRAFT_API_PORT", ports.api_port.to_string()),
        ("MULTIRAFT_RAFT_PORT", ports.raft_port.to_string()),
        ("MULTIRAFT_METRICS_PORT", ports.metrics_port.to_string()),
        ("MULTIRAFT_SEGMENT_SIZE", "1MiB".to_owned()),
        ("MULTIRAFT_ENDPOINT", api(&ports)),
        ("MULTIRAFT_TIMEOUT", "60s".to_owned()),
    ];
    let drill = Shell {
        dir: dir.path(),
        variables,
    };
    let node = Running::spawn(drill.command(lines.next().unwrap()).stderr(Stdio::null()));
    until_page(&ports, "/readyz", "200 OK").await;
    let outputs: Vec<_> = lines.map(|line| drill.done(line)).collect();
    assert_eq!(outputs.last().unwrap().trim(), "1");
    drill.done("kv put --group orders key drill");
    drop(node);

    assert_eq!(production.done("kv get --group orders key"), "before");
    assert_eq!(fs::read_dir(dir.path().join("bucket")).unwrap().count(), 1);
    production.done("backup verify --all --max-age 15m");
}
