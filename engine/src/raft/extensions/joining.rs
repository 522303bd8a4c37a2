//! How a node joins a running group, and how it asks to leave.
//!
//! The node drives its own membership change. The caller sets a [`DesiredMembership`], and the replica repeats its request
//! until the applied membership matches. Each request is idempotent. A node becomes a voter in these steps:
//!
//! 1. The new replica sends `Join` to any member, which forwards it to the leader. It also asks the leader for the current commit
//!    index, which a quorum confirms. This index is the replica's **barrier**.
//! 2. The leader adds the node as a learner, and sends it appends.
//! 3. The replica accepts no entries yet. Once it has its barrier, it responds with `StateMissing`.
//! 4. The leader sends a snapshot. The replica installs it if it reaches the barrier, and is a member from then on.
//! 5. The learner sends `Join` again, and the leader promotes it when it has caught up (thesis §4.2.1).
//!
//! A witness, which votes but stores no data, is added in its final role in step 2.
//!
//! A replica is *joining* until step 4, and never campaigns in that time. It votes only for a candidate that has reached its
//! barrier ([`super::barrier`] gives the reason). It starts with the term and vote of the node's earlier replica, if there was one
//! and the node still stores them.
//!
//! # Stale requests
//!
//! Three rules keep a delayed request from changing the membership:
//!
//! - A request to leave includes the index of its sender's configuration, so it cannot remove a node that has since rejoined.
//! - The group records each member's incarnation, which is the id of its data directory ([`super::incarnation`]). The leader
//!   ignores a request from another incarnation while the recorded one responds.
//! - A witness must ask twice. It votes as soon as it is added, so the leader needs evidence that it still runs.
//!
//! A node that has left a group returns only by joining: it refuses to bootstrap that group id again.

use std::collections::BTreeSet;

use crate::raft::conf_change::{Change, ChangeError, ConfChange, Transition};
use crate::raft::membership::{Member, MemberRole};
use crate::raft::message::{JoinRefusal, JoinRequest};
use crate::raft::rpc::Rpc;
use crate::raft::{Group, Joins, Role};
use crate::types::{Index, NodeId};

/// The minimum ticks between two join requests for the second to count as a repetition. Closer requests may be one delayed burst.
const MIN_REPEAT_TICKS: u64 = 2;

/// The desired membership of this node. The replica requests it until it is reached or refused, or the caller cancels it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DesiredMembership {
    /// Become a member with this role and address.
    Join(Member),
    /// Leave the group.
    Leave,
}

/// A desired membership, and the state of the requests for it.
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

/// A leader's record of a node's latest join request. Each request begins a round in which a learner catches up (thesis §4.2.1).
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct JoinRound {
    /// The incarnation that has sent the request.
    incarnation: u64,
    /// The leader's commit index at the time of the request. A learner must reach it before it is promoted.
    target: Index,
    /// The leader's tick count at the time of the request.
    pub(in crate::raft) tick: u64,
    /// Whether the node asks to be a witness, and cannot vote yet because it has no barrier.
    pub(in crate::raft) lacks_barrier: bool,
}

impl Group {
    /// Sets the desired membership. `None` cancels it.
    pub(in crate::raft) fn on_desired_membership(&mut self, desired: Option<DesiredMembership>) {
        // The last recipient is kept, so that repeated calls still try the members in turn.
        let last_recipient = self
            .lifecycle
            .membership_goal()
            .and_then(|membership_goal| membership_goal.last_recipient);
        self.lifecycle
            .set_membership_goal(desired.map(|desired| MembershipGoal {
                desired,
                ticks_until_request: 0,
                last_recipient,
                has_tried_transfer: false,
            }));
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
    pub(crate) fn requested_member(&self) -> Option<Member> {
        match &self.lifecycle.membership_goal()?.desired {
            DesiredMembership::Join(member) => Some(member.clone()),
            DesiredMembership::Leave => None,
        }
    }

    /// Whether the join is complete: this node is a member with this role and address, according to the applied membership.
    ///
    /// The result is `false` in these cases too:
    ///
    /// - The configuration is joint.
    /// - The replica has stopped serving, because its log has diverged from a peer's.
    /// - The group has not recorded this node's current incarnation (the id of its data directory) yet.
    pub(crate) fn is_member_as(&self, requested: &Member) -> bool {
        let member = self.membership.members.get(&self.node);
        !self.is_joining()
            && self.is_own_incarnation_recorded()
            && !self.is_in_conflict()
            && self.membership.joint.is_none()
            && member == Some(requested)
    }

    /// Whether this node has asked for a role and an address that it does not have yet.
    pub(in crate::raft) fn is_join_pending(&self) -> bool {
        let desired = self
            .lifecycle
            .membership_goal()
            .map(|membership_goal| &membership_goal.desired);
        matches!(desired, Some(DesiredMembership::Join(member)) if !self.is_member_as(member))
    }

    /// Counts a tick, and sends the next request for the desired membership if it is due. The interval is half an election timeout.
    pub(in crate::raft) fn tick_membership_goal(&mut self) {
        let interval = (self.limits.election_ticks / 2).max(1);
        let Some(membership_goal) = self.lifecycle.membership_goal_mut() else {
            return;
        };
        if membership_goal.ticks_until_request > 0 {
            membership_goal.ticks_until_request -= 1;
            return;
        }
        membership_goal.ticks_until_request = interval;
        // A quarantined replica may have lost votes or entries. It must leave before it can join again.
        if self.is_quarantined() {
            self.request_own_removal();
            return;
        }
        let Some(membership_goal) = self.lifecycle.membership_goal() else {
            return;
        };
        match membership_goal.desired.clone() {
            DesiredMembership::Join(member) if self.is_member_as(&member) => {
                self.lifecycle.set_membership_goal(None);
            }
            DesiredMembership::Join(member) => self.send_join_request(member),
            DesiredMembership::Leave => self.request_to_leave(),
        }
    }

    /// Continues a join after the replica has restored its state, or the group has recorded its format.
    ///
    /// The [format](super::formats) is the newest version of the state machine's commands that this node can apply. A learner
    /// announces it before it asks for promotion. Otherwise:
    ///
    /// 1. The join completes, and the node stops.
    /// 2. The group has a voter whose format is unknown.
    /// 3. The group refuses commands of newer formats.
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
        if let Some(membership_goal) = self.lifecycle.membership_goal_mut() {
            membership_goal.ticks_until_request = 0;
            self.tick_membership_goal();
        }
    }

    /// Whether this replica is joining as a new witness.
    ///
    /// The result is `false` while the group still lists an earlier incarnation of this node, which must be removed first.
    pub(in crate::raft) fn joins_as_witness(&self) -> bool {
        let role = self.requested_member().map(|requested| requested.role);
        role == Some(MemberRole::Witness)
            && self.is_joining()
            && !self.group_has_other_incarnation()
    }

    /// Sends a join request. A leader, which asks only to change its own address, handles the request itself.
    fn send_join_request(&mut self, member: Member) {
        let request = JoinRequest {
            node: self.node,
            incarnation: self.incarnation,
            member,
        };
        if matches!(self.role, Role::Leader(_)) {
            if let Err(reason) = self.append_join_change(&request) {
                self.on_join_refused(reason);
            }
            return;
        }
        let mut others = self.configuration.all();
        others.extend(self.lifecycle.contacts());
        others.remove(&self.node);
        let is_witness = request.member.role == MemberRole::Witness;
        let lacks_barrier = is_witness && self.awaits_barrier();
        // While the group lists an earlier incarnation of this node, only a witness requests its barrier. It then sends its join
        // request without waiting for the response, because a leader of an earlier release sends none.
        if lacks_barrier || (self.awaits_barrier() && !self.group_has_other_incarnation()) {
            self.request_barrier(others.clone());
        }
        let Some(to) = self.next_recipient(self.leader, &others) else {
            return;
        };
        let request = Rpc::Join {
            request: Box::new(request),
            lacks_barrier,
        };
        if !self.joins_as_witness() {
            self.send(to, request);
        } else if self.awaits_barrier() {
            self.send(to, Rpc::MembershipRequest); // The response lists the members, which include the leader.
        } else {
            // A new witness votes as soon as it is added, so its barrier must be on the disk first.
            self.send_when_durable(to, request);
        }
    }

    /// Returns the recipient of the next request: the leader if it is known, or else each of `others` in turn.
    pub(in crate::raft) fn next_recipient(
        &mut self,
        leader: Option<NodeId>,
        others: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let membership_goal = self.lifecycle.membership_goal_mut()?;
        let others = || others.iter().copied().filter(|&id| id != self.node);
        let leader = leader.filter(|&id| id != self.node);
        let next = || others().find(|&id| Some(id) > membership_goal.last_recipient);
        membership_goal.last_recipient = leader.or_else(next).or_else(|| others().next());
        membership_goal.last_recipient
    }

    /// Asks for this node's removal. A leader first tries one leadership transfer. The last member ends the group instead.
    fn request_to_leave(&mut self) {
        if !self.configuration.contains(self.node) {
            return; // The removal is applied. The replica waits until the remaining members confirm it (`removal.rs`).
        }
        // The leader refuses the change if the membership has changed after this index.
        let expected_index = if self.is_joining() {
            self.lifecycle.leader_reported_index().unwrap_or_default() // The stored membership may be that of an earlier replica.
        } else {
            self.membership.index
        };
        let change = ConfChange {
            expected: Some(expected_index),
            ..ConfChange::new(Transition::Auto, vec![Change::Remove(self.node)])
        };
        if !matches!(self.role, Role::Leader(_)) {
            if let Some(leader) = self.leader {
                let request = 0; // No caller waits for the response.
                self.forward_conf_change(leader, request, change);
            }
            return;
        }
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
        // The peer with the longest log is chosen among all that may lead. The first argument selects among equal logs.
        let best_transferee = self.best_transferee(0, |_| true).map(|(id, _)| id);
        let has_tried_transfer =
            self.lifecycle
                .membership_goal_mut()
                .is_none_or(|membership_goal| {
                    std::mem::replace(&mut membership_goal.has_tried_transfer, true)
                });
        match best_transferee {
            Some(best_transferee) if !has_tried_transfer => self.on_transfer(best_transferee),
            Some(_) | None => self.try_append_conf_change(&change),
        }
    }

    /// Handles a request to join or to change a role. A follower forwards it to the leader, unless it was already forwarded.
    pub(in crate::raft) fn on_join(
        &mut self,
        from: NodeId,
        request: JoinRequest,
        lacks_barrier: bool,
    ) {
        if self.is_joining() || request.node == self.node {
            return;
        }
        let address = request.member.address.clone();
        if matches!(self.role, Role::Leader(_)) {
            // The transport needs the node's address before the change is applied. `learned` passes the address to it.
            self.effects().learned.push((request.node, address));
            self.note_lacks_barrier(request.node, lacks_barrier);
            if let Err(reason) = self.append_join_change(&request) {
                self.send(request.node, Rpc::JoinRefused(reason));
            }
        } else if from == request.node
            && let Some(leader) = self.leader.filter(|&id| id != request.node)
        {
            self.effects().learned.push((request.node, address));
            let request = Box::new(request);
            self.send(
                leader,
                Rpc::Join {
                    request,
                    lacks_barrier,
                },
            );
        }
    }

    /// Appends the next configuration change for a join request, if one is due and no other change is pending.
    fn append_join_change(&mut self, request: &JoinRequest) -> Result<(), JoinRefusal> {
        if !self.may_append_conf_change() || self.configuration.is_joint() {
            return Ok(());
        }
        let Some(change) = self.next_join_change(request)? else {
            return Ok(());
        };
        let mut change = ConfChange {
            expected: Some(self.membership.index),
            ..ConfChange::new(Transition::Auto, vec![change])
        };
        let address = request.member.address.clone();
        change.addresses.insert(request.node, address);
        // Incarnation 0 means that the sender has reported none.
        if request.incarnation != 0 && !matches!(change.changes[..], [Change::Remove(_)]) {
            change
                .incarnations
                .insert(request.node, request.incarnation);
        }
        // The new membership is computed only to check that the change is valid.
        let next = self.membership.changed(&change, self.log.last().next());
        next.map_err(JoinRefusal::from)?;
        self.try_append_conf_change(&change);
        if let (Role::Leader(leader), [Change::Remove(_)]) = (&mut self.role, &change.changes[..]) {
            leader.pending_rejoin = Some(Box::new(request.clone()));
        }
        Ok(())
    }

    /// Adds a wiped node (one that has a new data directory) as soon as its former incarnation is removed.
    ///
    /// The leader does not wait for another request. A node that is wiped again between the two changes would look like a member
    /// that has left, and would not rejoin by itself.
    pub(in crate::raft) fn add_wiped_node_again(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let is_applied = leader.pending_conf_change <= self.log.applied();
        if let Some(request) = leader.pending_rejoin.take_if(|_| is_applied)
            && !self.configuration.contains(request.node)
            && let Err(reason) = self.append_join_change(&request)
        {
            self.send(request.node, Rpc::JoinRefused(reason));
        }
    }

    /// Returns the next change for a join request, or `None` if no change is needed or due.
    fn next_join_change(&mut self, request: &JoinRequest) -> Result<Option<Change>, JoinRefusal> {
        let (node, member) = (request.node, &request.member);
        let others = self.membership.members.iter();
        let mut others = others.filter(|(id, _)| **id != node);
        if others.any(|(_, other)| other.address == member.address) {
            return Err(JoinRefusal::AddressTaken);
        }
        let Some(present) = self.membership.members.get(&node) else {
            if self.limits.joins == Joins::Invited {
                return Err(JoinRefusal::NotInvited);
            }
            return Ok(Some(match member.role {
                MemberRole::Voter | MemberRole::Learner => {
                    self.note_join_request(request); // The snapshot transfer is the learner's first round of catching up.
                    Change::Learner(node)
                }
                MemberRole::Witness if self.note_and_check_repeat(request) => Change::Witness(node),
                MemberRole::Witness => return Ok(None),
            }));
        };
        let known = self.membership.incarnations.get(&node).copied();
        if request.incarnation != 0 && known.is_some_and(|known| known != request.incarnation) {
            // The group lists another incarnation of this node. If that incarnation still responds, the request is a delayed one.
            // The first request never removes it. The sender gets the membership in response, checks that no second process with
            // its node id runs at the recorded address, and only then repeats the request.
            let may_remove =
                self.note_and_check_repeat(request) && !self.has_responded_recently(node);
            return Ok(may_remove.then_some(Change::Remove(node)));
        }
        if present.role == member.role {
            let has_moved = present.address != member.address;
            return Ok(has_moved.then_some(Change::Update(node)));
        }
        match (present.role, member.role) {
            (MemberRole::Learner, MemberRole::Voter) => Ok(self
                .note_and_check_caught_up(request)
                .then_some(Change::Voter(node))),
            _ => Err(JoinRefusal::OtherRole),
        }
    }

    /// Whether the member with this id has responded within the last election timeout.
    fn has_responded_recently(&self, node: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let Some(since) = leader.ticks.checked_sub(self.limits.election_ticks.into()) else {
            return true; // The leadership is too new to show that the member is absent.
        };
        let peer = leader.peers.get(&node);
        peer.is_some_and(|peer| peer.is_heard_since(since))
    }

    /// Records a learner's request, and returns whether the learner has caught up (thesis §4.2.1).
    ///
    /// The previous request must be at most two election timeouts old, and the learner must have all entries that were committed
    /// then. A voter that is far behind would slow down commits.
    fn note_and_check_caught_up(&mut self, request: &JoinRequest) -> bool {
        let previous = self.note_join_request(request);
        let timeout_ticks = u64::from(2 * self.limits.election_ticks);
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let matched = leader
            .peers
            .get(&request.node)
            .map_or(Index::ZERO, |p| p.matched);
        let is_recent = |round: &JoinRound| leader.ticks - round.tick <= timeout_ticks;
        previous.is_some_and(|round| matched >= round.target && is_recent(&round))
    }

    /// Records a join request, and returns whether it repeats a recent one. A repetition shows that the sender still runs.
    ///
    /// A witness has its vote at once, so it is added only on a repeated request. Otherwise:
    ///
    /// 1. The witness's request is delayed, for example in a paused process.
    /// 2. The caller cancels the join, and the replica is deleted.
    /// 3. The request arrives, and the group depends on a voter that does not exist.
    fn note_and_check_repeat(&mut self, request: &JoinRequest) -> bool {
        let previous = self.note_join_request(request);
        let timeout_ticks = u64::from(4 * self.limits.election_ticks);
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let interval = previous.map(|round| leader.ticks - round.tick);
        interval.is_some_and(|interval| (MIN_REPEAT_TICKS..=timeout_ticks).contains(&interval))
    }

    /// Returns the node whose former incarnation this leader is removing, and that node's new incarnation. The caller can then use
    /// [`Self::skip_rejoin_delay`] in the node's other groups.
    pub(crate) fn replacing_incarnation(&self) -> Option<(NodeId, u64)> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let request = leader.pending_rejoin.as_ref()?;
        Some((request.node, request.incarnation))
    }

    /// Lets the node's next request count as a repetition, however soon it follows. This speeds up the rejoin of a wiped node.
    ///
    /// It applies only to a node that replaces its former incarnation. The caller must have seen another group accept the new
    /// incarnation.
    pub(crate) fn skip_rejoin_delay(&mut self, node: NodeId, incarnation: u64) {
        if self.membership.has_other_incarnation(node, incarnation)
            && let Role::Leader(leader) = &mut self.role
            && let Some(round) = leader.join_rounds.get_mut(&node)
        {
            round.tick = round.tick.min(leader.ticks.saturating_sub(MIN_REPEAT_TICKS));
        }
    }

    /// Records a join request, and returns the record of the previous request from the same incarnation.
    fn note_join_request(&mut self, request: &JoinRequest) -> Option<JoinRound> {
        let target = self.log.commit();
        let Role::Leader(leader) = &mut self.role else {
            return None;
        };
        let previous = leader.join_rounds.get(&request.node);
        let round = JoinRound {
            lacks_barrier: previous.is_some_and(|previous| previous.lacks_barrier),
            incarnation: request.incarnation,
            target,
            tick: leader.ticks,
        };
        let previous = leader.join_rounds.insert(request.node, round);
        previous.filter(|previous| previous.incarnation == round.incarnation)
    }

    /// Records whether a node still lacks its barrier. Nothing is recorded for its first request, which never adds a witness.
    fn note_lacks_barrier(&mut self, node: NodeId, lacks_barrier: bool) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(round) = leader.join_rounds.get_mut(&node)
        {
            round.lacks_barrier = lacks_barrier;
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

impl From<ChangeError> for JoinRefusal {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::TooManyMembers(_) => Self::TooManyMembers,
            ChangeError::NoVoter => Self::LastVoter,
            ChangeError::Overtaken { .. }
            | ChangeError::AlreadyJoint
            | ChangeError::NotJoint
            | ChangeError::NothingToLeave
            | ChangeError::TooManyVoters
            | ChangeError::WitnessStays(_) => Self::OtherRole,
        }
    }
}
