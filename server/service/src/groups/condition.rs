//! Whether this node can do its work, what the health service says of that, and what the node does about it.
//!
//! ```text
//! Serving  ── all is well
//! DiskFull ── writes are refused, leadership is handed over; ends by itself when there is room, and the node leads again
//! Stuck    ── the log or the store waits too long for the disk, or the store gets I/O errors; the same, until the disk works
//! Failed   ── log or store failed and serve nothing until a restart; the others have elected
//! stopping ── from the signal on: load balancers look for another node while this one hands over
//! ```
//! The condition is the node's part of a replica's fitness, which `groups::local::fitness` derives.

pub(crate) mod failures;
pub(crate) mod probe;
pub(crate) mod readiness;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::host::Host;
use multiraft_engine::traits::Log;
use multiraft_engine::types::NodeId;
use multiraft_kv::KvMachine;
use multiraft_logdb::LogDb;
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::etcdserverpb::kv_server::SERVICE_NAME as KV;
use multiraft_proto::node::node_server::SERVICE_NAME as NODE;
use tokio::time::Instant;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// Between two looks at the node's condition.
pub(crate) const LOOK_PERIOD: Duration = Duration::from_millis(200);
/// How long a node whose disk is full or hangs tries to hand over.
const HAND_OVER_PATIENCE: Duration = Duration::from_secs(5);
/// A node whose disk stays full may be elected again, and hands over again after so long. Not sooner: where the disks
/// of all members are full, leadership would go round.
const HAND_OVER_PERIOD: Duration = Duration::from_secs(60);

/// The condition of a node now, as its operator sees it: a disk that refuses puts is full.
pub fn condition(host: &Host<KvMachine>, log: &LogDb) -> NodeCondition {
    match condition_with(host, || log.has_room()) {
        NodeCondition::Serving if host.machine().lacks_room_to_grow() => NodeCondition::DiskFull,
        condition => condition,
    }
}

/// The condition by which the node acts. A disk is full only once it takes no deletion either.
pub(crate) fn condition_of(host: &Host<KvMachine>) -> NodeCondition {
    condition_with(host, || host.has_room())
}

fn condition_with(host: &Host<KvMachine>, log_has_room: impl FnOnce() -> bool) -> NodeCondition {
    if host.metrics().fenced.get() != 0 {
        NodeCondition::Failed
    } else if !log_has_room() || host.machine().lacks_room() {
        NodeCondition::DiskFull
    } else if is_stuck(host) {
        NodeCondition::Stuck
    } else {
        NodeCondition::Serving
    }
}

pub(crate) fn is_stuck(host: &Host<KvMachine>) -> bool {
    host.is_stuck() || host.machine().has_failing_disk()
}

/// Tells the health service, for the whole server and for each service that clients ask for.
pub async fn tell(health: &HealthReporter, status: ServingStatus) {
    for service in ["", KV, NODE] {
        health.set_service_status(service, status).await;
    }
}

/// Keeps the health service up to date, and hands over leadership while the disk is full or hangs. Never ends.
pub async fn watch(host: Arc<Host<KvMachine>>, log: Arc<LogDb>, health: HealthReporter) {
    watch_among(host, log, health, || None).await;
}

/// The same with the peers that may take over. `None`: any may.
pub(crate) async fn watch_among(
    host: Arc<Host<KvMachine>>,
    log: Arc<LogDb>,
    health: HealthReporter,
    well_peers: impl Fn() -> Option<BTreeSet<NodeId>>,
) {
    let mut told = NodeCondition::Serving;
    let mut handed_over: Option<(Instant, _)> = None;
    let mut since = Instant::now();
    let room = probe::Probe::default();
    loop {
        let machine = Arc::clone(host.machine());
        room.ask(move || machine.look_for_room()).await;
        host.peer_budget()
            .set_spare_bytes(host.machine().room_to_grow());
        let now = condition_with(&host, || log.has_room());
        if now != told {
            (told, since) = (now, Instant::now());
            let status = match now {
                NodeCondition::Serving => ServingStatus::Serving,
                NodeCondition::DiskFull | NodeCondition::Stuck | NodeCondition::Failed => {
                    ServingStatus::NotServing
                }
            };
            tell(&health, status).await;
            if now == NodeCondition::Serving {
                host.lead_again();
            } else {
                host.give_way();
            }
            tracing::warn!(
                condition = now.as_str_name(),
                "the condition of this node changed"
            );
        }
        if now == NodeCondition::Serving && since.elapsed() >= HAND_OVER_PATIENCE {
            handed_over = None; // the node takes its groups back, and has to give them up at once the next time
        }
        let heirs = well_peers();
        let is_due = (handed_over.as_ref())
            .is_none_or(|(at, to)| at.elapsed() >= HAND_OVER_PERIOD || *to != heirs);
        let gives_way = matches!(now, NodeCondition::DiskFull | NodeCondition::Stuck);
        if gives_way && is_due {
            let is_fit = |node| heirs.as_ref().is_none_or(|heirs| heirs.contains(&node));
            host.hand_over_to(is_fit, HAND_OVER_PATIENCE).await;
            handed_over = Some((Instant::now(), heirs));
        }
        tokio::time::sleep(LOOK_PERIOD).await;
    }
}
