//! Handles this node's requests to join or leave a running group, and decides when the callers get their responses.
//!
//! A **shard** is an event loop that runs this node's replicas of many groups. Its `Turn` collects their output, and `turn.out.answers`
//! holds the responses. A request takes these steps:
//!
//! 1. `Shard::on_join` or `Shard::on_leave` checks the request. A join creates the replica if necessary. That replica is **joining**
//!    until it has received a snapshot of the group's state.
//! 2. The caller is added to the replica's `transitions`, which hold the state of its unfinished operations.
//! 3. The replica's Raft implementation, the **core** (`raft`), gets the request as a [`DesiredMembership`], and asks the leader.
//! 4. A join's caller gets its response from `respond_to_join_callers`. A leave's caller gets it when the replica has been deleted.
//!
//! This file handles joins, and the module `leave` handles leaves and cancellations.
//!
//! A join can coincide with a **rejoin**, in which the node deletes a replica that the group does not count, and joins with a new one.
//! This file meets rejoins in two places:
//!
//! - A rejoin is **pending** while it waits for the old replica's deletion (`pending_rejoin`). A join's caller then waits with it.
//! - A rejoin continues even if no caller waits (`shard/rejoining.rs`).
//!   `raft.rejoin_target()` returns the role and address that it requests, and `None` at all other times.

mod leave;
mod pending_rejoin;

pub(super) use self::pending_rejoin::Rejoin;
use super::replica::Replica;
use super::turn::Turn;
use super::{AdminResponse, JoinReply, Shard};
use crate::description::{Description, Standing};
use crate::error::JoinError;
use crate::raft::extensions::joining::DesiredMembership;
use crate::raft::membership::{Member, MemberRole, Membership};
use crate::raft::message::JoinRefusal;
use crate::types::{GroupId, NodeId};

impl<P, R> Replica<P, R> {
    /// Responds to the callers whose join has succeeded or has been refused. `refusal` is the leader's reason, if it has refused.
    pub(super) fn respond_to_join_callers(
        &mut self,
        turn: &mut Turn<P, R>,
        refusal: Option<JoinRefusal>,
    ) {
        if let Some(reason) = refusal {
            return self.on_join_refused(turn, reason);
        }
        let raft = &self.raft;
        // A replica serves no request before the end of its rejoin, so the callers wait for that.
        let Some(transitions) = self
            .transitions
            .as_mut()
            .filter(|_| raft.rejoin_target().is_none())
        else {
            return;
        };
        // Each caller waits for a target: a role and an address. The core asks the leader only for the last caller's target.
        // `granted_role` is `Some` once the leader has granted that target. The callers that want another role are then refused.
        let last_request = transitions.join_callers.last().map(|(target, _)| target);
        let granted_role = last_request
            .filter(|target| raft.is_member_as(target))
            .map(|target| target.role);
        let wants_other_role =
            |target: &Member| granted_role.is_some_and(|role| role != target.role);
        // Respond first to the callers that want another role, and then to those whose request is fulfilled. The rest keep waiting.
        let refused =
            (transitions.join_callers).extract_if(.., |(target, _)| wants_other_role(target));
        let other_role_error = || Err(JoinRefusal::OtherRole.into());
        turn.out
            .answers
            .extend(refused.map(|(_, reply)| AdminResponse::Join(reply, other_role_error())));
        let joined =
            (transitions.join_callers).extract_if(.., |(target, _)| raft.is_member_as(target));
        let joined = joined.map(|(_, reply)| AdminResponse::Join(reply, Ok(())));
        turn.out.answers.extend(joined);
    }

    /// Fails all callers that wait for the join, and decides what the replica requests next.
    fn on_join_refused(&mut self, turn: &mut Turn<P, R>, reason: JoinRefusal) {
        let callers = self.transitions().join_callers.drain(..);
        let responses = callers.map(|(_, reply)| AdminResponse::Join(reply, Err(reason.into())));
        turn.out.answers.extend(responses);
        if self.raft.rejoin_target().is_some() {
            self.on_rejoin_refused(turn, reason);
        } else if self.transitions().leave_callers.is_empty() {
            self.cancel_join_or_leave(turn); // no caller waits any more
        } else {
            // Other callers still wait for the node to leave, so the core sends their request next.
            self.set_desired_membership(turn, Some(DesiredMembership::Leave));
        }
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
            // The caller waits for the replica that the rejoin will create.
            rejoin.join_callers.push((member, reply));
            return;
        }
        let contacts: Vec<NodeId> = membership.members.keys().copied().collect();
        let peers = self.turn.peers_in(&membership);
        if !self.groups.contains_key(&group) {
            self.create_joining(
                group,
                membership,
                member.role,
                /* rejoin_target */ None,
            );
        } else if self
            .groups
            .get(&group)
            .is_some_and(|replica| replica.raft.must_join())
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
        match self.current_role(group) {
            Some(role) if role == own_member.role => {} // already a member in this role
            // The node is not a member yet. Free disk space is required only if the replica has yet to be created.
            None if self.turn.log.has_room() || self.groups.contains_key(&group) => {}
            None => return Err(JoinError::DiskFull),
            Some(MemberRole::Learner) if own_member.role == MemberRole::Voter => {} // a promotion
            Some(_) => return Err(JoinError::Refused(JoinRefusal::OtherRole)),
        }
        Ok(own_member.clone())
    }

    /// Returns this node's role in the group, or `None` if it has no replica, is still joining, or is not a member.
    fn current_role(&self, group: GroupId) -> Option<MemberRole> {
        let replica = self.groups.get(&group)?;
        if replica.raft.must_join() {
            return None;
        }
        let members = &replica.raft.membership().members;
        Some(members.get(&self.turn.config.node)?.role)
    }

    /// Creates a replica that waits for the group's state. `rejoin_target` is the role and address to store for a rejoin.
    ///
    /// If this node had an earlier replica of the group, the new replica inherits these values from `left_groups`:
    /// - The term and the vote.
    /// - The index of the membership that removed the earlier replica, so that no older membership can remove the new one.
    pub(super) fn create_joining(
        &mut self,
        group: GroupId,
        mut membership: Membership,
        role: MemberRole,
        rejoin_target: Option<&Member>,
    ) {
        let (hard_state, last_membership) = self.left_groups.remove(&group).unwrap_or_default();
        membership.index = last_membership.index;
        // The description is the replica's metadata, which the log stores.
        let description = Description {
            is_witness: role == MemberRole::Witness,
            rejoin_target: rejoin_target.cloned(),
            ..Description::new(Standing::Joining, membership)
        };
        // The last argument is the caller that waits for a new group's creation. A join has none.
        self.create(group, description, hard_state, None);
    }
}
