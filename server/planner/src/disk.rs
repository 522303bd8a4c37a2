//! Rates the free space of disks, and moves replicas off nearly full disks (*relief*). `Planner::round` runs the relief.
//!
//! A disk's *fill* is its used fraction. It is compared with the other disks of its *cell*, a set of nodes that share groups.
//! - Up to a fill of 75 %, a disk takes replicas for load balancing. The limit is 90 % if no disk of the cell is emptier.
//! - Above 80 %, a disk's largest groups move to emptier disks.
//! - Above 90 %, a disk takes a replica only for a new group or a missing voter, and only if no other disk can.
//!
//! The exception is a disk that other programs have filled, such as one disk that all nodes of a cell share. Moving replicas cannot
//! free such a disk, so it still takes replicas above 90 % if no disk is emptier.

use std::cmp::Reverse;

use crate::choice::{Offer, tie_breaker};
use crate::config::{
    BALANCE_FILL, CLEARLY_EMPTIER, EQUALLY_FULL, MAX_FILL, NEGLIGIBLE_FILL, RELIEF_FILL,
    RESERVE_BYTES,
};
use crate::host::Host;
use crate::round::Round;
use crate::{Group, Move, Planner, Reason};

/// The free space of a disk after it has taken a replica, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FreeSpace {
    /// Not enough for any replica.
    None,
    /// Enough for a new group or a missing voter, if no other node has more.
    Reserve,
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
        } else if (1.0 - fill) * capacity < RESERVE_BYTES {
            FreeSpace::None
        } else if is_as_empty_as_any && is_filled_by_others {
            FreeSpace::Ample
        } else {
            FreeSpace::Reserve
        }
    }

    /// Returns the used fraction of the disk, including arriving replicas and `more_bytes`. A disk of unknown size counts as
    /// empty.
    fn fill(&self, more_bytes: i128) -> f64 {
        match self.node.capacity_bytes {
            0 => 0.0,
            capacity => {
                (i128::from(self.node.used_bytes) + self.receiving_bytes + more_bytes) as f64
                    / capacity as f64
            }
        }
    }
}

impl Planner {
    /// Returns the lowest fill among `nodes` and the group's cell, for `Host::free_space`. A node counts only if it keeps its
    /// replicas and its disk size is known.
    pub(crate) fn lowest_fill(&self, group: &Group, nodes: &[u32]) -> f64 {
        let cell = self
            .majority_cell(&group.voters)
            .into_iter()
            .flat_map(|cell| &cell.nodes);
        let hosts = nodes.iter().chain(cell).map(|node| &self.hosts[node]);
        let known = hosts.filter(|host| host.is_staying() && host.node.capacity_bytes > 0);
        known.map(|host| host.fill(0)).fold(1.0, f64::min)
    }

    /// Moves the largest groups off each disk that is nearly full.
    pub(crate) fn relieve(&mut self, nodes: &[u32], round: &mut Round) {
        for &from in nodes {
            let host = &self.hosts[&from];
            let fill = host.fill(-host.leaving_bytes);
            let is_emptier = |node: &u32| {
                let other = &self.hosts[node];
                other.accepts_replicas() && other.fill(0) + CLEARLY_EMPTIER <= fill
            };
            if !host.accepts_replicas() || fill <= RELIEF_FILL || !nodes.iter().any(is_emptier) {
                continue;
            }
            let mut groups = self.movable_groups(from);
            // Moving a group of unknown size frees nothing, but its replica is useless on a disk that refuses writes.
            let is_full = host.node.used_bytes >= host.node.capacity_bytes;
            groups.retain(|(_, bytes)| *bytes > 0 || is_full);
            groups.sort_unstable_by_key(|(id, bytes)| (Reverse(*bytes), tie_breaker(*id, from)));
            for (id, bytes) in groups {
                let Some(to) = self.relief_target(id, from, nodes) else {
                    continue;
                };
                if !self.hosts[&to].has_slot(bytes) || round.reserved.contains(&to) {
                    // The target is busy with other moves. Reserving it keeps less urgent moves away while this one waits.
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

    /// Returns the node that should take this group. Returns `None` if `from` needs no more relief, if the group's leader may
    /// send no further snapshot, or if no node fits.
    fn relief_target(&self, id: u32, from: u32, nodes: &[u32]) -> Option<u32> {
        let (group, host) = (&self.groups[&id].group, &self.hosts[&from]);
        let bytes = i128::from(group.bytes);
        let source_fill = host.fill(-host.leaving_bytes);
        if source_fill <= RELIEF_FILL || self.sending_slots(id, group, None) == 0 {
            return None;
        }
        // The target must not end up fuller than the source, unless it stays below the threshold for relief.
        // In either case, the target must end up clearly emptier than the source is now.
        let limit = host
            .fill(-host.leaving_bytes - bytes)
            .clamp(RELIEF_FILL, MAX_FILL)
            .min(source_fill - CLEARLY_EMPTIER);
        // `zone_peers` counts the group's other voters in a node's failure zone. The move must not increase that number.
        let zone_peers = self.zone_peers(group, Some(from), from);
        // An offer describes one node that could take the replica.
        let offers = self.offers(id, group, Some(from), nodes);
        let fitting = offers.filter(|offer| {
            offer.zone_peers <= zone_peers && self.hosts[&offer.node].fill(bytes) <= limit
        });
        fitting.min_by(Offer::compare).map(|offer| offer.node)
    }
}
