//! The tick, and the election timer (Raft §5.2).
//!
//! The Raft core has no clock: its caller, the *driver*, sends [`Input::Tick`](super::effects::Input::Tick) at a fixed interval. A
//! replica campaigns when it has heard from no leader for a random number of ticks. It campaigns sooner if the transport reports that
//! the leader's node is down.
//!
//! Two rules favour certain replicas:
//! - A group's id selects one voter as its *preferred leader*, which campaigns first in a new group.
//! - The setting `election_priority` is a rank. Rank 0 campaigns first, and each further rank waits `election_ticks` longer.

use rand::RngExt;

use super::progress::Wanted;
use super::read_index::ReadMode;
use super::{Group, Role};
use crate::types::{NodeId, Term};

/// The election timeouts without a leader after which a replica without pre-vote campaigns less often.
const BACKOFF_TIMEOUTS: u32 = 4;

/// The tick counts that decide when a replica campaigns, and when it may vote.
#[derive(Debug, Default)]
pub(super) struct ElectionTimer {
    /// Ticks since the last leader message, granted vote or campaign. On a leader, ticks since its last quorum check.
    pub elapsed: u32,
    /// The value of `elapsed` at which the replica campaigns. Each reset draws it anew.
    pub timeout: u32,
    /// Ticks since the last message from any leader. Unlike `elapsed`, it is not reset by a vote or a campaign.
    pub leaderless_ticks: u32,
    /// Ticks since this replica last promised not to vote, capped at one election timeout. With read leases, each heartbeat
    /// response is such a promise. A restart counts as a promise too, because promises are not stored.
    pub promise_elapsed: u32,
    /// Whether the transport has reported the leader's node as down. The replica then forwards no request to it, and grants votes
    /// as soon as no promise forbids that.
    pub is_leader_down: bool,
    /// Whether this replica campaigns at once in a new group. That holds for the group's preferred leader, until it has led.
    pub campaigns_first: bool,
    /// Set when this replica steps down without a leadership transfer. `take_unplanned_step_down` reads and clears it.
    pub has_unplanned_step_down: bool,
    /// The remaining ticks for which a sole voter only [listens](Group::listen_for).
    pub listening_ticks: u32,
}

impl Group {
    /// Keeps a sole voter from campaigning for so many ticks. Its disk may be empty or an earlier copy, and its group may have grown
    /// since. It has no voter to ask, so the members of such a group must reach it first.
    pub(crate) fn listen_for(&mut self, ticks: u32) {
        self.election.listening_ticks = ticks;
    }

    pub(super) fn is_listening(&self) -> bool {
        self.election.listening_ticks > 0
    }

    /// Advances all timers by one tick.
    ///
    /// The leader of an idle group *quiesces* it: the replicas suspend their election and heartbeat timers for a number of ticks. The
    /// *extensions* are this project's additions to Raft, and have their own timers.
    pub(super) fn on_tick(&mut self) {
        // Each disk write counts the ticks for which it has been waiting to become durable.
        for write in self.writes.pending.iter_mut() {
            write.age += 1;
        }
        self.election.promise_elapsed =
            (self.election.promise_elapsed + 1).min(self.limits.election_ticks);
        self.election.listening_ticks = self.election.listening_ticks.saturating_sub(1);
        // The timers of the extensions also run while the replica is quiesced.
        self.tick_history_checks(); // the comparisons of this log with the peers' logs
        self.tick_inquiry(); // the questions of a replica in doubt
        self.tick_conflict(); // the peers whose logs have diverged
        self.tick_membership_goal(); // this node's request to join or leave
        self.announce_format(); // the version of the state machine's commands that this node supports
        if self.quiescence.remaining_ticks > 0 {
            self.quiescence.remaining_ticks -= 1;
            return;
        }
        match self.role {
            Role::Leader(_) => self.on_leader_tick(),
            // The group has lost its quorum, and an operator is forcing an election among the remaining members (a recovery).
            _ if self.is_recovery_candidate() => self.tick_recovery(),
            _ if self.is_listening() => {}
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => {
                self.election.elapsed = self.election.elapsed.saturating_add(1);
                if self.election.elapsed >= self.election.timeout {
                    self.on_election_timeout();
                }
                self.election.leaderless_ticks = self.election.leaderless_ticks.saturating_add(1);
                self.maybe_request_membership();
            }
        }
    }

    /// Tries to campaign if this replica may lead, and forgets the silent leader (Raft §5.2).
    pub(super) fn on_election_timeout(&mut self) {
        if self.may_lead() {
            self.election.elapsed = 0;
            // A shortened timeout, such as the one after `on_peer_down`, doubles with each attempt until it is normal again. Otherwise
            // a single member that cannot reach the leader would send several pre-votes per second in each group.
            // In a new group, the preferred leader keeps its short timeout.
            let is_new_group = self.hard_state.term == Term::ZERO;
            let is_shortened = self.election.timeout < self.limits.election_ticks;
            if is_shortened && !is_new_group {
                self.election.timeout *= 2;
            }
            self.campaign();
        }
        // A campaign clears `self.leader`. No campaign has started if this replica may not lead, or if `campaign` has declined, for
        // example because the disk hangs. The replica is then still a follower, and must forget its leader here, for two reasons:
        // - If `campaign` has declined, `elapsed` has been reset above. With a known leader, that looks like recent contact, so the
        //   replica would refuse to vote for other candidates.
        // - An operator cannot recover a lost quorum on a replica that still names a leader.
        if matches!(self.role, Role::Follower) && self.leader.is_some() {
            self.set_leader(None);
        }
    }

    /// Restarts the timer with a new random timeout, which makes split votes rare (Raft §5.2).
    pub(super) fn reset_election_timer(&mut self) {
        self.election.elapsed = 0;
        self.quiescence.leader = None; // forgets which leader, if any, has quiesced this replica
        let base = self.limits.election_ticks;
        self.election.timeout =
            if self.election.campaigns_first && self.hard_state.term == Term::ZERO {
                1 + self.rng.random_range(0..2) // the preferred leader of a new group campaigns after one or two ticks
            } else {
                let delay = self.priority_delay_ticks().max(self.backoff_ticks());
                self.rng.random_range(base..2 * base) + delay
            };
    }

    /// Returns the ticks for which a replica without pre-vote waits longer, once its group has had no leader for a long time.
    ///
    /// Without this delay, such a replica could prevent many elections in a row:
    ///
    /// 1. Voter A campaigns without pre-vote. It lacks entries, so it cannot win.
    /// 2. Voter B could win, but its pre-vote and its peers' history checks take several round trips.
    /// 3. A's next term interrupts that campaign, and restarts the timers of A and B together. Step 2 repeats.
    fn backoff_ticks(&self) -> u32 {
        let base = self.limits.election_ticks;
        let is_long_leaderless =
            self.leader.is_none() && self.election.leaderless_ticks >= BACKOFF_TIMEOUTS * base;
        if is_long_leaderless && !self.limits.pre_vote {
            base
        } else {
            0
        }
    }

    /// Returns the ticks for which this replica waits longer than one of rank 0.
    ///
    /// The delay drops to zero once the group has had no leader for this replica's longest timeout. The replicas that rank before
    /// it have then had their chance. A permanent delay could leave the group without a leader forever:
    ///
    /// 1. Voter A has rank 0, and campaigns without pre-vote. It lacks entries, so it cannot win.
    /// 2. A does not know that this replica has become a voter, and sends it no vote requests.
    /// 3. This replica needs A's vote, but campaigns in too low a term. It learns A's term only from the refusal.
    /// 4. A has the shorter timeout, and raises its term again before this replica's next campaign. Step 3 repeats.
    fn priority_delay_ticks(&self) -> u32 {
        let base = self.limits.election_ticks;
        let delay = self.limits.election_priority * base;
        let longest_timeout = || 2 * base + delay;
        let is_long_leaderless =
            self.leader.is_none() && self.election.leaderless_ticks >= longest_timeout();
        if is_long_leaderless { 0 } else { delay }
    }

    /// Handles the transport's report that a peer's node is down.
    ///
    /// A leader probes that peer again. A follower of that peer shortens its election timeout. The report may be wrong, but
    /// pre-vote keeps the early campaign from disrupting a working leader (thesis §9.6). Without pre-vote, a wrong report costs
    /// an election. With read leases, a follower keeps its timeout, because the leader's lease relies on that timeout.
    pub(super) fn on_peer_down(&mut self, node: NodeId) {
        // A pending comparison of this log with that peer's log cannot complete now.
        self.discard_history_checks(node);
        if let Role::Leader(leader) = &mut self.role {
            if let Some(peer) = leader.peers.get_mut(&node) {
                peer.on_unreachable();
                peer.schedule(Wanted::Append);
            }
            // A leader holds entries back from witnesses (voters without data) while it waits for the reachable voters with data.
            // This peer is no longer reachable, so the leader may be able to send those entries.
            leader.schedule_entries(&self.configuration.witnesses);
        } else if self.leader == Some(node) {
            self.election.is_leader_down = true;
            if self.limits.reads == ReadMode::Index {
                let delay = self.failover_delay_ticks(node);
                let failover_timeout = self.election.elapsed.saturating_add(delay);
                self.election.timeout = self.election.timeout.min(failover_timeout);
            }
        }
    }

    /// Returns the ticks until this replica campaigns after its leader's node has gone down.
    ///
    /// The voters campaign one after another, in an order that depends on the group id. Two simultaneous candidates could split
    /// the vote, and would then wait for a whole election timeout.
    pub(super) fn failover_delay_ticks(&self, leader: NodeId) -> u32 {
        let voters = self.configuration.voters.iter().copied();
        let mut candidates: Vec<NodeId> = voters
            .filter(|&id| id != leader && self.configuration.may_lead(id))
            .collect();
        // The groups that the failed node has led should spread over the other voters. A group's preferred leader is chosen by the group
        // id modulo the number of possible leaders. With three possible leaders, one node therefore leads groups such as 3, 6 and 9.
        // Dividing by three gives the consecutive numbers 1, 2 and 3, so these groups choose their first candidate round-robin.
        let possible_leaders = candidates.len() + 1; // including the leader that is down
        let rotation = self.id.0 as usize / possible_leaders;
        let first_position = rotation.checked_rem(candidates.len()).unwrap_or(0);
        candidates.rotate_left(first_position);
        let earlier_candidates = candidates.iter().take_while(|&&id| id != self.node);
        // The candidates start a third of an election timeout apart, the first at the next tick.
        let stagger_ticks = (self.limits.election_ticks / 3).max(1);
        1 + earlier_candidates.map(|_| stagger_ticks).sum::<u32>() + self.priority_delay_ticks()
    }

    /// Whether the next `ticks` ticks would only advance counters, as on a follower with recent leader contact. The driver may then
    /// deliver them together, which saves CPU time.
    ///
    /// The replica must also have none of this periodic work to do:
    /// - Joining or leaving the group.
    /// - Asking the group to record the id of this node's data directory (its incarnation).
    /// - Announcing the version of commands that this node supports.
    pub(crate) fn can_skip_ticks(&self, ticks: u32) -> bool {
        // A follower that has left quiescence checks at each tick whether its leader's node is silent, so it cannot skip ticks yet. The
        // checks end when `quiescence.leader` is cleared: at the leader's next message, or when the election timer restarts.
        let is_awake = self.quiescence.remaining_ticks == 0 && self.quiescence.leader.is_none();
        let has_recent_leader = self.leader.is_some() && self.election.leaderless_ticks < ticks;
        let would_time_out = self.election.elapsed.saturating_add(ticks) >= self.election.timeout;
        matches!(self.role, Role::Follower)
            && is_awake
            && has_recent_leader
            && !would_time_out
            && self.lifecycle.is_settled()
            && self.doubt.is_none()
            && self.is_own_incarnation_recorded()
            && !self.must_announce_format()
    }
}

#[cfg(test)]
mod tests {
    use crate::raft::effects::Input;
    use crate::raft::extensions::test_cluster::{Cluster, Disk, LONG_TICKS};

    #[test]
    fn a_candidate_without_pre_vote_leaves_two_timeouts_between_its_terms_after_a_long_time() {
        let mut cluster = Cluster::new(/* pre_vote */ false);
        cluster.start(1, Disk::committed(3));
        let mut tick = || {
            cluster.replica(1).step(Input::Tick);
            cluster.settle(|_| true);
            cluster.replica(1).term()
        };
        let terms: Vec<_> = (0..2 * LONG_TICKS).map(|_| tick()).collect();
        let runs = terms[LONG_TICKS as usize..].chunk_by(PartialEq::eq);
        let lengths: Vec<_> = runs.map(<[_]>::len).collect();
        // The first and the last term are cut off by the ends of the list.
        let whole = &lengths[1..lengths.len() - 1];
        let range = whole.iter().min().zip(whole.iter().max());
        assert!(matches!(range, Some((20.., ..30))), "{lengths:?}");
    }
}
