//! Finds the replica moves that one group needs. A move adds, removes or replaces one voter. The module `verdict` then
//! decides whether such a move may start.
//!
//! Moves that free disk space or balance the load are decided per node, in `disk` and `balance`.
//!
//! The entry point is `GroupCheck::needs`. It uses these terms:
//! - A node's `Wish` is the mode that the operator has set: active, in maintenance, leaving, or retired (permanently removed).
//! - A node is *live* if it is up and not retired, and *down* otherwise. It is *dead* once it has been silent for a long time.
//! - A node is *staying* if it is in maintenance, or if it is active and not dead.
//! - A group's `destination` is the set of voters that the operator has requested. It is empty without a request.
//! - A voter's *zone peers* are the group's other voters in its zone. With voters in the zones A, A and B, they number 1, 1 and 0.

use std::cmp::Reverse;

use crate::choice::{Choice, Search, tie_breaker};
use crate::disk::FreeSpace;
use crate::host::Host;
use crate::{Group, Planner, Reason, Wish};

/// The value of `max_zone_peers` that sets no limit, so that the target node may be in any zone.
const ANY_ZONE_PEERS: usize = usize::MAX;

/// One group, with the context that is needed to find its moves.
pub(crate) struct GroupCheck<'a> {
    pub planner: &'a Planner,
    pub id: u32,
    pub group: &'a Group,
    /// The target nodes that more urgent moves are waiting for.
    pub reserved: &'a [u32],
}

/// A move that a group needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Need {
    pub reason: Reason,
    /// The voter that is removed, or `None` if the group grows.
    pub from: Option<u32>,
    /// The choice of the target node, or `None` if the group shrinks.
    pub to: Option<Choice>,
}

impl Need {
    /// Whether the move has a target node, even a busy one. A move that only removes a voter needs no target, and also returns true.
    pub fn has_node(&self) -> bool {
        !matches!(self.to, Some(Choice::NoNode | Choice::NoSpace))
    }
}

impl GroupCheck<'_> {
    /// Returns the group's needs, the most urgent first.
    pub fn needs(&self) -> impl Iterator<Item = Need> {
        let finders = [
            Self::heal,
            Self::resize,
            Self::request,
            Self::spread,
            Self::drain,
        ];
        finders.into_iter().filter_map(|find| find(self))
    }

    /// Returns the voters that must be replaced: those on dead or retired nodes, and then the failed replicas on live nodes. A node in
    /// maintenance keeps its replica in both cases.
    ///
    /// A failed replica is replaced only if another voter works, because it may otherwise hold the last copy of the data.
    pub fn voters_to_replace(&self) -> impl Iterator<Item = u32> {
        let has_failed = |voter| self.planner.has_failed(self.id, voter);
        let has_working_voter = move || !self.voters_where(Host::is_live).all(has_failed);
        let movable =
            self.voters_where(|host| host.is_live() && host.node.wish != Wish::Maintenance);
        let failed = movable.filter(move |voter| has_failed(*voter) && has_working_voter());
        self.voters_where(Host::needs_replacement).chain(failed)
    }

    /// Finds the move that replaces a dead or failed voter. A group with too many voters removes that voter without a replacement.
    fn heal(&self) -> Option<Need> {
        let reason = Reason::Heal;
        most_feasible(self.voters_to_replace().map(|from| {
            let from = Some(from);
            if self.group.voters.len() > self.wanted_voter_count() {
                return Need {
                    reason,
                    from,
                    to: None,
                };
            }
            // The nodes that the operator has requested are tried first. Without a request, this search finds no node.
            let requested =
                self.need_with_target(reason, from, &self.group.destination, ANY_ZONE_PEERS);
            if requested.has_node() {
                requested
            } else {
                self.need_with_target(reason, from, &self.candidate_nodes(), ANY_ZONE_PEERS)
            }
        }))
    }

    /// Finds the move that brings the group closer to its wanted number of voters. `request` resizes a group that has a `destination`.
    fn resize(&self) -> Option<Need> {
        let (reason, group) = (Reason::Resize, self.group);
        let (voter_count, wanted_count) = (group.voters.len(), self.wanted_voter_count());
        if !group.destination.is_empty() || voter_count == wanted_count {
            return None;
        }
        if voter_count > wanted_count {
            return Some(Need {
                reason,
                from: self.least_useful_voter(group.voters.iter().copied()),
                to: None,
            });
        }
        let nodes = self.candidate_nodes();
        if group.is_essential {
            // An essential group, such as the cluster's metadata group, grows only if it can reach an odd size. Four voters, for
            // example, tolerate no more failures than three, and have one more voter that can fail.
            let next_odd_count = (voter_count + 1) | 1; // 3 and 4 both give 5
            if next_odd_count > wanted_count {
                return None;
            }
            // Each offer describes one node that could receive a new replica.
            let offers = self.planner.offers(self.id, group, None, &nodes);
            let nodes_with_space = offers
                .filter(|offer| offer.free_space > FreeSpace::None)
                .count();
            if voter_count + nodes_with_space < next_odd_count {
                // Too few nodes have space to reach the odd size. `NoSpace` reports the group as blocked, and adds no voter.
                return Some(Need {
                    reason,
                    from: None,
                    to: Some(Choice::NoSpace),
                });
            }
        }
        Some(self.need_with_target(reason, None, &nodes, ANY_ZONE_PEERS))
    }

    /// Finds the next move towards the voters that the operator has requested.
    fn request(&self) -> Option<Need> {
        let reason = Reason::Requested;
        let (voters, destination) = (&self.group.voters, &self.group.destination);
        if destination.is_empty() || destination == voters {
            return None;
        }
        // The *missing* nodes are requested but are not voters yet. The *extra* voters are not requested.
        let mut missing = destination
            .iter()
            .filter(|node| !voters.contains(node))
            .peekable();
        let extra = || {
            voters
                .iter()
                .copied()
                .filter(|voter| !destination.contains(voter))
        };
        let least_useful = self.least_useful_voter(extra());
        if missing.peek().is_none() {
            return Some(Need {
                reason,
                from: least_useful,
                to: None,
            });
        }
        // The whole request waits while any missing node cannot take a replica.
        if missing.any(|node| !self.planner.hosts[node].accepts_replicas()) {
            return Some(Need {
                reason,
                from: least_useful,
                to: Some(Choice::NoNode),
            });
        }
        // A voter that is down is replaced first, because it blocks the move of any other voter.
        let down = extra().find(|voter| !self.planner.hosts[voter].is_live());
        // Without an extra voter, the first choice is `None`, and the group grows.
        let first_choice = down.or(least_useful);
        // The other extra voters are tried if the first choice finds no target. For example, a new node that has the same address
        // as an existing voter may replace only that voter.
        let removal_candidates = std::iter::once(first_choice).chain(extra().map(Some));
        most_feasible(
            removal_candidates
                .map(|from| self.need_with_target(reason, from, destination, ANY_ZONE_PEERS)),
        )
    }

    /// Finds a move that spreads the voters over more zones.
    fn spread(&self) -> Option<Need> {
        let (planner, group) = (self.planner, self.group);
        let zone_peers = |voter: u32| planner.zone_peers(group, Some(voter), voter);
        let voters_sharing_a_zone = || {
            group
                .voters
                .iter()
                .copied()
                .filter(|voter| zone_peers(*voter) > 0)
        };
        if planner.zone_count < 2 || !group.destination.is_empty() {
            return None;
        }
        // The voter to move comes from the most crowded zone. Its target must have fewer zone peers than that voter has now.
        let current_peers = voters_sharing_a_zone().map(zone_peers).max()?;
        let from = self.least_useful_voter(
            voters_sharing_a_zone().filter(|voter| zone_peers(*voter) == current_peers),
        )?;
        let nodes = self.candidate_nodes();
        // A zone with a majority of the voters is a single point of failure. In that case a need is returned even without a better
        // node, so that the group is reported as blocked.
        let zone_has_majority = (current_peers + 1) * 2 > group.voters.len();
        // The spread can improve if a node in a less crowded zone exists. That node may be down, but not leaving or retired.
        let can_improve = self
            .min_zone_peers(from, &nodes, Host::is_meant_to_stay)
            .is_some_and(|fewest_peers| fewest_peers < current_peers);
        let is_movable = planner.hosts[&from].node.wish != Wish::Maintenance;
        (is_movable && (zone_has_majority || can_improve))
            .then(|| self.need_with_target(Reason::Zones, Some(from), &nodes, current_peers - 1))
    }

    /// Finds the move that takes a voter off a leaving node.
    fn drain(&self) -> Option<Need> {
        let mut leaving: Vec<_> = self
            .voters_where(|host| host.node.wish == Wish::Leaving)
            .collect();
        // The voters that are down come first.
        leaving.sort_by_key(|voter| self.planner.hosts[voter].is_live());
        most_feasible(leaving.into_iter().map(|from| {
            // The target must have no more zone peers than `from` has. If every staying node has more, the limit rises to the fewest
            // among them. A staying node counts even while it is down, so the move waits for it instead of worsening the spread.
            let nodes = self.candidate_nodes();
            let fewest_peers = self.min_zone_peers(from, &nodes, Host::is_staying);
            let current_peers = self.planner.zone_peers(self.group, Some(from), from);
            let max_zone_peers = fewest_peers.unwrap_or(0).max(current_peers);
            self.need_with_target(Reason::Drain, Some(from), &nodes, max_zone_peers)
        }))
    }

    /// Returns the need to add the best target among `nodes`, and to remove the voter `from`, if any. The target may have at most
    /// `max_zone_peers` zone peers.
    fn need_with_target(
        &self,
        reason: Reason,
        from: Option<u32>,
        nodes: &[u32],
        max_zone_peers: usize,
    ) -> Need {
        let search = Search {
            reason,
            from,
            nodes,
            max_zone_peers,
        };
        Need {
            reason,
            from,
            to: Some(
                self.planner
                    .choose(self.id, self.group, &search, self.reserved),
            ),
        }
    }

    /// Returns the fewest zone peers that an eligible replacement of `from` could have, or `None` if no node is eligible.
    fn min_zone_peers(
        &self,
        from: u32,
        nodes: &[u32],
        is_eligible: fn(&Host) -> bool,
    ) -> Option<usize> {
        let (planner, group) = (self.planner, self.group);
        let eligible = nodes.iter().filter(|node| {
            is_eligible(&planner.hosts[node]) && planner.may_join(group, Some(from), **node)
        });
        eligible
            .map(|node| planner.zone_peers(group, Some(from), *node))
            .min()
    }

    /// Returns the voter whose removal costs the group least.
    fn least_useful_voter(&self, voters: impl Iterator<Item = u32>) -> Option<u32> {
        voters.min_by_key(|voter| {
            let host = &self.planner.hosts[voter];
            let zone_peers = self.planner.zone_peers(self.group, Some(*voter), *voter);
            // The bits of a non-negative float sort in the same order as its value.
            let relative_load = (host.replicas as f64 / host.weight).to_bits();
            // The lowest key is removed, and `false` sorts first. The criteria are, in order: a node that is dead or leaving, the most
            // crowded zone, a node that is not in maintenance, and the highest load.
            (
                host.is_staying(),
                Reverse(zone_peers),
                host.node.wish == Wish::Maintenance,
                Reverse(relative_load),
                tie_breaker(self.id, *voter),
            )
        })
    }

    /// Returns the number of voters that the group should have. The operator's request takes priority over `Group::wanted`.
    fn wanted_voter_count(&self) -> usize {
        // A size of 0 means "not set". If neither size is set, the group keeps its current number of voters.
        let sizes = [self.group.destination.len(), self.group.wanted];
        sizes
            .into_iter()
            .find(|size| *size > 0)
            .unwrap_or(self.group.voters.len())
    }

    /// Returns the nodes that the group may move to.
    fn candidate_nodes(&self) -> Vec<u32> {
        self.planner.candidate_nodes(self.group)
    }

    /// Returns the voters whose nodes pass `test`.
    pub fn voters_where(&self, test: fn(&Host) -> bool) -> impl Iterator<Item = u32> {
        self.group
            .voters
            .iter()
            .copied()
            .filter(move |voter| test(&self.planner.hosts[voter]))
    }
}

/// Returns the first need that has a target node, or else the first that lacks only disk space, or else the first of all.
fn most_feasible(needs: impl Iterator<Item = Need>) -> Option<Need> {
    needs.min_by_key(|need| {
        let lacks_target = !need.has_node();
        let lacks_more_than_space = matches!(need.to, Some(Choice::NoNode));
        (lacks_target, lacks_more_than_space)
    })
}
