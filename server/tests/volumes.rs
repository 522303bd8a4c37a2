//! Nodes that start without their volumes, or on earlier copies of them.

use std::fs;
use std::process::Command;

use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{GroupConfig, JoinRequest, LeaveRequest};

use crate::support::cli::{done, make_leader, multiraft, until};
use crate::support::load::{put_soon, read};
use crate::support::pages::{readiness, until_page};
use crate::support::{Cluster, Process, all, group_status, retried, wait};

const GROUP: u32 = 1;
/// The extension of a volume that is not mounted.
const SPARE: &str = "spare";

/// Returns when all members have applied each other's incarnations.
async fn found(cluster: &Cluster) {
    cluster.bootstrap(GROUP).await;
    for node in &cluster.nodes {
        wait::until("the formats are logged", async || {
            let format = group_status(node, GROUP).await.unwrap().command_format;
            wait::require(format > 1, format)
        })
        .await;
    }
}

async fn original() -> Cluster {
    let cluster = Cluster::start(3);
    found(&cluster).await;
    write(&cluster.nodes, "original").await;
    cluster
}

/// A replica stores its commit index with its next entry, so the key is put twice.
async fn write(nodes: &[Process], key: &str) {
    for _ in 0..2 {
        put_soon(&nodes[0], GROUP, key, "v").await;
        for node in nodes {
            assert!(read(node, GROUP).await.contains_key(key));
            wait::until("the leader knows of the durable copy", async || {
                let mut followers = Vec::new();
                for leader in nodes {
                    followers.extend(group_status(leader, GROUP).await.unwrap().followers);
                }
                let lags = followers
                    .iter()
                    .any(|it| it.node_id == node.id && it.lag > 0);
                wait::require(!followers.is_empty() && !lags, followers)
            })
            .await;
        }
    }
}

async fn keys(node: &Process, group: u32) -> Vec<String> {
    read(node, group).await.into_keys().collect()
}

async fn found_again_without_volumes(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Process::kill);
    for node in &mut cluster.nodes {
        fs::rename(&node.data_dir, node.data_dir.with_extension(SPARE)).unwrap();
        node.start();
    }
    found(cluster).await;
}

/// The node must be down.
pub fn copy_volume(node: &Process) {
    let paths = [&node.data_dir, &node.data_dir.with_extension(SPARE)];
    assert!(
        Command::new("cp")
            .arg("-a")
            .args(paths)
            .status()
            .unwrap()
            .success()
    );
}

/// The node must be down.
pub fn start_on_spare(node: &mut Process) {
    fs::remove_dir_all(&node.data_dir).unwrap();
    fs::rename(node.data_dir.with_extension(SPARE), &node.data_dir).unwrap();
    node.start();
}

fn has_error(node: &Process, text: &str) -> bool {
    node.log()
        .lines()
        .any(|it| it.contains("ERROR") && it.contains(text))
}

async fn until_conflict(node: &Process) {
    until_page(node, "/readyz", "CONFLICT: ").await;
    until("the log names the conflict", || {
        (has_error(node, "another history"), node.log())
    })
    .await;
    let refusal = all(node.channel().await, GROUP).await.unwrap_err();
    assert!(!refusal.message().contains("damaged"), "{refusal}");
    until("the status has the conflict", || {
        let (_, shown) = multiraft(&[node], &["node", "status", "--json"]);
        (shown.contains(r#""withdrawal":"CONFLICT""#), shown)
    })
    .await;
    until("top names the conflict and a remedy", || {
        let (_, shown) = multiraft(&[node], &["top"]);
        (shown.contains("histor") && shown.contains("volume"), shown)
    })
    .await;
}

/// Imports the node's only export as another group, and returns its keys.
async fn exported_keys(node: &Process) -> Vec<String> {
    let files = fs::read_dir(node.data_dir.join("outcasts")).unwrap();
    let files: Vec<_> = files.map(|it| it.unwrap().path()).collect();
    assert_eq!(files.len(), 1, "{files:?}");
    let file = files[0].to_str().unwrap();
    assert!(file.contains("outcasts/1-"), "{file}");
    done(&[node], &["group", "import", "9", file]);
    keys(node, 9).await
}

/// Restarts node 2 on a copy that lacks a write. A new leader would simply refill it, so an election repeats the steps.
async fn go_back_under_one_leader(cluster: &mut Cluster) {
    let nodes = &mut cluster.nodes;
    wait::until("the replica notices its earlier copy", async || {
        make_leader(&nodes[0], GROUP);
        nodes[1].kill();
        copy_volume(&nodes[1]);
        nodes[1].start();
        make_leader(&nodes[0], GROUP);
        let term = group_status(&nodes[0], GROUP).await.unwrap().term;
        write(nodes, "later").await;
        nodes[1].kill();
        start_on_spare(&mut nodes[1]);
        let has_noticed = wait::until("an error or an election", async || {
            let is_refilled = readiness(&nodes[1]).is_ok()
                && group_status(&nodes[0], GROUP).await.unwrap().term > term;
            let has_noticed = has_error(&nodes[1], "earlier copy");
            wait::require(has_noticed || is_refilled, has_noticed)
        })
        .await;
        wait::require(has_noticed, term)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returned_volume_stops_beside_a_second_founding_and_serves_with_a_quorum() {
    let mut cluster = original().await;
    found_again_without_volumes(&mut cluster).await;
    let [empty, second, first] = &mut cluster.nodes[..] else {
        unreachable!("there are three nodes");
    };
    first.kill();
    start_on_spare(first);
    until_conflict(first).await;

    second.kill();
    start_on_spare(second);
    assert_eq!(keys(first, GROUP).await, ["original"]);
    // The replica without client data gives way, and gets its vote.
    empty.until_logged("the group counts this replica again");
    cluster.ready().await;
    cluster.nodes[1].kill();
    assert_eq!(keys(&cluster.nodes[0], GROUP).await, ["original"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_ahead_of_a_rolled_back_majority_stops_and_is_exported_when_it_leaves() {
    let mut cluster = original().await;
    // Both branches begin with an election, as a rule for the same term.
    cluster.nodes.iter_mut().for_each(Process::kill);
    cluster.nodes[..2].iter().for_each(copy_volume);
    cluster.nodes.iter_mut().for_each(Process::start);
    write(&cluster.nodes, "forgotten").await;
    cluster.nodes.iter_mut().for_each(Process::kill);
    cluster.nodes[..2].iter_mut().for_each(start_on_spare);
    write(&cluster.nodes[..2], "branch").await;
    cluster.nodes[2].start();
    let ahead = &cluster.nodes[2];
    until_conflict(ahead).await;
    assert_eq!(keys(&cluster.nodes[0], GROUP).await, ["branch", "original"]);

    let file = ahead.data_dir.with_extension("db");
    done(
        &[ahead],
        &[
            "group",
            "export",
            "1",
            file.to_str().unwrap(),
            "--allow-stale",
        ],
    );

    let mut client = NodeClient::new(ahead.channel().await);
    retried(async || client.leave(LeaveRequest { group_id: GROUP }).await).await;
    assert_eq!(exported_keys(ahead).await, ["forgotten", "original"]);
    let group = Some(GroupConfig {
        group_id: GROUP,
        members: cluster.members(),
    });
    let join = JoinRequest { group };
    retried(async || client.join(join.clone()).await).await;
    assert_eq!(keys(ahead, GROUP).await, ["branch", "original"]);
    cluster.ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_from_before_all_marks_of_its_group_is_exported_before_it_follows() {
    let mut cluster = original().await;
    let nodes = &mut cluster.nodes;
    nodes[2].kill();
    copy_volume(&nodes[2]);
    nodes[2].start();
    for round in 0..40 {
        make_leader(&nodes[round % 2], GROUP);
        write(nodes, "later").await;
    }
    nodes[2].kill();
    // A leader that the node has acknowledged entries to would prove the rollback.
    for node in &nodes[..2] {
        make_leader(node, GROUP);
    }
    start_on_spare(&mut nodes[2]);
    assert_eq!(keys(&nodes[2], GROUP).await, ["later", "original"]);
    assert_eq!(exported_keys(&nodes[2]).await, ["original"]);
    cluster.ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_an_earlier_copy_is_ready_when_it_votes_again() {
    let mut cluster = original().await;
    go_back_under_one_leader(&mut cluster).await;
    until_page(&cluster.nodes[1], "/readyz", "ok\n").await;
    cluster.nodes[2].kill();
    assert_eq!(keys(&cluster.nodes[1], GROUP).await, ["later", "original"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_a_recovery_left_out_is_exported_without_a_directory() {
    let mut cluster = original().await;
    cluster.nodes[0].kill();
    write(&cluster.nodes[1..], "missed").await;
    cluster.nodes[1..].iter_mut().for_each(Process::kill);
    cluster.nodes[0].start();
    let survivor = &cluster.nodes[0];
    let recover = ["group", "recover-quorum", "1", "--survivors", "1"];
    let plan = done(&[survivor], &recover);
    let code = plan.trim_end().rsplit(' ').next().unwrap();
    done(&[survivor], &[&recover[..], &["--confirm", code]].concat());
    assert_eq!(keys(survivor, GROUP).await, ["original"]);

    cluster.nodes[1].start();
    let outcast = &cluster.nodes[1];
    wait::until("the replica is exported and deleted", async || {
        let is_exported = outcast.data_dir.join("outcasts").exists();
        let status = group_status(outcast, GROUP).await;
        wait::require(is_exported && status.is_none(), status)
    })
    .await;
    assert_eq!(exported_keys(outcast).await, ["missed", "original"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_founder_does_not_lead_alone_again_after_its_group_has_grown() {
    let mut cluster = Cluster::start(2);
    let group = Some(GroupConfig {
        group_id: GROUP,
        members: cluster.members(),
    });
    let [founder, joiner] = &mut cluster.nodes[..] else {
        unreachable!("there are two nodes");
    };
    done(&[founder], &["group", "create", "1"]);
    put_soon(founder, GROUP, "alone", "v").await;
    founder.kill();
    copy_volume(founder);
    founder.start();
    let (mut client, join) = (
        NodeClient::new(joiner.channel().await),
        JoinRequest { group },
    );
    retried(async || client.join(join.clone()).await).await;
    put_soon(joiner, GROUP, "grown", "v").await;
    joiner.kill();
    founder.kill();
    start_on_spare(founder);
    put_soon(founder, GROUP, "branch", "v").await;
    joiner.start();
    until_page(founder, "/readyz", "CONFLICT: ").await;
    assert!(all(founder.channel().await, GROUP).await.is_err());
}
