//! The pages of the metrics port, and a Service that follows `/readyz`, as in Kubernetes.

use std::sync::Arc;
use std::time::Duration;

use multiraft_tests_harness::page;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::Campaign;
use super::clients::Client;
use crate::directory::require;

pub const METRICS_PORT: u16 = 7601;
/// The interval between two probes. The chart's is 10 s.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// The chart's `timeoutSeconds`.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Campaign {
    /// The body of a page of the metrics port. A response other than 200 is an error.
    pub async fn page(&self, node: u32, path: &str) -> Result<String, Status> {
        let address = (self.cluster.node(node).host, METRICS_PORT).into();
        let owned_path = path.to_owned();
        let get = spawn_blocking(move || page(address, &owned_path, TIMEOUT));
        let response = match timeout(TIMEOUT, get).await {
            Ok(Ok(Ok(response))) if !response.is_empty() => response,
            outcome => return Err(Status::unavailable(format!("{:?}", (node, path, outcome)))),
        };
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        if head.split(' ').nth(1) == Some("200") {
            Ok(body.to_owned())
        } else {
            Err(Status::unavailable(format!(
                "{path} of node {node}: {}",
                body.trim()
            )))
        }
    }

    /// Keeps a node in the Service while it is ready, for ever.
    pub async fn follow_readiness(self: Arc<Self>, node: u32) {
        loop {
            match self.page(node, "/readyz").await {
                Ok(_) if self.ready.lock().insert(node) => {
                    self.cluster.note(format!("    node {node} is ready"));
                }
                Err(cause) if self.ready.lock().remove(&node) => self
                    .cluster
                    .note(format!("    not ready: {}", cause.message())),
                _ => {}
            }
            sleep(INTERVAL).await;
        }
    }

    /// A client of the Service.
    pub fn canary_at_ready(&self) -> Result<Client, Status> {
        let ready = self.ready.lock();
        require(!ready.is_empty(), &"no node is ready")?;
        Ok(self.canary_at(self.cluster.choose(ready.iter().copied())))
    }
}
