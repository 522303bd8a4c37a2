//! Starts and stops a node: it wires the log, the state machine, the transport, the engine and the services together.
//!
//! A node hosts replicas of many Raft groups. The engine's `Host` runs them on a few threads, the *shards*. One special group, the
//! *directory*, stores a record of each node and each group. A node *enrols* to get its record, and keeps a copy of all records.
//! A node can instead run in place of one member of an etcd cluster (an *etcd member*), with a single group.
//!
//! `assembly` starts the node's parts in order. Its steps are in `storage`, `network`, `listeners`, `engine`, `enrolment` and
//! `background`. This file has the running node's handle, which reloads the settings and stops the node.

mod assembly;
mod background;
mod engine;
mod enrolment;
mod error;
pub mod founding_order;
mod listeners;
pub mod member;
mod network;
mod series;
mod storage;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use multiraft_kv::KvError;
use multiraft_logdb::{Disk, FsDisk};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

pub use self::error::NodeError;
use crate::access::Access;
use crate::backup;
use crate::config::Config;
use crate::groups::{Backend, NodeInfo, NodeParts, condition};
use crate::operations::Operations;

/// How long a stopping node waits for the transfer of its leaderships.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long open calls may take to end when the node stops. Watches never end by themselves.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A running node.
pub struct Node {
    parts: NodeParts,
    /// The administrative operations, which the services share.
    operations: Arc<Operations>,
    /// Sets the status that the gRPC health service reports.
    health: HealthReporter,
    /// Tells `server`, the task that serves the API, to stop.
    stop: oneshot::Sender<()>,
    server: JoinHandle<()>,
    /// The servers of the metrics pages, one for each address.
    metrics: Vec<JoinHandle<()>>,
    /// The tasks that start before the engine. Dropping the set ends them.
    _early_tasks: JoinSet<()>,
    /// The background tasks, such as the health checks. They are stopped first.
    background: JoinSet<()>,
    /// The task that uploads the continuous backup.
    shipping: backup::Shipping,
}

impl Node {
    /// Opens the data directory, starts all groups in it and serves.
    pub async fn start(config: &Config) -> Result<Self, NodeError> {
        let disk = FsDisk::new(&config.log_dir(), multiraft_logdb::Access::ReadWrite);
        Self::start_on(Arc::new(disk), config).await
    }

    /// As [`Self::start`], with the log's segments on another disk.
    ///
    /// The future is boxed, so that an edit of the command-line crate compiles quickly. A bare future is compiled in the crate that
    /// awaits it, together with all generic code that it reaches: here, the whole request path. The box keeps that code in this crate
    /// and at its optimisation level.
    #[inline(never)]
    pub fn start_on(
        disk: Arc<dyn Disk>,
        config: &Config,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        Box::pin(Self::assemble(disk, config.clone()))
    }

    /// Returns the node's identity and addresses.
    pub fn about(&self) -> &NodeInfo {
        &self.parts.about
    }

    /// Applies the settings that can change while the node runs. It applies all of them, or none.
    pub fn reload(&self, config: &Config) -> Result<(), NodeError> {
        match (self.parts.gate.backend().access(), Access::load(config)?) {
            (Some(access), Some(new)) if access.borrow().has_authority == new.has_authority => {
                access.send_replace(Arc::new(new));
            }
            (None, None) => {}
            _ => return Err(NodeError::NeedsRestart),
        }
        set_limits(&self.parts, config);
        Ok(())
    }

    /// Waits until each shard (a thread of the engine) has run one loop iteration.
    pub async fn ping(&self) {
        self.parts.host.survey(&[]).await;
    }

    /// Whether the log or the store has failed. The engine then serves nothing (it is "fenced") until a restart.
    pub fn has_failed(&self) -> bool {
        self.parts.host.metrics().fenced.get() != 0
    }

    /// Stops the node. It first transfers its leaderships, so that its groups need not wait for an election.
    /// It then ends calls, groups and connections, makes the state durable, and closes the log.
    pub async fn shut_down(mut self) -> Result<(), NodeError> {
        self.background.shutdown().await;
        condition::tell(&self.health, ServingStatus::NotServing).await;
        // The backup must list the groups to upload before this node transfers their leaderships.
        self.shipping.begin_stop();
        self.parts.host.drain(TRANSFER_TIMEOUT).await;
        if self.stop.send(()).is_err() {
            tracing::warn!("the API had ended before");
        }
        let server = self.server.abort_handle();
        match tokio::time::timeout(DRAIN_TIMEOUT, self.server).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the API's task failed"),
            Err(_) => server.abort(), // some watches are still open
        }
        self.shipping.finish().await;
        self.metrics.iter().for_each(JoinHandle::abort);
        let (host, log) = (self.parts.host, self.parts.log);
        let ended = tokio::task::spawn_blocking(move || {
            // Calls that wait for disk space must fail now, or they would block the shutdown.
            host.machine().stop_waiting();
            let flushed = host.shut_down();
            log.close();
            match flushed {
                // The log still has the entries that the store could not write.
                Err(KvError::Store(error)) if error.is_retryable() => {
                    tracing::warn!(%error, "the next start applies again what the store lacks");
                    Ok(())
                }
                flushed => flushed,
            }
        });
        ended
            .await?
            .map_err(|error| NodeError::Store(error.to_string()))
    }
}

/// Applies the settings that a reload can change: refused nodes, quotas, the guaranteed rate and the slow-request threshold.
fn set_limits(node: &NodeParts, config: &Config) {
    node.transport
        .set_refused_nodes(config.refused_nodes.iter().copied());
    node.gate.backend().set_quotas(config.quotas.clone());
    node.gate.tenants().guarantee(config.quotas.guaranteed_rate);
    node.gate
        .tenants()
        .traces
        .set_threshold(config.slow_request);
}
