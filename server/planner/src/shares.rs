//! Calculates each node's fair share of the replicas and bytes in its cell. Balancing moves replicas towards these shares.
//!
//! A cell is a set of nodes that share groups. Its load is first divided among its zones (failure domains), and then among the
//! nodes of each zone by weight. A node's weight is its disk capacity, and `Host` is the planner's record of a node.
//!
//! Only *staying* nodes have a share: the active nodes that are not dead, and the nodes in maintenance.
//!
//! Each group's voters should be spread evenly over the zones. That rule gives each zone a minimum and a maximum number of replicas.
//! For example, a group with three voters in two zones has one or two voters in each zone. With 100 such groups, each zone has between
//! 100 and 200 replicas, whatever its weight.

use std::collections::BTreeMap;

use crate::Planner;
use crate::config::{
    MAX_REDISTRIBUTED_VOTERS, TOLERATED_IMBALANCE_BYTES, TOLERATED_IMBALANCE_REPLICAS,
};
use crate::host::Host;

/// The number of steps in the binary search for a cell's load per weight. Each step halves the error.
const BISECTIONS: usize = 50;

/// The quantity that balancing evens out.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Measure {
    Replicas,
    Bytes,
}

impl Measure {
    /// Returns a node's load in this measure.
    pub fn load_of(self, host: &Host) -> f64 {
        match self {
            Self::Replicas => host.replicas as f64,
            Self::Bytes => host.bytes as f64,
        }
    }

    /// Returns how far a node's load must be from its share to justify a move.
    pub fn tolerated_imbalance(self) -> f64 {
        match self {
            Self::Replicas => TOLERATED_IMBALANCE_REPLICAS,
            Self::Bytes => TOLERATED_IMBALANCE_BYTES,
        }
    }
}

/// The totals of one zone's staying nodes in a cell.
#[derive(Debug, Default)]
struct Zone {
    nodes: usize,
    weight: f64,
    /// The zone's current replicas or bytes.
    load: f64,
    /// The fewest replicas that the zone can have while each group is spread evenly over the zones.
    min_replicas: f64,
    /// The most replicas that the zone can have under the same condition.
    max_replicas: f64,
    /// The zone's fair part of the cell's load.
    share: f64,
}

/// The shares of a cell's zones. A zone's share is divided among its nodes by weight.
#[derive(Debug)]
pub(crate) struct Shares {
    pub measure: Measure,
    /// The zones by their number (`Host::zone`).
    zones: BTreeMap<usize, Zone>,
}

impl Shares {
    /// Calculates the shares for the cell that consists of `nodes`. Bytes are balanced only within each zone. Replicas are divided among
    /// the zones by weight, within each zone's minimum and maximum.
    pub fn new(planner: &Planner, nodes: &[u32], measure: Measure) -> Self {
        let hosts = || nodes.iter().map(|node| &planner.hosts[node]);
        let mut zones = BTreeMap::<usize, Zone>::new();
        for host in hosts().filter(|host| host.is_staying()) {
            let zone = zones.entry(host.zone).or_default();
            zone.nodes += 1;
            zone.weight += host.weight;
            zone.load += measure.load_of(host);
            // `replicas_by_size[0]` counts the node's replicas that must stay in their zone, such as those that the operator has placed.
            // Both bounds start at that number.
            zone.min_replicas += host.replicas_by_size[0] as f64;
            zone.max_replicas = zone.min_replicas;
            // For bytes, this share is final. For replicas, `divide_by_weight` replaces it.
            zone.share = zone.load;
        }
        let mut shares = Self { measure, zones };
        if matches!(measure, Measure::Replicas) {
            // From index 1 on, `replicas_by_size[n]` counts a node's replicas of groups with `n` voters.
            for voters in 1..=MAX_REDISTRIBUTED_VOTERS {
                let replicas: usize = hosts().map(|host| host.replicas_by_size[voters]).sum();
                let group_count = replicas as f64 / voters as f64;
                shares.add_to_bounds(voters, group_count);
            }
            shares.divide_by_weight();
        }
        shares
    }

    /// Returns the share of a staying node.
    pub fn share_of(&self, host: &Host) -> f64 {
        let zone = &self.zones[&host.zone];
        zone.share * host.weight / zone.weight
    }

    /// Whether a replica may move from one node's zone to the other's. A zone whose minimum equals its maximum has a fixed number of
    /// replicas, so it can neither give nor take one. The source node must be above its share, and the target node below its share.
    pub fn may_move_between_zones(&self, from: &Host, to: &Host) -> bool {
        let (source, target) = (&self.zones[&from.zone], &self.zones[&to.zone]);
        source.min_replicas < source.max_replicas
            && target.min_replicas < target.max_replicas
            && self.measure.load_of(from) > self.share_of(from)
            && self.measure.load_of(to) < self.share_of(to)
    }

    /// Raises each zone's minimum and maximum by the replicas that it gets from `group_count` groups of `voters` voters.
    fn add_to_bounds(&mut self, voters: usize, group_count: f64) {
        let nodes: Vec<usize> = self.zones.values().map(|zone| zone.nodes).collect();
        let (per_zone, remainder) = spread_over_zones(&nodes, voters);
        for zone in self.zones.values_mut() {
            zone.min_replicas += group_count * zone.nodes.min(per_zone) as f64;
            // Any zone with a spare node may get one of a group's leftover voters.
            zone.max_replicas +=
                group_count * zone.nodes.min(per_zone + usize::from(remainder > 0)) as f64;
        }
    }

    /// Gives all zones the same number of replicas per unit of weight, within their bounds. A binary search finds the number at
    /// which the shares add up to the cell's load.
    fn divide_by_weight(&mut self) {
        let total: f64 = self.zones.values().map(|zone| zone.load).sum();
        let (mut low, mut high) = (
            0.0,
            self.zones
                .values()
                .map(|zone| zone.max_replicas / zone.weight)
                .fold(0.0, f64::max),
        );
        for _ in 0..BISECTIONS {
            let per_weight = f64::midpoint(low, high);
            for zone in self.zones.values_mut() {
                zone.share = (per_weight * zone.weight).clamp(zone.min_replicas, zone.max_replicas);
            }
            if self.zones.values().map(|zone| zone.share).sum::<f64>() < total {
                low = per_weight;
            } else {
                high = per_weight;
            }
        }
    }
}

/// Spreads a group's voters evenly over zones. Returns `(per_zone, remainder)`: the number of voters in each zone that has enough
/// nodes, and the number of voters that are left over.
///
/// For example, 6 voters in zones of 1, 3 and 3 nodes give `(2, 1)`: the zones get 1, 2 and 2 voters, and one voter is left over.
pub(crate) fn spread_over_zones(nodes_by_zone: &[usize], voters: usize) -> (usize, usize) {
    let (mut per_zone, mut remainder) = (0, voters);
    // Each pass gives one more voter to every zone that has a spare node, if enough voters remain for all those zones.
    loop {
        let open_zones = nodes_by_zone
            .iter()
            .filter(|nodes| **nodes > per_zone)
            .count();
        if open_zones == 0 || open_zones > remainder {
            return (per_zone, remainder);
        }
        (per_zone, remainder) = (per_zone + 1, remainder - open_zones);
    }
}
