//! The failure detector of the directory's leader. The directory is the Raft group that stores the cluster's metadata.
//!
//! Each node sends the leader a report every second. The leader rates a node's [`Health`] by the time since its last report, and
//! passes that rating to the planner, which decides where replicas are placed:
//!
//! | Time since the last report | Health | Effect |
//! |---|---|---|
//! | under 3 s | `Up` | |
//! | 3 s | `Late` | The node gets no new replicas. |
//! | 10 s | `Silent` | The cluster's status shows the node as silent. |
//! | 30 s | `Absent` | Replica moves to the node are undone. |
//! | `--dead-after` | `Dead` | The node's replicas are replaced. |
//!
//! A report of a failed disk does not reset that time, so a node with a failed disk becomes dead too. The times are kept only in
//! memory, so a new leader counts them from zero.
//!
//! A *mass failure* is the failure of many nodes of one *cell* (a set of nodes that share groups), for example of a whole zone. When
//! one of those nodes returns, the others get another `--dead-after` to return too, before they count as dead.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{ClusterRecord, NodeRecord, ReportRequest};
use multiraft_server_planner::{self as planner, Health};

use super::Directory;
use crate::position;

const LATE_AFTER: Duration = Duration::from_secs(3);
const SILENT_AFTER: Duration = Duration::from_secs(10);
const ABSENT_AFTER: Duration = Duration::from_secs(30);

/// What the leader has learnt from one node's reports.
#[derive(Debug, Default)]
pub(super) struct NodeStatus {
    /// The last report that the node sent with a working disk. It is stored without its data on individual groups.
    last_report: Option<ReportRequest>,
    /// When `last_report` arrived. Before the first report, the time at which this leader learnt of the node.
    last_report_at: Duration,
    /// When a node of the same cell last returned during a mass failure. This node counts as dead only `--dead-after` later.
    dead_timer_start: Duration,
    /// The version of the node's copy of the metadata, as a generation and a revision. Each recovery of the directory starts a new
    /// generation.
    pub catalog_version: (u32, u64),
    /// Whether the node's newest report says that its disk hangs or has failed.
    has_failed_disk: bool,
}

/// Converts a node's record to the planner's form.
pub(super) fn to_planner_node(
    node: &NodeRecord,
    health: Health,
    replica_count: u32,
) -> planner::Node {
    planner::Node {
        zone: node.zone.clone(),
        cell: node.cell,
        // The wish is the state that the operator has requested for the node.
        wish: match node.wish() {
            Wish::Active => planner::Wish::Active,
            Wish::Maintenance => planner::Wish::Maintenance,
            Wish::Leaving => planner::Wish::Leaving,
            // A retired (permanently removed) node that is up still votes. Its groups may need those votes to move their replicas
            // away, so the planner treats the node as leaving.
            Wish::Retired if health == Health::Up && replica_count > 0 => planner::Wish::Leaving,
            Wish::Retired => planner::Wish::Retired,
        },
        health,
        is_confirmed_down: node.is_confirmed_down,
        ..planner::Node::default()
    }
}

impl Directory {
    /// Rates a node as in the table above. A node that has not reported yet, or whose disk has failed, is at best `Late`.
    pub(super) fn health(&self, node: u32) -> Health {
        let silence = self.time_since_report(node);
        if self.is_dead(node) {
            Health::Dead
        } else if silence >= ABSENT_AFTER {
            Health::Absent
        } else if silence >= SILENT_AFTER {
            Health::Silent
        } else if silence >= LATE_AFTER
            || self.last_report(node).is_none()
            || self.has_failed_disk(node)
        {
            Health::Late
        } else {
            Health::Up
        }
    }

    pub(super) fn is_up(&self, node: u32) -> bool {
        self.health(node) == Health::Up
    }

    /// Whether a node has not reported for `--dead-after`. The same time must also have passed since `dead_timer_start`, unless the
    /// operator has confirmed that the node is down.
    pub(super) fn is_dead(&self, node: u32) -> bool {
        let dead_after = Duration::from_millis(self.cluster().dead_after_millis);
        if self.time_since_report(node) < dead_after {
            return false;
        }
        let status = self.node_statuses.get(&node);
        let timer_start = status.map_or(Duration::ZERO, |status| status.dead_timer_start);
        let has_timer_expired = timer_start + dead_after <= self.monotonic_now();
        let record = self.catalog.node(node);
        has_timer_expired || record.is_some_and(|record| record.is_confirmed_down)
    }

    pub(super) fn time_since_report(&self, node: u32) -> Duration {
        match self.node_statuses.get(&node) {
            Some(status) => self.monotonic_now().saturating_sub(status.last_report_at),
            None => Duration::ZERO,
        }
    }

    pub(super) fn last_report(&self, node: u32) -> Option<&ReportRequest> {
        self.node_statuses.get(&node)?.last_report.as_ref()
    }

    pub(super) fn has_failed_disk(&self, node: u32) -> bool {
        let status = self.node_statuses.get(&node);
        status.is_some_and(|status| status.has_failed_disk)
    }

    /// Returns the nodes that are neither up nor retired.
    pub fn nodes_not_up(&self) -> impl Iterator<Item = &NodeRecord> {
        self.unretired_nodes()
            .filter(|node| !self.is_up(node.node_id))
    }

    /// Whether some node has not had the time yet to send its first report. Replicas should not be placed until then, because the
    /// planner would pass over a node that may be healthy.
    pub fn awaits_reports(&self) -> bool {
        self.nodes_not_up().any(|node| {
            self.time_since_report(node.node_id) < LATE_AFTER && !self.has_failed_disk(node.node_id)
        })
    }

    /// Updates a node's status from its report.
    ///
    /// Returns whether the caller should also use the report's data on groups. The result is `false` if the report is invalid, or if
    /// the node's disk has failed.
    pub(super) fn observe_node(&mut self, report: ReportRequest) -> bool {
        let (Some(sender), Some(sender_catalog)) = (&report.node, &report.copy) else {
            return false;
        };
        let Some(record) = self.catalog.node(sender.node_id) else {
            return false;
        };
        // An incarnation is the random id of a data directory. A mismatch means that the sender reuses the recorded node's id.
        if record.incarnation != sender.incarnation
            || !self.is_prefix_of_own_history(sender_catalog)
        {
            return false;
        }
        let (id, cell, now) = (sender.node_id, record.cell, self.monotonic_now());
        let was_up = self.is_up(id);
        let is_disk_working = !report.has_failed;
        if !was_up && is_disk_working {
            self.restart_dead_timers(cell);
        }
        let status = self.node_statuses.entry(id).or_default();
        status.catalog_version = position(sender_catalog);
        status.has_failed_disk = report.has_failed;
        if is_disk_working {
            status.last_report = Some(report);
            status.last_report_at = now;
        }
        // A node that has just reported is up if its disk works.
        let has_health_changed = is_disk_working != was_up;
        if has_health_changed {
            // The planner is updated at once, because a request that has waited for this report runs before the leader's next tick.
            self.update_planner_nodes();
        }
        is_disk_working
    }

    /// Whether a node's copy of the metadata is the leader's current version, or an earlier one.
    ///
    /// A newer copy can only come from another leader. This leader fetches such a copy in a separate step, which compares the copies
    /// of all nodes.
    fn is_prefix_of_own_history(&self, copy: &ClusterRecord) -> bool {
        let own = self.cluster();
        let is_newer = position(copy) > position(&own);
        copy.directory_id == own.directory_id && !is_newer && !self.catalog.contradicts_copy(copy)
    }

    /// Restarts `--dead-after` for the nodes of a cell, if that cell has a mass failure. The caller has just seen one of them return.
    ///
    /// The planner "guards" a cell with a mass failure: it replaces no replicas there. Without the restart:
    /// 1. a zone fails for longer than `--dead-after`;
    /// 2. its first node returns, which ends the guard;
    /// 3. that node gets the replicas of the nodes that start a little later.
    fn restart_dead_timers(&mut self, cell: u32) {
        if !self.planner.guarded_cells().contains(&cell) {
            return;
        }
        let now = self.monotonic_now();
        for node in self.catalog.nodes().filter(|node| node.cell == cell) {
            let status = self.node_statuses.entry(node.node_id).or_default();
            status.dead_timer_start = now;
        }
    }

    /// Passes the record, health and disk usage of each node to the planner.
    pub(super) fn update_planner_nodes(&mut self) {
        let now = self.monotonic_now();
        for node in self.catalog.nodes() {
            self.node_statuses
                .entry(node.node_id)
                .or_insert(NodeStatus {
                    last_report_at: now,
                    ..NodeStatus::default()
                });
        }
        let down_by_address = self.down_nodes_by_address();
        let down_node_at_address_of =
            |node: &NodeRecord| down_by_address.get(node.raft_address.as_str()).copied();
        // A down node is *replaced* if a node with a higher id is up at the same address. The replaced node has lost its disk and is
        // not merely partitioned, so it counts as confirmed down.
        let replaced_nodes: Vec<u32> = self
            .unretired_nodes()
            .filter(|node| self.is_up(node.node_id))
            .filter_map(|node| {
                down_node_at_address_of(node).filter(|down_id| *down_id < node.node_id)
            })
            .collect();
        let mut planner_nodes = Vec::new();
        for node in self.catalog.nodes() {
            let id = node.node_id;
            let report = self.last_report(id);
            let planner_node = planner::Node {
                capacity_bytes: report.map_or(0, |report| report.capacity_bytes),
                used_bytes: report.map_or(0, |report| report.used_bytes),
                // The predecessor is another node with the same address, which is down and still has replicas.
                predecessor: down_node_at_address_of(node).filter(|down_id| *down_id != id),
                is_confirmed_down: node.is_confirmed_down || replaced_nodes.contains(&id),
                ..to_planner_node(node, self.health(id), self.catalog.replicas(id))
            };
            planner_nodes.push((id, planner_node));
        }
        for (id, planner_node) in planner_nodes {
            self.planner.set_node(id, planner_node);
        }
    }

    /// Returns the ids of the nodes that have replicas and are not up, by Raft address.
    fn down_nodes_by_address(&self) -> BTreeMap<&str, u32> {
        self.catalog
            .nodes()
            .filter(|node| self.catalog.replicas(node.node_id) > 0 && !self.is_up(node.node_id))
            .map(|node| (node.raft_address.as_str(), node.node_id))
            .collect()
    }
}
