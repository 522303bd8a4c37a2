//! Rates the free space of disks, and moves replicas off nearly full disks (*relief*). `Planner::round` runs the relief.
//!
//! A disk's *fill* is its used fraction. It is compared with the other disks of its *cell*, a set of nodes that share groups.
//! - Up to 75 % (`BALANCE_FILL`), a disk takes replicas for load balancing. The limit is 90 % if no disk of the cell is emptier.
//! - Above 80 % (`RELIEF_FILL`), a disk's largest groups move to emptier disks.
//! - Above 90 % (`MAX_FILL`), a disk takes a replica only for a new group or a missing voter, and only if no other disk can.
//!
//! The exception is a disk that other programs have filled, such as one disk that all nodes of a cell share. Moving replicas cannot
//! free such a disk, so it still takes replicas above 90 % if no disk is emptier.

use std::cmp::Reverse;

use crate::choice::{Offer, tie_breaker};
use crate::config::{
    BALANCE_FILL, CLEARLY_EMPTIER, EQUALLY_FULL, MAX_FILL, MIN_FREE_BYTES, NEGLIGIBLE_FILL,
    RELIEF_FILL,
};
use crate::host::Host;
use crate::round::Round;
use crate::{Group, Move, Planner, Reason};

/// The free space of a disk after it has taken a replica, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FreeSpace {
    /// Not enough for any replica.
    None,
    /// Enough for a new group or a missing voter, if no other disk has a better rating.
    LastResort,
    /// Enough for any move except balancing.
    Tight,
    /// Enough for any move.
    Ample,
}

impl Host {
    /// Rates the disk's free space after it has taken `bytes`. `lowest_fill` returns the fill of the emptiest disk in the cell.
    pub fn free_space(&self, bytes: u64, lowest_fill: impl FnOnce() -> f64) -> FreeSpace {
        let fill = self.fill(bytes.into());
        if fill <= BALANCE_FILL {
            return FreeSpace::Ample;
        }
        let capacity = self.node.capacity_bytes as f64;
        let is_as_empty_as_any = fill <= lowest_fill() + EQUALLY_FULL;
        // Other programs have filled the disk if the node's replicas take only a negligible part of it.
        let is_filled_by_others =
            (self.bytes + i128::from(bytes)) as f64 <= capacity * NEGLIGIBLE_FILL;
        if fill <= MAX_FILL {
            if is_as_empty_as_any {
                FreeSpace::Ample
            } else {
                FreeSpace::Tight
            }
        } else if (1.0 - fill) * capacity < MIN_FREE_BYTES {
            FreeSpace::None
        } else if is_as_empty_as_any && is_filled_by_others {
            FreeSpace::Ample
        } else {
            FreeSpace::LastResort
        }
    }

    /// Returns the used fraction of the disk, including arriving replicas and `more_bytes`, which is negative for bytes that leave.
    fn fill(&self, more_bytes: i128) -> f64 {
        match self.node.capacity_bytes {
            // A capacity of 0 means that the disk's size is unknown. Such a disk counts as empty.
            0 => 0.0,
            capacity => {
                (i128::from(self.node.used_bytes) + self.receiving_bytes + more_bytes) as f64
                    / capacity as f64
            }
        }
    }
}

impl Planner {
    /// Returns the fill of the emptiest disk among `nodes` and the nodes of the group's cell, for `Host::free_space`.
    pub(crate) fn lowest_fill(&self, group: &Group, nodes: &[u32]) -> f64 {
        let cell_nodes = self
            .majority_cell(&group.voters)
            .into_iter()
            .flat_map(|cell| &cell.nodes);
        let hosts = nodes.iter().chain(cell_nodes).map(|node| &self.hosts[node]);
        // The comparison omits nodes that are dead or are leaving the cluster (not `is_staying`), and disks of unknown size.
        let comparable = hosts.filter(|host| host.is_staying() && host.node.capacity_bytes > 0);
        comparable.map(|host| host.fill(0)).fold(1.0, f64::min)
    }

    /// Moves the largest groups off each nearly full disk among `nodes`, which are the nodes of one cell.
    pub(crate) fn relieve(&mut self, nodes: &[u32], round: &mut Round) {
        for &from in nodes {
            let host = &self.hosts[&from];
            // The replicas that are already moving off the disk count as gone.
            let fill = host.fill(-host.leaving_bytes);
            let is_emptier = |node: &u32| {
                let other = &self.hosts[node];
                other.accepts_replicas() && other.fill(0) + CLEARLY_EMPTIER <= fill
            };
            // Relief skips a node that is down, leaving or in maintenance.
            let is_up_and_active = host.accepts_replicas();
            if !is_up_and_active || fill <= RELIEF_FILL || !nodes.iter().any(is_emptier) {
                continue;
            }
            let mut groups = self.movable_groups(from);
            // A size of 0 bytes means that the group's size is unknown. Such a group normally stays, because its move is not known to
            // free any space. It moves only off a completely full disk, which refuses writes and so makes the replica useless.
            let is_completely_full = host.node.used_bytes >= host.node.capacity_bytes;
            groups.retain(|(_, bytes)| {
                let is_size_known = *bytes > 0;
                is_size_known || is_completely_full
            });
            groups.sort_unstable_by_key(|(id, bytes)| (Reverse(*bytes), tie_breaker(*id, from)));
            for (id, bytes) in groups {
                let Some(to) = self.relief_target(id, from, nodes) else {
                    continue;
                };
                if !self.hosts[&to].has_slot(bytes) || round.reserved.contains(&to) {
                    // The target is at its limit of concurrent moves, or another move already waits for it. This disk's relief
                    // therefore waits too. Reserving the target keeps less urgent moves away from it meanwhile.
                    round.reserve(to);
                    break;
                }
                self.start(
                    id,
                    Move {
                        from: Some(from),
                        to: Some(to),
                        reason: Reason::Disk,
                    },
                    round,
                );
            }
        }
    }

    /// Returns the node that should take the replica of group `id`. Returns `None` if `from` needs no more relief, if the
    /// group's leader may send no further snapshot, or if no node fits.
    fn relief_target(&self, id: u32, from: u32, nodes: &[u32]) -> Option<u32> {
        let (group, host) = (&self.groups[&id].group, &self.hosts[&from]);
        let bytes = i128::from(group.bytes);
        let source_fill = host.fill(-host.leaving_bytes);
        if source_fill <= RELIEF_FILL || self.sending_slots(id, group, None) == 0 {
            return None;
        }
        let source_fill_after_move = host.fill(-host.leaving_bytes - bytes);
        // The target may become as full as the source will be, within the range from `RELIEF_FILL` to `MAX_FILL`. It must also end up
        // clearly emptier than the source is now. For example, if the source goes from 95 % to 85 %, the target may reach 85 %.
        let max_target_fill = source_fill_after_move
            .clamp(RELIEF_FILL, MAX_FILL)
            .min(source_fill - CLEARLY_EMPTIER);
        // `zone_peers` counts the group's other voters in a node's failure zone. The move must not increase that number.
        let max_zone_peers = self.zone_peers(group, Some(from), from);
        // An offer describes one node that could take the replica.
        let offers = self.offers(id, group, Some(from), nodes);
        let fitting = offers.filter(|offer| {
            offer.zone_peers <= max_zone_peers
                && self.hosts[&offer.node].fill(bytes) <= max_target_fill
        });
        fitting.min_by(Offer::compare).map(|offer| offer.node)
    }
}
