//! Creates and updates the records of nodes in the directory, which is the Raft group that stores the cluster's metadata.
//!
//! The directory's leader writes a node's record on three occasions:
//! - The node joins the cluster (`enrol`). This binds its id to its *incarnation*, the random id of its data directory.
//! - The operator requests another state for the node (`update_node`). The record calls that state the node's `Wish`.
//! - The leader's periodic tick finds the record outdated (`updated_node_records`), for example after a change of address.
//!
//! | `Wish` | Meaning | Ends by itself |
//! |---|---|---|
//! | `Active` | The node takes replicas. | Only if its machine returns under a new id |
//! | `Maintenance` | The node may be down for a given time. | After that time, as `Active` |
//! | `Leaving` | The node's replicas move away. | When it has none left, as `Retired` |
//! | `Retired` | The node has left the cluster for good. | Never |

use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{NodeRecord, UpdateNodeRequest};
use multiraft_server_client::refusal::Advice;
use multiraft_server_planner::{Health, Planner};
use tonic::Status;

use super::Directory;
use super::liveness::to_planner_node;
use crate::internal::seats::is_same_machine;
use crate::{Change, address};

/// Returns the error message for a node whose id is bound to another data directory.
pub fn reused_id(node: u32) -> String {
    format!(
        "the node id {node} belongs to another data directory, and an id is never used again: start this node with a new --node \
         (or with --seat) and an empty data directory"
    )
}

/// Adds a new node to the planner (the component that places replicas), and returns the node's first record.
///
/// The planner chooses the node's cell, which is a set of nodes that share groups. `predecessor` is the node that had the same
/// address before.
pub(crate) fn add_to_planner(
    planner: &mut Planner,
    node: NodeRecord,
    predecessor: Option<u32>,
) -> NodeRecord {
    let record = NodeRecord {
        cell: planner.cell_for(&node.zone, predecessor),
        wish: Wish::Active.into(),
        is_confirmed_down: false,
        ..node
    };
    // The node has not reported yet. It is therefore rated `Late`, and gets no replicas for now.
    let (health, replica_count) = (Health::Late, 0);
    planner.set_node(
        record.node_id,
        to_planner_node(&record, health, replica_count),
    );
    record
}

/// Copies into a node's record what the node has reported about itself.
fn copy_reported_fields(record: &mut NodeRecord, reported: &NodeRecord) {
    record.zone.clone_from(&reported.zone);
    // A node reports no address if it listens on all interfaces and advertises none. The recorded address then stays.
    if address(&reported.raft_address).is_some() {
        record.raft_address.clone_from(&reported.raft_address);
    }
    if address(&reported.api_address).is_some() {
        record.api_address.clone_from(&reported.api_address);
    }
}

impl Directory {
    pub(super) fn unretired_nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.catalog
            .nodes()
            .filter(|node| node.wish() != Wish::Retired)
    }

    pub(super) fn active_nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.catalog
            .nodes()
            .filter(|node| node.wish() == Wish::Active)
    }

    /// Creates the records of joining nodes. A node that already has its record is skipped. Fails as a whole if any node is refused.
    pub fn enrol(&mut self, nodes: Vec<NodeRecord>) -> Result<Change, Status> {
        for node in &nodes {
            let record = self.catalog.node(node.node_id);
            if record.is_some_and(|record| record.incarnation != node.incarnation) {
                return Err(Status::already_exists(reused_id(node.node_id)));
            }
            if node.node_id == 0 || node.incarnation == 0 || address(&node.raft_address).is_none() {
                return Err(Status::invalid_argument(
                    "a node needs an id, an incarnation and a Raft address",
                ));
            }
        }
        let mut change = Change::default();
        for node in nodes {
            if self.catalog.node(node.node_id).is_none() {
                let predecessor = self.latest_node_at(&node.raft_address);
                let record = add_to_planner(&mut self.planner, node, predecessor);
                change.nodes.push(record);
            }
        }
        Ok(change)
    }

    /// Returns the id of the most recently written record with this Raft address.
    fn latest_node_at(&self, raft_address: &str) -> Option<u32> {
        self.catalog
            .nodes()
            .filter(|node| node.raft_address == raft_address)
            .max_by_key(|node| node.revision)
            .map(|node| node.node_id)
    }

    /// Handles an operator's request to change a node's state.
    pub fn update_node(&self, request: &UpdateNodeRequest) -> Result<Change, Status> {
        let id = request.node_id;
        let old = self.catalog.node(id).ok_or_else(|| {
            Advice::InMessage.attach(Status::not_found(format!(
                "the cluster has no node {id}: `multiraft node list` shows its nodes"
            )))
        })?;
        let requested_state = Wish::try_from(request.wish)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let refuse = |why: &str| Err(Status::failed_precondition(format!("node {id} {why}")));
        let is_last_node = || self.unretired_nodes().all(|other| other.node_id == id);
        let mut new = old.clone();
        match (old.wish(), requested_state) {
            // The node has already left, so the request changes nothing.
            (Wish::Retired, Wish::Retired | Wish::Leaving) => {}
            (Wish::Retired, _) => {
                return refuse("is retired for good: start the machine under a new id");
            }
            (_, Wish::Retired) if self.is_up(id) => {
                return refuse(
                    "is up: stop it first, or move its replicas away with `multiraft node decommission`",
                );
            }
            (_, Wish::Leaving) if is_last_node() => return refuse("is the cluster's last node"),
            (_, Wish::Maintenance) if request.maintenance_millis == 0 => {
                return Err(Status::invalid_argument("a maintenance needs a length"));
            }
            (_, Wish::Maintenance) => {
                new.set_wish(Wish::Maintenance);
                new.maintenance_end_millis =
                    self.now.millis.saturating_add(request.maintenance_millis);
                new.maintenance_left_millis = request.maintenance_millis;
            }
            (_, Wish::Active | Wish::Leaving | Wish::Retired) => {
                new.set_wish(requested_state);
                new.maintenance_end_millis = 0;
                new.maintenance_left_millis = 0;
            }
        }
        let mut change = Change::default();
        if new != *old {
            change.nodes.push(new.clone());
        }
        change.response.nodes.push(new);
        Ok(change)
    }

    /// Returns new versions of the node records that reports or expired timers have made outdated.
    pub(super) fn updated_node_records(&self) -> Vec<NodeRecord> {
        self.unretired_nodes()
            .filter_map(|old| self.updated_node_record(old))
            .collect()
    }

    fn updated_node_record(&self, old: &NodeRecord) -> Option<NodeRecord> {
        let id = old.node_id;
        let mut new = old.clone();
        // A node is dead after `--dead-after` without a healthy report. `is_failing` marks a dead node that still runs, but whose
        // disk has failed.
        if self.is_dead(id) && self.has_failed_disk(id) {
            new.is_failing = true;
        }
        if self.is_up(id)
            && let Some(report) = self.last_report(id)
            && let Some(reported) = &report.node
        {
            new.is_confirmed_down = false;
            new.is_failing = false;
            copy_reported_fields(&mut new, reported);
        }
        let has_no_replicas = self.catalog.replicas(id) == 0;
        match old.wish() {
            Wish::Maintenance => self.count_down_maintenance(&mut new),
            Wish::Leaving if has_no_replicas => new.set_wish(Wish::Retired),
            Wish::Active if has_no_replicas && self.has_returned_under_new_id(old) => {
                new.set_wish(Wish::Retired);
            }
            Wish::Active | Wish::Leaving | Wish::Retired => {}
        }
        (new != *old).then_some(new)
    }

    /// Whether a node is dead, and its machine is up as another node. A machine that is started with `--seat` takes a new node id
    /// whenever it gets a new disk.
    fn has_returned_under_new_id(&self, node: &NodeRecord) -> bool {
        let is_successor =
            |other: &NodeRecord| is_same_machine(node, other) && self.is_up(other.node_id);
        self.is_dead(node.node_id) && self.unretired_nodes().any(is_successor)
    }

    /// Returns the records of all nodes that have stopped reporting, marked as confirmed down by the operator. The
    /// planner then replaces their replicas even if many nodes have failed at once.
    pub(super) fn confirmed_failures(&self) -> Vec<NodeRecord> {
        self.unretired_nodes()
            // `Health` is ordered from best to worst.
            .filter(|node| self.health(node.node_id) >= Health::Silent)
            .map(|node| NodeRecord {
                is_confirmed_down: true,
                ..node.clone()
            })
            .collect()
    }
}
