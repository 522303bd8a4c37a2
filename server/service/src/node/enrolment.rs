//! Gives a starting node its id, and registers ("enrols") it in the cluster. `Node::assemble` calls these steps.
//!
//! The cluster's *directory* is the Raft group that stores a record for each node and group. Each node keeps a local copy of those
//! records.
//!
//! Each node's Raft log gets a random number when it is created: its *incarnation*. Enrolment stores that number in the node's record,
//! so that a node with a wiped disk cannot reuse its node id.
//!
//! A node can be started with a *seat* instead of an id. A seat is a machine's fixed number, and the directory assigns the machine
//! a new node id whenever its disk is replaced.

use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::types::NodeId;
use multiraft_logdb::{LogDb, stored_identity};
use multiraft_transport::credentials::SEAT_STRIDE;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::founding_order::SeatFiles;
use super::network::authentication;
use super::{NodeError, waiting};
use crate::cluster::Agent;
use crate::cluster::joining::{id_for_seat, is_final};
use crate::config::Config;
use crate::groups::records::{FILE, LocalRecords};

/// How long a node with a seat and an empty disk waits for its id. Also, how long a node retries an enrolment that is refused because
/// its id seems to be in use.
pub(super) const ID_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a starting node waits for its enrolment, or for a current copy of the records. After a timeout, it serves anyway.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// Converts the cluster's refusal into the error that ends the node's start.
pub(super) fn refused(status: &Status) -> NodeError {
    NodeError::Enrolment(status.message().to_owned())
}

/// Returns the node's id. A node with a seat uses the id that is stored in its log, or else asks the cluster for one.
pub(super) async fn node_id(config: &Config) -> Result<NodeId, NodeError> {
    if !config.has_seat {
        return Ok(config.node);
    }
    let seat = config.node;
    let stored = stored_identity(&config.log_dir())?;
    // Seat 3 owns the ids 3, 10003, 20003 and so on, in steps of `SEAT_STRIDE`.
    if let Some(stored) = stored.filter(|stored| stored.node.get() % SEAT_STRIDE == seat.get()) {
        Ok(stored.node)
    } else if stored.is_none() && !config.join.is_empty() {
        // The disk is empty, so the node asks the nodes of `--join` for an id. On that connection, the seat stands in for the node id,
        // and `u64::MAX` for the incarnation.
        let transport_config = multiraft_transport::Config {
            authentication: authentication(&config.peers)?,
            port: config.raft_port,
            ..multiraft_transport::Config::new(config.cluster_id, seat, u64::MAX)
        };
        // With `--wait-for-cluster`, the wait has no time limit.
        if config.waits_for_cluster {
            return waiting::wait_for_id(config, &transport_config).await;
        }
        let started_at = Instant::now();
        let assigned_id = loop {
            match timeout(ID_TIMEOUT, id_for_seat(&transport_config, config)).await {
                Ok(Ok(id)) => break NodeId::new(id),
                Ok(Err(status)) if is_final(&status) || started_at.elapsed() > ID_TIMEOUT => {
                    return Err(refused(&status));
                }
                Ok(Err(_)) => sleep(RETRY_PAUSE).await,
                Err(_timed_out) => break None,
            }
        };
        assigned_id.ok_or_else(|| {
            NodeError::Enrolment(format!("the cluster's directory has given seat {seat} no id: start again when it has a leader"))
        })
    } else {
        // There is no cluster to ask, or the log belongs to another seat. A seat's first node id is the seat's own number.
        Ok(seat)
    }
}

/// Opens the local copy of the records. Fails if they list this node's id with the incarnation of another log.
pub(super) fn open_records(config: &Config, log: &LogDb) -> Result<Arc<LocalRecords>, NodeError> {
    let path = config.data_dir.join(FILE);
    let records = LocalRecords::open(&config.data_dir).map_err(|error| {
        NodeError::Enrolment(format!(
            "{}: {error}; it is a copy of the directory's records: delete it, and start with --join",
            path.display()
        ))
    })?;
    let enrolled_incarnation = records
        .read()
        .node(config.node.get())
        .map(|node| node.incarnation);
    if records.is_enrolled() && enrolled_incarnation != Some(log.incarnation()) {
        return Err(NodeError::Enrolment(format!(
            "{} has enrolled another log than that in {}: restore that log, or start with a new --node and an empty data directory",
            path.display(),
            config.log_dir().display()
        )));
    }
    Ok(Arc::new(records))
}

/// Enrols the node if it has no groups yet, and updates its copy of the records. Each step has a short timeout.
/// Fails if the node can never be enrolled.
///
/// `agent` is this node's client of the directory.
pub(super) async fn enrol_and_sync(
    agent: &Agent,
    config: &Config,
    has_groups: bool,
) -> Result<(), NodeError> {
    if config.waits_for_cluster {
        let files = SeatFiles {
            data_dir: &config.data_dir,
        };
        // An operator can end the wait of `--wait-for-cluster` with an order to create the cluster on this node. That order was
        // then saved in a file, and is carried out here.
        if let Some(request) = files.accepted_order()? {
            agent
                .create_single_node_directory(&request)
                .await
                .map_err(|status| refused(&status))?;
        }
        files.clear()?;
    }
    let started_at = Instant::now();
    // `is_joining` is true while a node with `--join` is not enrolled.
    while agent.is_joining() && !has_groups {
        match timeout(START_TIMEOUT, agent.try_to_join()).await {
            // `Aborted` means that the id seems to be in use. Peers may still count this node's previous process as connected.
            Ok(Err(status))
                if status.code() == Code::Aborted && started_at.elapsed() < ID_TIMEOUT =>
            {
                sleep(RETRY_PAUSE).await;
            }
            Ok(Err(status)) if is_final(&status) || status.code() == Code::Aborted => {
                return Err(refused(&status));
            }
            // The start continues after a success, a temporary failure or a timeout.
            Ok(_) | Err(_) => break,
        }
    }
    // `search` asks other nodes for the directory's leader, and updates the local records from their responses. A node that was down
    // would otherwise route by stale names and accept revoked credentials.
    drop(timeout(START_TIMEOUT, agent.search()).await);
    Ok(())
}
