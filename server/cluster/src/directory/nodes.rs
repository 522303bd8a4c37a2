//! Tracks the cluster's nodes for the directory, which is the Raft group that stores a record of each node and each group.
//!
//! A node gets its record when it is enrolled. The record has the state that the operator wants for the node (`Wish`). Each node
//! keeps a copy of all records, and reports to the directory's leader regularly.
//!
//! The leader derives a node's health from the state of its disk and from its silence, which is the time since its last report. A
//! new leader counts every silence from zero. The health goes to the planner, which places the replicas.
//! `docs/internals/cluster.md#the-planner` lists the effect of each length of silence.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{NodeRecord, ReportRequest, UpdateNodeRequest};
use multiraft_server_planner::{self as planner, Health, Planner};
use tonic::Status;

use super::Directory;
use crate::internal::seats::is_same_machine;
use crate::{Change, address, position};

/// The lengths of silence at which a node's health gets worse. A shorter `--dead-after` makes the node dead without these steps.
const LATE_AFTER: Duration = Duration::from_secs(3);
const SILENT_AFTER: Duration = Duration::from_secs(10);
const ABSENT_AFTER: Duration = Duration::from_secs(30);

/// The leader's in-memory state for one node. Its times are on the clock `Now::led`, which measures how long this leader has led.
#[derive(Debug, Default)]
pub(super) struct NodeStatus {
    /// The time of the node's last report. Before the first report, the time at which this leader learnt of the node.
    pub since: Duration,
    /// The time from which `--dead-after` counts at the earliest. `observe_node` restarts it when many nodes have failed at once.
    pub dead_timer_start: Duration,
    /// The node's last report, without its groups.
    pub report: Option<ReportRequest>,
    /// The version of the node's copy of the records: the generation, which rises with each recovery, and the revision.
    pub copy: (u32, u64),
    /// Whether the node's newest report says that its disk hangs or has failed.
    has_failed: bool,
}

/// Returns the error message for a node whose id is bound to another data directory.
pub fn reused_id(node: u32) -> String {
    format!(
        "the node id {node} belongs to another data directory, and an id is never used again: start this node with a new --node \
         (or with --seat) and an empty data directory"
    )
}

/// Assigns a new node to a cell (a set of nodes that share groups), and adds it to the planner. `predecessor` is the node that had
/// the same address before.
pub(crate) fn add_to_planner(
    planner: &mut Planner,
    node: NodeRecord,
    predecessor: Option<u32>,
) -> NodeRecord {
    let node = NodeRecord {
        cell: planner.cell_for(&node.zone, predecessor),
        wish: Wish::Active.into(),
        is_confirmed_down: false,
        ..node
    };
    planner.set_node(node.node_id, to_planner_node(&node, Health::Late, 0));
    node
}

/// Converts a node's record to the planner's form.
fn to_planner_node(node: &NodeRecord, health: Health, replicas: u32) -> planner::Node {
    planner::Node {
        zone: node.zone.clone(),
        cell: node.cell,
        wish: match node.wish() {
            Wish::Active => planner::Wish::Active,
            Wish::Maintenance => planner::Wish::Maintenance,
            Wish::Leaving => planner::Wish::Leaving,
            // A retired node that still reports also still votes, and its groups may have no quorum without it.
            Wish::Retired if health == Health::Up && replicas > 0 => planner::Wish::Leaving,
            Wish::Retired => planner::Wish::Retired,
        },
        health,
        is_confirmed_down: node.is_confirmed_down,
        ..planner::Node::default()
    }
}

impl Directory {
    /// Returns the nodes that are not retired.
    pub(super) fn unretired_nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        (self.catalog.nodes()).filter(|node| node.wish() != Wish::Retired)
    }

    pub(super) fn active_nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        (self.catalog.nodes()).filter(|node| node.wish() == Wish::Active)
    }

    /// Returns the time since the node's last report.
    pub(super) fn time_since_report(&self, node: u32) -> Duration {
        let since = self
            .node_statuses
            .get(&node)
            .map_or(self.now.led, |observed| observed.since);
        self.now.led.saturating_sub(since)
    }

    pub(super) fn report(&self, node: u32) -> Option<&ReportRequest> {
        self.node_statuses.get(&node)?.report.as_ref()
    }

    pub(super) fn has_failed(&self, node: u32) -> bool {
        self.node_statuses
            .get(&node)
            .is_some_and(|observed| observed.has_failed)
    }

    pub(super) fn health(&self, node: u32) -> Health {
        let dead_after = Duration::from_millis(self.cluster().dead_after_millis);
        let dead_timer_start = self
            .node_statuses
            .get(&node)
            .map(|observed| observed.dead_timer_start);
        let is_confirmed = || {
            self.catalog
                .node(node)
                .is_some_and(|it| it.is_confirmed_down)
        };
        let has_dead_timer_expired =
            || dead_timer_start.unwrap_or_default() + dead_after <= self.now.led || is_confirmed();
        match self.time_since_report(node) {
            long if long >= dead_after && has_dead_timer_expired() => Health::Dead,
            long if long >= ABSENT_AFTER => Health::Absent,
            long if long >= SILENT_AFTER => Health::Silent,
            short
                if short < LATE_AFTER && self.report(node).is_some() && !self.has_failed(node) =>
            {
                Health::Up
            }
            _ => Health::Late,
        }
    }

    /// Whether the first report of some node may still arrive. Replicas that are placed before then would avoid a healthy node.
    pub fn awaits_reports(&self) -> bool {
        (self.nodes_not_up()).any(|node| {
            self.time_since_report(node.node_id) < LATE_AFTER && !self.has_failed(node.node_id)
        })
    }

    /// Returns the nodes that are not up. They may not know yet that they were enrolled, or that the directory was recovered.
    pub(crate) fn nodes_not_up(&self) -> impl Iterator<Item = &NodeRecord> {
        (self.unretired_nodes()).filter(|node| self.health(node.node_id) != Health::Up)
    }

    /// Records what a report says about the node itself. Returns whether the report's data on groups should be used too.
    pub(super) fn observe_node(&mut self, report: ReportRequest) -> bool {
        let (Some(node), Some(copy)) = (&report.node, &report.copy) else {
            return false;
        };
        let record = self.catalog.node(node.node_id);
        let is_enrolled = record.is_some_and(|record| record.incarnation == node.incarnation);
        if !is_enrolled || copy.directory_id != self.cluster().directory_id {
            return false;
        }
        // A copy that is newer than the leader's records was not written by this leader. The leader fetches such a copy elsewhere,
        // when it compares the nodes' copies.
        if position(copy) > position(&self.cluster()) {
            return false;
        }
        if self.catalog.contradicts_copy(copy) {
            return false;
        }
        let was_up = self.health(node.node_id) == Health::Up;
        let cell = record.map_or(0, |record| record.cell);
        // The planner stops moving replicas in a cell when many of its nodes fail at once: the cell is then "guarded". A node that
        // returns to such a cell restarts `--dead-after` for all its nodes. Otherwise the first node that returns from a failed
        // zone would get the replicas of the nodes that start a little later.
        if !was_up && !report.has_failed && self.planner.guarded_cells().contains(&cell) {
            for peer in self.catalog.nodes().filter(|peer| peer.cell == cell) {
                self.node_statuses
                    .entry(peer.node_id)
                    .or_default()
                    .dead_timer_start = self.now.led;
            }
        }
        let observed = self.node_statuses.entry(node.node_id).or_default();
        observed.copy = position(copy);
        observed.has_failed = report.has_failed;
        let is_working = !report.has_failed;
        if is_working {
            (observed.since, observed.report) = (self.now.led, Some(report));
        }
        if is_working != was_up {
            // Update the planner now, because a request that has waited for this report runs before the next tick.
            self.update_planner_nodes();
        }
        is_working
    }

    /// Returns the nodes that have replicas and are not up, by Raft address.
    fn down_nodes_by_address(&self) -> BTreeMap<&str, u32> {
        let nodes = self.catalog.nodes().filter(|node| {
            self.catalog.replicas(node.node_id) > 0 && self.health(node.node_id) != Health::Up
        });
        (nodes.map(|node| (node.raft_address.as_str(), node.node_id))).collect()
    }

    /// Passes the current state of all nodes to the planner.
    pub(super) fn update_planner_nodes(&mut self) {
        for node in self.catalog.nodes() {
            self.node_statuses.entry(node.node_id).or_insert(NodeStatus {
                since: self.now.led,
                ..NodeStatus::default()
            });
        }
        let down_by_address = self.down_nodes_by_address();
        // If a newer node runs at a silent node's address, the silent node has lost its disk and is not merely partitioned.
        let replaced_nodes: Vec<u32> = (self.unretired_nodes())
            .filter(|node| self.health(node.node_id) == Health::Up)
            .filter_map(|node| {
                down_by_address
                    .get(node.raft_address.as_str())
                    .copied()
                    .filter(|id| *id < node.node_id)
            })
            .collect();
        let describe = |node: &NodeRecord| {
            let (id, report) = (node.node_id, self.report(node.node_id));
            let predecessor = down_by_address.get(node.raft_address.as_str()).copied();
            let planner_node = planner::Node {
                capacity_bytes: report.map_or(0, |report| report.capacity_bytes),
                used_bytes: report.map_or(0, |report| report.used_bytes),
                predecessor: predecessor.filter(|other| *other != id),
                is_confirmed_down: node.is_confirmed_down || replaced_nodes.contains(&id),
                ..to_planner_node(node, self.health(id), self.catalog.replicas(id))
            };
            (id, planner_node)
        };
        let nodes: Vec<_> = self.catalog.nodes().map(describe).collect();
        for (id, node) in nodes {
            self.planner.set_node(id, node);
        }
    }

    /// Returns new versions of the node records that reports or expired timers have made outdated.
    pub(super) fn updated_node_records(&self) -> Vec<NodeRecord> {
        let updated_record = |old: &NodeRecord| {
            let mut node = old.clone();
            let is_up = self.health(node.node_id) == Health::Up;
            node.is_failing |=
                self.has_failed(node.node_id) && self.health(node.node_id) == Health::Dead;
            let report = self.report(node.node_id).filter(|_| is_up);
            if let Some(reported) = report.and_then(|report| report.node.as_ref()) {
                (node.is_confirmed_down, node.is_failing) = (false, false);
                node.records_version = reported.records_version;
                node.zone.clone_from(&reported.zone);
                // A node reports no address if it listens on all interfaces and advertises none.
                for (known, reported) in [
                    (&mut node.raft_address, &reported.raft_address),
                    (&mut node.api_address, &reported.api_address),
                ] {
                    if address(reported).is_some() {
                        known.clone_from(reported);
                    }
                }
            }
            // A machine with `--seat` gets a new node id for each new disk. A dead node is superseded once another id of the same
            // machine is up.
            let is_superseded = self.health(old.node_id) == Health::Dead
                && (self.unretired_nodes())
                    .any(|it| is_same_machine(old, it) && self.health(it.node_id) == Health::Up);
            let has_no_replicas = self.catalog.replicas(node.node_id) == 0;
            match node.wish() {
                Wish::Maintenance => self.count_down_maintenance(&mut node),
                Wish::Leaving if has_no_replicas => node.set_wish(Wish::Retired),
                Wish::Active if has_no_replicas && is_superseded => node.set_wish(Wish::Retired),
                // No other desired state ends by itself.
                _ => {}
            }
            (node != *old).then_some(node)
        };
        self.unretired_nodes().filter_map(updated_record).collect()
    }

    /// Returns the records of the silent nodes, flagged as confirmed down by the operator.
    pub(super) fn confirmed_failures(&self) -> Vec<NodeRecord> {
        let silent =
            (self.unretired_nodes()).filter(|node| self.health(node.node_id) >= Health::Silent);
        let confirmed = |node: &NodeRecord| NodeRecord {
            is_confirmed_down: true,
            ..node.clone()
        };
        silent.map(confirmed).collect()
    }

    /// Enrols nodes, which binds each id to one incarnation (data directory) for ever. Fails as a whole if any node is refused.
    pub fn enrol(&mut self, nodes: Vec<NodeRecord>) -> Result<Change, Status> {
        for node in &nodes {
            let known = self.catalog.node(node.node_id);
            if known.is_some_and(|known| known.incarnation != node.incarnation) {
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
                let others = self.catalog.nodes();
                let former = others.filter(|other| other.raft_address == node.raft_address);
                let predecessor = former
                    .max_by_key(|other| other.revision)
                    .map(|other| other.node_id);
                change
                    .nodes
                    .push(add_to_planner(&mut self.planner, node, predecessor));
            }
        }
        Ok(change)
    }

    /// Changes a node's desired state.
    pub fn update_node(&self, request: &UpdateNodeRequest) -> Result<Change, Status> {
        let id = request.node_id;
        let old = self.catalog.node(id).ok_or_else(|| {
            Status::not_found(format!(
                "the cluster has no node {id}: `multiraft node list` shows its nodes"
            ))
        })?;
        let wish = Wish::try_from(request.wish)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let refuse = |why: &str| Err(Status::failed_precondition(format!("node {id} {why}")));
        let mut node = old.clone();
        let is_last = || self.unretired_nodes().all(|other| other.node_id == id);
        match (old.wish(), wish) {
            // The node has already left, so the request changes nothing.
            (Wish::Retired, Wish::Retired | Wish::Leaving) => {}
            (Wish::Retired, _) => {
                return refuse("is retired for good: start the machine under a new id");
            }
            (_, Wish::Retired) if self.health(id) == Health::Up => {
                return refuse(
                    "is up: stop it first, or move its replicas away with `multiraft node decommission`",
                );
            }
            (_, Wish::Leaving) if is_last() => return refuse("is the cluster's last node"),
            (_, Wish::Maintenance) if request.maintenance_millis == 0 => {
                return Err(Status::invalid_argument("a maintenance needs a length"));
            }
            (_, wish) => {
                node.set_wish(wish);
                let length = request.maintenance_millis;
                (node.maintenance_end_millis, node.maintenance_left_millis) = match wish {
                    Wish::Maintenance => (self.now.millis.saturating_add(length), length),
                    _ => (0, 0),
                };
            }
        }
        let mut change = Change::default();
        change.nodes.extend((node != *old).then(|| node.clone()));
        change.response.nodes.push(node);
        Ok(change)
    }
}
