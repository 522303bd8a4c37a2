//! The disk of one member hangs or is full, and the group's clients are served by the others.

use multiraft_proto::console::OverviewRequest;
use multiraft_proto::console::console_client::ConsoleClient;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use multiraft_proto::node::member_config::Role::{Member, Witness};
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::{PATIENCE, as_etcd_client, count, fill, put_until, start_group};
use crate::support::wait;

/// Opens a watch of a key that nobody writes. Returns the member that serves it.
async fn watch(channel: &Channel) -> (usize, Streaming<WatchResponse>) {
    let create = WatchCreateRequest {
        key: "quiet".into(),
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests =
        tokio_stream::once(WatchRequest { request_union }).chain(tokio_stream::pending());
    let mut stream = WatchClient::new(channel.clone())
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    let header = stream.message().await.unwrap().unwrap().header.unwrap();
    (header.member_id.try_into().unwrap(), stream)
}

/// Waits until the console lists this problem, or no longer does.
async fn until_problem(channel: &Channel, title: &str, wanted: usize) {
    let mut console = ConsoleClient::new(channel.clone());
    wait::until(title, async || {
        let overview = console.overview(OverviewRequest {}).await.unwrap();
        let problems = overview.into_inner().problems;
        let found = problems.iter().filter(|problem| problem.title == title);
        wait::require(found.count() == wanted, problems)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_log_hangs_is_reported_and_passes_calls_and_streams_on() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_group(dir.path(), &[Member, Member, Member, Witness]).await;
    let outside = as_etcd_client(&nodes[3].0).await;
    for (_, channel, _) in &nodes[..3] {
        put_until(channel, Code::Ok).await;
    }
    let (sick, mut stream) = watch(&outside).await;
    let (node, _, disk) = &nodes[sick - 1];
    let hanging = disk.hang();
    put_until(&outside, Code::Ok).await;
    let end = tokio::time::timeout(PATIENCE, stream.message()).await;
    assert_eq!(end.unwrap().unwrap_err().code(), Code::Unavailable);
    for channel in [&outside, &as_etcd_client(node).await] {
        put_until(channel, Code::Ok).await;
        assert_eq!(count(channel).await.unwrap(), 1);
        assert_ne!(watch(channel).await.0, sick);
    }
    let title = format!("Node {sick} is stuck");
    until_problem(&outside, &title, 1).await;
    drop(hanging);
    until_problem(&outside, &title, 0).await;
    for (node, ..) in nodes {
        node.shut_down().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_member_forwards_writes() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_group(dir.path(), &[Member; 3]).await;
    let client = as_etcd_client(&nodes[0].0).await;
    put_until(&client, Code::Ok).await;
    fill(&nodes[0].1, &nodes[0].2).await;
    put_until(&client, Code::Ok).await;
    for (node, ..) in nodes {
        node.shut_down().await.unwrap();
    }
}
