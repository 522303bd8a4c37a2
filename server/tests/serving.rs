//! Which replica serves: none that replays its log, is frozen or is missing.

use std::process::Command;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::{RangeRequest, RangeResponse, SnapshotRequest, StatusRequest};
use tokio::task::JoinSet;
use tonic::{Code, Status};

use crate::support::load::put_soon;
use crate::support::pages::until_page;
use crate::support::{Cluster, Process, all, cli};

async fn serializable_get(node: &Process) -> Result<RangeResponse, Status> {
    let request = RangeRequest {
        key: "k".into(),
        serializable: true,
        ..RangeRequest::default()
    };
    Ok(KvClient::new(node.channel().await)
        .range(request)
        .await?
        .into_inner())
}

async fn until_top(node: &Process, title: &str) {
    cli::until(title, || {
        let (_, text) = cli::multiraft(&[node], &["top", "--once"]);
        (text.contains(title), text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_replica_without_a_quorum_gives_its_state_only_to_an_export_that_allows_it() {
    let mut cluster = Cluster::start(2);
    cluster.bootstrap(1).await;
    let [survivor, other] = &mut cluster.nodes[..] else {
        panic!("two nodes")
    };
    for value in ["old", "new"] {
        put_soon(survivor, 1, "k", value).await;
    }
    until_page(survivor, "/metrics", "multiraft_groups_without_leader 0").await;
    serializable_get(survivor).await.unwrap();
    other.kill();
    until_page(survivor, "/metrics", "multiraft_groups_without_leader 1").await;
    assert_eq!(
        serializable_get(survivor).await.unwrap().kvs[0].value,
        "new"
    );
    let snapshot = MaintenanceClient::new(survivor.channel().await)
        .snapshot(SnapshotRequest {})
        .await;
    assert_eq!(snapshot.unwrap_err().code(), Code::Unavailable);

    survivor.kill();
    survivor.launch();
    let mut maintenance = MaintenanceClient::new(survivor.channel().await);
    let mut second = maintenance.clone();
    let (get, status, snapshot) = tokio::join!(
        serializable_get(survivor),
        maintenance.status(StatusRequest {}),
        second.snapshot(SnapshotRequest {})
    );
    for refusal in [get.unwrap_err(), status.unwrap_err(), snapshot.unwrap_err()] {
        assert_eq!(refusal.code(), Code::Unavailable, "{refusal}");
    }
    let file = survivor.data_dir.with_extension("db");
    std::fs::write(&file, "a good backup").unwrap();
    let export = ["group", "export", "1", file.to_str().unwrap(), "--force"];
    let text = cli::refused(&[survivor], &export);
    assert!(text.contains("--allow-stale"), "{text}");
    assert_eq!(std::fs::read(&file).unwrap(), b"a good backup");
    let text = cli::done(&[survivor], &[&export[..], &["--allow-stale"]].concat());
    assert!(
        text.contains("warning: this replica has no leader"),
        "{text}"
    );

    other.start();
    until_page(survivor, "/readyz", "200 OK").await;
    assert_eq!(
        serializable_get(survivor).await.unwrap().kvs[0].value,
        "new"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_reads_outlast_a_small_budget_and_a_frozen_member() {
    let mut cluster = Cluster::start(3);
    cluster.bootstrap(1).await;
    for key in 0..8 {
        put_soon(&cluster.nodes[0], 1, &key.to_string(), &"v".repeat(1 << 20)).await;
    }
    cluster.add_router().await;
    let router = cluster.router.as_mut().unwrap();
    router.restart_with(&["--request-memory=16MiB", "--answer-memory=16MiB"]);
    put_soon(router, 1, "k", "v").await;
    let channel = router.channel().await;
    let lists: JoinSet<_> = (0..6).map(|_| all(channel.clone(), 1)).collect();
    for list in lists.join_all().await {
        assert_eq!(list.unwrap().len(), 9);
    }

    let server = async || {
        serializable_get(router)
            .await
            .unwrap()
            .header
            .unwrap()
            .member_id
    };
    let frozen = server().await;
    cluster.nodes[usize::try_from(frozen).unwrap() - 1].freeze();
    assert_ne!(server().await, frozen);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_names_a_node_that_lacks_a_replica() {
    let mut cluster = Cluster::start(3);
    let [first, second, third] = &mut cluster.nodes[..] else {
        panic!("three nodes")
    };
    first.channel().await;
    cli::done(&[first], &["cluster", "init"]);
    cli::done(&[first], &["cluster", "pause"]); // the directory stays on node 1, and nothing is healed
    for node in [second, &mut *third] {
        node.restart_with(&[&format!("--join=127.0.0.1:{}", first.raft_port)]);
        cli::until("the node is enrolled", || {
            cli::multiraft(&[node], &["cluster", "plan"])
        })
        .await;
    }
    let copy = third.data_dir.with_extension("copy");
    third.stop();
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .args([&third.data_dir, &copy])
        .status();
    assert!(copied.unwrap().success());
    third.start();
    cli::until("the group is created", || {
        cli::multiraft(&[first], &["group", "create", "shop", "--voters=3"])
    })
    .await;
    // A node that is still recorded as a founder would create its replica again.
    cli::until("the founders have met", || {
        let (is_listed, text) = cli::multiraft(&[first], &["group", "list", "--json"]);
        (
            is_listed && text.contains("shop") && !text.contains("founders"),
            text,
        )
    })
    .await;
    third.data_dir = copy;
    third.restart_with(&[]);
    until_top(first, "Node 3 lacks its replica of 1 group").await;
    until_page(third, "/metrics", "multiraft_groups_missing 1").await;
}
