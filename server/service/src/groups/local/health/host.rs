//! Connects the node's health checks to the engine's `Host`, which runs all Raft groups of the node. The health loop uses this
//! module to observe the disk, to publish the node's condition, and to move leaderships away from an unhealthy node.

use std::sync::Arc;

use multiraft_engine::host::Host;
use multiraft_kv::KvMachine;
use multiraft_server_cluster::internal::health::{
    Change, Disk, FreeSpace, Pace, Shift, TRANSFER_TIMEOUT,
};
use tokio::task::JoinSet;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::groups::condition::tell;
use crate::groups::probe::Probe;

/// Returns the state of the node's disk: whether it has failed, which writes still fit, and how fast it responds.
pub(crate) fn observe_disk(host: &Host<KvMachine>) -> Disk {
    let machine = host.machine();
    // Each variant of `FreeSpace` names the writes that the disk still accepts. A disk that fills up passes three thresholds:
    // 1. `lacks_room_to_grow`: puts are refused, and the remaining space is a reserve for deletions.
    // 2. `lacks_room_for_shared_entries`: half of that reserve is used.
    // 3. `lacks_room`: ordinary log entries no longer fit.
    let free_space = if machine.lacks_room() || !host.has_room() {
        FreeSpace::Nothing
    } else if machine.lacks_room_for_shared_entries() {
        FreeSpace::FewDeletions
    } else if machine.lacks_room_to_grow() {
        FreeSpace::Deletions
    } else {
        FreeSpace::Puts
    };
    let pace = if host.is_stuck() || machine.has_failing_disk() {
        Pace::Stuck
    } else if host.is_slow() {
        Pace::Slow
    } else {
        Pace::Normal
    };
    Disk {
        // The host is "fenced" once its log or its key-value store has failed.
        has_failed: host.metrics().fenced.get() != 0,
        free_space,
        pace,
    }
}

/// Carries out the actions of the health checks on the engine's host and the gRPC health service.
pub(crate) struct HostDriver {
    host: Arc<Host<KvMachine>>,
    service: HealthReporter,
    /// Runs the measurement of the free space on a blocking thread.
    free_space_probe: Probe<()>,
    /// The running transfers of this node's leaderships.
    transfers: JoinSet<()>,
}

impl HostDriver {
    pub fn new(host: Arc<Host<KvMachine>>, service: HealthReporter) -> Self {
        Self {
            host,
            service,
            free_space_probe: Probe::default(),
            transfers: JoinSet::new(),
        }
    }

    /// Makes the key-value store measure the free space, which `observe_disk` then reads. The previous measurement stays in use while the
    /// file system hangs.
    pub async fn measure(&self) {
        let machine = Arc::clone(self.host.machine());
        self.free_space_probe
            .ask(move || machine.refresh_disk_state())
            .await;
    }

    /// Logs a change of the node's health, and updates the gRPC health service if the node's condition has changed.
    pub async fn report(&self, change: &Change) {
        if let Change::Condition(condition) = change {
            // The node counts as serving while its disk accepts log entries.
            let status = if condition.takes_entries() {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            // Sets the status of all services that clients can query.
            tell(&self.service, status).await;
        }
        if change.is_warning() {
            tracing::warn!(target: "multiraft_server_service::health", "{change}");
        } else {
            tracing::info!(target: "multiraft_server_service::health", "{change}");
        }
    }

    /// Cancels the running leadership transfers, and applies a new decision about this node's leaderships.
    ///
    /// `Shift::TransferLeadership` lists the successors: the nodes that may take over. An empty set permits any voter, and is for
    /// callers that do not know the health of their peers.
    pub async fn shift(&mut self, shift: Shift) {
        self.transfers.shutdown().await;
        match shift {
            // A node normally asks to lead the groups whose preferred leader it is. `give_way` stops that, and `lead_again` resumes it.
            Shift::GiveWay => self.host.give_way(),
            Shift::LeadAgain => self.host.lead_again(),
            Shift::TransferLeadership(successors) => {
                let host = Arc::clone(&self.host);
                self.transfers.spawn(async move {
                    let is_successor = |node| successors.is_empty() || successors.contains(&node);
                    host.hand_over_to(is_successor, TRANSFER_TIMEOUT).await;
                });
            }
        }
    }
}
