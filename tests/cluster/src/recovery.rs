//! After a heal: nodes that ended are started again, and every group has to work through every node with its data.

use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use super::call::to_group;
use super::{Cluster, Problem};

/// The shortest deadline of one try.
const TRY: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(20);
/// Not one of the clients' keys.
const KEY: &str = "after the heal";

impl Cluster {
    /// A node that has ended by itself: a full disk may end it with an exit code, as a service manager expects, which
    /// starts it again. Anything else is a problem.
    pub fn restart_ended(&self) -> Result<(), Problem> {
        for node in self.nodes.values() {
            let Some(status) = node.process.take_exit() else {
                continue;
            };
            self.note(format!("node {} ended by itself: {status}", node.id));
            if status.code().is_none() || !self.disks.contains_key(&node.id) {
                let (id, log) = (node.id, node.process.log_file().display());
                return Err(Problem(format!(
                    "node {id} ended by itself: {status}; see {log}"
                )));
            }
            node.start()?;
        }
        Ok(())
    }

    /// Waits until a process ends by itself.
    pub async fn first_exit(&self) -> Problem {
        loop {
            for node in self.nodes.values() {
                if let Some(status) = node.process.take_exit() {
                    let log = std::fs::read_to_string(node.process.log_file()).unwrap_or_default();
                    let last = log.lines().last().unwrap_or_default();
                    return Problem(format!(
                        "node {} ended by itself, {status}: {last}",
                        node.id
                    ));
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Waits until each group takes a write and serves a read through each of its nodes with data; returns how long
    /// that took. Nodes that have left a group are not asked.
    pub async fn recovered(self: &Arc<Self>, limit: Duration) -> Result<Duration, Problem> {
        let began = Instant::now();
        let mut probes = JoinSet::new();
        for group in self.plan.group_ids() {
            for node in self.serving(group) {
                let cluster = Arc::clone(self);
                probes.spawn(async move { cluster.works(group, node, began, limit).await });
            }
        }
        let mut longest = Duration::ZERO;
        while let Some(took) = probes.join_next().await {
            longest = longest.max(took??);
        }
        self.note(format!(
            "all groups work through all nodes, {longest:?} after the heal"
        ));
        Ok(longest)
    }

    async fn works(
        &self,
        group: u32,
        node: u32,
        began: Instant,
        limit: Duration,
    ) -> Result<Duration, Problem> {
        loop {
            // The deadline grows, because on a busy machine each call can take longer than the first one.
            // It does not extend the limit.
            let remaining = limit.saturating_sub(began.elapsed());
            let deadline = TRY.max(remaining.min(began.elapsed() / 4));
            let probe = self.probe(group, node, deadline);
            let tried = match tokio::time::timeout(2 * deadline, probe).await {
                Ok(Ok(())) => return Ok(began.elapsed()),
                Ok(Err(status)) => format!("{:?}: {}", status.code(), status.message()),
                Err(_) => "no answer".to_owned(),
            };
            if began.elapsed() > limit {
                return Err(Problem(format!(
                    "group {group} does not work through node {node} {limit:?} after the heal: {tried}"
                )));
            }
            self.restart_ended()?;
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// One write and one linearizable read.
    pub async fn probe(&self, group: u32, node: u32, deadline: Duration) -> Result<(), Status> {
        let mut client = KvClient::new(self.node(node).channel.clone());
        let put = PutRequest {
            key: KEY.into(),
            value: node.to_string().into(),
            ..PutRequest::default()
        };
        client.put(to_group(group, deadline, put)).await?;
        let get = RangeRequest {
            key: KEY.into(),
            ..RangeRequest::default()
        };
        client.range(to_group(group, deadline, get)).await?;
        Ok(())
    }
}
