//! What the nodes tell by Watch, in the timeline beside the faults: who led when, and who was a member.

use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{Event, WatchRequest};
use multiraft_server_client::event::describe;
use tokio::task::JoinSet;

use super::Cluster;

/// Before a node that ended its stream, or does not run, is asked again.
const RETRY: Duration = Duration::from_millis(100);
const CONNECTION_KINDS: [&str; 2] = ["ConnectionEstablished", "ConnectionFailed"];

/// Watches all nodes until the result is dropped. The listener gets each event, and `None` at the end of a stream.
pub fn watch_all(
    cluster: &Arc<Cluster>,
    listener: impl Fn(u32, Option<&Event>) + Clone + Send + Sync + 'static,
) -> JoinSet<()> {
    let watch = |&node: &u32| {
        let (cluster, listener) = (Arc::clone(cluster), listener.clone());
        async move {
            loop {
                watch(&cluster, node, &listener).await;
                listener(node, None);
                tokio::time::sleep(RETRY).await;
            }
        }
    };
    cluster.nodes.keys().map(watch).collect()
}

/// Until the stream ends, for whatever reason. The log of a node has its connections already.
async fn watch(cluster: &Cluster, node: u32, listener: &impl Fn(u32, Option<&Event>)) {
    let mut client = NodeClient::new(cluster.node(node).channel.clone());
    let Ok(events) = client.watch(WatchRequest {}).await else {
        return;
    };
    let mut events = events.into_inner();
    while let Ok(Some(event)) = events.message().await {
        listener(node, Some(&event));
        let text = describe(&event);
        if CONNECTION_KINDS.contains(&text.kind) {
            continue;
        }
        let fields = text
            .fields
            .iter()
            .map(|(name, value)| format!("{name} {value}"));
        let fields: Vec<String> = fields.collect();
        cluster.note(format!(
            "    node {node} tells: {} {}",
            text.kind,
            fields.join(" ")
        ));
    }
}
