//! Chooses the initial voters of a new group.
//!
//! The cluster's nodes are partitioned into *cells*, and all voters of a new group come from one cell. The *weight* of a node or a
//! cell is its disk capacity. `place` ranks the cells, and takes the voters from the best cell that has enough usable nodes.

use crate::cell::Cell;
use crate::choice::{Offer, jitter, tie_breaker};
use crate::config::{LEADER_ATTEMPTS, LEADER_SLACK};
use crate::disk::FreeSpace;
use crate::index::leader;
use crate::shares::spread_over_zones;
use crate::{Group, Hold, PlaceError, Planner};

impl Planner {
    /// Chooses `voters` nodes for a new group, and adds the group to the planner, marked as being created ([`Hold::Creating`]).
    ///
    /// The group goes to the cell with the best spread over zones, and among equal cells to the emptiest. A zone is a failure domain.
    pub fn place(&mut self, id: u32, voters: usize) -> Result<Vec<u32>, PlaceError> {
        // The lowest rank wins: the fewest voters that share a zone, then the fewest replicas per unit of weight.
        let rank = |(cell_id, cell): (&u32, &'_ Cell)| {
            // `tie_breaker` hashes a group's id with a node's id. The cell's id is inverted, so that cell 3 and node 3 hash differently.
            let tie_breaker = tie_breaker(id, !*cell_id);
            // A few groups are added pseudo-randomly to the cell's load, so that the cells are not chosen in a fixed cycle.
            let estimated_groups = cell.replicas / voters.max(1);
            let replicas = cell.replicas + jitter(estimated_groups, tie_breaker) * voters;
            (
                // `receivers_by_zone` has each zone's number of nodes that may take a replica.
                same_zone_pairs(&cell.receivers_by_zone, voters),
                (replicas as f64 / cell.weight).to_bits(), // non-negative floats sort like their bits
                tie_breaker,
                *cell_id,
            )
        };
        let mut cells: Vec<_> = self.cells.iter().map(rank).collect();
        cells.sort_unstable();
        // The largest number of voters that any cell has provided so far.
        let mut usable = 0;
        // `min_space` is the lowest rating of free space that a disk may have. The first pass avoids nearly full disks, which are rated
        // `LastResort`. The second pass accepts them, and runs only if the first finds no cell.
        for min_space in [FreeSpace::Tight, FreeSpace::LastResort] {
            for (.., cell_id) in &cells {
                let group =
                    self.pick_voters_with_fair_leader(id, voters, &self.cells[cell_id], min_space);
                usable = usable.max(group.voters.len());
                if usable == voters {
                    self.set_group(id, group);
                    return Ok(self.groups[&id].group.voters.clone());
                }
            }
        }
        Err(PlaceError::TooFewNodes {
            wanted: voters,
            usable,
        })
    }

    /// Chooses voters in a cell, such that leadership stays balanced.
    ///
    /// A group's id determines which of its voters should lead (the *preferred leader*). That node may already lead more than its
    /// share of the cell's groups. The choice is then repeated a few times, with different tie-breaks.
    fn pick_voters_with_fair_leader(
        &self,
        id: u32,
        wanted: usize,
        cell: &Cell,
        min_space: FreeSpace,
    ) -> Group {
        // `Host::leads` is the number of groups whose preferred leader is that node.
        let total_leads: usize = self.hosts_of(cell).map(|(_, host)| host.leads).sum();
        let leader_is_within_share = |group: &Group| {
            let host = leader(id, group, None).map(|node| &self.hosts[&node]);
            host.is_none_or(|host| {
                let share = total_leads as f64 * host.weight / cell.weight;
                host.leads as f64 <= share * (1.0 + LEADER_SLACK)
            })
        };
        // Each attempt flips different high bits of the group id, and so breaks ties differently. If all attempts from 1 on fail, the
        // result is that of attempt 0 (the unchanged id), whatever its leader.
        let pick_voters =
            |attempt: u32| self.pick_voters(id ^ attempt.reverse_bits(), wanted, cell, min_space);
        (1..LEADER_ATTEMPTS)
            .map(pick_voters)
            .find(leader_is_within_share)
            .unwrap_or_else(|| pick_voters(0))
    }

    /// Returns a new group with as many of the wanted voters as the cell can provide. `salt` stands in for the group's id in the
    /// hash that breaks ties.
    fn pick_voters(&self, salt: u32, wanted: usize, cell: &Cell, min_space: FreeSpace) -> Group {
        let mut group = Group {
            wanted,
            hold: Some(Hold::Creating),
            ..Group::default()
        };
        while group.voters.len() < wanted {
            // An offer rates one node that could take the replica.
            let offers = self.offers(salt, &group, None, &cell.nodes);
            let Some(best) = offers
                .filter(|offer| offer.free_space >= min_space)
                .min_by(Offer::compare)
            else {
                break;
            };
            group.voters.push(best.node);
        }
        group.voters.sort_unstable();
        group
    }
}

/// Counts the pairs of voters that share a zone when a group is spread as well as possible.
fn same_zone_pairs(nodes_by_zone: &[usize], voters: usize) -> usize {
    // Each zone gets `per_zone` voters, or one on each node if it has fewer nodes. Each of the `remainder` voters then joins a zone with
    // `per_zone` voters, and forms a pair with each of them.
    let (per_zone, remainder) = spread_over_zones(nodes_by_zone, voters);
    let pairs = |voters: usize| voters * voters.saturating_sub(1) / 2;
    nodes_by_zone
        .iter()
        .map(|nodes| pairs(per_zone.min(*nodes)))
        .sum::<usize>()
        .saturating_add(remainder.saturating_mul(per_zone))
}
