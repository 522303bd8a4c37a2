//! What clients get from nodes that cannot answer: a word where to go, and never an empty store.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::support::{Cluster, PATIENCE, Process, bootstrap, put, retried, to_group};
use multiraft_proto::admin::DrainRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::etcdserverpb::RangeRequest;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{GroupConfig, JoinRequest, LeaveRequest, MemberConfig};
use tonic::transport::Channel;
use tonic::{Code, Status};

const GROUP: u32 = 1;

/// How many keys `k` the node finds: one or none.
async fn get(channel: Channel, serializable: bool) -> Result<i64, Status> {
    let request = RangeRequest {
        key: "k".into(),
        serializable,
        ..RangeRequest::default()
    };
    let mut client = KvClient::new(channel);
    let answer = client.range(to_group(GROUP, request)).await?;
    Ok(answer.into_inner().count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_sends_clients_to_a_member_with_data() {
    let cluster = Cluster::start(3);
    let mut members = cluster.members();
    members[2].role = Role::Witness.into();
    for node in &cluster.nodes {
        let members = members.clone();
        let group_id = GROUP;
        bootstrap(node, GroupConfig { group_id, members })
            .await
            .unwrap();
    }
    let [first, _, witness] = &cluster.nodes[..] else {
        panic!("three nodes");
    };
    put(first.channel().await, GROUP, "k", "v").await.unwrap();
    let witness = witness.channel().await;
    for status in [
        get(witness.clone(), false).await.unwrap_err(),
        get(witness.clone(), true).await.unwrap_err(),
        put(witness.clone(), GROUP, "k", "w").await.unwrap_err(),
    ] {
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        let text = status.message();
        assert!(text.contains("node 1") && text.contains("node 2"), "{text}");
        assert!(!text.contains("node 3"), "{text}");
    }
}

async fn leave_and_join(node: &Process, members: Vec<MemberConfig>) {
    let group_id = GROUP;
    let mut client = NodeClient::new(node.channel().await);
    retried(async || client.leave(LeaveRequest { group_id }).await).await;
    let group = Some(GroupConfig { group_id, members });
    let join = JoinRequest { group };
    retried(async || client.join(join.clone()).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_never_missing_while_its_node_leaves_the_group() {
    const TIMES: usize = 4;
    let cluster = Cluster::start(3);
    cluster.bootstrap(GROUP).await;
    let leaver = &cluster.nodes[2];
    put(leaver.channel().await, GROUP, "k", "v").await.unwrap();
    let (is_over, answers) = (AtomicBool::new(false), AtomicUsize::new(0));
    let read = |serializable| {
        let (is_over, answers) = (&is_over, &answers);
        async move {
            let channel = leaver.channel().await;
            while !is_over.load(Ordering::Relaxed) {
                match get(channel.clone(), serializable).await {
                    Ok(count) => assert_eq!(count, 1, "the key was never deleted"),
                    Err(status) => {
                        let is_elsewhere = [Code::NotFound, Code::Unavailable];
                        assert!(is_elsewhere.contains(&status.code()), "{status}");
                        continue;
                    }
                }
                answers.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    let moving = async {
        for _ in 0..TIMES {
            leave_and_join(leaver, cluster.members()).await;
        }
        is_over.store(true, Ordering::Relaxed);
    };
    tokio::join!(moving, read(false), read(false), read(false), read(true));
    assert!(answers.load(Ordering::Relaxed) > TIMES, "it was read");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_do_not_notice_that_leadership_is_handed_over() {
    const ROUNDS: usize = 4;
    let cluster = Cluster::start(3);
    cluster.bootstrap(GROUP).await;
    let (is_over, written) = (AtomicBool::new(false), AtomicUsize::new(0));
    let write = |node| {
        let (is_over, written) = (&is_over, &written);
        async move {
            let channel = Process::channel(node).await;
            while !is_over.load(Ordering::Relaxed) {
                put(channel.clone(), GROUP, "k", "v").await.unwrap();
                assert_eq!(get(channel.clone(), false).await.unwrap(), 1);
                written.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    let draining = async {
        let mut moved = 0;
        for node in cluster.nodes.iter().cycle().take(3 * ROUNDS) {
            let mut admin = AdminClient::new(node.channel().await);
            moved += admin
                .drain(DrainRequest {})
                .await
                .unwrap()
                .into_inner()
                .moved;
            let before = written.load(Ordering::Relaxed);
            while written.load(Ordering::Relaxed) < before + 20 {
                tokio::task::yield_now().await;
            }
        }
        is_over.store(true, Ordering::Relaxed);
        assert!(moved as usize >= ROUNDS, "{moved}");
    };
    let [one, two, three] = &cluster.nodes[..] else {
        panic!("three nodes");
    };
    let all = async { tokio::join!(draining, write(one), write(two), write(three)) };
    tokio::time::timeout(PATIENCE, all).await.expect("in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_wait_for_many_things_on_one_connection() {
    const WATCHES: usize = 1_100;
    let cluster = Cluster::start(1);
    cluster.bootstrap(GROUP).await;
    let channel = cluster.nodes[0].channel().await;
    put(channel.clone(), GROUP, "k", "v").await.unwrap();
    let mut watches = Vec::new();
    let all = async {
        for _ in 0..WATCHES {
            let mut client = WatchClient::new(channel.clone());
            let request = to_group(GROUP, tokio_stream::pending());
            watches.push(client.watch(request).await.unwrap());
        }
        put(channel.clone(), GROUP, "k", "w").await.unwrap();
    };
    let done = tokio::time::timeout(PATIENCE, all).await;
    done.expect("the connection takes no more");
}

/// To etcd's clients it is final that a group is not here: their watches would end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_starts_never_denies_its_groups() {
    const GROUPS: u32 = 100;
    const STARTS: usize = 3;
    let mut cluster = Cluster::start(1);
    for group in 1..=GROUPS {
        cluster.bootstrap(group).await;
    }
    for group in 1..=GROUPS {
        let channel = cluster.nodes[0].channel().await;
        put(channel, group, "k", "v").await.unwrap();
    }
    for _ in 0..STARTS {
        cluster.nodes[0].kill();
        cluster.nodes[0].launch();
        let channel = cluster.nodes[0].channel().await;
        for group in (1..=GROUPS).rev() {
            let request = RangeRequest {
                key: "k".into(),
                serializable: true,
                ..RangeRequest::default()
            };
            let mut client = KvClient::new(channel.clone());
            if let Err(status) = client.range(to_group(group, request)).await {
                assert_eq!(status.code(), Code::Unavailable, "{status}");
            }
        }
    }
}
