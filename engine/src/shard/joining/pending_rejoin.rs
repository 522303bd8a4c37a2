//! Carries a request to join a group, and its waiting callers, from a deleted replica to the one that replaces it.
//!
//! If a group does not count this node's replica, the node deletes that replica, and a new, empty one joins in its place. The node starts
//! such a **rejoin** by itself, but callers that have asked to join or leave the group may be waiting meanwhile.
//!
//! 1. `Replica::take_rejoin` takes those callers, and the role and address to request (a `Member`), from the old replica.
//! 2. The old replica is deleted.
//! 3. `Shard::rejoin` creates the new replica, and passes it the callers and the request.
//!
//! The log stores the role and address, so a rejoin survives a restart.

use crate::error::{JoinError, LeaveError, NodeFailure};
use crate::raft::membership::{Member, Membership};
use crate::shard::replica::Replica;
use crate::shard::{AdminResponse, JoinReply, LeaveReply, Shard};
use crate::types::GroupId;

/// A pending rejoin. It starts when the old replica has been deleted.
pub(in crate::shard) struct Rejoin {
    /// The role and address to request.
    pub(in crate::shard) target: Member,
    /// Callers that wait for the join, each with the role and address that it requested.
    pub(super) join_callers: Vec<(Member, JoinReply)>,
    /// Callers that wait for the node to leave after it has rejoined.
    pub(super) leave_callers: Vec<LeaveReply>,
}

impl Rejoin {
    /// Returns a rejoin that a restart has interrupted.
    pub(in crate::shard) fn resumed(target: Member) -> Self {
        Self {
            target,
            join_callers: Vec::new(),
            leave_callers: Vec::new(),
        }
    }

    /// Returns a `Fenced` error for each waiting caller, after a failure of the log has permanently stopped the shard (the event loop
    /// that runs the group).
    pub(in crate::shard) fn into_failures(
        self,
        error: &NodeFailure,
    ) -> impl Iterator<Item = AdminResponse> {
        let join = |(_, reply)| AdminResponse::Join(reply, Err(JoinError::Fenced(error.clone())));
        let leave = |reply| AdminResponse::Leave(reply, Err(LeaveError::Fenced(error.clone())));
        let leave_callers = self.leave_callers.into_iter().map(leave);
        self.join_callers.into_iter().map(join).chain(leave_callers)
    }
}

impl<P, R> Replica<P, R> {
    /// Takes the rejoin that must follow this replica's deletion, if any.
    pub(in crate::shard) fn take_rejoin(&mut self) -> Option<Rejoin> {
        Some(Rejoin {
            target: self.raft.rejoin_target()?.clone(),
            join_callers: std::mem::take(&mut self.transitions().join_callers),
            leave_callers: std::mem::take(&mut self.transitions().leave_callers),
        })
    }
}

impl<P, R> Shard<P, R> {
    /// Creates a new replica in place of a deleted one, and starts its join. `reported_membership` is the group's last known
    /// membership, which names the peers to contact.
    pub(in crate::shard) fn rejoin(
        &mut self,
        group: GroupId,
        rejoin: Rejoin,
        mut reported_membership: Membership,
    ) {
        // The group may already have removed this node, but the new replica's membership must list it.
        let own_member = reported_membership.members.entry(self.turn.config.node);
        own_member.or_insert_with(|| rejoin.target.clone());
        self.create_joining(
            group,
            reported_membership,
            rejoin.target.role,
            Some(&rejoin.target),
        );
        let Rejoin {
            target,
            join_callers,
            leave_callers,
        } = rejoin;
        // The last caller's request takes precedence over the rejoin's own role and address.
        let member_to_request = join_callers
            .last()
            .map_or(target, |(requested, _)| requested.clone());
        self.with_replica(group, |replica, turn| {
            replica.transitions().join_callers = join_callers;
            replica.transitions().leave_callers = leave_callers;
            replica.request_join(turn, member_to_request);
        });
    }
}
