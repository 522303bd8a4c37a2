//! Nodes near their limit of memory. A private mount gives a node the files of a cgroup of version 2.
//!
//! The kernel enforces nothing here. The campaign runs nodes in real cgroups.

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest};
use tonic::Code;

use crate::support::cli::{multiraft, until};
use crate::support::load::put_soon;
use crate::support::pages::until_page;
use crate::support::{Cluster, Process, put, retried, to_group, wait};

/// It leaves 40 MiB for indexes.
const LIMIT_BYTES: usize = 160 << 20;
const KEY_BYTES: usize = 32 << 10;

fn launch_limited(node: &mut Process) {
    let script = format!(
        "exec unshare --map-root-user --mount sh -c 'mount -t tmpfs none /sys/fs/cgroup && \
         echo {LIMIT_BYTES} >/sys/fs/cgroup/memory.max && exec \"$@\"' sh \"$@\""
    );
    node.launch_with(&mut node.in_shell(&script));
}

/// The keys have ten prefixes, so that each prefix fits into one deletion.
fn key(number: usize) -> String {
    format!("{}/{number}{}", number % 10, "k".repeat(KEY_BYTES))
}

/// Puts keys into group 1, each after the limited node has applied the last, until one is refused.
async fn fill(entry: &Process, limited: &Process) {
    let channel = entry.channel().await;
    let mut reader = KvClient::new(limited.channel().await);
    let read = RangeRequest {
        key: "absent".into(),
        ..RangeRequest::default()
    };
    for number in 0..LIMIT_BYTES / KEY_BYTES {
        if let Err(status) = put(channel.clone(), 1, &key(number), "").await
            && status.code() == Code::ResourceExhausted
        {
            assert_eq!(
                status.message(),
                "etcdserver: mvcc: database space exceeded"
            );
            assert!(number * KEY_BYTES > LIMIT_BYTES / 10, "{number}");
            return;
        }
        retried(async || reader.range(to_group(1, read.clone())).await).await;
    }
    panic!("the index has grown beyond the limit");
}

async fn delete_and_compact(node: &Process) {
    let mut client = KvClient::new(node.channel().await);
    let mut compaction = CompactionRequest::default();
    for prefix in 0..10 {
        let deletion = DeleteRangeRequest {
            key: format!("{prefix}/").into(),
            range_end: format!("{prefix}0").into(),
            prev_kv: false,
        };
        let deleted =
            retried(async || client.delete_range(to_group(1, deletion.clone())).await).await;
        compaction.revision = deleted.into_inner().header.unwrap().revision;
    }
    client.compact(to_group(1, compaction)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn the_largest_tenant_stops_at_every_node_until_it_deletes() {
    let mut cluster = Cluster::new(2);
    cluster.nodes[0].start();
    launch_limited(&mut cluster.nodes[1]);
    cluster.ready().await;
    for group in [1, 2] {
        cluster.bootstrap(group).await;
        put_soon(&cluster.nodes[0], group, "first", "value").await;
    }
    fill(&cluster.nodes[0], &cluster.nodes[1]).await;
    for node in &cluster.nodes {
        node.until_logged("is short of memory");
        put_soon(node, 2, &key(0), "value").await;
    }
    for sample in [
        "multiraft_memory_low 1",
        "multiraft_memory_stopped_groups 1",
    ] {
        until_page(&cluster.nodes[1], "/metrics", sample).await;
    }
    until("top names the node and the group", || {
        let (_, shown) = multiraft(&[&cluster.nodes[0]], &["top"]);
        (
            shown.contains("Node 2 has no memory") && shown.contains("Group 1"),
            shown,
        )
    })
    .await;

    delete_and_compact(&cluster.nodes[1]).await;
    for node in &cluster.nodes {
        let channel = node.channel().await;
        wait::until("the tenant grows again", async || {
            put(channel.clone(), 1, &key(0), "").await
        })
        .await;
    }
    until_page(&cluster.nodes[1], "/metrics", "multiraft_memory_low 0").await;
}
