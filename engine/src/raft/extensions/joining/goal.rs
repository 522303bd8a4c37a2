//! How a node asks to join or leave a group. The parent module describes the protocol, and has the leader's side.
//!
//! The caller of the Raft core sets a [`DesiredMembership`]. The replica then sends a request every half election timeout, until the
//! applied membership matches. Each request is idempotent, so a lost request or a change of leader needs no special handling.
//!
//! A node that has left a group returns only by joining: it refuses to bootstrap that group id again. Its new replica starts with the
//! term and vote of the earlier one, if the node still stores them.

use crate::description::Certainty;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::Member;
use crate::raft::message::{JoinRefusal, JoinRequest, Message};
use crate::raft::proposals::NO_REQUEST;
use crate::raft::{Group, Role};
use crate::types::NodeId;

/// The desired membership of this node. The replica requests it until it is reached or refused, or the caller cancels it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DesiredMembership {
    /// Become a member with this role and address.
    Join(Member),
    /// Leave the group.
    Leave,
}

/// A *goal*: a desired membership, and the state of the requests for it.
#[derive(Debug)]
pub(in crate::raft) struct MembershipGoal {
    desired: DesiredMembership,
    /// Ticks until the next request.
    ticks_until_request: u32,
    /// The recipient of the last request.
    last_recipient: Option<NodeId>,
    /// Whether this leader has already tried a leadership transfer in order to leave.
    has_tried_transfer: bool,
}

impl Group {
    /// Sets the desired membership. `None` cancels it.
    pub(in crate::raft) fn on_desired_membership(&mut self, desired: Option<DesiredMembership>) {
        // The last recipient is kept, so that repeated calls still try the members in turn.
        let previous_goal = self.lifecycle.membership_goal();
        let last_recipient = previous_goal.and_then(|goal| goal.last_recipient);
        let goal = desired.map(|desired| MembershipGoal {
            desired,
            ticks_until_request: 0,
            last_recipient,
            has_tried_transfer: false,
        });
        self.lifecycle.set_membership_goal(goal);
        self.tick_membership_goal();
    }

    /// Sets the desired membership again after a refusal. The next request waits for an election timeout.
    pub(crate) fn retry_membership_later(&mut self, desired: DesiredMembership) {
        self.lifecycle.set_membership_goal(Some(MembershipGoal {
            desired,
            ticks_until_request: self.limits.election_ticks,
            last_recipient: None,
            has_tried_transfer: false,
        }));
    }

    /// Returns the role and address with which this node is asking to join, if any.
    pub fn requested_member(&self) -> Option<Member> {
        match &self.lifecycle.membership_goal()?.desired {
            DesiredMembership::Join(member) => Some(member.clone()),
            DesiredMembership::Leave => None,
        }
    }

    /// Whether the join is complete: this node is a member with this role and address, according to the applied membership.
    ///
    /// Even with that role and address, the join is incomplete in these cases:
    ///
    /// - The replica is still a newcomer.
    /// - The configuration is joint.
    /// - The replica has stopped serving, because its log has diverged from a peer's.
    /// - The group has not recorded this node's current incarnation yet.
    pub(crate) fn is_member_as(&self, requested: &Member) -> bool {
        let member = self.membership.members.get(&self.node);
        self.certainty() != Certainty::Newcomer
            && self.is_own_incarnation_recorded()
            && !self.is_stopped_by_conflict()
            && self.membership.joint.is_none()
            && member == Some(requested)
    }

    /// Whether this node has asked for a role and an address that it does not have yet.
    pub(crate) fn is_join_pending(&self) -> bool {
        let desired = self.lifecycle.membership_goal().map(|goal| &goal.desired);
        matches!(desired, Some(DesiredMembership::Join(member)) if !self.is_member_as(member))
            && !self.is_quarantined()
    }

    /// Counts a tick, and sends the next request for the desired membership if it is due.
    pub(in crate::raft) fn tick_membership_goal(&mut self) {
        let interval = (self.limits.election_ticks / 2).max(1);
        let Some(goal) = self.lifecycle.membership_goal_mut() else {
            return;
        };
        if goal.ticks_until_request > 0 {
            goal.ticks_until_request -= 1;
            return;
        }
        goal.ticks_until_request = interval;
        match goal.desired.clone() {
            DesiredMembership::Join(member) if self.is_member_as(&member) => {
                self.lifecycle.set_membership_goal(None); // The goal is reached.
            }
            // A quarantined replica is a member already, or must first be deleted, because its state may need an export.
            DesiredMembership::Join(_) if self.is_quarantined() => {}
            DesiredMembership::Join(member) => self.send_join_request(member),
            DesiredMembership::Leave => self.request_to_leave(),
        }
    }

    /// Takes a learner's next step towards its promotion, without waiting for a tick.
    ///
    /// A node's [format](crate::raft::extensions::formats) is the newest version of the state machine's commands that it can apply.
    /// The first call, when the learner has restored its snapshot, announces that format if necessary. The second call, when the group
    /// has recorded the format, asks for promotion. The opposite order would allow this sequence:
    ///
    /// 1. The learner is promoted, and its node stops before the announcement.
    /// 2. The group has a voter whose format is unknown, so it refuses all commands of newer formats.
    pub(in crate::raft) fn continue_join(&mut self) {
        if !self.is_join_pending() {
            return;
        }
        if self.must_announce_format() {
            self.announce_format();
        } else {
            self.request_membership_now();
        }
    }

    /// Sends the next request for the desired membership at once.
    pub(in crate::raft) fn request_membership_now(&mut self) {
        if let Some(goal) = self.lifecycle.membership_goal_mut() {
            goal.ticks_until_request = 0;
            self.tick_membership_goal();
        }
    }

    /// Sends a join request.
    ///
    /// If this replica is the leader, the request can only be for a new address. The leader handles that request itself, and sends nothing.
    fn send_join_request(&mut self, member: Member) {
        let request = JoinRequest {
            node: self.node,
            incarnation: self.incarnation,
            member,
            doubt: self.doubt_mark(),
        };
        if matches!(self.role, Role::Leader(_)) {
            if let Err(reason) = self.append_join_change(&request) {
                self.on_join_refused(reason);
            }
            return;
        }
        // A witness gets its vote by this request, so the end of its doubt must be durable.
        if let Some(to) = self.next_recipient() {
            self.send_when_durable(to, Message::Join(Box::new(request)));
        }
    }

    /// Returns the recipient of the next request: the leader if it is known, or else each peer in turn, in the order of
    /// their ids. Returns `None` if no membership is desired, or no other node is known.
    fn next_recipient(&mut self) -> Option<NodeId> {
        // The peers are the known members, and the contacts: further nodes that a joining replica has been told about.
        let mut peers = self.configuration.all();
        peers.extend(self.lifecycle.contacts());
        let goal = self.lifecycle.membership_goal_mut()?;
        let other_peers = || peers.iter().copied().filter(|&id| id != self.node);
        let leader = self.leader.filter(|&id| id != self.node);
        // Each id is greater than `None`, so the first request goes to the lowest id.
        let next_peer = || other_peers().find(|&id| Some(id) > goal.last_recipient);
        let first_peer = || other_peers().next();
        goal.last_recipient = leader.or_else(next_peer).or_else(first_peer);
        goal.last_recipient
    }

    /// Asks for this node's removal.
    fn request_to_leave(&mut self) {
        if !self.configuration.contains(self.node) {
            return; // The removal is applied. The replica waits until the remaining members confirm it (`extensions/removal.rs`).
        }
        // The leader refuses the change if the membership has changed after `expected_index`. A delayed request thus cannot remove a
        // node that has rejoined since.
        let expected_index = if self.must_join() {
            // A joining replica may still store the membership of an earlier replica on this node, so it uses the index that the leader
            // has reported. Without a report it uses zero, and the leader refuses the change if the membership has ever changed.
            self.lifecycle.leader_reported_index().unwrap_or_default()
        } else {
            self.membership.index
        };
        let change = ConfChange {
            expected: Some(expected_index),
            ..ConfChange::new(Transition::Auto, vec![Change::Remove(self.node)])
        };
        if matches!(self.role, Role::Leader(_)) {
            self.leave_as_leader(&change);
        } else if let Some(leader) = self.leader {
            self.forward_conf_change(leader, NO_REQUEST, change); // no client waits for the outcome
        }
    }

    /// Takes a leader's next step towards leaving. It first tries one leadership transfer, so that it can leave as a follower. A later
    /// call appends `removal` if that transfer has failed. Without a possible transferee, `removal` is appended at once.
    ///
    /// The only member of a group appends nothing. Its replica is deleted, and the group ceases to exist.
    fn leave_as_leader(&mut self, removal: &ConfChange) {
        if self.membership.joint.is_none() && self.membership.members.len() == 1 {
            // Setting `left` makes the caller of the Raft core delete this replica.
            self.effects().left = Some(Box::new(self.membership().clone()));
            return;
        }
        let Role::Leader(leader) = &self.role else {
            return;
        };
        if leader.transferee.is_some() || !self.may_append_conf_change() {
            return;
        }
        // The transferee is the most up-to-date peer that may lead. `rotation` only breaks ties differently in repeated attempts.
        let transferee = self.best_transferee(/* rotation */ 0, |_| true);
        let goal = self.lifecycle.membership_goal_mut();
        // Only the first call that gets here tries a transfer. Without a goal, none is tried.
        let had_tried_transfer =
            goal.is_none_or(|goal| std::mem::replace(&mut goal.has_tried_transfer, true));
        match transferee {
            Some((transferee, _)) if !had_tried_transfer => self.on_transfer(transferee),
            Some(_) | None => self.try_append_conf_change(removal),
        }
    }

    /// Ends the join, because the leader has refused the requested role or address.
    pub(in crate::raft) fn on_join_refused(&mut self, reason: JoinRefusal) {
        if self.is_join_pending() {
            self.lifecycle.set_membership_goal(None);
            self.effects().join_refused = Some(reason);
        }
    }
}
