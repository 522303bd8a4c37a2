//! The records of the groups that this node has left.
//!
//! When a replica is deleted, the log keeps a *record* of it: its term, its vote and its last membership. The records are loaded into
//! `left_groups` at startup, and have two uses here:
//!
//! - This node can send a *removal notice*, which tells a peer that the group has removed that peer too.
//! - A *rejoin*, in which a new, empty replica takes the place of the deleted one, can continue after a restart.

use std::sync::Arc;

use crate::description::Description;
use crate::raft::message::{Envelope, Message, Report};
use crate::shard::Shard;
use crate::shard::joining::Rejoin;
use crate::traits::StoredGroup;

impl<P, R> Shard<P, R> {
    /// At startup, loads the log's record of a group that this node has left. Resumes the rejoin, if the restart has interrupted one.
    pub fn restore_left(&mut self, stored: &StoredGroup, description: Description) {
        let membership = description.membership;
        let record = (stored.hard_state, membership.clone().into());
        self.left_groups.insert(stored.group, record);
        let meetings = &self.turn.supervision.meetings;
        meetings.add_group(stored.group, /* is_past_founding */ true);
        if let Some(target) = description.rejoin_target {
            self.rejoin(stored.group, Rejoin::resumed(target), membership);
        }
    }

    /// Handles a peer's request for the membership of a group that this node has left.
    ///
    /// The peer may have been removed too, and this node may be the only one that it can still reach. The peer therefore gets a removal
    /// notice if the membership in this node's record omits it.
    pub(in crate::shard) fn respond_after_leaving(&mut self, envelope: &Envelope) {
        let Some((hard_state, membership)) = self.left_groups.get(&envelope.group) else {
            return;
        };
        let is_membership_request = envelope.message == Message::MembershipRequest;
        // A committed removal leaves a record that omits this node. A record that lists this node and others may instead come from a
        // cancelled join. Its membership is then the list that the join's caller supplied, which the group never committed. The peer's
        // absence from that list does not prove a removal.
        //
        // A record that lists only this node cannot come from a join, because `check_join` refuses such a list. This node was then the
        // group's only member, so the peer's absence does show its removal.
        let members = &membership.members;
        let may_be_from_cancelled_join =
            members.len() > 1 && members.contains_key(&self.turn.config.node);
        if is_membership_request
            && !may_be_from_cancelled_join
            && !membership.configuration().contains(envelope.from)
        {
            let notice = Message::RemovalNotice(Report {
                membership: Arc::clone(membership),
                applied: membership.index,
                history: None, // a history summarizes the sender's log, which is deleted
            });
            // The notice carries the recorded term. An operator's forced removal of lost members (a quorum recovery) raises the term by
            // a large step, so the term tells the peer whether the record is from before or after such a recovery.
            self.turn
                .out
                .send
                .push(envelope.reply(notice, hard_state.term));
        }
    }
}
