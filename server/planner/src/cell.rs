//! Divides the nodes into cells, and detects mass failures. A cell is a set of up to 30 nodes among which a group's replicas move.
//!
//! In a mass failure, many nodes of one cell stop reporting at once. The cell's `Guard` then acts as a circuit breaker: it keeps
//! the planner from moving replicas in that cell.
//!
//! - A `Host` is the planner's record of a node. The node's `wish` is the state that the operator has requested for it.
//! - A node is *staying* if it is expected to keep its replicas: it is in maintenance, or it is active and not dead.
//! - Any other node is *departing*, and the planner moves its replicas elsewhere.
//! - A *round* is one run of the planner.

use std::collections::BTreeMap;

use crate::host::Host;
use crate::{CELL_NODES, Health, Planner, Wish};

/// A cell's node limit is divided among at least this many zones (failure domains). Each zone's part is its *quota*. For example,
/// the quota is 10 of 30 nodes in a cluster with two or three zones, and 6 with five zones.
const EXPECTED_ZONES: usize = 3;

impl Planner {
    /// Returns the cell for a new node.
    ///
    /// The first rule that applies decides:
    ///
    /// 1. A node that replaces a `predecessor` (an earlier node at its address) gets that node's cell, even if the cell is full.
    /// 2. The node joins a cell in which it can take the place of a departing node.
    /// 3. The node joins the first cell in which its zone has fewer nodes than the zone's quota. A cluster with only one cell fills that
    ///    cell regardless of the quota.
    /// 4. The node gets an unused cell id.
    ///
    /// Rules 2 and 3 skip full cells.
    pub fn cell_for(&self, zone: &str, predecessor: Option<u32>) -> u32 {
        if let Some(cell) = predecessor.and_then(|node| self.hosts.get(&node)?.cell()) {
            return cell;
        }
        // In a cluster without zones, all nodes have the empty zone name. That one zone may fill a whole cell.
        let is_unzoned = zone.is_empty() && self.zone_count <= 1;
        let zone_quota = if is_unzoned {
            CELL_NODES
        } else {
            CELL_NODES.div_ceil(self.zone_count.max(EXPECTED_ZONES))
        };
        let cells_with_space = self.cells.iter().filter(|(_, cell)| cell.size < CELL_NODES);
        let ranked = cells_with_space.filter_map(|(id, cell)| {
            let hosts = || self.hosts_of(cell).map(|(_, host)| host);
            let departing = || hosts().filter(|host| !host.is_staying());
            let staying_in_zone = hosts()
                .filter(|host| host.is_staying() && host.node.zone == zone)
                .count();
            let is_below_quota = staying_in_zone < zone_quota;
            // The reasons to choose this cell, the strongest first. The cell's rank is the position of the first reason that holds.
            let preferences = [
                // Rule 2 (four reasons). A departing node that still has replicas needs a successor most, preferably in its own zone.
                departing().any(|host| host.current_replicas > 0 && host.node.zone == zone),
                departing().any(|host| host.current_replicas > 0),
                departing().any(|host| host.node.zone == zone),
                is_below_quota && departing().next().is_some(),
                // Rule 3.
                is_below_quota || self.cells.len() == 1,
            ];
            let rank = preferences.iter().position(|is_met| *is_met)?;
            Some((rank, *id))
        });
        let unused_id = || {
            (0..u32::MAX)
                .find(|id| !self.cells.contains_key(id))
                .unwrap_or(u32::MAX)
        };
        ranked.min().map_or_else(unused_id, |(_, id)| id)
    }

    /// Returns the cells in which a mass failure has stopped the replacement of voters and the balancing.
    pub fn guarded_cells(&self) -> Vec<u32> {
        let guarded = self
            .cells
            .iter()
            .filter(|(_, cell)| cell.guard == Guard::Tripped);
        guarded.map(|(id, _)| *id).collect()
    }

    /// Returns the id and the record of each node in a cell.
    pub(crate) fn hosts_of<'a>(
        &'a self,
        cell: &'a Cell,
    ) -> impl Iterator<Item = (u32, &'a Host)> + Clone {
        cell.nodes.iter().map(|node| (*node, &self.hosts[node]))
    }

    /// Returns the cell that has most of these voters.
    pub(crate) fn majority_cell(&self, voters: &[u32]) -> Option<&Cell> {
        let cells = || voters.iter().filter_map(|voter| self.hosts[voter].cell());
        let majority_cell =
            cells().max_by_key(|cell| cells().filter(|other| other == cell).count())?;
        self.cells.get(&majority_cell)
    }

    /// Returns the strictest guard among the cells of these voters.
    pub(crate) fn guard(&self, voters: &[u32]) -> Guard {
        let cells = voters.iter().filter_map(|voter| self.hosts[voter].cell());
        cells
            .map(|cell| self.cells[&cell].guard)
            .max()
            .unwrap_or_default()
    }

    /// Makes the next round examine the loads of a cell.
    pub(crate) fn mark_load_changed(&mut self, id: u32) {
        self.needs_round = true;
        self.cells.entry(id).or_default().has_load_changed = true;
    }

    /// Recomputes a cell's totals from its nodes, and makes the next round examine all its groups.
    pub(crate) fn refresh_cell(&mut self, id: u32) {
        let mut cell = self.cells.remove(&id).unwrap_or_default();
        let capacities = self
            .hosts_of(&cell)
            .map(|(_, host)| host.node.capacity_bytes)
            .filter(|bytes| *bytes > 0);
        // A node's weight is its disk capacity. A node whose capacity is unknown (zero) gets the mean of the known capacities instead.
        // If no capacity is known, each node gets the weight 1.
        let known_count = capacities.clone().count().max(1);
        let mean_capacity =
            capacities.map(|bytes| bytes as f64).sum::<f64>().max(1.0) / known_count as f64;
        let mut receivers = BTreeMap::new();
        (cell.size, cell.replicas, cell.weight) = (0, 0, 0.0);
        for node in &cell.nodes {
            let host = self
                .hosts
                .get_mut(node)
                .expect("a cell lists described nodes");
            let capacity = host.node.capacity_bytes;
            host.weight = if capacity > 0 {
                capacity as f64
            } else {
                mean_capacity
            };
            cell.size += usize::from(host.node.wish != Wish::Retired);
            cell.replicas += host.replicas;
            if host.is_staying() {
                cell.weight += host.weight;
            }
            if host.accepts_replicas() {
                *receivers.entry(host.zone).or_default() += 1;
            }
        }
        cell.receivers_by_zone = receivers.into_values().collect();
        cell.invalidate();
        self.needs_round = true;
        self.cells.insert(id, cell);
        self.refresh_guard(id);
    }

    /// Recomputes a cell's guard. A mass failure needs at least two nodes, and more than a quarter of the cell.
    ///
    /// These nodes do not count as failed:
    /// - a node that has no replicas, is in maintenance, or is retired;
    /// - a node that is confirmed down: an operator has confirmed its failure, or a newer node has taken its address.
    pub(crate) fn refresh_guard(&mut self, id: u32) {
        let cell = &self.cells[&id];
        // `Health` is ordered by severity: a node that stops reporting is first `Late`, later `Silent`, and finally `Dead`.
        let is_mass_failure = |min_severity| {
            let failed_nodes = self.hosts_of(cell).filter(|(_, host)| {
                let is_expected_down = host.node.is_confirmed_down
                    || matches!(host.node.wish, Wish::Maintenance | Wish::Retired);
                host.node.health >= min_severity && host.current_replicas > 0 && !is_expected_down
            });
            let failed_count = failed_nodes.count();
            failed_count >= 2 && failed_count * 4 > cell.size
        };
        let guard = if is_mass_failure(Health::Silent) {
            Guard::Tripped
        } else if is_mass_failure(Health::Late) {
            Guard::Suspected
        } else {
            Guard::Clear
        };
        let cell = self.cells.entry(id).or_default();
        if std::mem::replace(&mut cell.guard, guard) != guard {
            cell.invalidate();
        }
    }
}

/// A set of nodes among which a group's replicas move.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cell {
    /// The ids of the cell's nodes, sorted.
    pub nodes: Vec<u32>,
    /// The number of nodes that are not retired.
    pub size: usize,
    /// The number of replicas that the cell's nodes will have after the current moves.
    pub replicas: usize,
    /// The total weight (disk capacity) of the staying nodes.
    pub weight: f64,
    /// For each zone, the number of nodes that may take a replica. Zones without such a node are omitted.
    pub receivers_by_zone: Vec<usize>,
    pub guard: Guard,
    /// Whether a node's load has changed since the last round.
    pub has_load_changed: bool,
    /// Whether the next round must examine all groups of the cell, because the data of a node or the guard has changed.
    pub is_stale: bool,
}

impl Cell {
    /// Makes the next round examine the cell's loads and all its groups.
    pub fn invalidate(&mut self) {
        (self.has_load_changed, self.is_stale) = (true, true);
    }
}

/// Whether a cell has a mass failure. Moves start only in the state `Clear`. The cluster's metadata group is exempt, and so are the
/// groups that a restore from a backup waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Guard {
    #[default]
    Clear,
    /// So many nodes are late with their reports that a mass failure may be starting. Moves wait meanwhile, to prevent this sequence:
    /// 1. a zone is cut off;
    /// 2. its first node is declared dead a second before the others count as silent;
    /// 3. the planner starts to replace that node's replicas.
    Suspected,
    /// The cell has a mass failure.
    Tripped,
}
