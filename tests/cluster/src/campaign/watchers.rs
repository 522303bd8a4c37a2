//! Watches of all keys. Each tenant has a lasting one through each node.

use std::sync::Arc;

use multiraft_proto::etcdserverpb::WatchCreateRequest;
use tokio::time::sleep;
use tonic::Status;

use super::clients::{By, Client, in_time, reply};
use super::record::{Ask, ClusterId, Reply};
use super::{Campaign, RETRY};
use crate::watch::Watch;

impl Campaign {
    /// Watches the tenant of a slot for ever. The watcher never leaves a silent stream, as etcd's clients do not: the
    /// node has to end a stream whose replica is sick, or whose group was deleted or replaced.
    pub async fn follow(self: Arc<Self>, slot: usize, node: u32) {
        let mut cause = String::new();
        loop {
            let tenant = self.tenant(slot);
            let client = self.client(&tenant, node, By::turn(slot + node as usize));
            let watcher = (tenant.cluster_id, node);
            let from = self.watched.lock().get(&watcher).map_or(0, |it| it + 1);
            let on_progress = |group, revision| {
                let is_wanted = group == tenant.cluster_id;
                if is_wanted {
                    self.watched.lock().insert(watcher, revision);
                }
                is_wanted
            };
            if let Err(status) = self.watch(&client, from, on_progress).await
                && status.message() != cause
            {
                status.message().clone_into(&mut cause);
                let name = &tenant.name;
                self.cluster.note(format!(
                    "    the watch of {name} through node {node} ends: {cause}"
                ));
            } else {
                sleep(RETRY).await;
            }
        }
    }

    /// Records a watch until it ends, or `on_progress` returns false for the group and the revision that it has reached.
    pub async fn watch(
        &self,
        client: &Client,
        from: i64,
        on_progress: impl Fn(ClusterId, i64) -> bool,
    ) -> Result<(), Status> {
        let position = self.begin(client, Ask::Watch(from));
        let opened = in_time(open(client, from)).await;
        self.end(position, opened.as_ref().map(|(created, _)| created));
        let (created, mut responses) = opened?;
        let mut reached = if from == 0 {
            created.revision
        } else {
            from - 1
        };
        while on_progress(created.group, reached) {
            let events = next(&mut responses).await?.values;
            reached = events.last().map_or(reached, |event| event.revision);
            if let Ok(recorded) = &mut self.history.lock().calls[position].outcome {
                recorded.values.extend(events);
            }
        }
        Ok(())
    }
}

async fn open(client: &Client, from: i64) -> Result<(Reply, Watch), Status> {
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: from,
        ..WatchCreateRequest::default()
    };
    let mut watch = Watch::open(&client.channel, create, |it| client.request(it)).await?;
    Ok((next(&mut watch).await?, watch))
}

/// The next response. A cancellation is an error.
pub async fn next(watch: &mut Watch) -> Result<Reply, Status> {
    let response = watch.next().await?;
    if response.canceled {
        return Err(Status::cancelled(response.cancel_reason));
    }
    let pairs: Vec<_> = response.events.into_iter().filter_map(|it| it.kv).collect();
    Ok(reply(response.header, &pairs))
}
