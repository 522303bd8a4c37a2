//! A cluster with a directory: zones, a slow move, a lost zone, a paused planner, and at last no leader.

use std::ops::RangeInclusive;

use multiraft_proto::console::GroupRequest;
use multiraft_proto::console::console_client::ConsoleClient;

use super::{browse, fill_with_noise, install_driver, top_shows};
use crate::support::cli::{done, multiraft, until};
use crate::support::pages::{page, until_page};
use crate::support::{Cluster, Process, overview, wait};

/// The directory has voters in three zones before zone d joins, so the loss of that zone leaves it a leader.
const ZONES: [&str; 6] = ["a", "b", "c", "a", "d", "d"];
/// The first id that a directory gives.
pub(super) const ORDERS: u32 = 1_000_000_000;

pub(super) fn run(node: &Process, line: &str) -> String {
    done(&[node], &line.split(' ').collect::<Vec<_>>())
}

/// Repeats a command that needs a record which is still on its way.
pub(super) async fn insist(node: &Process, line: &str) {
    until(line, || {
        multiraft(&[node], &line.split(' ').collect::<Vec<_>>())
    })
    .await;
}

fn join(cluster: &mut Cluster, indexes: std::ops::Range<usize>) {
    let join = format!("--join=127.0.0.1:{}", cluster.nodes[0].raft_port);
    for index in indexes {
        cluster.nodes[index].restart_with(&[
            "--snapshot-rate=280KiB",
            "--zone",
            ZONES[index],
            &join,
        ]);
    }
}

/// The value of a series of the directory's leader.
fn leader_metric(cluster: &Cluster, series: &str) -> Option<u32> {
    let prefix = format!("multiraft_cluster_{series} ");
    cluster.nodes.iter().find_map(|node| {
        let page = page(node, "/metrics");
        page.lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    })
}

async fn leader_shows(cluster: &Cluster, series: &str, wanted: RangeInclusive<u32>) {
    until(series, || {
        let value = leader_metric(cluster, series);
        (
            value.is_some_and(|value| wanted.contains(&value)),
            format!("{value:?}"),
        )
    })
    .await;
}

/// Nodes 4 to 6 share no group with the others yet.
async fn cluster() -> Cluster {
    let mut cluster = Cluster::start(6);
    cluster.nodes[0].restart_with(&["--snapshot-rate=280KiB", "--zone=a"]);
    cluster.ready().await;
    run(&cluster.nodes[0], "cluster init --dead-after=10s");
    join(&mut cluster, 1..3);
    let one = &cluster.nodes[0];
    insist(one, "group create orders gone").await;
    run(one, "group set orders --quota=1GiB");
    run(one, "group pin orders"); // or balancing moves it first
    run(one, "group delete gone --confirm=gone");
    let console = ConsoleClient::new(one.channel().await);
    wait::until("the directory grows", async || {
        let group = u32::MAX.to_string();
        let found = console.clone().group(GroupRequest { group }).await;
        let replicas = found.map(|found| found.into_inner().replicas.len());
        wait::require(matches!(replicas, Ok(3)), replicas.ok())
    })
    .await;
    join(&mut cluster, 3..6);
    let all = [
        "All is well",
        "zone d\n   5  up       active",
        "   6  up",
        "1 GROUPS",
    ];
    top_shows(&cluster.nodes[0], &all).await;
    cluster
}

async fn find_full_tenant() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    run(node, "cluster init");
    insist(node, "group create orders --voters=1 --quota=1MiB").await;
    fill_with_noise(node.channel().await, ORDERS, 1).await;
    top_shows(node, &["has reached its quota", "--quota 2MiB"]).await;
    browse(&cluster, "quota");
}

/// Leaves the planner paused while orders moves to node 4. Group 7 is managed and group 8 pinned; both have a voter in zone d.
async fn start_slow_move(cluster: &Cluster) {
    let one = &cluster.nodes[0];
    fill_with_noise(one.channel().await, ORDERS, 40).await;
    for node in &cluster.nodes[..3] {
        insist(node, "group compact-log orders").await;
    }
    run(one, "cluster pause");
    run(one, "group manage orders");
    run(one, "group move orders --to=2,3,4 --no-wait");
    run(one, "cluster resume");
    top_shows(one, &["  orders  1 to 4"]).await;
    run(one, "cluster pause");
    cluster.bootstrap_on(&[1, 2, 5], [7].into_iter()).await;
    cluster.bootstrap_on(&[2, 3, 6], [8].into_iter()).await;
    insist(one, "group manage 7").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and npm"]
async fn a_browser_finds_zones_moves_and_what_stops_the_planner() {
    install_driver().unwrap();
    find_full_tenant().await;
    let mut cluster = cluster().await;
    start_slow_move(&cluster).await;
    leader_shows(&cluster, "moves", 1..=1).await;
    leader_shows(&cluster, "paused", 1..=1).await;
    leader_shows(&cluster, "groups", 3..=3).await;
    leader_shows(&cluster, "guarded_cells", 0..=0).await;

    cluster.nodes[4].kill();
    cluster.nodes[5].kill();
    leader_shows(&cluster, r#"nodes{health="dead",wish="active"}"#, 2..=2).await;
    leader_shows(&cluster, "guarded_cells", 1..=1).await;
    // Balancing may have given the directory and the deleted group voters in zone d too.
    leader_shows(&cluster, r#"blocked_groups{reason="heal"}"#, 2..=4).await;
    let stopped = [
        "A mass failure has stopped the planner",
        "multiraft cluster confirm",
        "The planner is paused",
        "zone d\n   5  dead     active       no answer",
        "1 MOVING\n  orders  1 to 4 (requested)",
        "BLOCKED",
    ];
    let one = &cluster.nodes[0];
    top_shows(one, &stopped).await;
    browse(&cluster, "planner");

    // The page's advice heals the groups. Neither retired nodes nor a move are problems.
    for line in [
        "cluster resume",
        "group manage 8",
        "node retire 5",
        "node retire 6",
    ] {
        run(one, line);
    }
    top_shows(one, &["All is well", "3 GROUPS", "planner running"]).await;
    let nodes = overview(one).await.nodes;
    assert_eq!(
        nodes.iter().map(|node| node.node_id).collect::<Vec<_>>(),
        [1, 2, 3, 4]
    );

    for node in &mut cluster.nodes[1..4] {
        node.kill();
    }
    let one = &cluster.nodes[0];
    top_shows(
        one,
        &["The directory has no leader", "zone a\n   1  unknown"],
    )
    .await;
    until_page(one, "/metrics", "multiraft_directory_contact_age_seconds ").await;
    browse(&cluster, "leaderless");
}
