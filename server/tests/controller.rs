//! The calls of a controller that bootstraps each node at every start, also on an empty volume.

use std::time::Duration;

use multiraft_proto::node::event::Event as Kind;
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{GroupConfig, JoinRequest, LeaveRequest};
use tokio::task::JoinSet;

use crate::support::cli::{add, multiraft, until};
use crate::support::load::{put_soon, read};
use crate::support::pages::{page, until_page};
use crate::support::watching::Watcher;
use crate::support::{Cluster, Process, bootstrap, group_status, retried, wait};

/// Founds a group with node 1 in this role. Returns when all members have applied a change that follows its record.
async fn found(cluster: &Cluster, group_id: u32, role: Role) -> GroupConfig {
    let mut members = cluster.members();
    members[0].role = role.into();
    let call = GroupConfig { group_id, members };
    for node in &cluster.nodes {
        bootstrap(node, call.clone()).await.unwrap();
    }
    for node in &cluster.nodes {
        ready(&Watcher::start(node).await, group_id).await;
    }
    for node in &cluster.nodes {
        wait::until("the formats are logged", async || {
            let format = group_status(node, group_id).await.unwrap().command_format;
            wait::require(format > 1, format)
        })
        .await;
    }
    for node in &cluster.nodes[1..] {
        put_soon(node, group_id, "k", "v").await;
    }
    call
}

async fn ready(watcher: &Watcher, group: u32) {
    let is_ready =
        |kind: &Kind| matches!(kind, Kind::MemberReady(ready) if ready.group_id == group);
    watcher
        .first("member_ready", |kind| is_ready(kind).then_some(()))
        .await;
}

/// Repeats Join until it succeeds, or the result is dropped.
async fn join(node: &Process, call: GroupConfig) -> JoinSet<()> {
    let mut client = NodeClient::new(node.channel().await);
    let request = JoinRequest { group: Some(call) };
    JoinSet::from_iter([async move {
        while client.join(request.clone()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }])
}

fn wipe(node: &mut Process) {
    node.kill();
    std::fs::remove_dir_all(&node.data_dir).unwrap();
    node.start();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_is_ready_when_it_has_its_roles_again() {
    let mut cluster = Cluster::start(3);
    let calls: [_; 3] = tokio::join!(
        found(&cluster, 1, Role::Member),
        found(&cluster, 2, Role::Witness),
        found(&cluster, 3, Role::Observer),
    )
    .into();
    wipe(&mut cluster.nodes[0]);
    let node = &cluster.nodes[0];
    let watcher = Watcher::start(node).await;
    for call in &calls {
        bootstrap(node, call.clone()).await.unwrap();
    }
    for call in calls {
        ready(&watcher, call.group_id).await;
        let status = group_status(node, call.group_id).await.unwrap();
        assert!(
            status.membership_index > 0 && status.failure.is_empty(),
            "{status:?}"
        );
        assert_eq!(status.members, call.members);
        bootstrap(node, call).await.unwrap();
    }
    assert_eq!(read(node, 3).await["k"], "v");
    until_page(node, "/readyz", "ok\n").await;
    cluster.nodes[1].kill();
    put_soon(&cluster.nodes[0], 1, "l", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_without_a_quorum_says_why_and_goes_on_after_a_restart() {
    let mut cluster = Cluster::start(3);
    let calls = tokio::join!(
        found(&cluster, 1, Role::Member),
        found(&cluster, 2, Role::Member)
    );
    cluster.nodes[1].kill();
    wipe(&mut cluster.nodes[0]);
    let node = &cluster.nodes[0];
    for call in [calls.0, calls.1] {
        bootstrap(node, call).await.unwrap();
    }
    until_page(node, "/readyz", "REJOINING: group 1 (1 of 2)").await;
    node.until_logged("the group does not count this replica");
    until("top names the cause", || {
        let (_, shown) = multiraft(&[&cluster.nodes[2]], &["top"]);
        (shown.contains("wiped"), shown)
    })
    .await;

    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    until_page(&cluster.nodes[0], "/readyz", "REJOINING").await;
    let mut client = NodeClient::new(cluster.nodes[0].channel().await);
    let leaving = tokio::spawn(async move { client.leave(LeaveRequest { group_id: 2 }).await });
    cluster.nodes[1].start();
    leaving.await.unwrap().unwrap();
    assert_eq!(
        group_status(&cluster.nodes[2], 2)
            .await
            .unwrap()
            .members
            .len(),
        2
    );
    until_page(&cluster.nodes[0], "/readyz", "ok\n").await;
    cluster.nodes[2].kill();
    assert_eq!(read(&cluster.nodes[0], 1).await["k"], "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_that_joins_is_unready_and_gets_its_vote_without_its_caller() {
    let mut cluster = Cluster::start(3);
    let call = found(&cluster, 1, Role::Member).await;
    cluster.nodes[1].kill();
    wipe(&mut cluster.nodes[0]);
    let joining = join(&cluster.nodes[0], call).await;
    until_page(&cluster.nodes[0], "/readyz", "REJOINING").await;
    drop(joining);
    cluster.nodes[1].start();
    until_page(&cluster.nodes[0], "/readyz", "ok\n").await;
    cluster.nodes[2].kill();
    put_soon(&cluster.nodes[0], 1, "l", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_sole_voter_stops_serving_and_leaves_its_observer_whole() {
    let mut cluster = Cluster::start(2);
    let call = found(&cluster, 1, Role::Observer).await;
    assert_eq!(read(&cluster.nodes[0], 1).await["k"], "v");
    let last = async |node| group_status(node, 1).await.unwrap().last_index;
    let [observer, voter] = &mut cluster.nodes[..] else {
        unreachable!("there are two nodes");
    };
    let before = last(&*observer).await;
    wipe(voter);
    bootstrap(voter, call).await.unwrap();
    until_page(voter, "/readyz", "REJOINING").await;
    assert_eq!(last(&*observer).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_spread_after_their_node_has_left() {
    let cluster = Cluster::start(3);
    let groups = (6..=120).step_by(6);
    cluster.bootstrap_on(&[1, 2, 3], groups.clone()).await;
    let leave = async |group_id| {
        put_soon(&cluster.nodes[0], group_id, "k", "v").await;
        let mut client = NodeClient::new(cluster.nodes[0].channel().await);
        retried(async || client.leave(LeaveRequest { group_id }).await).await;
    };
    futures_util::future::join_all(groups.clone().map(leave)).await;
    wait::until("two nodes share the groups", async || {
        let mut led = [0; 4];
        for group in groups.clone() {
            let status = group_status(&cluster.nodes[1], group).await.unwrap();
            led[status.leader_id as usize] += 1;
        }
        wait::require(led[2] >= 5 && led[3] >= 5, led)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bootstrapped_second_process_neither_replaces_nor_locks_out_a_live_member() {
    a_second_process_yields(async |second, call| {
        bootstrap(second, call).await.unwrap();
        JoinSet::new()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_second_process_neither_replaces_nor_locks_out_a_live_member() {
    a_second_process_yields(async |second, mut call| {
        call.members[0].port = second.raft_port.into();
        join(second, call).await
    })
    .await;
}

async fn a_second_process_yields(begin: impl AsyncFnOnce(&Process, GroupConfig) -> JoinSet<()>) {
    let mut cluster = Cluster::start(3);
    let call = found(&cluster, 1, Role::Member).await;
    let before = group_status(&cluster.nodes[1], 1)
        .await
        .unwrap()
        .membership_index;
    cluster.nodes[0].freeze();
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    cluster.nodes[2].start();
    let mut second = Process::new(
        1,
        cluster.nodes[0].data_dir.with_file_name("second"),
        Vec::new(),
    );
    second.start();
    let _calls = begin(&second, call).await;
    until_page(&second, "/readyz", "REJOINING").await;
    cluster.nodes[0].resume();
    // The quorum needs the member, and the connection that the second process holds.
    put_soon(&cluster.nodes[0], 1, "l", "v").await;
    second.until_logged("another process runs with this node's id");
    cluster.nodes[1].start();
    put_soon(&cluster.nodes[1], 1, "m", "v").await;
    assert!(page(&second, "/readyz").contains("REJOINING"));
    assert_eq!(
        group_status(&cluster.nodes[1], 1)
            .await
            .unwrap()
            .membership_index,
        before
    );
    assert_eq!(read(&cluster.nodes[0], 1).await["m"], "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_sole_founder_returns_to_a_group_that_has_grown_and_quiesced() {
    let mut cluster = Cluster::start(3);
    cluster.bootstrap_on(&[1], 1..=1).await;
    for new in &cluster.nodes[1..] {
        add(&[&cluster.nodes[0]], 1, new, "member");
    }
    cluster.nodes[0].kill();
    put_soon(&cluster.nodes[1], 1, "k", "v").await;
    for node in &cluster.nodes[1..] {
        until_page(node, "/metrics", "multiraft_groups_resting 1").await;
    }
    std::fs::remove_dir_all(&cluster.nodes[0].data_dir).unwrap();
    cluster.nodes[0].start();
    cluster.bootstrap_on(&[1], 1..=1).await;
    cluster.nodes[0].until_logged("the group counts this replica again");
    cluster.nodes[1].kill();
    assert_eq!(read(&cluster.nodes[0], 1).await["k"], "v");
}
