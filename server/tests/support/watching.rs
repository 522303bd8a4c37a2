//! What a node tells by Watch, kept.
#![allow(
    dead_code,
    clippy::unwrap_used,
    reason = "shared by tests that each use a part"
)]

use std::sync::Arc;
use std::time::SystemTime;

use multiraft_proto::node::event::Event as Kind;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{Event, WatchRequest};
use parking_lot::Mutex;
use tonic::{Status, Streaming};

use super::{PATIENCE, Process, wait};

/// What a watch tells next, or how it ends.
///
/// # Panics
/// Nothing came for a long time.
pub async fn next(events: &mut Streaming<Event>) -> Result<Option<Event>, Status> {
    let next = tokio::time::timeout(PATIENCE, events.message()).await;
    next.expect("an event, or the end")
}

/// One watch of a node, until the node ends it.
#[derive(Clone)]
pub struct Watcher {
    node: u32,
    /// The events of the present state are older than this.
    pub began: SystemTime,
    seen: Arc<Mutex<Vec<Event>>>,
}

impl Watcher {
    pub async fn start(node: &Process) -> Self {
        let mut client = NodeClient::new(node.channel().await);
        let mut events = client.watch(WatchRequest {}).await.unwrap().into_inner();
        let watcher = Self {
            node: node.id,
            began: SystemTime::now(),
            seen: Arc::default(),
        };
        let seen = Arc::clone(&watcher.seen);
        tokio::spawn(async move {
            while let Ok(Some(event)) = events.message().await {
                seen.lock().push(event);
            }
        });
        watcher
    }

    /// All events so far, in order.
    pub fn events(&self) -> Vec<Event> {
        self.seen.lock().clone()
    }

    /// What `pick` finds in the events so far, in order.
    pub fn all<T>(&self, pick: impl FnMut(&Kind) -> Option<T>) -> Vec<T> {
        let seen = self.seen.lock();
        let kinds = seen.iter().filter_map(|event| event.event.as_ref());
        kinds.filter_map(pick).collect()
    }

    /// The first that `pick` finds, as soon as there is one.
    pub async fn first<T>(&self, what: &str, pick: impl Fn(&Kind) -> Option<T>) -> T {
        wait::until(&format!("node {} reports {what}", self.node), async || {
            let first = self.all(&pick).into_iter().next();
            first.ok_or_else(|| self.events())
        })
        .await
    }
}
