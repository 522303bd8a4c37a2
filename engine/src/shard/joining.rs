//! Handles this node's requests to join or leave a running group, and decides when the callers get their responses.
//!
//! A **shard** is an event loop that runs this node's replicas of many groups. They share its `Turn`, which collects their output.
//! A request takes these steps:
//!
//! 1. `Shard::on_join` or `Shard::on_leave` checks the request. A join creates the replica if necessary. That replica is **joining**
//!    until it has received a snapshot of the group's state.
//! 2. The caller is added to the replica's `transitions`, which hold the state of its unfinished operations.
//! 3. The replica's Raft implementation, the **core** (`raft`), gets the request as a [`DesiredMembership`], and asks the leader.
//! 4. A join's caller gets its response from `respond_to_join_callers`. A leave's caller gets it when the replica has been deleted.
//!
//! # Rejoins
//!
//! If a group cannot trust this node's replica, the node deletes that replica, and a new one **rejoins**. A rejoin needs no caller.
//! There are two kinds:
//!
//! - An **automatic rejoin** usually follows a wiped, replaced or rolled-back disk ([`super::rejoining`]). It is stored in the log, so
//!   it survives a restart. The core's `rejoins_as` holds the role and address to request, and is `None` at all other times.
//! - A **rejoin after quarantine** follows damage to the log. The old replica is **quarantined**: it may have lost a vote or an
//!   acknowledged entry. It counts as joining (`is_joining`), and requests its former role and address.

use super::replica::Replica;
use super::turn::Turn;
use super::{AdminResponse, JoinReply, LeaveReply, Shard};
use crate::description::{Description, Standing};
use crate::error::{JoinError, LeaveError};
use crate::raft::extensions::joining::DesiredMembership;
use crate::raft::lifecycle::Deletion;
use crate::raft::membership::{Member, MemberRole, Membership};
use crate::raft::message::JoinRefusal;
use crate::traits::LogError;
use crate::types::{GroupId, NodeId};

/// A pending rejoin of either kind. It starts when the old replica has been deleted.
pub(super) struct Rejoin {
    /// The role and address to request.
    desired_member: Member,
    /// Callers that wait for the join, each with the role and address that it requested.
    join_callers: Vec<(Member, JoinReply)>,
    /// Callers that wait for the node to leave after it has rejoined. Only an automatic rejoin has any.
    leave_callers: Vec<LeaveReply>,
    /// True for an automatic rejoin, and false for a rejoin after quarantine.
    is_automatic: bool,
}

impl Rejoin {
    /// Returns an automatic rejoin that a restart has interrupted.
    pub(super) fn resumed(desired_member: Member) -> Self {
        Self {
            desired_member,
            join_callers: Vec::new(),
            leave_callers: Vec::new(),
            is_automatic: true,
        }
    }

    /// Returns the role and address to store in the log, so that the rejoin survives a restart. Only an automatic rejoin stores
    /// them.
    pub(super) fn member_to_store(&self) -> Option<&Member> {
        self.is_automatic.then_some(&self.desired_member)
    }

    /// Returns an error response for each waiting caller. Called when a failure of the log has stopped ("fenced") the shard for good.
    pub(super) fn into_failures(self, error: &LogError) -> impl Iterator<Item = AdminResponse> {
        let join = |(_, reply)| AdminResponse::Join(reply, Err(JoinError::Fenced(error.clone())));
        let leave = |reply| AdminResponse::Leave(reply, Err(LeaveError::Fenced(error.clone())));
        let leave_callers = self.leave_callers.into_iter().map(leave);
        self.join_callers.into_iter().map(join).chain(leave_callers)
    }
}

impl<P, R> Replica<P, R> {
    /// Takes the rejoin that must follow this replica's deletion, if any.
    pub(super) fn take_rejoin(&mut self) -> Option<Rejoin> {
        let rejoins_as = self.raft.rejoins_as().cloned();
        let is_automatic = rejoins_as.is_some();
        let leave_callers = if is_automatic {
            std::mem::take(&mut self.transitions().leave_callers)
        } else {
            Vec::new() // the replica's deletion completes these calls
        };
        // The role and address of a rejoin after quarantine, or `None` if there is no such rejoin.
        let requested_in_quarantine = self
            .raft
            .requested_member()
            .filter(|_| self.raft.is_quarantined());
        let desired_member = rejoins_as.or(requested_in_quarantine)?;
        let join_callers = std::mem::take(&mut self.transitions().join_callers);
        Some(Rejoin {
            desired_member,
            join_callers,
            leave_callers,
            is_automatic,
        })
    }

    /// Whether the replica can be deleted without its group's consent. All of these must hold:
    /// - It is joining, and has no entries. `Deletion::OnRequest` marks the lifecycle phases in which that holds.
    /// - It cannot count towards a quorum yet. A witness (a voter without data) may count even while it is joining.
    /// - It knows no leader. A replica that knows one is already a member, so the group must remove it first.
    fn may_leave_unilaterally(&self) -> bool {
        let may_count_in_quorum = self.is_witness && self.raft.may_count_as_member();
        let phase_allows_deletion = self.phase().rights().deletion == Deletion::OnRequest;
        phase_allows_deletion && !may_count_in_quorum && self.raft.leader().is_none()
    }

    /// Returns an error if other members would remain, but none of them is a voter with data.
    fn leave_error(&self) -> Option<LeaveError> {
        let membership = self.raft.membership();
        let own_id = self.raft.node();
        let mut others = membership.members.iter().filter(|(id, _)| **id != own_id);
        let is_alone = others.clone().next().is_none();
        let has_other_voter = others.any(|(_, member)| member.role == MemberRole::Voter);
        (!is_alone && !has_other_voter).then_some(LeaveError::LastVoter)
    }

    /// Returns a request to join with the former role and address, if the replica is quarantined and knows them.
    pub(super) fn desired_after_quarantine(&self) -> Option<DesiredMembership> {
        let members = &self.raft.membership().members;
        let desired_member = members.get(&self.raft.node());
        desired_member
            .filter(|_| self.raft.is_quarantined())
            .cloned()
            .map(DesiredMembership::Join)
    }

    /// Starts to leave the group. The caller gets its response when the replica has been deleted.
    fn on_leave(&mut self, turn: &mut Turn<P, R>, reply: LeaveReply) {
        // An *export* saves a replica's data to a file, and then deletes the replica. A replica whose log conflicts with the group's
        // cannot ask for its removal, so it leaves by an export. The same holds for a replica that already awaits an export.
        if self.try_leave_by_export(turn) {
            self.transitions().leave_callers.push(reply);
            return self.mark_dirty(turn); // makes the shard collect the replica's output
        }
        if let Some(error) = self.leave_error() {
            turn.respond(AdminResponse::Leave(reply, Err(error)));
            return;
        }
        self.transitions().leave_callers.push(reply);
        if self.may_leave_unilaterally() {
            self.abandon_join(turn);
        } else if self.raft.rejoins_as().is_none() {
            // The node asks to leave at once. During an automatic rejoin, the request would instead wait until that rejoin has ended.
            self.set_desired_membership(turn, Some(DesiredMembership::Leave));
        }
    }

    /// Cancels the pending requests to join or leave. A joining replica that no leader has contacted is deleted. A replica that
    /// is already a member continues to catch up.
    pub(super) fn cancel_join_or_leave(&mut self, turn: &mut Turn<P, R>) {
        self.transitions().join_callers.clear();
        self.transitions().leave_callers.clear();
        let should_delete = self.may_leave_unilaterally();
        // A rejoin of either kind continues, because no caller has requested it.
        let automatic_rejoin = self.raft.rejoins_as().cloned().map(DesiredMembership::Join);
        self.set_desired_membership(
            turn,
            automatic_rejoin.or_else(|| self.desired_after_quarantine()),
        );
        if should_delete {
            self.abandon_join(turn);
        }
    }

    /// Deletes a joining replica. That is safe, because it has acknowledged no entries, and the log keeps its vote.
    fn abandon_join(&mut self, turn: &mut Turn<P, R>) {
        let membership = self.raft.membership().clone();
        self.schedule_deletion(turn, membership);
    }

    /// Responds to the callers whose join has succeeded or has been refused. `refusal` is the leader's reason, if it has refused.
    pub(super) fn respond_to_join_callers(
        &mut self,
        turn: &mut Turn<P, R>,
        refusal: Option<JoinRefusal>,
    ) {
        if let Some(reason) = refusal {
            let callers = self.transitions().join_callers.drain(..);
            let responses =
                callers.map(|(_, reply)| AdminResponse::Join(reply, Err(reason.into())));
            turn.out.answers.extend(responses);
            let is_automatic_rejoin = self.raft.rejoins_as().is_some();
            if is_automatic_rejoin {
                self.on_rejoin_refused(turn, reason);
            } else if self.transitions().leave_callers.is_empty() {
                self.cancel_join_or_leave(turn); // no caller waits any more
            } else {
                // Other callers still wait for the node to leave, so the core sends their request next.
                self.set_desired_membership(turn, Some(DesiredMembership::Leave));
            }
            return;
        }
        let raft = &self.raft;
        let Some(transitions) = &mut self.transitions else {
            return;
        };
        // Several callers may wait, but the core sends only the last one's request. `granted_role` is `Some` once that request has
        // succeeded. The callers that want another role are then refused.
        let last_request = transitions
            .join_callers
            .last()
            .map(|(desired_member, _)| desired_member);
        let granted_role = last_request
            .filter(|desired_member| raft.is_member_as(desired_member))
            .map(|desired_member| desired_member.role);
        let wants_other_role =
            |desired_member: &Member| granted_role.is_some_and(|role| role != desired_member.role);
        // Respond first to the callers that want another role, and then to those whose request is fulfilled. The rest keep waiting.
        let refused = (transitions.join_callers)
            .extract_if(.., |(desired_member, _)| wants_other_role(desired_member));
        let other_role_error = || Err(JoinRefusal::OtherRole.into());
        turn.out
            .answers
            .extend(refused.map(|(_, reply)| AdminResponse::Join(reply, other_role_error())));
        let joined = (transitions.join_callers)
            .extract_if(.., |(desired_member, _)| raft.is_member_as(desired_member));
        let joined = joined.map(|(_, reply)| AdminResponse::Join(reply, Ok(())));
        turn.out.answers.extend(joined);
    }
}

impl<P, R> Shard<P, R> {
    /// Starts to join a running group. `membership` gives this node's role, and the peers to contact.
    pub(super) fn on_join(&mut self, group: GroupId, membership: Membership, reply: JoinReply) {
        let member = match self.check_join(group, &membership) {
            Ok(member) => member,
            Err(error) => {
                self.turn.respond(AdminResponse::Join(reply, Err(error)));
                return;
            }
        };
        if let Some(rejoin) = self.pending_rejoin(group) {
            rejoin.join_callers.push((member, reply));
            return;
        }
        let contacts: Vec<NodeId> = membership.members.keys().copied().collect();
        let peers = self.turn.peers_in(&membership);
        if !self.groups.contains_key(&group) {
            self.create_joining(group, membership, member.role, /* rejoins_as */ None);
        } else if self
            .groups
            .get(&group)
            .is_some_and(|replica| replica.raft.is_joining())
        {
            // An earlier join is still running. Replace the peers' addresses, because this caller may have newer ones.
            self.turn.out.peers.push((group, peers));
        }
        self.with_replica(group, |replica, turn| {
            replica.raft.add_contacts(contacts);
            replica
                .transitions()
                .join_callers
                .push((member.clone(), reply));
            replica.request_join(turn, member);
        });
    }

    /// Validates a request to join. Returns the role and address that it names for this node.
    fn check_join(&self, group: GroupId, membership: &Membership) -> Result<Member, JoinError> {
        if let Some(error) = &self.turn.fatal_error {
            return Err(JoinError::Fenced(error.clone()));
        }
        membership.check()?;
        let own_member = membership.members.get(&self.turn.config.node);
        let own_member = own_member.ok_or(JoinError::NotAMember)?;
        if membership.members.len() == 1 {
            return Err(JoinError::NobodyToAsk);
        }
        // A node that deletes its replica only in order to rejoin is not leaving.
        let has_pending_rejoin = || self.membership_before_rejoin(group).is_some();
        if self.is_being_removed(group) && !has_pending_rejoin() {
            return Err(JoinError::Leaving(group));
        }
        let joined_replica = self
            .groups
            .get(&group)
            .filter(|replica| !replica.raft.is_joining());
        let current_member = joined_replica.and_then(|replica| {
            replica
                .raft
                .membership()
                .members
                .get(&self.turn.config.node)
        });
        // Compare this node's current role, if it has one, with the requested role.
        match current_member.map(|member| member.role) {
            Some(role) if role == own_member.role => {} // already a member in this role
            // The node is not a member yet. Free disk space is required only if the replica has yet to be created.
            None if self.turn.log.has_room() || self.groups.contains_key(&group) => {}
            None => return Err(JoinError::DiskFull),
            Some(MemberRole::Learner) if own_member.role == MemberRole::Voter => {} // a promotion
            Some(_) => return Err(JoinError::Refused(JoinRefusal::OtherRole)),
        }
        Ok(own_member.clone())
    }

    /// Creates a replica that waits for the group's state. `rejoins_as` is the role and address to store for an automatic rejoin.
    ///
    /// If this node had an earlier replica of the group, the new one inherits these values from `left_groups`:
    /// - The term and the vote.
    /// - The index of the membership that removed the earlier replica, so that no older membership can remove the new one.
    pub(super) fn create_joining(
        &mut self,
        group: GroupId,
        mut membership: Membership,
        role: MemberRole,
        rejoins_as: Option<&Member>,
    ) {
        let (hard_state, last_membership) = self.left_groups.remove(&group).unwrap_or_default();
        membership.index = last_membership.index;
        // A membership from a peer may carry a summary of that peer's log. It would be wrong for the new replica's log.
        membership.drop_history_summary();
        // The description is the replica's metadata, which the log stores.
        let description = Description {
            standing: Standing::Joining,
            is_witness: role == MemberRole::Witness,
            membership,
        };
        // The last argument is the caller that waits for a new group's creation. A join has none.
        self.create(group, description, hard_state, rejoins_as, None);
    }

    /// Creates a new replica in place of a deleted one, and starts its join. `reported_membership` is the group's last known
    /// membership, which names the peers to contact.
    pub(super) fn rejoin(
        &mut self,
        group: GroupId,
        rejoin: Rejoin,
        mut reported_membership: Membership,
    ) {
        // The group may already have removed this node, but the new replica's membership must list it.
        let own_member = reported_membership.members.entry(self.turn.config.node);
        own_member.or_insert_with(|| rejoin.desired_member.clone());
        self.create_joining(
            group,
            reported_membership,
            rejoin.desired_member.role,
            rejoin.member_to_store(),
        );
        let Rejoin {
            desired_member,
            join_callers,
            leave_callers,
            ..
        } = rejoin;
        // The last caller's request takes precedence over the rejoin's own role and address.
        let member_to_request = join_callers
            .last()
            .map_or(desired_member, |(requested, _)| requested.clone());
        self.with_replica(group, |replica, turn| {
            replica.transitions().join_callers = join_callers;
            replica.transitions().leave_callers = leave_callers;
            replica.request_join(turn, member_to_request);
        });
    }

    /// Handles a request to leave a group.
    pub(super) fn on_leave(&mut self, group: GroupId, reply: LeaveReply) {
        if let Some(rejoin) = self.pending_rejoin(group)
            && rejoin.is_automatic
        {
            // The leader would ignore a request to leave during the rejoin, so the node asks when the rejoin has ended.
            rejoin.leave_callers.push(reply);
            return;
        }
        let turn = &mut self.turn;
        let result = if let Some(error) = &turn.fatal_error {
            Err(LeaveError::Fenced(error.clone()))
        } else if let Some(removing) = self.removing.get_mut(&group) {
            if !removing.has_deletion_failed {
                removing.leave_callers.push(reply); // the caller waits for the deletion that is already running
                return;
            }
            Ok(()) // the node has left: the log has deleted the replica, and only the clean-up of its files has failed
        } else if let Some(replica) = self.groups.get_mut(&group) {
            return replica.on_leave(turn, reply);
        } else {
            let has_left = self.left_groups.contains_key(&group);
            has_left.then_some(()).ok_or(LeaveError::NotAMember(group))
        };
        turn.respond(AdminResponse::Leave(reply, result));
    }
}
