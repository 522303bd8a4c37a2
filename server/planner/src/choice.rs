//! Chooses the target node of a move, which gives a group a new replica. The modules `needs`, `disk` and `place` use it.
//!
//! 1. The candidates are the nodes of the group's *cell*. A cell is a subset of the cluster within which a group keeps its replicas.
//! 2. Each candidate that could take the replica is rated in an [`Offer`]: by its disk space, its zone (failure domain) and its load.
//! 3. The best offer wins if its node has a free *slot*, which is capacity for one more concurrent move. The group's leader, which
//!    sends the snapshot, needs a free slot too.
//!
//! An *essential* group, such as the cluster's metadata group, may use any cell and needs no slot.
//!
//! A `Host` is the planner's record of a node. `FreeSpace` rates a disk, from worst to best, as `None`, `LastResort` (only for urgent
//! moves), `Tight` (not for balancing) or `Ample`.

use std::cmp::Ordering;

use crate::config::{
    BALANCE_END, MAX_PREDECESSORS, RECEIVING_BYTES, RECEIVING_MOVES, SENDING_MOVES,
};
use crate::disk::FreeSpace;
use crate::host::Host;
use crate::index::leader;
use crate::{Group, Planner, Reason};

impl Planner {
    /// Returns the nodes that a group may move to.
    pub(crate) fn candidate_nodes(&self, group: &Group) -> Vec<u32> {
        if group.is_essential {
            self.cells
                .values()
                .flat_map(|cell| &cell.nodes)
                .copied()
                .collect()
        } else {
            self.majority_cell(&group.voters)
                .map_or_else(Vec::new, |cell| cell.nodes.clone())
        }
    }

    /// Returns an offer for each of the `nodes` that could take a replica of group `id`. `from` is the voter to replace, if any.
    pub(crate) fn offers(
        &self,
        id: u32,
        group: &Group,
        from: Option<u32>,
        nodes: &[u32],
    ) -> impl Iterator<Item = Offer> {
        let other_voters_zones = self.zones_without(group, from);
        // The used fraction of the emptiest candidate disk. The rating of a fairly full disk depends on how it compares with that one.
        let lowest_fill = std::cell::LazyCell::new(move || self.lowest_fill(group, nodes));
        nodes.iter().filter_map(move |node| {
            let host = &self.hosts[node];
            (host.accepts_replicas() && self.may_join(group, from, *node)).then(|| {
                let tie_breaker = tie_breaker(id, *node);
                let jittered_replicas = host.replicas + jitter(host.replicas, tie_breaker);
                Offer {
                    node: *node,
                    has_failed: self.has_failed(id, *node),
                    free_space: host.free_space(group.bytes, || *lowest_fill),
                    zone_peers: other_voters_zones
                        .iter()
                        .filter(|zone| **zone == host.zone)
                        .count(),
                    // Half of the new replica is counted, which gives the mean of the load before and after the move. The node's
                    // `weight` is its disk capacity.
                    relative_load: (jittered_replicas as f64 + 0.5) / host.weight,
                    tie_breaker,
                }
            })
        })
    }

    /// Returns the best target node, or the reason why there is none. The `reserved` nodes count as busy, because more urgent moves are
    /// waiting for them.
    pub(crate) fn choose(
        &self,
        id: u32,
        group: &Group,
        search: &Search,
        reserved: &[u32],
    ) -> Choice {
        // `Reason` is ordered by urgency. The urgent reasons are `Heal`, which replaces a lost voter, and `Resize`, which corrects the
        // number of voters. An urgent move accepts a fuller disk than other moves.
        let is_urgent = search.reason <= Reason::Resize;
        let min_space = if is_urgent {
            FreeSpace::LastResort
        } else {
            FreeSpace::Tight
        };
        let offers = self.offers(id, group, search.from, search.nodes);
        let mut offers: Vec<_> = offers
            .filter(|offer| offer.zone_peers <= search.max_zone_peers)
            .collect();
        // The result to return if no offer passes the check of disk space below.
        let failure = if offers.is_empty() {
            Choice::NoNode
        } else {
            Choice::NoSpace
        };
        offers.retain(|offer| offer.free_space >= min_space);
        let Some(best) = offers.iter().copied().min_by(Offer::compare) else {
            return failure;
        };
        if group.is_essential {
            return Choice::Node(best.node);
        }
        // The voter that a `Heal` move replaces is dead or has failed, so it cannot be the leader that sends the snapshot.
        let lost_voter = search.from.filter(|_| search.reason == Reason::Heal);
        let is_leader_busy = self.sending_slots(id, group, lost_voter) == 0;
        if is_leader_busy {
            return Choice::Busy(None);
        }
        // If the best node is busy, a free node that is nearly as good may take its place:
        // - Its `rank` must be the same. The group waits rather than accept, for example, a more crowded zone.
        // - Its load may exceed the best node's by at most the fraction `BALANCE_END`. An urgent move accepts any load.
        let available = offers.into_iter().filter(|offer| {
            offer.rank() == best.rank()
                && (is_urgent || offer.relative_load <= best.relative_load * (1.0 + BALANCE_END))
                && self.hosts[&offer.node].has_slot(group.bytes)
                && !reserved.contains(&offer.node)
        });
        available
            .min_by(Offer::compare)
            .map_or(Choice::Busy(Some(best.node)), |offer| {
                Choice::Node(offer.node)
            })
    }

    /// Returns how many more snapshots the group's leader may send.
    ///
    /// The planner does not know the actual leader. It assumes the preferred leader, which follows from the group's id. If that voter
    /// is `lost_voter`, it assumes the next one. If the assumed leader is down, another voter sends the snapshot, so all slots count
    /// as free.
    pub(crate) fn sending_slots(&self, id: u32, group: &Group, lost_voter: Option<u32>) -> usize {
        let leader = leader(id, group, lost_voter).map(|leader| &self.hosts[&leader]);
        SENDING_MOVES.saturating_sub(
            leader
                .filter(|host| host.is_live())
                .map_or(0, |host| host.sending),
        )
    }

    /// Counts the voters other than `from` that are in the zone of `node`.
    pub(crate) fn zone_peers(&self, group: &Group, from: Option<u32>, node: u32) -> usize {
        let zone = self.hosts[&node].zone;
        let others = group.voters.iter().filter(|voter| Some(**voter) != from);
        others
            .filter(|voter| self.hosts[voter].zone == zone)
            .count()
    }

    /// Returns the zone of each voter other than `from`.
    fn zones_without(&self, group: &Group, from: Option<u32>) -> Vec<usize> {
        let others = group.voters.iter().filter(|voter| Some(**voter) != from);
        others.map(|voter| self.hosts[voter].zone).collect()
    }

    /// Whether `node` may join the group in place of the voter `from`. A group cannot have a node twice, or two voters at one
    /// address. A node's predecessors are the earlier nodes at its address.
    pub(crate) fn may_join(&self, group: &Group, from: Option<u32>, node: u32) -> bool {
        let predecessors = |node: u32| {
            let predecessor = |node: &u32| self.hosts.get(node)?.node.predecessor;
            std::iter::successors(predecessor(&node), predecessor).take(MAX_PREDECESSORS)
        };
        let mut others = group
            .voters
            .iter()
            .copied()
            .filter(|voter| Some(*voter) != from);
        !group.voters.contains(&node)
            && !others.any(|voter| {
                predecessors(node).any(|old| old == voter)
                    || predecessors(voter).any(|old| old == node)
            })
    }
}

impl Host {
    /// Whether the limits on concurrent moves admit one more move of this size to the node. A node that receives nothing admits a move
    /// of any size, because a group above `RECEIVING_BYTES` could otherwise never move.
    pub fn has_slot(&self, bytes: u64) -> bool {
        let fits = self.receiving_bytes + i128::from(bytes) <= i128::from(RECEIVING_BYTES);
        self.receiving == 0 || (self.receiving < RECEIVING_MOVES && fits)
    }
}

/// The requirements for the target node of a move.
pub(crate) struct Search<'a> {
    pub reason: Reason,
    /// The voter that the move replaces, if any.
    pub from: Option<u32>,
    /// The nodes to choose from.
    pub nodes: &'a [u32],
    /// The maximum number of other voters in the target's zone.
    pub max_zone_peers: usize,
}

/// The result of the search for a target node.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Choice {
    /// This node can take the replica now.
    Node(u32),
    /// The move waits for a free slot. `Some` names the busy target node, and `None` means that the group's leader is busy.
    Busy(Option<u32>),
    /// All suitable nodes lack disk space.
    NoSpace,
    /// No node is suitable.
    NoNode,
}

/// A node that could take a replica.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Offer {
    pub node: u32,
    /// Whether this group's replica has already failed on the node.
    has_failed: bool,
    /// A rating of the free space that the node's disk would have after the move.
    pub free_space: FreeSpace,
    /// The number of other voters in the node's zone.
    pub zone_peers: usize,
    /// The node's replicas per byte of capacity, with a little `jitter`.
    relative_load: f64,
    tie_breaker: u64,
}

impl Offer {
    /// Returns the criteria that outrank a node's load, the most important first. The tuple is only compared, and lower values are
    /// better, so `false` beats `true`.
    fn rank(&self) -> (bool, bool, usize, bool) {
        (
            self.has_failed,
            self.free_space == FreeSpace::LastResort,
            self.zone_peers,
            self.free_space == FreeSpace::Tight,
        )
    }

    /// Orders offers so that the better one comes first.
    pub fn compare(&self, other: &Self) -> Ordering {
        let relative_load = self.relative_load.total_cmp(&other.relative_load);
        self.rank()
            .cmp(&other.rank())
            .then(relative_load)
            .then(self.tie_breaker.cmp(&other.tie_breaker))
    }
}

/// Returns a hash that breaks ties, using the finaliser of `SplitMix64`. Breaking ties by node id would put all leaders on a few
/// nodes.
pub(crate) fn tie_breaker(group: u32, node: u32) -> u64 {
    let mut bits = (u64::from(group) << 32 | u64::from(node)).wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// Returns a pseudo-random number to add to `load`, a node's number of replicas. It is at most 2 % of `load`, and at most 7.
///
/// The jitter spreads the leaders over nodes of unequal capacity. Without it:
///
/// 1. The relative loads of such nodes are rarely equal, so the tie breaker has little effect.
/// 2. Groups with consecutive ids get the nodes in a repeating pattern, so a group's voters depend on its id.
/// 3. The preferred leader is the voter at position `id % voters`. The two patterns coincide, and some nodes lead too many groups.
pub(crate) fn jitter(load: usize, tie_breaker: u64) -> usize {
    usize::from(tie_breaker.to_le_bytes()[0]) % (load / 50 + 1).min(8)
}
