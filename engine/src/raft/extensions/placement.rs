//! Leader placement: each group has a preferred leader, so that the leaders spread evenly over the nodes.
//!
//! The group id selects the preferred leader among the voters ([`Membership::first_candidate`]). Another voter takes over when that
//! node fails. In plain Raft, the restarted node would then lead no group, and the other nodes would keep all the load.
//!
//! The preferred leader therefore requests a leadership transfer when it is back. The leader waits until that replica has caught
//! up, because a transfer blocks writes until its target has the whole log.
//!
//! A node that leads too many groups also offers some to other voters (`shard/leader_balance.rs`). The offer is a
//! [`Message::LeadershipOffer`]. The voter accepts it with a [`Message::LeadershipRequest`], the same message that a preferred leader sends.
//!
//! A leader may transfer the leadership for reasons other than placement, such as an operator's request or a full disk. It then does
//! not request the leadership back, because that reason may still apply.

use rand::seq::IndexedRandom;

use crate::raft::leader::LAST_INDEX_SAMPLE_TICKS;
#[expect(unused_imports, reason = "for the documentation")]
use crate::raft::membership::Membership;
use crate::raft::message::Message;
use crate::raft::progress::Progress;
use crate::raft::reconfiguration::PROMOTION_LAG;
use crate::raft::{Group, Role};
use crate::types::{NodeId, Term};

impl Group {
    /// Whether this replica should request the leadership.
    ///
    /// Only a replica with the highest `election_priority`, which is 0, does so. A greater value means that other replicas should lead.
    pub(crate) fn should_request_leadership(&self) -> bool {
        self.leader != Some(self.node)
            && self.is_preferred(self.node)
            && self.limits.election_priority == 0
            && !self.has_transferred_leadership()
    }

    /// Whether the node is this group's preferred leader.
    pub(crate) fn is_preferred(&self, node: NodeId) -> bool {
        self.membership.first_candidate(self.id.0) == Some(node)
    }

    /// Forgets that this replica has transferred the leadership away, so that it may request the leadership again.
    /// `transferred_away_in` holds the term of that transfer, or zero for none.
    pub(crate) fn clear_transfer_record(&mut self) {
        self.transferred_away_in = Term::ZERO;
    }

    /// Whether this replica has transferred the leadership away for a reason other than placement. A restart resets the result, and so
    /// does [`Self::clear_transfer_record`].
    pub(crate) fn has_transferred_leadership(&self) -> bool {
        self.transferred_away_in != Term::ZERO
    }

    /// Returns whether this replica has stepped down without a transfer since the last call.
    pub(crate) fn take_unplanned_step_down(&mut self) -> bool {
        std::mem::take(&mut self.election.has_unplanned_step_down)
    }

    /// Offers the leadership to a random voter that may lead. No offer is made while any such voter is unreachable, because the
    /// remaining nodes must then lead more groups than usual.
    pub(crate) fn offer_leadership(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let peers = leader.peers.iter();
        let voters: Vec<_> = peers
            .filter(|(id, _)| self.configuration.may_lead(**id))
            .collect();
        if voters.iter().any(|(_, peer)| peer.is_cut_off()) {
            return;
        }
        leader.offered_to = voters.choose(&mut self.rng).map(|(id, _)| **id);
        if let Some(to) = leader.offered_to {
            self.wake(/* leader_to_wake */ None); // An idle group resumes its heartbeats.
            self.send(to, Message::LeadershipOffer);
        }
    }

    /// Requests the leadership if [`Self::should_request_leadership`] holds.
    pub(in crate::raft) fn request_leadership_if_preferred(&mut self) {
        if self.should_request_leadership() {
            self.request_leadership();
        }
    }

    /// Requests a leadership transfer to this replica, if it is ready to take over.
    pub(crate) fn request_leadership(&mut self) {
        if let Some(leader) = self.leader.filter(|_| self.is_ready_to_take_over()) {
            self.send(leader, Message::LeadershipRequest);
        }
    }

    /// Tells the leader that this node is willing to lead again, so that balancing may offer leaderships to it.
    pub(crate) fn announce_willingness_to_lead(&mut self) {
        if let Some(leader) = self.leader.filter(|_| self.is_ready_to_take_over()) {
            self.send(leader, Message::WillingToLead);
        }
    }

    /// Whether this replica may campaign, and has applied enough entries to serve clients at once.
    fn is_ready_to_take_over(&self) -> bool {
        // The follower checks its applied index itself, because the leader knows only the follower's match index.
        // "Caught up" has the same margin here as for the promotion of a learner: `PROMOTION_LAG` entries.
        let has_applied_enough = self.log.commit().0 <= self.log.applied().0 + PROMOTION_LAG;
        self.may_campaign() && has_applied_enough
    }

    /// Begins a transfer to the sender. The sender must have caught up, and must be the preferred leader or have received an offer.
    pub(in crate::raft) fn on_leadership_request(&mut self, from: NodeId) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let commit = self.log.commit();
        // `recent_last_indexes` holds the two latest samples of the log's last index.
        let has_both_samples = leader.ticks >= 2 * LAST_INDEX_SAMPLE_TICKS;
        let [older_last_index, _] = leader.recent_last_indexes;
        // Under constant writes, a peer may never get near the commit index. It therefore also counts as caught up if it holds
        // `older_last_index`, the end of the log a few ticks ago.
        let is_caught_up = |peer: &Progress| {
            peer.is_within_lag(commit, PROMOTION_LAG)
                || (has_both_samples && peer.is_reachable_and_holds(older_last_index))
        };
        let has_caught_up =
            leader.peers.get(&from).is_some_and(is_caught_up) && !self.is_in_doubt(from);
        let is_preferred_or_offered = self.is_preferred(from) || leader.offered_to == Some(from);
        if !has_caught_up || !is_preferred_or_offered || leader.transferee.is_some() {
            return; // The sender repeats its request.
        }
        self.on_transfer(from);
        if let Role::Leader(leader) = &mut self.role {
            // `requesting_transferee` marks the transfer as one for placement, so this replica may request the leadership back later.
            leader.requesting_transferee = Some(from);
            leader.offered_to = None;
        }
    }
}
