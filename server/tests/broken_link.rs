//! Links between nodes break, or lose their large packets.

use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::{RangeRequest, WatchRequest};
use multiraft_proto::v3lockpb::LockRequest;
use multiraft_proto::v3lockpb::lock_client::LockClient;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::support::pages::{readiness, until_page};
use crate::support::{Cluster, PATIENCE, cli, locks, put, retried, to_group, wait};

/// etcd's clients take its own "no leader" for final.
fn assert_resumable(end: &Status) {
    assert_eq!(end.code(), Code::Unavailable, "{end}");
    assert!(!end.message().contains("etcdserver"), "{end}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_end_at_a_cut_off_member_which_is_ready_until_it_is_alone() {
    let mut cluster = Cluster::start(3);
    // Only node 1 dials node 2 for Raft, and node 2 is the preferred leader.
    let link = cluster.nodes[1].advertise_proxy(None).await;
    cluster.nodes[1].kill();
    cluster.nodes[1].start();
    cluster.bootstrap(1).await;
    cli::make_leader(&cluster.nodes[1], 1);
    let channel = cluster.nodes[0].channel().await;
    retried(async || put(channel.clone(), 1, "k", "v").await).await;

    let mut request = to_group(1, tokio_stream::pending::<WatchRequest>());
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    let mut watch = WatchClient::new(channel.clone())
        .watch(request)
        .await
        .unwrap()
        .into_inner();
    let lock = || {
        let (mut client, name) = (LockClient::new(channel.clone()), "job".into());
        async move {
            client
                .lock(to_group(1, LockRequest { name, lease: 0 }))
                .await
        }
    };
    lock().await.unwrap();
    let waiter = tokio::spawn(lock());
    let queue = RangeRequest {
        key: "job/".into(),
        range_end: "job0".into(),
        ..RangeRequest::default()
    };
    wait::until("the second client waits", async || {
        let keys = locks::count(&channel, 1, queue.clone()).await;
        wait::require(keys == 2, keys)
    })
    .await;

    link.refuse();
    assert_resumable(
        &timeout(PATIENCE, watch.message())
            .await
            .unwrap()
            .unwrap_err(),
    );
    assert_resumable(
        &timeout(PATIENCE, waiter)
            .await
            .unwrap()
            .unwrap()
            .unwrap_err(),
    );
    readiness(&cluster.nodes[0]).unwrap();

    cluster.nodes[2].kill();
    until_page(&cluster.nodes[0], "/readyz", "ISOLATED").await;
    cluster.nodes[0].until_logged("node 3 is unreachable");
    cluster.nodes[0].until_logged("groups whose quorum this node does not reach: 1 (ids 1)");
    cluster.nodes[2].start();
    until_page(&cluster.nodes[0], "/readyz", "200 OK").await;
    cluster.nodes[0].until_logged("groups whose quorum this node does not reach: none");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_leader_reports_a_voter_that_gets_only_small_packets() {
    let mut cluster = Cluster::start(3);
    // Both peers dial node 3.
    let link = cluster.nodes[2].advertise_proxy(None).await;
    cluster.nodes[2].kill();
    cluster.nodes[2].start();
    cluster.bootstrap(1).await;
    let leader = &cluster.nodes[1];
    cli::make_leader(leader, 1);

    link.lose_large_packets();
    let (channel, value) = (leader.channel().await, "v".repeat(3000));
    retried(async || put(channel.clone(), 1, "k", &value).await).await;
    until_page(leader, "/metrics", "multiraft_voters_stalled 1").await;
    leader.until_logged("node 3 responds to small messages only");
    readiness(leader).unwrap();

    link.mend();
    until_page(leader, "/metrics", "multiraft_peers_lossy 0").await;
    until_page(leader, "/metrics", "multiraft_voters_stalled 0").await;
}
