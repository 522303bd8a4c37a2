//! The preferred leader of a group, and how it gets its place back.
//!
//! The members take it for granted that one of them leads first ([`Membership::first_candidate`]), another one in each group, so that
//! leaders are spread evenly over the nodes. When its node dies, another one leads. Were it left at that, a node that was restarted
//! would lead nothing for good, and the others would lead all. So it asks for its place when it is back, and is given it once it
//! keeps up: before, nobody could write until it has everything. It does not ask for what it has given away: an operator wants it
//! so, or its disk is full.
//!
//! A node that leads too many groups offers some to other voters (`shard/spread.rs`). The offer is a
//! [`Rpc::LeadershipOffer`], and the voter accepts it with a [`Rpc::LeadershipRequest`].

use rand::seq::IndexedRandom;

use crate::raft::leader::WITNESS_PATIENCE;
#[expect(unused_imports, reason = "for the documentation")]
use crate::raft::membership::Membership;
use crate::raft::progress::Progress;
use crate::raft::reconfiguration::PROMOTION_LAG;
use crate::raft::rpc::Rpc;
use crate::raft::{Group, Role};
use crate::types::{NodeId, Term};

impl Group {
    /// Whether this replica is to lead, and does not.
    pub fn misses_leadership(&self) -> bool {
        self.leader != Some(self.node)
            && self.is_preferred(self.node)
            && self.limits.election_priority == 0
            && self.transferred_in == Term::ZERO
    }

    pub(crate) fn is_preferred(&self, node: NodeId) -> bool {
        self.membership.first_candidate(self.id.0) == Some(node)
    }

    /// What it has given away it may have again.
    pub fn forget_hand_over(&mut self) {
        self.transferred_in = Term::ZERO;
    }

    /// Whether this replica has given the leadership away since its start.
    pub(crate) fn has_handed_over(&self) -> bool {
        self.transferred_in != Term::ZERO
    }

    /// Offers the leadership to a random voter. A group with an absent voter stays, because the others stand in for that one.
    pub(crate) fn offer_leadership(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let voters = leader.peers.iter();
        let voters: Vec<_> = voters
            .filter(|(id, _)| self.configuration.may_lead(**id))
            .collect();
        if voters.iter().any(|(_, peer)| peer.is_cut_off()) {
            return;
        }
        leader.offered = voters.choose(&mut self.rng).map(|(id, _)| **id);
        if let Some(to) = leader.offered {
            self.wake(None);
            self.send(to, Rpc::LeadershipOffer);
        }
    }

    pub(in crate::raft) fn want_leadership(&mut self) {
        if self.misses_leadership() {
            self.request_leadership();
        }
    }

    /// Asks for the leadership, if this replica could serve at once.
    pub(crate) fn request_leadership(&mut self) {
        // The leader sees how much of the log is here, but not how much is applied.
        let is_ready =
            self.may_campaign() && self.log.commit().0 <= self.log.applied().0 + PROMOTION_LAG;
        if let Some(leader) = self.leader.filter(|_| is_ready) {
            self.send(leader, Rpc::LeadershipRequest);
        }
    }

    pub(in crate::raft) fn on_want_leadership(&mut self, from: NodeId) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let commit = self.log.commit();
        let is_young = leader.ticks < 2 * WITNESS_PATIENCE; // it does not know yet where the log ended before
        let keeps_up = |peer: &Progress| {
            peer.is_near(commit, PROMOTION_LAG) || (!is_young && peer.keeps_up(leader.past_ends[0]))
        };
        let is_there = leader.peers.get(&from).is_some_and(keeps_up);
        let is_entitled = self.is_preferred(from) || leader.offered == Some(from);
        if !is_there || !is_entitled || leader.transferee.is_some() {
            return; // it asks again
        }
        self.on_transfer(from);
        if let Role::Leader(leader) = &mut self.role {
            (leader.claimant, leader.offered) = (Some(from), None);
        }
    }
}
