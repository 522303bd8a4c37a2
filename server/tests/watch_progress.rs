//! Progress notifications of quiet watchers.

use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};

use crate::support::{Cluster, PATIENCE, put};

#[tokio::test]
async fn a_quiet_watcher_follows_its_group_at_the_configured_interval() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].restart_with(&["--watch-progress-notify-interval=100ms"]);
    cluster.bootstrap(1).await;
    let channel = cluster.nodes[0].channel().await;
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: "quiet".into(),
        progress_notify: true,
        ..WatchCreateRequest::default()
    }));
    let mut client = WatchClient::new(channel.clone());
    let stream = client
        .watch(tokio_stream::once(WatchRequest { request_union }))
        .await;
    let mut stream = stream.unwrap().into_inner();
    assert!(stream.message().await.unwrap().unwrap().created);
    // With the default interval, three notifications would take three minutes.
    let following = async {
        for _ in 0..3 {
            let written = put(channel.clone(), 1, "other", "v").await.unwrap();
            loop {
                let progress = stream.message().await.unwrap().unwrap();
                assert!(progress.events.is_empty() && !progress.canceled);
                if progress.header.unwrap().revision == written.header.unwrap().revision {
                    break;
                }
            }
        }
    };
    tokio::time::timeout(PATIENCE, following).await.unwrap();
}
