//! Calls with many answers: what they hold of the node, and what the audit says of them.

use std::time::Instant;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::{
    MoveLeaderRequest, RangeRequest, RangeResponse, RangeStreamResponse, SnapshotRequest,
};
use multiraft_proto::v3electionpb::LeaderRequest;
use multiraft_proto::v3electionpb::election_client::ElectionClient;
use prost::Message;
use tokio::task::JoinSet;
use tonic::{Code, Status, Streaming};

use super::{Deaf, RANGE_K, request, start};
use crate::support::cli::{done, until};
use crate::support::{Process, all, put, to_group};

fn everything() -> RangeRequest {
    RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    }
}

async fn fill(node: &Process, prefix: &str, keys: usize, bytes: usize) {
    let channel = node.channel().await;
    let puts = (0..keys).map(|key| {
        let (channel, key) = (channel.clone(), format!("{prefix}{key}"));
        async move { put(channel, 1, &key, &"v".repeat(bytes)).await.unwrap() }
    });
    let mut running = JoinSet::new();
    for put in puts {
        running.spawn(put);
        if running.len() * bytes.max(16 << 10) > 2 << 20 {
            running.join_next().await.unwrap().unwrap();
        }
    }
    running.join_all().await;
}

async fn merged(mut parts: Streaming<RangeStreamResponse>) -> Result<RangeResponse, Status> {
    let mut whole = RangeResponse::default();
    while let Some(part) = parts.message().await? {
        assert_eq!(whole.header, None, "only the last part has a header");
        whole
            .merge(&*part.range_response.unwrap().encode_to_vec())
            .unwrap();
    }
    Ok(whole)
}

#[tokio::test]
async fn the_parts_of_a_streamed_range_are_that_range() {
    let cluster = start(&[]).await;
    let node = &cluster.nodes[0];
    fill(node, "a", 2100, 1).await;
    fill(node, "b", 7, 300_000).await;
    done(&[node], &["kv", "del", "--prefix", "a1"]);
    let mut client = KvClient::new(node.channel().await);
    for limit in [i64::MIN, 0, 1, 993, 2000, 2104, 2107, 2108, 9999] {
        for (revision, keys_only, sort_order) in [
            (0, false, 0),
            (2, false, 0),
            (2109, false, 1),
            (2109, true, 0),
            (0, true, 2),
        ] {
            let range = RangeRequest {
                limit,
                revision,
                keys_only,
                sort_order,
                ..everything()
            };
            let whole = client.range(range.clone()).await.unwrap().into_inner();
            let parts = client
                .range_stream(range.clone())
                .await
                .unwrap()
                .into_inner();
            assert!(merged(parts).await.unwrap() == whole, "{range:?}");
        }
    }
}

#[tokio::test]
async fn a_streamed_range_may_be_larger_than_the_budget_and_is_of_one_revision() {
    let cluster = start(&["--answer-memory=16MiB"]).await;
    let node = &cluster.nodes[0];
    fill(node, "a", 30, 1 << 20).await;
    all(node.channel().await, 1).await.unwrap_err();
    let open = async || {
        KvClient::new(node.channel().await)
            .range_stream(everything())
            .await
            .unwrap()
            .into_inner()
    };
    let (first, second) = (open().await, open().await);
    done(&[node], &["kv", "del", "k"]);
    assert_eq!(merged(first).await.unwrap().kvs.len(), 31);
    done(&[node], &["kv", "compact", "33"]);
    assert_eq!(merged(second).await.unwrap_err().code(), Code::OutOfRange);
}

#[tokio::test]
async fn unread_streams_leave_room_for_another_group() {
    let cluster = start(&["--answer-memory=16MiB"]).await;
    let node = &cluster.nodes[0];
    fill(node, "a", 1, 3900).await;
    let (mut deaf, mut unread) = (Deaf::connect(node).await, Vec::new());
    let (_large, refusal) = deaf.fill("KV/RangeStream", RANGE_K, 12).await;
    assert_eq!(refusal.code(), Code::ResourceExhausted);
    for _ in 0..2000 {
        let answer = deaf.send(request("KV/RangeStream"), 0, b"\x0a\x02a0").await;
        unread.push(answer.await.unwrap());
    }
    put(node.channel().await, 2, "k", &"v".repeat(900_000))
        .await
        .unwrap();
    all(node.channel().await, 2).await.unwrap();
}

#[tokio::test]
async fn idle_observers_hold_no_room() {
    let cluster = start(&["--answer-memory=16MiB"]).await;
    let node = &cluster.nodes[0];
    fill(node, "election/", 1, 1 << 20).await;
    let (mut client, mut idle, before) = (
        ElectionClient::new(node.channel().await),
        Vec::new(),
        node.peak_mib(),
    );
    for _ in 0..200 {
        let mut leaders = client
            .observe(LeaderRequest {
                name: "election".into(),
            })
            .await
            .unwrap()
            .into_inner();
        leaders.message().await.unwrap().unwrap();
        idle.push(leaders);
    }
    assert!(node.peak_mib() < before + 100, "{} MiB", node.peak_mib());
}

#[tokio::test]
async fn the_audit_tells_how_a_copy_has_ended() {
    let cluster = start(&[]).await;
    let node = &cluster.nodes[0];
    fill(node, "a", 8, 1 << 20).await;
    let is_told = |outcome| {
        node.log().lines().any(|line| {
            ["audit", "Snapshot", outcome]
                .iter()
                .all(|part| line.contains(part))
        })
    };
    let copy = async || {
        MaintenanceClient::new(node.channel().await)
            .snapshot(SnapshotRequest {})
            .await
            .unwrap()
            .into_inner()
    };
    drop(copy().await);
    until("a cancelled copy", || (is_told("Cancelled"), node.log())).await;
    let mut parts = copy().await;
    assert!(!is_told("Ok"));
    while parts.message().await.unwrap().is_some() {}
    until("a whole copy", || (is_told("Ok"), node.log())).await;
}

#[tokio::test]
async fn a_tenant_does_not_flood_the_audit() {
    let cluster = start(&[]).await;
    let node = &cluster.nodes[0];
    let (client, begin) = (MaintenanceClient::new(node.channel().await), Instant::now());
    let call = |group| {
        let mut client = client.clone();
        async move {
            client
                .move_leader(to_group(group, MoveLeaderRequest { target_id: 1 }))
                .await
        }
    };
    let flood: JoinSet<_> = (3..500)
        .flat_map(|unknown| [1, unknown])
        .map(call)
        .collect();
    flood.join_all().await;
    MaintenanceClient::new(node.channel().await)
        .move_leader(to_group(2, MoveLeaderRequest { target_id: 1 }))
        .await
        .unwrap();
    let count = || node.log().matches("MoveLeader").count() as u64;
    until("the audit has the calls", || (count() >= 2, node.log())).await;
    let lines = count();
    assert!(
        (2..70 + 3 * begin.elapsed().as_secs()).contains(&lines),
        "{lines}"
    );
}
