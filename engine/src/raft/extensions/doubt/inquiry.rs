//! The questions of a replica in doubt to the other voters. Their responses serve two ends.
//!
//! # A term that the replica has not led
//!
//! The replica campaigns only when each other voter has told its term. Otherwise:
//!
//! 1. The replica leads term 5, and then forgets that term.
//! 2. It campaigns in term 5 again. The voters repeat their votes, or a delayed copy of each arrives.
//! 3. It writes other entries under the same indexes and the same term.
//!
//! # A new group
//!
//! A blank replica cannot tell a new group from one that its node has forgotten. It is sure once each other initial voter has cleared it:
//!
//! | The voter's response | Clears the replica |
//! |---|---|
//! | It has no replica, or a blank one. | Always |
//! | The group has begun with the same initial members. | If the voter is a [guarantor](Group::set_guarantors) |
//! | None within an election timeout | If the voter is a guarantor |
//! | It knows the group with other initial members or without this node, or has left it. | Never, and the replica does not campaign. |
//!
//! A sole voter has no voter to ask. It [listens](Group::listen_for) instead, so that the members of a group that has grown from it
//! can reach it first. Meanwhile it asks the peers that have the group, because that group may have removed it.
//!
//! A blank replica that the existing group lists as a member does not follow that group, because its initial membership is wrong.
//! Its node replaces it with a joining replica.

use std::collections::{BTreeMap, BTreeSet};

use super::Doubt;
use crate::raft::membership::Membership;
use crate::raft::message::{Message, Presence};
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// The number of election timeouts after which a replica reports the voters that it waits for.
const PATIENCE_TIMEOUTS: u32 = 3;

/// The state of the questions.
#[derive(Debug, Default)]
pub(super) struct Inquiry {
    /// The first response of each voter.
    responses: BTreeMap<NodeId, Presence>,
    guarantors: BTreeSet<NodeId>,
    /// Ticks since the doubt began, or since the replica's start.
    ticks: u32,
}

impl Doubt {
    /// Whether the replica is blank, and a voter has reported that its group exists already.
    fn knows_other_founding(&self) -> bool {
        let mut responses = self.inquiry.responses.values();
        self.is_founding()
            && responses.any(|it| {
                matches!(
                    it,
                    Presence::OtherFounding | Presence::OtherFoundingWithAsker
                )
            })
    }
}

impl Group {
    /// Names the peers that lacked this group when this node [met](crate::meetings) them. The node has forgotten nothing since, so it
    /// cannot have shared the group with them before.
    pub(crate) fn set_guarantors(&mut self, guarantors: BTreeSet<NodeId>) {
        if let Some(doubt) = &mut self.doubt {
            doubt.inquiry.guarantors = guarantors;
        }
    }

    /// Whether a peer may soon tell a blank replica that its group exists. A guarantor that is not connected is not expected to.
    pub(crate) fn awaits_objection(&self, is_connected: impl Fn(NodeId) -> bool) -> bool {
        self.doubt.as_ref().is_some_and(|doubt| {
            let may_respond =
                |id: &NodeId| is_connected(*id) || !doubt.inquiry.guarantors.contains(id);
            doubt.is_founding()
                && (self.is_listening() || self.silent_voters().iter().any(may_respond))
        })
    }

    /// Returns a voter that knows a blank replica's group with other initial members, or has left it. The result is `None` if the
    /// existing group lists this node, which then joins it.
    pub(crate) fn objector(&self) -> Option<NodeId> {
        let doubt = self.doubt.as_ref().filter(|doubt| doubt.is_founding())?;
        let reporter_of = |presence| {
            doubt
                .inquiry
                .responses
                .iter()
                .find(|(_, it)| **it == presence)
        };
        let is_listed = reporter_of(Presence::OtherFoundingWithAsker).is_some();
        reporter_of(Presence::OtherFounding)
            .filter(|_| !is_listed)
            .map(|(&voter, _)| voter)
    }

    /// Whether this blank replica must give way to a joining one, because a peer's group has other initial members and lists it.
    pub(in crate::raft) fn must_join_instead(&self, reported: &Membership) -> bool {
        self.doubt.as_ref().is_some_and(|doubt| doubt.is_founding())
            && self.log.last() == Index::ZERO
            && reported.lists_incarnation(self.node, self.incarnation)
            && (reported.founders_digest())
                .is_some_and(|digest| Some(digest) != self.membership.founders_digest())
    }

    /// Returns the other voters that have not responded to a replica in doubt. A replica without a log does not know its voters.
    fn silent_voters(&self) -> BTreeSet<NodeId> {
        let Some(doubt) = self.doubt.as_ref().filter(|_| !self.must_join()) else {
            return BTreeSet::new();
        };
        let mut voters = self.all_voters();
        voters.retain(|id| *id != self.node && !doubt.inquiry.responses.contains_key(id));
        voters
    }

    /// Asks each voter that has not responded.
    pub(in crate::raft) fn ask_voters(&mut self) {
        self.ask(self.silent_voters());
    }

    /// Whether the replica is a blank sole voter that still waits for a sign of its group.
    pub(crate) fn listens_before_founding(&self) -> bool {
        self.is_listening() && self.doubt.as_ref().is_some_and(|doubt| doubt.is_founding())
    }

    /// Asks these peers for their term and their knowledge of the group, if the replica is in doubt.
    pub(crate) fn ask(&mut self, peers: BTreeSet<NodeId>) {
        let Some(doubt) = &self.doubt else {
            return;
        };
        let (nonce, founders) = (doubt.nonce, self.membership.founders_digest());
        for peer in peers {
            self.send(peer, Message::DoubtRequest { nonce, founders });
        }
    }

    /// Repeats the questions at growing intervals, up to an election timeout.
    pub(in crate::raft) fn tick_inquiry(&mut self) {
        let Some(doubt) = &mut self.doubt else {
            return;
        };
        doubt.inquiry.ticks = doubt.inquiry.ticks.saturating_add(1);
        let (ticks, timeout) = (doubt.inquiry.ticks, self.limits.election_ticks);
        let is_due = (ticks < timeout && ticks.is_power_of_two()) || ticks.is_multiple_of(timeout);
        if is_due && (doubt.is_founding() || self.leader.is_none()) {
            self.ask_voters();
        }
        self.end_doubt_of_new_group();
        if ticks.is_multiple_of(timeout) && ticks / timeout >= PATIENCE_TIMEOUTS {
            let awaited = self.awaited_voters();
            self.effects().awaited.extend(awaited);
        }
    }

    /// Tells a peer in doubt this replica's term, and how far the group has come here. `term` is the peer's.
    pub(in crate::raft) fn on_doubt_request(
        &mut self,
        from: NodeId,
        term: Term,
        nonce: u64,
        founders: Option<u32>,
    ) {
        let hides_term = self.hides_term_from(from, term);
        // A membership without its founders comes from stored data that has no such record.
        let own_founders = self.membership.founders_digest();
        let has_other_founders = own_founders.is_some() && own_founders != founders;
        let has_begun = (self.term(), self.log.last()) != (Term::ZERO, Index::ZERO);
        let has_removed_asker =
            has_begun && !self.must_join() && !self.configuration.contains(from);
        let presence = if hides_term || has_removed_asker {
            Presence::OtherFounding
        } else if has_other_founders && has_begun && self.configuration.contains(from) {
            Presence::OtherFoundingWithAsker
        } else if has_other_founders {
            Presence::OtherFounding
        } else if self.must_join() || has_begun {
            Presence::Begun
        } else {
            Presence::Blank
        };
        let told_term = if hides_term { Term::ZERO } else { self.term() };
        self.send_in_term(from, told_term, Message::DoubtResponse { nonce, presence });
    }

    /// Records a voter's response, and enters its term.
    pub(in crate::raft) fn on_doubt_response(
        &mut self,
        from: NodeId,
        term: Term,
        nonce: u64,
        presence: Presence,
    ) {
        // A peer that is no voter objects only for a group that has begun. Two blank replicas would otherwise refuse each other.
        let is_objection = presence == Presence::OtherFounding
            && term > Term::ZERO
            && self.listens_before_founding();
        let is_awaited = self.doubt.as_ref().is_some_and(|it| it.nonce == nonce)
            && (is_objection || self.silent_voters().contains(&from));
        if !is_awaited || self.is_recovery_candidate() {
            return;
        }
        if term > self.term() && !self.follow_term(term, None) {
            return;
        }
        if let Some(doubt) = &mut self.doubt {
            doubt.inquiry.responses.insert(from, presence);
            if doubt.is_founding() && presence == Presence::OtherFounding {
                tracing::warn!(group = %self.id, node = %from, "this node does not found the group, because that node knows it with other members or has left it: join the group instead");
            }
        }
        self.end_doubt_of_new_group();
    }

    /// Ends the doubt of a blank replica that each other voter has cleared.
    fn end_doubt_of_new_group(&mut self) {
        let Some(doubt) = self.doubt.as_ref().filter(|doubt| doubt.is_founding()) else {
            return;
        };
        let inquiry = &doubt.inquiry;
        let has_waited = inquiry.ticks >= self.limits.election_ticks;
        let has_cleared = |id: &NodeId| match inquiry.responses.get(id) {
            _ if *id == self.node => true,
            Some(Presence::Blank) => true,
            Some(Presence::Begun) => inquiry.guarantors.contains(id),
            None => inquiry.guarantors.contains(id) && has_waited,
            Some(Presence::OtherFounding | Presence::OtherFoundingWithAsker) => false,
        };
        // A term shows a sole voter that the group exists.
        let is_sole_voter = self.configuration.voters == [self.node].into();
        if self.is_listening() || (is_sole_voter && self.term() > Term::ZERO) {
            return;
        }
        // Only the initial voters can clear a replica. One that has applied a change of the members waits for its barrier.
        if self.configuration.voters.iter().all(has_cleared) && self.membership.has_only_founders()
        {
            self.end_doubt();
        }
    }

    /// Whether the responses so far allow a campaign. That always holds for a sure replica.
    pub(in crate::raft) fn inquiry_allows_campaign(&self) -> bool {
        (self.doubt.as_ref())
            .is_none_or(|doubt| !doubt.knows_other_founding() && self.silent_voters().is_empty())
    }

    /// Whether an operator may end this replica's doubt, because the group has no leader while the `absent` nodes stay away.
    ///
    /// Each other voter must have responded, so the order accepts only the loss of what the absent voters alone hold.
    pub fn can_continue_without(&self, absent: &BTreeSet<NodeId>) -> bool {
        self.doubt.as_ref().is_some_and(|doubt| {
            doubt.inquiry.ticks >= self.limits.election_ticks
                && self.leader.is_none()
                && !self.is_stopped()
                && !self.must_join()
                && !doubt.knows_other_founding()
                && !absent.contains(&self.node)
                && !self.all_voters().is_disjoint(absent)
                && self.silent_voters().is_subset(absent)
        })
    }

    /// Ends the doubt on an operator's order, if [`Self::can_continue_without`] allows that.
    pub(in crate::raft) fn on_continue_without(&mut self, absent: &BTreeSet<NodeId>) {
        if self.can_continue_without(absent) {
            tracing::warn!(group = %self.id, ?absent, "an operator has ended this replica's doubt: writes that only those nodes still hold are lost");
            self.end_doubt();
        }
    }

    /// Returns the voters without which a doubt keeps this replica's group from electing a leader, as far as the replica knows.
    pub fn awaited_voters(&self) -> BTreeSet<NodeId> {
        match &self.role {
            _ if self.leader.is_some() || !self.campaigns_in_doubt() => BTreeSet::new(),
            Role::PreCandidate(candidate) | Role::Candidate(candidate) => {
                let mut voters = self.all_voters();
                let is_awaited = |id| !candidate.votes.contains_key(&id) || self.is_newcomer(id);
                voters.retain(|&id| id != self.node && is_awaited(id));
                voters
            }
            Role::Follower | Role::Leader(_) => self.silent_voters(),
        }
    }
}
