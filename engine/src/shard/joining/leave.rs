//! Handles this node's requests to leave a group, and the cancellation of a join or a leave.
//!
//! A member asks its leader to remove it. A **joining** replica, which has not received the group's state yet, may be deleted without
//! asking. In both cases, the caller gets its response when the replica has been deleted.
//!
//! A request may arrive during a [rejoin](crate::shard::rejoining). The leader would ignore it then, so it waits until the rejoin has
//! ended. `raft.rejoin_target()` is `Some` meanwhile.

use crate::error::LeaveError;
use crate::raft::extensions::joining::DesiredMembership;
use crate::raft::lifecycle::Deletion;
use crate::raft::membership::MemberRole;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::shard::{AdminResponse, LeaveReply, Shard};
use crate::types::GroupId;

impl<P, R> Shard<P, R> {
    /// Handles a request to leave a group. `self.turn` is the state that all replicas of this shard (event loop) share.
    pub(in crate::shard) fn on_leave(&mut self, group: GroupId, reply: LeaveReply) {
        if let Some(rejoin) = self.pending_rejoin(group) {
            // The old replica or its files are being deleted, and the new replica does not exist yet. The new one takes over this caller.
            rejoin.leave_callers.push(reply);
            return;
        }
        let turn = &mut self.turn;
        let result = if let Some(error) = &turn.fatal_error {
            Err(LeaveError::Fenced(error.clone())) // the node has stopped serving
        } else if let Some(removing) = self.removing.get_mut(&group) {
            if !removing.has_deletion_failed {
                removing.leave_callers.push(reply); // the caller waits for the deletion that is already running
                return;
            }
            Ok(()) // the node has left: the replica is gone from the log, and only the clean-up of its files has failed
        } else if let Some(replica) = self.groups.get_mut(&group) {
            return replica.on_leave(turn, reply);
        } else if self.left_groups.contains_key(&group) {
            Ok(())
        } else {
            Err(LeaveError::NotAMember(group))
        };
        turn.respond(AdminResponse::Leave(reply, result));
    }
}

impl<P, R> Replica<P, R> {
    /// Starts to leave the group. The caller waits in `transitions().leave_callers` until the replica has been deleted.
    fn on_leave(&mut self, turn: &mut Turn<P, R>, reply: LeaveReply) {
        // A replica whose log has diverged from the group's cannot ask for its removal. It is deleted after an *export*, which saves its
        // data to a file. The condition is true for such a replica, and for one that already awaits its export and deletion.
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
        } else if self.raft.rejoin_target().is_none() {
            // No rejoin is running, so the node asks to leave at once. Otherwise `end_rejoin` asks later.
            self.set_desired_membership(turn, Some(DesiredMembership::Leave));
        }
    }

    /// Whether the replica can be deleted without its group's consent: it has no log, and the group does not depend on it.
    fn may_leave_unilaterally(&self) -> bool {
        self.phase().rights().deletion == Deletion::OnRequest && !self.raft.may_count_as_member()
    }

    /// Returns an error if other members would remain, but none of them is a voter with data.
    fn leave_error(&self) -> Option<LeaveError> {
        let membership = self.raft.membership();
        let own_id = self.raft.node();
        let mut others = membership.members.iter().filter(|(id, _)| **id != own_id);
        let has_other_member = others.clone().next().is_some();
        let has_other_voter = others.any(|(_, member)| member.role == MemberRole::Voter);
        (has_other_member && !has_other_voter).then_some(LeaveError::LastVoter)
    }

    /// Cancels the pending requests to join or leave. A joining replica that no leader has contacted is deleted. A replica that
    /// is already a member continues to catch up.
    pub(in crate::shard) fn cancel_join_or_leave(&mut self, turn: &mut Turn<P, R>) {
        self.transitions().join_callers.clear();
        self.transitions().leave_callers.clear();
        let should_delete = self.may_leave_unilaterally();
        // The node starts a rejoin by itself, so a caller cannot cancel it. During a rejoin, the replica keeps asking to join.
        let rejoin_target = self.raft.rejoin_target().cloned();
        self.set_desired_membership(turn, rejoin_target.map(DesiredMembership::Join));
        if should_delete {
            self.abandon_join(turn);
        }
    }

    /// Deletes a joining replica. That is safe, because it has acknowledged no entries, and the log keeps its vote.
    fn abandon_join(&mut self, turn: &mut Turn<P, R>) {
        let membership = self.raft.membership().clone();
        self.schedule_deletion(turn, membership);
    }
}
