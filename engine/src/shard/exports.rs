//! Keeps a replica from being deleted or overwritten until its data is saved, if it may hold the only copy of that data.
//!
//! Saving the replica's state to a file is an **export**. The shard (the event loop that runs the replica) only lists the group in
//! `pending_exports`. The server polls that set, writes the file, and then calls [`Shard::discard_exported`].
//!
//! An export is needed in three cases:
//!
//! 1. The group has removed the replica, and there is no proof that a quorum has all its data. The replica applies its whole log,
//!    is exported, and is deleted.
//! 2. The replica is in **conflict**: a peer, its **rival**, has a different history (log) of the same group, for example because
//!    the group was bootstrapped twice. The replica stops until an operator asks this node to leave the group (`Leave`). The replica
//!    then proceeds as in case 1.
//! 3. The replica has missed so many leaders that it cannot verify that its log is part of the group's history
//!    (`raft/extensions/lineage.rs`). It is exported, and then follows its group again.
//!
//! While the replica waits for its export, it is in `Phase::Exporting` (cases 1 and 2), or `raft.needs_export()` is true (case 3).
//! It serves no clients meanwhile. `stop_serving` takes the reason for that as a `Withdrawal`, in which `Kept` means "kept for an export".
//!
//! An application that embeds the engine may not support exports. The replica is then deleted without an export when `Leave` is
//! called (cases 1 and 2), or follows its group at once (case 3).

use bytes::Bytes;

use super::replica::Replica;
use super::turn::Turn;
use super::{ApplyTask, Shard};
use crate::apply::ApplyState;
use crate::error::ReadError;
use crate::raft::lifecycle::Phase;
use crate::raft::membership::Membership;
use crate::state_machine::Withdrawal;
use crate::types::GroupId;

impl<P, R> Replica<P, R> {
    /// Handles a quorum's confirmation that the group continues without this replica (case 1).
    ///
    /// The replica is deleted, but is exported first if it may hold the last copy of a write. A witness (a voter without data) is
    /// never exported.
    ///
    /// `reported_membership` is the group's membership according to the peers. The node keeps it after the deletion, as the record
    /// of the removal.
    pub(super) fn delete_or_keep_for_export(
        &mut self,
        turn: &mut Turn<P, R>,
        reported_membership: Membership,
    ) {
        if self.raft.may_hold_last_copy() && !self.is_witness {
            self.stop_for_export(turn, reported_membership);
        } else {
            self.schedule_deletion(turn, reported_membership);
        }
    }

    /// Schedules the replica's deletion for the next turn (iteration of the shard's loop).
    pub(super) fn schedule_deletion(
        &mut self,
        turn: &mut Turn<P, R>,
        reported_membership: Membership,
    ) {
        turn.scheduled_removals
            .insert(self.group, reported_membership);
        turn.out.wants_turn = true;
    }

    /// Stops the replica, and lists it for an export after which it is deleted (cases 1 and 2).
    pub(super) fn stop_for_export(
        &mut self,
        turn: &mut Turn<P, R>,
        reported_membership: Membership,
    ) {
        tracing::warn!(group = %self.group, "{}", Withdrawal::Kept.cause());
        self.raft.become_exporting(reported_membership);
        self.prepare_export(turn);
        self.stop_serving(turn, Withdrawal::Kept);
        turn.supervision.pending_exports.lock().insert(self.group);
        self.mark_dirty(turn); // the shard collects the replica's output at the end of the turn
        turn.out.wants_turn = true;
    }

    /// Stores that the replica has stopped, and fails its requests.
    ///
    /// A stopped replica applies its uncommitted entries too. It may do so only once its stop is durable, so the apply tasks are held
    /// back until then. Otherwise:
    ///
    /// 1. The replica applies those entries, and the node restarts before the export.
    /// 2. The replica reports those entries as committed.
    /// 3. Its group finds a false conflict, or adopts the false commit index.
    pub(super) fn prepare_export(&mut self, turn: &mut Turn<P, R>) {
        self.fail_requests_before_export(turn);
        self.transitions().held_apply_tasks.get_or_insert_default(); // `Some` holds the tasks back
        self.write_description(turn);
    }

    /// Fails all waiting requests of a replica that is about to apply its uncommitted entries for an export. Otherwise:
    ///
    /// 1. A leader appends a proposal, and is cut off.
    /// 2. An operator recovers the group without it.
    /// 3. The former leader applies its whole log, and reports success for a write that the group does not have.
    pub(super) fn fail_requests_before_export(&mut self, turn: &mut Turn<P, R>) {
        self.fail_requests(turn, &ReadError::Stateless(self.group));
        // The worker that applies entries keeps an `ApplyState` for each group, in which the appended proposals wait for their results.
        // The task `Attach` replaces it with an empty one, which fails those proposals. During a move to another shard, the worker has no
        // `ApplyState` for the group. This method is then called again when the move ends.
        if !self.is_moving() {
            let task = ApplyTask::Attach(self.group, ApplyState::default());
            turn.out.apply.push(task);
        }
    }

    /// Requests the export of a replica that cannot verify its history (case 3), once all committed entries are applied.
    /// The export is skipped if the replica has no usable state, or the application does not support exports.
    pub(super) fn maybe_export_unverified_replica(&mut self, turn: &mut Turn<P, R>) {
        if !self.raft.needs_export() {
            return;
        }
        // `supervision` is the state that the shard shares with the server.
        let (log, supervision) = (self.raft.log(), &turn.supervision);
        // The state is unusable if it must be restored from a snapshot, or if an entry could not be applied (`is_halted`).
        let has_usable_state = !self.is_witness && !log.needs_snapshot() && !log.is_halted();
        if !has_usable_state || !supervision.exports_enabled() {
            self.resume_after_export(turn);
        } else if log.applied() >= log.commit()
            && supervision.pending_exports.lock().insert(self.group)
        {
            // `insert` is false for a group that is already listed, so this branch runs once for each export.
            tracing::warn!(group = %self.group, "the group has had too many leaders since this replica's last entry to show that it has that entry: the replica follows after its export");
            self.stop_serving(turn, Withdrawal::Kept);
        }
    }

    /// Ends case 3: lets the replica follow its group again, after its export has completed or was skipped.
    fn resume_after_export(&mut self, turn: &mut Turn<P, R>) {
        self.raft.on_exported();
        // Case 1 or 2 may have begun meanwhile. The replica then stays listed for that second export.
        if self.phase() != Phase::Exporting {
            turn.supervision.pending_exports.lock().remove(&self.group);
        }
        if self.failure().is_none() {
            // A replica normally announces that it can serve when it has restored a snapshot. A pending export suppresses that
            // announcement, so it is made here.
            self.announce_ready(turn);
        }
    }

    /// Handles `Leave` for a replica that cannot ask its group for removal, and returns whether the call was handled:
    /// - A replica that a conflict has stopped is listed for its export and deletion (case 2). The result is true.
    /// - A replica that already awaits its export and deletion needs no further action. The result is true.
    /// - Any other replica must leave in the normal way. The result is false.
    pub(super) fn try_leave_by_export(&mut self, turn: &mut Turn<P, R>) -> bool {
        if self.phase() != Phase::Exporting {
            // A replica with a rival keeps serving while its own history has a leader. Only a stopped replica leaves by an export.
            let rival_membership = self
                .raft
                .rival_membership()
                .filter(|_| self.raft.is_stopped_by_conflict());
            let Some(reported_membership) = rival_membership.cloned() else {
                return false;
            };
            self.raft.set_rejoin_target(None); // the node does not join the group again after the deletion
            self.set_desired_membership(turn, None); // cancels any request to join or leave
            self.stop_for_export(turn, reported_membership);
        }
        true
    }

    /// Handles three situations, one in each branch:
    ///
    /// - A `Leave` call waits for an export.
    /// - A conflict stops the replica.
    /// - A conflict has ended.
    ///
    /// The shard calls this whenever it collects the replica's output. The call does nothing for a healthy replica.
    pub(super) fn handle_conflict_or_waiting_leave(&mut self, turn: &mut Turn<P, R>) {
        if let Some(reported_membership) = self.raft.membership_after_export() {
            // The replica is in `Phase::Exporting`. If the application supports no exports, a waiting `Leave` call deletes it.
            let is_leaving =
                self.has_transition(|transitions| !transitions.leave_callers.is_empty());
            if is_leaving && !turn.supervision.exports_enabled() {
                self.schedule_deletion(turn, reported_membership.clone());
            }
        } else if self.raft.is_stopped_by_conflict() {
            self.on_conflict(turn);
        } else if self.withdrawal() == Some(Withdrawal::Conflict)
            && self.is_uncounted_or_rejoining()
        {
            // The conflict has ended, but another reason keeps the replica from serving, and is reported in its place. Either the replica
            // is joining its group again, or it is *uncounted*: its disk was wiped, so the group does not count it as a member.
            self.stop_serving(turn, Withdrawal::Uncounted);
        }
    }

    /// Stops serving because of a conflict. If the replica has no client data and the node is configured to rejoin automatically,
    /// the node also deletes the replica. A new, empty replica then joins the rival's copy of the group.
    fn on_conflict(&mut self, turn: &mut Turn<P, R>) {
        // If this node's wiped disk has caused the conflict, the operator is told about the disk (`Uncounted`) instead of the conflict.
        let reason = if self.raft.rivals_show_disk_was_wiped() {
            Withdrawal::Uncounted
        } else {
            Withdrawal::Conflict
        };
        if self.withdrawal() != Some(reason) {
            let nodes: Vec<u32> = self.raft.rivals().iter().map(|id| id.get()).collect();
            let (cause, remedy) = (reason.cause(), reason.remedy());
            tracing::error!(group = %self.group, ?nodes, "{cause}. {remedy}");
            self.stop_serving(turn, reason);
        }
        // `rival_membership_to_join` is `Some` only if the replica is proven to have no client data.
        if let Some(reported_membership) = self.raft.rival_membership_to_join().cloned() {
            self.join_instead(turn, reported_membership);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Sets the predicate that recognizes internal commands, which hold no client data. A replica with only such commands has
    /// nothing to export, so it may be deleted when it meets a rival.
    pub(crate) fn with_no_client_data_predicate(
        mut self,
        has_no_client_data: impl Fn(&Bytes) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.turn.has_no_client_data = Box::new(has_no_client_data);
        self
    }

    /// Reports that the export of `group` is written. The replica then follows its group again (case 3), or is deleted (cases 1
    /// and 2). The call has no effect on a replica that does not wait for an export.
    pub fn discard_exported(&mut self, group: GroupId) {
        self.with_replica(group, |replica, turn| {
            if replica.raft.needs_export() {
                replica.resume_after_export(turn);
                replica.mark_dirty(turn);
            } else if let Some(reported_membership) =
                replica.raft.membership_after_export().cloned()
            {
                replica.schedule_deletion(turn, reported_membership);
            }
        });
    }
}
