//! Balances leaders across nodes, by limiting the number of groups that a node leads. All shards (event loops) of a node share one
//! [`LeaderBalance`].
//!
//! A group's id selects its preferred leader (`raft/extensions/placement.rs`). For some sets of ids and members, that leaves
//! the leaders unevenly distributed. Each node therefore has a **limit**, which is slightly above its fair share of leaderships.
//! A node above its limit **offers** leaderships to other voters, in one **round** per election timeout. A voter that is below its
//! own limit accepts an offer by requesting the leadership.
//!
//! For example, three nodes are the voters of 60 groups. Each node has a fair share of 20 and a limit of 25. A node that leads 30 groups
//! offers 5 of them.
//!
//! A leadership is **unrequested** if it was transferred to this node without this node's request. That happens when an operator
//! moves it, or when the former leader shuts down or has a failing disk. Balancing must not undo such a transfer. The node therefore
//! does not offer an unrequested leadership, and does not count it when it computes the number of offers.
//!
//! Leaderships do not circulate forever: each leadership moves either to a node below its limit, or to a preferred leader that will not
//! offer it again.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use super::probation::Probation;
use crate::types::{GroupId, NodeId};

/// The value 1 in the fixed-point arithmetic of `LeaderBalance::fair_share`. It is divisible by every number of voters up to 16.
const FIXED_POINT_ONE: u64 = 720_720;
/// The limit applies only to a node that could lead at least this many groups ([`LeadableGroup`]).
const MIN_LEADABLE_GROUPS: usize = 10;
/// The maximum number of offers in a round. Each transfer leaves its group without a leader for a moment.
const MAX_OFFERS: usize = 256;
/// The maximum number of offers after a *stable round*, in which no group's [`LeadableGroup`] changed. It is low because each offer
/// makes an idle group resume its heartbeats.
const MAX_OFFERS_WHILE_STABLE: usize = 4;
/// After 16 stable rounds in a row, only every 16th round makes offers.
const STABLE_ROUNDS_PERIOD: u64 = 16;
/// The number of rounds for which a leadership that was requested, but not yet received, counts towards the limit.
const PENDING_REQUEST_ROUNDS: u64 = 2;

/// A group in which this node and at least one other node are *eligible* to lead, which means that they are voters with data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeadableGroup {
    /// The number of eligible voters.
    pub possible_leaders: u8,
    /// Whether this node is the group's preferred leader.
    pub is_preferred: bool,
    /// Whether this node leads the group.
    pub leads: bool,
    /// Whether this node has transferred the leadership away for another reason than balancing, such as an operator's request.
    /// `is_below_limit` still counts such a group, so that the node does not request another leadership in its place.
    pub has_transferred_leadership: bool,
}

/// A node's leadership counts, and its pending offers and requests.
#[derive(Debug, Default)]
pub(super) struct LeaderBalance {
    leadable_groups: BTreeMap<GroupId, LeadableGroup>,
    /// The node's fair share of leaderships: the sum of `1 / possible_leaders` over its groups, scaled by [`FIXED_POINT_ONE`]. With
    /// even placement, this is the mean over all nodes.
    fair_share: u64,
    /// The number of groups whose preferred leader is this node.
    preferred_count: usize,
    /// The number of groups that this node leads.
    led_count: usize,
    /// The number of groups with [`LeadableGroup::has_transferred_leadership`].
    transferred_away_count: usize,
    /// Leaderships that this node has requested but not yet received, each with the round of its request.
    pending_requests: BTreeMap<GroupId, u64>,
    /// Unrequested leaderships, each with the former leader.
    unrequested: BTreeMap<GroupId, NodeId>,
    /// This round's offers that no shard has taken yet.
    offers: Vec<GroupId>,
    /// The id of the group that was offered last. The next round continues after it.
    last_offered_group: u32,
    /// The number of the current round.
    round: u64,
    /// The last round in which the counts, or the set of groups that may be offered, have changed.
    last_change_round: u64,
    /// Keeps this node from requesting or accepting leaderships for a while after an unplanned election has deposed it.
    pub probation: Probation,
}

impl LeaderBalance {
    /// Replaces a group's entry, and updates the counts. `None` removes the entry.
    pub(super) fn set(&mut self, group: GroupId, leadable: Option<LeadableGroup>) {
        let old = match leadable {
            Some(leadable) => self.leadable_groups.insert(group, leadable),
            None => self.leadable_groups.remove(&group),
        };
        if old == leadable {
            return;
        }
        self.last_change_round = self.round;
        if let Some(old) = old {
            self.fair_share -= FIXED_POINT_ONE / u64::from(old.possible_leaders);
            self.preferred_count -= usize::from(old.is_preferred);
            self.led_count -= usize::from(old.leads);
            self.transferred_away_count -= usize::from(old.has_transferred_leadership);
        }
        if let Some(leadable) = leadable {
            self.fair_share += FIXED_POINT_ONE / u64::from(leadable.possible_leaders);
            self.preferred_count += usize::from(leadable.is_preferred);
            self.led_count += usize::from(leadable.leads);
            self.transferred_away_count += usize::from(leadable.has_transferred_leadership);
        }
        if leadable.is_some_and(|leadable| leadable.leads) {
            self.pending_requests.remove(&group); // a request, if any, has succeeded
        } else {
            self.unrequested.remove(&group); // the node has no leadership here, unrequested or not
        }
    }

    /// Whether the limit leaves room for another leadership.
    pub(super) fn is_below_limit(&self) -> bool {
        self.led_count + self.transferred_away_count + self.pending_requests.len() < self.limit()
    }

    /// Whether the limit allows this node to request the leadership of a group whose preferred leader it is.
    ///
    /// With a limit of 25, for example:
    /// - A node that 20 groups prefer may always request. If it then leads more than 25, it offers groups that prefer other nodes.
    /// - A node that 30 groups prefer may request only while it is below the limit.
    pub(super) fn limit_allows_preferred_request(&self) -> bool {
        let all_preferred_groups_fit = self.preferred_count <= self.limit();
        all_preferred_groups_fit || self.is_below_limit()
    }

    /// Records that this node requests a group's leadership. The request counts towards the limit while it is pending.
    pub(super) fn record_request(&mut self, group: GroupId) {
        self.pending_requests.insert(group, self.round);
    }

    /// Handles a transfer from the leader `from` to this node. The leadership is marked as unrequested if no request is pending.
    pub(super) fn on_transfer(&mut self, group: GroupId, from: NodeId) {
        if !self.pending_requests.contains_key(&group) && self.leadable_groups.contains_key(&group)
        {
            self.unrequested.insert(group, from);
        }
    }

    /// Clears the unrequested mark of the leaderships that came from `node`, so that they may be offered. Called when `node` wants to
    /// lead again, or when the connection to it has ended, as in a restart.
    pub(super) fn allow_offers_from(&mut self, node: NodeId) {
        self.unrequested.retain(|_, from| *from != node);
        self.last_change_round = self.round;
    }

    /// Clears the unrequested mark of this group's leadership if the former leader is no longer eligible to lead the group.
    /// `is_eligible` tests a node against the group's current membership.
    pub(super) fn allow_offer_unless_former_leader_may_lead(
        &mut self,
        group: GroupId,
        is_eligible: impl Fn(NodeId) -> bool,
    ) {
        let former_leader = self.unrequested.get(&group);
        if former_leader.is_some_and(|node| !is_eligible(*node)) {
            self.unrequested.remove(&group);
            self.last_change_round = self.round;
        }
    }

    /// Starts a round: expires old requests, and chooses the round's offers in round-robin order of the groups.
    pub(super) fn begin_round(&mut self) {
        let max_offers = match self.round - self.last_change_round {
            0 => MAX_OFFERS, // the round that ends now was not stable
            stable_rounds
                if stable_rounds < STABLE_ROUNDS_PERIOD
                    || stable_rounds.is_multiple_of(STABLE_ROUNDS_PERIOD) =>
            {
                MAX_OFFERS_WHILE_STABLE
            }
            _ => 0,
        };
        self.round += 1;
        self.pending_requests
            .retain(|_, request_round| self.round - *request_round < PENDING_REQUEST_ROUNDS);
        let limit = self.limit();
        // Unrequested leaderships cause no offers, so they do not count here.
        let counted_leaderships = self.led_count.saturating_sub(self.unrequested.len());
        let last = GroupId(self.last_offered_group);
        let after_last = self.leadable_groups.range((Excluded(last), Unbounded));
        let round_robin = after_last.chain(self.leadable_groups.range(..=last));
        let offer_count = counted_leaderships.saturating_sub(limit).min(max_offers);
        self.offers = round_robin
            .filter(|(group, leadable)| leadable.leads && !self.unrequested.contains_key(group))
            // The node keeps the groups that prefer it, unless there are more of them than its limit.
            .filter(|(_, leadable)| !leadable.is_preferred || self.preferred_count > limit)
            .map(|(group, _)| *group)
            .take(offer_count)
            .collect();
        self.last_offered_group = self.offers.last().unwrap_or(&last).0;
    }

    /// Takes this round's offers for the groups of the calling shard.
    pub(super) fn take_offers(&mut self, is_on_shard: impl Fn(GroupId) -> bool) -> Vec<GroupId> {
        self.offers
            .extract_if(.., |group| is_on_shard(*group))
            .collect()
    }

    /// Returns the limit, which is 25% above the fair share. A nearly balanced cluster thus keeps its preferred leaders.
    fn limit(&self) -> usize {
        if self.leadable_groups.len() < MIN_LEADABLE_GROUPS {
            return usize::MAX;
        }
        usize::try_from((5 * self.fair_share).div_ceil(4 * FIXED_POINT_ONE)).unwrap_or(usize::MAX)
    }
}
