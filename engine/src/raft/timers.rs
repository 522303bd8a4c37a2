//! The tick, and the election timer (Raft §5.2).
//!
//! The core has no clock: its driver sends [`Input::Tick`](super::effects::Input::Tick) at a fixed interval.

use rand::Rng;

use super::progress::Wanted;
use super::read_index::ReadMode;
use super::{Group, Role};
use crate::types::{NodeId, Term};

impl Group {
    pub(super) fn on_tick(&mut self) {
        for write in self.pending.iter_mut() {
            write.age += 1;
        }
        self.age = (self.age + 1).min(self.limits.election_ticks);
        self.tick_checks();
        self.tick_conflict();
        self.pursue();
        self.tell_format();
        if self.rest > 0 {
            self.rest -= 1;
            return;
        }
        match self.role {
            Role::Leader(_) => self.on_leader_tick(),
            _ if self.begins_recovery() => self.tick_recovery(),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => {
                self.election_elapsed = self.election_elapsed.saturating_add(1);
                if self.election_elapsed >= self.election_timeout {
                    self.on_election_timeout();
                }
                self.silence = self.silence.saturating_add(1);
                self.maybe_ask();
            }
        }
    }

    /// No leader was heard for so long that there may be none.
    pub(super) fn on_election_timeout(&mut self) {
        if self.may_lead() || self.may_stand_in() {
            self.election_elapsed = 0;
            // Evidence of the leader's end made it ask soon: it asks less and less often. Else a member that alone cannot
            // reach the leader would ask the others several times a second, for each group.
            if self.hard_state.term > Term::ZERO
                && self.election_timeout < self.limits.election_ticks
            {
                self.election_timeout *= 2;
            }
            self.campaign();
        }
        // Also where it may not campaign now. Else: 1. it counts anew as often as it counts to the end, as if it had heard
        // its leader; 2. so it refuses its vote to the others. And a survivor with a dead leader could not be recovered.
        if matches!(self.role, Role::Follower) && self.leader.is_some() {
            self.set_leader(None);
        }
    }

    /// Draws the timeout anew, so that ties are rare (Raft §5.2).
    pub(super) fn reset_election_timer(&mut self) {
        self.election_elapsed = 0;
        self.rested_under = None;
        let base = self.limits.election_ticks;
        self.election_timeout = if self.first_candidate && self.hard_state.term == Term::ZERO {
            1 + self.rng.random_range(0..2)
        } else {
            self.rng.random_range(base..2 * base) + self.limits.election_priority * base
        };
    }

    /// The peer's node is gone. Evidence, not proof: a pre-vote after a short grace asks
    /// the others (thesis §9.6 keeps that harmless when the evidence was wrong).
    pub(super) fn on_peer_down(&mut self, node: NodeId) {
        self.forget_checks(node);
        if let Role::Leader(leader) = &mut self.role {
            if let Some(peer) = leader.peers.get_mut(&node) {
                peer.on_unreachable();
                peer.want(Wanted::Append);
            }
            leader.want_entries(&self.configuration.witnesses);
        } else if self.leader == Some(node) && self.limits.reads == ReadMode::Index {
            self.leader_lost = true;
            let grace = self.grace_after(node);
            self.election_timeout = self
                .election_timeout
                .min(self.election_elapsed.saturating_add(grace));
        }
    }

    /// The ticks until this replica campaigns when its leader's node is gone. The voters take turns, in another order in
    /// each group: two candidates at once may split the votes, and would then wait for a whole timeout.
    pub(super) fn grace_after(&self, leader: NodeId) -> u32 {
        let voters = self.configuration.voters.iter().copied();
        let mut heirs: Vec<NodeId> = voters
            .filter(|&id| id != leader && self.configuration.may_lead(id))
            .collect();
        // The remainder of this division has chosen the preferred leader.
        let turn = self.id.0 as usize / (heirs.len() + 1);
        let first = turn.checked_rem(heirs.len()).unwrap_or(0);
        heirs.rotate_left(first);
        let ahead = heirs.iter().take_while(|&&id| id != self.node);
        let step = (self.limits.election_ticks / 3).max(1);
        1 + ahead.map(|_| step).sum::<u32>()
            + self.limits.election_priority * self.limits.election_ticks
    }

    /// Whether this is a follower that has just heard its leader, and does nothing but count for so many ticks.
    pub(crate) fn only_counts(&self, ticks: u32) -> bool {
        matches!(self.role, Role::Follower)
            && self.leader.is_some()
            && self.rest == 0
            && self.rested_under.is_none()
            && self.silence < ticks
            && self.election_elapsed.saturating_add(ticks) < self.election_timeout
            && self.life.is_settled()
            && self.is_confirmed()
            && !self.has_news_of_format()
    }
}
