//! The preferred leader of a group, and how it gets its place back.
//!
//! The members take it for granted that one of them leads first ([`Membership::first_candidate`]), another one in each group, so that
//! leaders are spread evenly over the nodes. When its node dies, another one leads. Were it left at that, a node that was restarted
//! would lead nothing for good, and the others would lead all. So it asks for its place when it is back, and is given it once it
//! keeps up: before, nobody could write until it has everything. It does not ask for what it has given away: an operator wants it
//! so, or its disk is full.

use super::leader::WITNESS_PATIENCE;
#[expect(unused_imports, reason = "for the documentation")]
use super::membership::Membership;
use super::message::Message;
use super::progress::Progress;
use super::proposals::PROMOTION_LAG;
use super::{Group, Role};
use crate::types::{NodeId, Term};

impl Group {
    /// Whether this replica is to lead, and does not.
    pub fn misses_leadership(&self) -> bool {
        self.leader != Some(self.node)
            && self.is_preferred(self.node)
            && self.limits.election_priority == 0
            && self.handed_over_in == Term::ZERO
    }

    pub(super) fn is_preferred(&self, node: NodeId) -> bool {
        self.membership.first_candidate(self.id.0) == Some(node)
    }

    /// What it has given away it may have again.
    pub fn forget_hand_over(&mut self) {
        self.handed_over_in = Term::ZERO;
    }

    pub(super) fn want_leadership(&mut self) {
        // The leader sees how much of the log is here, but not how much is applied.
        let is_ready =
            self.may_campaign() && self.log.commit().0 <= self.log.applied().0 + PROMOTION_LAG;
        if let Some(leader) = self.leader.filter(|_| is_ready && self.misses_leadership()) {
            self.send(leader, Message::WantLeadership);
        }
    }

    pub(super) fn on_want_leadership(&mut self, from: NodeId) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let commit = self.log.commit();
        let is_young = leader.ticks < 2 * WITNESS_PATIENCE; // it does not know yet where the log ended before
        let keeps_up = |peer: &Progress| {
            peer.is_near(commit, PROMOTION_LAG) || (!is_young && peer.keeps_up(leader.past_ends[0]))
        };
        let is_there = leader.peers.get(&from).is_some_and(keeps_up);
        if !is_there || !self.is_preferred(from) || leader.transferee.is_some() {
            return; // it asks again
        }
        self.on_transfer(from);
        if let Role::Leader(leader) = &mut self.role {
            leader.claimant = Some(from);
        }
    }
}
