//! Leases while members restart, hang and take over.
//!
//! A slow machine only makes leases live longer, so no assertion needs an upper bound on a delay.

use std::time::{Duration, Instant};

use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest};
use tokio::time::sleep;

use super::*;
use crate::support::PATIENCE;
use crate::support::cli::make_leader;

const LEASE: i64 = 5;

async fn grant(node: &Process, ttl: i64) {
    let request = to_group(GROUP, LeaseGrantRequest { id: LEASE, ttl });
    let mut client = LeaseClient::new(node.channel().await);
    client.lease_grant(request).await.unwrap();
}

/// The remaining seconds, as soon as the node answers; -1 if the lease has ended.
async fn ttl(node: &Process) -> i64 {
    let ask = async || {
        let (id, keys) = (LEASE, false);
        let request = to_group(GROUP, LeaseTimeToLiveRequest { id, keys });
        let mut client = LeaseClient::new(node.channel().await);
        client.lease_time_to_live(request).await
    };
    wait::until("the node responds", ask).await.into_inner().ttl
}

/// A cluster with a group that node 1 leads.
async fn led_by_first(size: u32) -> Cluster {
    let cluster = Cluster::start(size);
    cluster.bootstrap(GROUP).await;
    assert_eq!(ttl(&cluster.nodes[0]).await, -1);
    make_leader(&cluster.nodes[0], GROUP);
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_follower_reports_the_leaders_time_and_a_new_leader_keeps_it() {
    let mut cluster = led_by_first(3).await;
    grant(&cluster.nodes[0], 600).await;
    wait::until("the lease ages", async || {
        let left = ttl(&cluster.nodes[0]).await;
        wait::require(left <= 596, left)
    })
    .await;
    cluster.nodes[1].restart_with(&[]);
    let [first, restarted, third] = &cluster.nodes[..] else {
        panic!("three nodes");
    };
    let reported = ttl(restarted).await;
    assert!((500..=596).contains(&reported), "{reported}");

    // What one leader has reported, the next one must not take back.
    make_leader(restarted, GROUP);
    let (asked, promised) = (Instant::now(), ttl(first).await);
    make_leader(third, GROUP);
    let left = ttl(third).await;
    let passed = i64::try_from(asked.elapsed().as_secs()).unwrap() + 1;
    assert!(left >= promised - passed, "{left} of {promised}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_without_a_quorum_does_not_count() {
    const TTL: u8 = 6;
    let cluster = led_by_first(3).await;
    let granted = Instant::now();
    grant(&cluster.nodes[0], TTL.into()).await;
    // Their connections stay open, so the quiesced leader does not notice.
    cluster.nodes[1..].iter().for_each(Process::freeze);
    let mut served = granted.elapsed();
    sleep(Duration::from_secs(u64::from(TTL) + 1)).await;
    let thawed = Instant::now();
    cluster.nodes[1].resume();
    let left = ttl(&cluster.nodes[0]).await;
    served += thawed.elapsed();
    let least = i64::from(TTL) - 2 - i64::try_from(served.as_secs()).unwrap();
    assert!(left >= least, "{left} s are left after {served:?}");
    cluster.nodes[2].resume();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_lease_ends_while_leaders_change() {
    let cluster = led_by_first(2).await;
    grant(&cluster.nodes[0], 2).await;
    let began = Instant::now();
    for node in cluster.nodes.iter().cycle() {
        make_leader(node, GROUP);
        if ttl(node).await == -1 {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "the lease lives on");
        sleep(Duration::from_millis(700)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_lease_ends_while_its_node_restarts() {
    let mut cluster = led_by_first(1).await;
    let node = &mut cluster.nodes[0];
    grant(node, 3).await;
    let began = Instant::now();
    while ttl(node).await != -1 {
        assert!(began.elapsed() < PATIENCE, "the lease lives on");
        sleep(Duration::from_millis(1200)).await;
        assert_eq!(node.stop(), Some(0)); // flushes the store, so that no checkpoint is replayed
        node.start();
    }
}
