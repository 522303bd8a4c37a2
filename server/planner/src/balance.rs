//! Plans moves that even out the load of the nodes in one cell (a set of nodes that share groups). `Planner::round` calls this module
//! after it has planned the more urgent moves.
//!
//! A *move* takes one replica of a group from a source node to a target node. A `Host` is the planner's state for one node.
//!
//! Each node should get its *share*: a part of the load in proportion to its *weight*, which is its disk capacity. A node is *uneven*
//! if its load is too far from its share. Balancing has two stages:
//!
//! 1. Single moves even out the numbers of replicas.
//! 2. *Exchanges* even out the bytes. Two nodes swap a large group for a small one, so their numbers of replicas stay the same.
//!
//! Balancing cannot oscillate, because each single move lowers the sum of `replicas² / weight` over the nodes. Each exchange leaves that
//! sum unchanged, and lowers the corresponding sum over bytes.

use rustc_hash::{FxHashMap, FxHashSet};

use crate::choice::tie_breaker;
use crate::config::{BALANCE_END, BALANCE_START};
use crate::disk::FreeSpace;
use crate::host::Host;
use crate::round::Round;
use crate::shares::{Measure, Shares};
use crate::{Move, Planner, Reason};

/// The ids of groups, each with its size in bytes.
type Groups = Vec<(u32, u64)>;

/// One node's load, in replicas or in bytes.
struct NodeLoad {
    node: u32,
    load_per_weight: f64,
    /// The load minus the node's share. It is zero unless the node is uneven.
    surplus: f64,
}

impl Planner {
    /// Balances the replica counts, and then the bytes if the counts are even. The planned moves are added to `round`.
    pub(crate) fn balance(&mut self, nodes: &[u32], round: &mut Round) {
        let are_counts_even = self.balance_replicas(nodes, round);
        if are_counts_even {
            self.balance_bytes(nodes, round);
        }
    }

    /// Returns the groups of a node that may be moved for balance or disk space. A group is excluded if:
    /// - it must not move (`hold`), or is already moving;
    /// - the operator has chosen its voters (`destination`);
    /// - it stores the cluster's metadata (`is_essential`);
    /// - one of its voters is down, is leaving the cluster, or is in another cell.
    pub(crate) fn movable_groups(&self, node: u32) -> Groups {
        let host = &self.hosts[&node];
        let is_usable = |voter: &Host| {
            voter.is_live() && voter.is_meant_to_stay() && voter.cell() == host.cell()
        };
        let groups = host.groups.iter().map(|id| (*id, &self.groups[id].group));
        let movable = groups.filter(|(_, group)| {
            group.hold.is_none()
                && group.moving.is_none()
                && group.destination.is_empty()
                && !group.is_essential
                && group
                    .voters
                    .iter()
                    .all(|voter| is_usable(&self.hosts[voter]))
        });
        movable.map(|(id, group)| (id, group.bytes)).collect()
    }

    /// Starts moves that even out the replica counts. Returns whether the counts are as even as moves can make them. The result is
    /// `false` if a move has started, or has to wait for a busy target.
    fn balance_replicas(&mut self, nodes: &[u32], round: &mut Round) -> bool {
        let shares = Shares::new(self, nodes, Measure::Replicas);
        let mut groups_by_node = FxHashMap::<u32, Groups>::default();
        // The (source, target) pairs for which the source has no group that may move to the target.
        let mut exhausted_pairs = FxHashSet::default();
        // The targets that are at their limit of concurrent moves, and the sources that wait for those targets.
        let (mut busy_targets, mut waiting_sources) = (FxHashSet::default(), FxHashSet::default());
        let mut is_even = true;
        // Each started move changes the loads, so the search then restarts with new pairs.
        'moves: loop {
            for (from, to) in self.uneven_pairs(nodes, &shares) {
                let (source, target) = (&self.hosts[&from], &self.hosts[&to]);
                // The move must lower the sum of `replicas² / weight`. It adds `2 * (replicas + 0.5) / weight` at the target, and removes
                // `2 * (replicas - 0.5) / weight` at the source. With equal weights, the source needs two replicas more than the target.
                let improves_balance = (target.replicas as f64 + 0.5) / target.weight
                    < (source.replicas as f64 - 0.5) / source.weight;
                // The emptiest targets come first, so a waiting source waits for an emptier target than this one. The source saves its
                // surplus replicas for that busy target, unless this target is uneven and needs them too.
                let is_target_uneven = target.is_uneven[Measure::Replicas as usize];
                let is_saved_for_busy_target = waiting_sources.contains(&from) && !is_target_uneven;
                let zones_allow_move =
                    source.zone == target.zone || shares.may_move_between_zones(source, target);
                if !improves_balance
                    || is_saved_for_busy_target
                    || !zones_allow_move
                    || exhausted_pairs.contains(&(from, to))
                {
                    continue;
                }
                if busy_targets.contains(&to) {
                    waiting_sources.insert(from);
                    continue;
                }
                // A group's size does not matter here, so a constant sort key gives a pseudo-random order.
                let source_groups = groups_by_node
                    .entry(from)
                    .or_insert_with(|| self.sorted_groups(from, |_| 0));
                let Some(&(id, bytes)) = source_groups
                    .iter()
                    .find(|(id, _)| self.may_move(*id, from, to))
                else {
                    exhausted_pairs.insert((from, to));
                    continue;
                };
                is_even = false;
                // `has_slot` checks that the target can take one more concurrent move.
                if target.has_slot(bytes) {
                    self.start_balancing_move(id, from, to, round);
                    continue 'moves;
                }
                busy_targets.insert(to);
                waiting_sources.insert(from);
            }
            return is_even;
        }
    }

    /// Exchanges a large group for a small one within a zone, so that the numbers of replicas stay even.
    fn balance_bytes(&mut self, nodes: &[u32], round: &mut Round) {
        let shares = Shares::new(self, nodes, Measure::Bytes);
        let mut groups_by_node = FxHashMap::<u32, Groups>::default();
        let mut exhausted_pairs = FxHashSet::default();
        'exchanges: loop {
            for (from, to) in self.uneven_pairs(nodes, &shares) {
                if self.hosts[&from].zone != self.hosts[&to].zone
                    || exhausted_pairs.contains(&(from, to))
                {
                    continue;
                }
                for node in [from, to] {
                    groups_by_node
                        .entry(node)
                        .or_insert_with(|| self.sorted_groups(node, |bytes| bytes));
                }
                if let Some((large, small)) = self.choose_exchange(from, to, &groups_by_node) {
                    self.start_balancing_move(large, from, to, round);
                    self.start_balancing_move(small, to, from, round);
                    continue 'exchanges;
                }
                exhausted_pairs.insert((from, to));
            }
            return;
        }
    }

    /// Chooses two groups to exchange, and returns the larger first. The smaller is the smallest group of `to`. The larger is the
    /// largest group of `from` that does not overshoot the balance. The lists in `groups_by_node` are sorted by ascending size.
    fn choose_exchange(
        &self,
        from: u32,
        to: u32,
        groups_by_node: &FxHashMap<u32, Groups>,
    ) -> Option<(u32, u32)> {
        let (source, target) = (&self.hosts[&from], &self.hosts[&to]);
        // The *gap* is the number of bytes whose transfer would give both nodes the same load per weight. With equal weights and loads
        // of 100 and 60, the gap is 20.
        let gap = (source.bytes as f64 * target.weight - target.bytes as f64 * source.weight)
            / (source.weight + target.weight);
        let &(small, small_bytes) = groups_by_node[&to]
            .iter()
            .find(|(id, _)| self.may_move(*id, to, from))?;
        // The large group must have more than twice the size of the small one.
        let larger = groups_by_node[&from]
            .iter()
            .rev()
            .take_while(|(_, bytes)| bytes / 2 > small_bytes);
        // The exchange transfers the difference of the two sizes. A transfer of `2 * gap` would only reverse the imbalance, so the limit
        // stays clearly below that.
        let mut fitting = larger.filter(|(_, bytes)| (bytes - small_bytes) as f64 <= gap * 1.5);
        let &(large, large_bytes) = fitting.find(|(id, _)| self.may_move(*id, from, to))?;
        // An exchange that closes less than a thousandth of the gap does not justify the copying.
        let is_worthwhile = (large_bytes - small_bytes) as f64 >= gap / 1000.0;
        (is_worthwhile && target.has_slot(large_bytes) && source.has_slot(small_bytes))
            .then_some((large, small))
    }

    /// Updates each node's `is_uneven`, and returns the (source, target) pairs that need a move. In such a pair, the source is too far
    /// above its share, or the target is too far below its share. The emptiest target comes first, paired with the fullest source.
    fn uneven_pairs(&mut self, nodes: &[u32], shares: &Shares) -> Vec<(u32, u32)> {
        let measure = shares.measure;
        let mut node_loads = Vec::new();
        for node in nodes {
            let Some(host) = self
                .hosts
                .get_mut(node)
                .filter(|host| host.accepts_replicas())
            else {
                continue;
            };
            let (load, share) = (measure.load_of(host), shares.share_of(host));
            let is_uneven = &mut host.is_uneven[measure as usize];
            // Hysteresis: balancing starts at a larger deviation than the one at which it ends.
            let tolerance = if *is_uneven {
                BALANCE_END
            } else {
                BALANCE_START
            };
            *is_uneven =
                (load - share).abs() > (share * tolerance).max(measure.tolerated_imbalance());
            node_loads.push(NodeLoad {
                node: *node,
                load_per_weight: load / host.weight,
                surplus: if *is_uneven { load - share } else { 0.0 },
            });
        }
        node_loads.sort_unstable_by(|a, b| {
            let by_load = a.load_per_weight.total_cmp(&b.load_per_weight);
            by_load.then(a.node.cmp(&b.node))
        });
        let mut pairs = Vec::new();
        for (position, target) in node_loads.iter().enumerate() {
            let sources = node_loads[position + 1..]
                .iter()
                .rev()
                .filter(|source| source.surplus > 0.0 || target.surplus < 0.0);
            pairs.extend(sources.map(|source| (source.node, target.node)));
        }
        pairs
    }

    /// Returns a node's movable groups, sorted by `sort_key(bytes)`. Ties are broken pseudo-randomly, so a constant key shuffles them.
    fn sorted_groups(&self, node: u32, sort_key: fn(u64) -> u64) -> Groups {
        let mut groups = self.movable_groups(node);
        // `tie_breaker` is a hash. Placement has used `tie_breaker(id, node)` to put these groups on `node`, so the bitwise complement
        // `!node` serves to get an independent order.
        groups.sort_unstable_by_key(|(id, bytes)| (sort_key(*bytes), tie_breaker(*id, !node)));
        groups
    }

    /// Whether the group may move from `from` to `to`. The conditions are, in order:
    /// 1. The group has no move in progress.
    /// 2. The group's spread over zones gets no worse. `zone_peers` counts its voters other than `from` in the given node's zone.
    /// 3. `to` is not a voter yet, and shares no address with a voter that remains.
    /// 4. `to` has no failed replica of this group.
    /// 5. The group's leader can send two more snapshots at once. It needs two, because it may lead both groups of an exchange.
    /// 6. `to` has ample disk space for the group. `lowest_fill` is the used fraction of the cell's emptiest disk, for comparison.
    fn may_move(&self, id: u32, from: u32, to: u32) -> bool {
        let group = &self.groups[&id].group;
        group.moving.is_none()
            && self.zone_peers(group, Some(from), to) <= self.zone_peers(group, Some(from), from)
            && self.may_join(group, Some(from), to)
            && !self.has_failed(id, to)
            && self.sending_slots(id, group, None) >= 2
            && self.hosts[&to].free_space(group.bytes, || self.lowest_fill(group, &[]))
                == FreeSpace::Ample
    }

    fn start_balancing_move(&mut self, id: u32, from: u32, to: u32, round: &mut Round) {
        self.start(
            id,
            Move {
                from: Some(from),
                to: Some(to),
                reason: Reason::Balance,
            },
            round,
        );
    }
}
