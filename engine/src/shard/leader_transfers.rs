//! Schedules the leadership transfers that balance leaders across nodes.
//!
//! A node runs its groups on several event loops, called shards. They share one [`LeaderBalance`], which counts the groups that the
//! node leads. It also computes the node's **limit**, the number of groups that the node should lead at most.
//!
//! Only a voter that stores data is **eligible** to lead. Leaderships move between eligible voters in two ways:
//!
//! - A group's id selects one voter as its preferred leader (`raft/extensions/placement.rs`). If that voter does not lead, it
//!   sends the leader a **request** for the leadership (`request_leaderships`). The first request waits for `lead_again_ticks`, a
//!   setting of the node. The delay doubles after each unsuccessful request.
//! - A node above its limit sends other voters **offers** of some leaderships (`offer_leaderships`). A voter accepts an offer by
//!   sending a request.
//!
//! Setting `lead_again_ticks` to 0 disables both ways. A node that has lost a leadership through an election is on
//! [probation](super::probation) for a while. It then sends no requests, and accepts no offers.
//!
//! Balancing must not undo a transfer that had another cause, such as an operator's command, a shutdown or a failing disk. Suppose
//! that node A hands a group to node B for such a cause. B has received that leadership **unrequested**, and does not offer it to
//! any node until one of these events:
//!
//! - A says that it is willing to lead again, with `WillingToLead` or with a request.
//! - B's connection to A ends.
//! - A membership change makes A ineligible.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Shard;
use super::leader_balance::{LeadableGroup, LeaderBalance};
use super::probation::Observation;
use super::replica::Replica;
use super::turn::Turn;
use crate::raft::effects::Input;
use crate::raft::message::{Envelope, Message};
use crate::traits::Room;
use crate::types::{GroupId, NodeId};

/// The maximum number of leadership requests in one tick. Each transfer leaves its group without a leader for a moment.
const MAX_REQUESTS_PER_TICK: usize = 32;
/// The delay doubles after each unsuccessful request, up to this many times. The leader may have a reason to refuse.
const MAX_DOUBLINGS: u32 = 8;

/// A leadership request that will be sent later. Requests are ordered by their due tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledRequest {
    due_tick: u64,
    group: GroupId,
    /// The number of earlier, unsuccessful requests.
    attempts: u32,
}

/// The scheduled leadership requests of a shard.
#[derive(Debug, Default)]
pub(super) struct LeadershipRequests {
    scheduled: BTreeSet<ScheduledRequest>,
    /// Whether requests are suspended, because the node is unhealthy or is transferring all its leaderships away.
    pub is_suspended: bool,
}

impl<P, R> Replica<P, R> {
    /// Schedules a first leadership request if this replica is the preferred leader but does not lead. A scheduled request that is no
    /// longer needed is cancelled, which also resets its delay. `turn` is the state that the shard shares with all its replicas.
    pub(super) fn update_leadership_request(&mut self, turn: &mut Turn<P, R>) {
        let is_scheduled = self.leadership_request_tick != 0; // the field holds the due tick, or 0 for no request
        // A request that is scheduled and still needed keeps its delay.
        let keeps_request = is_scheduled && self.raft.should_request_leadership();
        if !keeps_request {
            self.reschedule_leadership_request(turn, /* attempts */ 0);
        }
    }

    /// Puts the node on probation if `leader` has replaced this replica without a transfer. A replica that is no longer eligible had to
    /// step down anyway, so it causes no probation.
    pub(super) fn check_deposition(&mut self, turn: &Turn<P, R>, leader: NodeId) {
        let node = self.raft.node();
        let is_deposed = self.raft.take_unplanned_step_down() && leader != node;
        if is_deposed && self.raft.configuration().may_lead(node) {
            let probation = &mut turn.leader_balance.lock().probation;
            if let Some(ticks) = probation.on_deposed(turn.config.lead_again_ticks) {
                let tick = turn.config.tick;
                let length = tick.saturating_mul(ticks.try_into().unwrap_or(u32::MAX));
                tracing::info!(
                    "this node was deposed as a leader, and is on probation: it requests no leadership until it has been well for {length:?}"
                );
            }
        }
    }

    /// Updates this replica's entry in the node's [`LeaderBalance`], after a change of leader or membership.
    pub(super) fn update_leader_balance(&self, turn: &Turn<P, R>) {
        let (node, configuration) = (self.raft.node(), self.raft.configuration());
        // A witness is a voter without data, so it is not eligible.
        let is_eligible = |id| configuration.may_lead(id);
        let possible_leaders = configuration
            .voters
            .difference(&configuration.witnesses)
            .count();
        // The group takes part in balancing only if this node and at least one other node are eligible.
        let leadable = (possible_leaders > 1 && is_eligible(node)).then(|| LeadableGroup {
            possible_leaders: u8::try_from(possible_leaders).unwrap_or(u8::MAX),
            is_preferred: self.raft.is_preferred(node),
            leads: self.raft.leader() == Some(node),
            // Whether this replica has handed its leadership away for a cause other than balancing.
            has_transferred_leadership: self.raft.has_transferred_leadership(),
        });
        let mut leader_balance = turn.leader_balance.lock();
        leader_balance.set(self.group, leadable);
        // An unrequested leadership may be offered once its former leader is no longer eligible.
        leader_balance.allow_offer_unless_former_leader_may_lead(self.group, is_eligible);
    }

    /// Updates the node's [`LeaderBalance`] for a message that concerns the placement of leaders.
    pub(super) fn on_leadership_message(&mut self, turn: &Turn<P, R>, envelope: &Envelope) {
        let from = envelope.from;
        match envelope.message {
            Message::TimeoutNow => turn.leader_balance.lock().on_transfer(self.group, from),
            // The sender is willing to lead again, so the unrequested leaderships that came from it may be offered.
            Message::LeadershipRequest | Message::WillingToLead => {
                turn.leader_balance.lock().allow_offers_from(from);
            }
            Message::LeadershipOffer if self.raft.leader() == Some(from) => {
                self.on_leadership_offer(turn);
            }
            _ => {}
        }
    }

    /// Accepts the leader's offer by sending a request, if the node is below its limit.
    fn on_leadership_offer(&mut self, turn: &Turn<P, R>) {
        let mut leader_balance = turn.leader_balance.lock();
        if self.accepts_offers(turn)
            && leader_balance.is_below_limit()
            && !(leader_balance.probation).is_active(turn.config.lead_again_ticks)
        {
            leader_balance.record_request(self.group);
            self.raft.request_leadership();
        }
    }

    /// Whether the replica accepts offers. All of these conditions must hold:
    /// - Balancing is enabled, and the node has run for at least `lead_again_ticks`.
    /// - The node is among those that campaign first (`election_priority` is 0).
    /// - The replica is healthy enough to lead.
    fn accepts_offers(&self, turn: &Turn<P, R>) -> bool {
        let delay_ticks = u64::from(turn.config.lead_again_ticks);
        let is_balancing_active = delay_ticks > 0 && turn.ticks >= delay_ticks;
        is_balancing_active && turn.limits.election_priority == 0 && self.is_fit_to_lead(turn)
    }

    /// Whether the node and the replica are healthy enough to lead. All of these conditions must hold:
    /// - Requests are not suspended.
    /// - The log accepts new entries (`Room::Free`).
    /// - The replica has not failed, and does not wait for a snapshot (`awaits_state`).
    fn is_fit_to_lead(&self, turn: &Turn<P, R>) -> bool {
        let is_node_healthy =
            !turn.leadership_requests.is_suspended && turn.log_space_for(self.group) == Room::Free;
        is_node_healthy && self.failure().is_none() && !self.awaits_state()
    }

    /// Cancels the scheduled request, and schedules a new one if this replica should still request the leadership. `attempts` is the
    /// number of earlier, unsuccessful requests.
    fn reschedule_leadership_request(&mut self, turn: &mut Turn<P, R>, attempts: u32) {
        let delay = u64::from(turn.config.lead_again_ticks) << attempts.min(MAX_DOUBLINGS);
        // This cancels the old request. Its entry stays in `scheduled`, and is skipped when it is due.
        self.leadership_request_tick = 0;
        let is_balancing_enabled = delay > 0;
        if is_balancing_enabled && self.raft.should_request_leadership() {
            self.leadership_request_tick = turn.ticks + delay;
            turn.leadership_requests.scheduled.insert(ScheduledRequest {
                due_tick: self.leadership_request_tick,
                group: self.group,
                attempts,
            });
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Makes the shards of one node share their leadership counts. The shards must be empty.
    pub fn share_leader_balance(shards: &mut [Self]) {
        let leader_balance = Arc::<Mutex<LeaderBalance>>::default();
        for shard in shards {
            shard.turn.leader_balance = Arc::clone(&leader_balance);
        }
    }

    /// Sends the offers for this shard's groups. Once per election timeout, shard 0 first begins a *round*, which selects the
    /// groups that the whole node offers.
    pub(super) fn offer_leaderships(&mut self) {
        let turn = &self.turn;
        let mut leader_balance = turn.leader_balance.lock();
        let starts_round = turn.ticks.is_multiple_of(turn.limits.election_ticks.into());
        if self.id == 0 && starts_round && turn.config.lead_again_ticks > 0 {
            leader_balance.begin_round();
        }
        let offers = leader_balance.take_offers(|group| self.groups.contains_key(&group));
        drop(leader_balance);
        for group in offers {
            self.with_replica(group, |replica, turn| {
                // An idle replica receives no ticks, so its clock must catch up before any input.
                replica.pass_skipped_ticks(turn.ticks);
                replica.raft.offer_leadership();
                replica.mark_dirty(turn); // makes the shard collect and send the replica's messages
            });
        }
    }

    /// Returns whether the node is on probation. Shard 0 first advances the probation by this tick.
    fn tick_probation(&self) -> bool {
        let turn = &self.turn;
        let first_ticks = turn.config.lead_again_ticks;
        let probation = &mut turn.leader_balance.lock().probation;
        if self.id == 0 {
            let observed = Observation {
                now: turn.now,
                hears_peers: turn.silence.hears_peers(),
            };
            probation.on_tick(observed, first_ticks, turn.limits.election_ticks);
        }
        probation.is_active(first_ticks)
    }

    /// Forgets the node's probations, as a long time without faults would.
    #[cfg(feature = "scenarios")]
    pub fn forget_probations(&mut self) {
        self.turn.leader_balance.lock().probation = super::probation::Probation::default();
    }

    /// Sends the leadership requests that are due.
    pub(super) fn request_leaderships(&mut self) {
        let is_on_probation = self.tick_probation();
        let Self { groups, turn, .. } = self;
        if turn.leadership_requests.is_suspended || is_on_probation {
            return;
        }
        for _ in 0..MAX_REQUESTS_PER_TICK {
            let due_request = turn
                .leadership_requests
                .scheduled
                .first()
                .filter(|request| request.due_tick <= turn.ticks);
            let Some(&ScheduledRequest {
                due_tick,
                group,
                attempts,
            }) = due_request
            else {
                return;
            };
            turn.leadership_requests.scheduled.pop_first();
            let replica = groups.get_current(group, turn);
            let Some(replica) =
                replica.filter(|replica| replica.leadership_request_tick == due_tick)
            else {
                continue; // the replica was removed, or its request was rescheduled
            };
            let wants_leadership =
                replica.raft.should_request_leadership() && replica.is_fit_to_lead(turn);
            if wants_leadership {
                // A request may take the node above its limit only if offers can bring it back. With a limit of 10, for example:
                // - A node that 8 groups prefer may always request. It can later offer the groups that prefer other nodes.
                // - A node that 12 groups prefer may request only while it leads fewer than 10.
                let mut leader_balance = turn.leader_balance.lock();
                let is_allowed = leader_balance.limit_allows_preferred_request();
                if is_allowed {
                    leader_balance.record_request(group);
                }
                drop(leader_balance);
                if !is_allowed {
                    // No request was sent, so the replica tries again after the same delay.
                    replica.reschedule_leadership_request(turn, attempts);
                    continue;
                }
            }
            // The next request is scheduled in advance, and is cancelled if this one succeeds. Its delay doubles if the group has a
            // leader, and stays the same otherwise. Resetting the delay in a leaderless group would allow this cycle:
            // 1. This node can reach the leader, but cannot reach a quorum.
            // 2. The leader transfers the leadership to this node, which loses the election.
            // 3. This node asks the next leader after the shortest delay again, and the cycle never ends.
            let doubles_delay = replica.raft.leader().is_some();
            replica.reschedule_leadership_request(turn, attempts + u32::from(doubles_delay));
            if wants_leadership {
                replica.step(turn, Input::WantLeadership);
            }
        }
    }

    /// Resumes leadership requests, including those for groups whose leadership this node has transferred away.
    pub(super) fn resume_leadership_requests(&mut self) {
        let Self { groups, turn, .. } = self;
        turn.leadership_requests = LeadershipRequests::default(); // ends the suspension, and empties the schedule
        for (_, replica) in groups.iter_mut() {
            if replica.raft.has_transferred_leadership()
                && !replica.raft.is_preferred(turn.config.node)
            {
                replica.raft.announce_willingness_to_lead();
                replica.mark_dirty(turn);
            }
            replica.raft.clear_transfer_record();
            replica.update_leader_balance(turn);
            replica.reschedule_leadership_request(turn, /* attempts */ 0);
        }
    }
}
