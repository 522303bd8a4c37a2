//! The leader's timers, and **check-quorum**: a leader steps down unless a quorum responds in each election timeout (thesis §6.2).
//!
//! An operator can force a **quorum recovery** of a group that has lost its quorum. The leader then removes the lost members one by
//! one, and meanwhile commits with the agreement of all remaining members, the **survivors**.

use super::LAST_INDEX_SAMPLE_TICKS;
use crate::raft::{Group, Role};

impl Group {
    /// Runs the leader's timers: the quorum check once per election timeout, and the heartbeats. The leader also steps down if its
    /// disk is stuck, which means that a log write has been pending for too long.
    pub(in crate::raft) fn on_leader_tick(&mut self) {
        self.election.leaderless_ticks = 0;
        self.quiescence.idle_ticks = self.quiescence.idle_ticks.saturating_add(1);
        self.election.elapsed += 1;
        if self.election.elapsed >= self.limits.election_ticks {
            self.election.elapsed = 0;
            let lacks_quorum = self.needs_quorum_check() && !self.check_quorum_active();
            // A quorum recovery has no quorum to check. Its leader needs responses from every survivor instead.
            let steps_down = if self.is_recovering() {
                self.has_silent_survivor()
            } else {
                lacks_quorum
            };
            if steps_down {
                self.become_follower(self.hard_state.term, None); // thesis §6.2
                return;
            }
            if let Role::Leader(leader) = &mut self.role {
                leader.transferee = None; // the transfer has timed out (thesis §3.10)
            }
        }
        if self.has_stuck_disk() {
            self.become_follower(self.hard_state.term, None);
            return;
        }
        // After a quorum recovery, commits wait until the read lease of any former leader has ended. This tick may end that wait.
        let was_waiting_for_lease_end = self.awaits_lease_end();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.ticks += 1;
        // A witness (a voter that stores only entry headers) is sent an entry only after the voters with data have it. A lagging voter
        // must not delay the witness for long. The leader therefore samples its last index periodically, and keeps the two newest
        // samples. With the samples 90 and 100, for example, a witness no longer waits for a voter that lacks entry 90.
        if leader.ticks.is_multiple_of(LAST_INDEX_SAMPLE_TICKS) {
            // After this new sample, another voter may count as lagging. The leader therefore tries again to send to the witnesses.
            let [_, newer_sample] = leader.recent_last_indexes;
            leader.recent_last_indexes = [newer_sample, self.log.last()];
            leader.schedule_entries(&self.configuration.witnesses);
        }
        leader.heartbeat_elapsed += 1;
        if leader.heartbeat_elapsed >= self.limits.heartbeat_ticks {
            leader.heartbeat_elapsed = 0;
            // A busy group may skip these heartbeats, because its appends replace them. An idle group may *quiesce*: pause all heartbeats.
            // A group whose log has just grown does not quiesce, because its next proposal would probably wake all replicas again.
            let has_grown = leader.last_at_heartbeat < self.log.last();
            let is_skipped = leader.try_skip_heartbeats(self.log.last(), &self.limits);
            if !has_grown && self.maybe_quiesce() {
                return;
            }
            if !is_skipped {
                self.send_heartbeats();
            }
        }
        if was_waiting_for_lease_end {
            self.maybe_commit(); // the lease may have just ended, and no other input may come to trigger the commit
        }
        // The leader's other periodic work, which the modules of these methods describe.
        self.expire_snapshot_requests();
        self.prune_term_marks();
        self.record_incarnations();
        self.maybe_leave_joint();
        self.advance_recovery();
        self.transfer_if_unable_to_apply();
    }

    /// Whether this leader commits with the survivors of a quorum recovery, in place of a quorum.
    ///
    /// Each removal of a lost member shrinks the group, until the survivors are a quorum. `recovery_commit_limit` is then `None`, and
    /// the result is false, so that check-quorum applies again. A leader that lost a survivor would otherwise never step down, and
    /// would prevent another recovery.
    pub(in crate::raft) fn is_recovering(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let survivors = leader.survivors.as_ref();
        survivors.is_some_and(|survivors| self.recovery_commit_limit(survivors).is_some())
    }

    /// Whether check-quorum applies. Even if the settings disable it, it applies while a configuration change is **pending**:
    /// appended, but not applied yet. Otherwise:
    ///
    /// 1. An earlier leader has committed the change, and the voters that it removes have deleted their replicas.
    /// 2. This leader still needs those voters for a quorum. It waits for them forever, and its heartbeats prevent an election.
    ///
    /// It also applies while a member seems to be in doubt. The evidence may be a delayed response, which the next leader does not get.
    fn needs_quorum_check(&self) -> bool {
        self.limits.check_quorum || self.pending_configuration().is_some() || self.leads_in_doubt()
    }

    /// Returns whether a quorum has responded since the last check, and starts the next period (thesis §6.2).
    ///
    /// A voter's responses do not count if both of these hold:
    ///
    /// - A pending configuration change takes its vote away, or it is a newcomer.
    /// - It has declined this leader's snapshot.
    ///
    /// Such a voter has an empty replica, which responds but cannot help to commit any entry.
    fn check_quorum_active(&mut self) -> bool {
        let pending = self.pending_configuration();
        let is_losing_vote = |id| pending.as_ref().is_some_and(|(_, next)| !next.votes(id));
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let node = self.node;
        let is_active = |id| {
            let peer = leader.peers.get(&id);
            let may_be_empty = is_losing_vote(id) || self.is_newcomer(id);
            let counted = peer.filter(|peer| !(peer.has_declined_snapshot && may_be_empty));
            id == node || counted.is_some_and(|peer| peer.recent_active)
        };
        let has_quorum = self.has_quorum_despite_doubts(is_active);
        if let Role::Leader(leader) = &mut self.role {
            for (_, peer) in &mut leader.peers {
                peer.recent_active = false;
            }
        }
        has_quorum
    }
}
