//! Deletes a replica from its shard (the event loop that runs it). [The parent module](super) says when that happens.
//!
//! `start_scheduled_removals` is the entry point. A deletion has four steps:
//!
//! 1. `remove` drops the replica from memory, and fails its waiting requests.
//! 2. `take_removal_writes` submits the write that removes its entries. The log keeps a *record*: its term, vote and last membership.
//! 3. `maybe_delete_state` deletes its state and snapshots, once that write is durable.
//! 4. `finish_removal` responds to the callers. It then starts any pending *rejoin*, in which a new, empty replica joins the group.
//!
//! An *orphan snapshot* is a file that arrives while its group has no replica on this node. A separate task deletes such a file.

use super::PendingRemoval;
use super::orphans::DelayedRejoin;
use crate::description::{Description, Standing};
use crate::error::{JoinError, ReadError};
use crate::events::GroupEvent;
use crate::raft::membership::Membership;
use crate::raft::message::Envelope;
use crate::shard::membership::changed_nodes;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::shard::{AdminResponse, ApplyTask, BatchInFlight, Shard};
use crate::snapshot::SnapshotDone;
use crate::traits::GroupWrite;
use crate::types::GroupId;

impl<P, R> Shard<P, R> {
    /// Starts to delete the replicas that were scheduled for deletion in the previous turn (iteration of the shard's loop).
    pub(in crate::shard) fn start_scheduled_removals(&mut self) {
        if self.turn.fatal_error.is_some() {
            return; // a fatal error has stopped the shard
        }
        let scheduled = std::mem::take(&mut self.turn.scheduled_removals);
        if scheduled.is_empty() {
            return; // the usual case
        }
        // Cancel the log reads of all these groups in one pass. A pass for each would stall the shard when thousands leave at once.
        (self.turn.fetches).remove_groups(|group| scheduled.contains_key(&group));
        for batch in &mut self.in_flight {
            // A batch of log writes holds the messages to send once it is durable. They must not acknowledge data that is being deleted.
            let is_for_other_group = |envelope: &Envelope| !scheduled.contains_key(&envelope.group);
            batch.messages.retain(is_for_other_group);
        }
        for (group, membership) in scheduled {
            if let Some(replica) = self.groups.remove(&group) {
                self.remove(group, replica, membership);
            }
        }
    }

    /// Runs step 1, and queues the write of step 2. `membership` is the group's last membership that the replica knows.
    fn remove(&mut self, group: GroupId, mut replica: Replica<P, R>, membership: Membership) {
        replica.release_budgets(&mut self.turn);
        // The replica's *description* is its metadata in the log, such as its membership. A queued write of the description is dropped.
        // It would follow the write of step 2 in the same batch, and record the deleted replica as a member again.
        self.turn.descriptions.remove(&group);
        // The group no longer counts towards this node's leaderships. It also leaves both lists of replicas whose data must be exported
        // to a file. `outcasts` is the list of those that an operator has left out when recovering a group from a loss of quorum.
        self.turn.leader_balance.lock().set(group, None);
        self.turn.supervision.outcasts.lock().remove(&group);
        self.turn.supervision.pending_exports.lock().remove(&group);
        // A replica that is deleted in order to rejoin is not reported as having left.
        if replica.raft.rejoin_target().is_none() {
            replica.announce_leaving(&mut self.turn, &membership);
        }
        // A quarantined replica may have lost its term and membership. The log keeps a record of it even if both are empty.
        let was_quarantined = replica.raft.is_quarantined();
        let running_tasks = replica.snapshots.running_tasks();
        replica.release_bootstrap_callers(&mut self.turn);
        let rejoin = replica.take_rejoin();
        let leave_callers = std::mem::take(&mut replica.transitions().leave_callers);
        let hard_state = replica.raft.retained_hard_state();
        // Idle peers expect no heartbeats, so they must be woken to notice that this replica is gone.
        self.turn
            .out
            .send
            .extend(replica.raft.wake_ups_at_deletion());
        replica.fail_all_requests(&mut self.turn);
        let removing = PendingRemoval {
            leave_callers,
            rejoin,
            hard_state,
            membership,
            was_quarantined,
            is_durable: false,
            running_tasks,
            has_deletion_failed: false,
        };
        // The record takes the place of the replica's description. `Standing::Left` tells the next startup that it is only a record.
        let needs_record = removing.needs_record();
        let description = Description {
            rejoin_target: removing.rejoin.as_ref().map(|rejoin| rejoin.target.clone()),
            ..Description::new(Standing::Left, removing.membership.clone())
        };
        self.removal_writes.push(GroupWrite {
            remove: true,
            meta: needs_record.then(|| description.encode()),
            hard_state: needs_record.then_some(hard_state),
            ..GroupWrite::new(group)
        });
        self.removing.insert(group, removing);
    }

    /// Adds the pending writes of step 2 to the next batch of log writes.
    pub(in crate::shard) fn take_removal_writes(
        &mut self,
        batch: &mut BatchInFlight,
        writes: &mut Vec<GroupWrite>,
    ) {
        let removal_writes = std::mem::take(&mut self.removal_writes);
        let groups = removal_writes.iter().map(|write| write.group);
        batch.removed_groups.extend(groups);
        writes.extend(removal_writes);
    }

    /// Continues with step 3 for groups whose removal from the log is durable.
    pub(in crate::shard) fn on_removals_durable(&mut self, groups: Vec<GroupId>) {
        for group in groups {
            if let Some(removing) = self.removing.get_mut(&group) {
                removing.is_durable = true;
                self.maybe_delete_state(group);
            }
        }
    }

    /// Runs step 3 once the removal is durable, and the replica's snapshot tasks have ended.
    fn maybe_delete_state(&mut self, group: GroupId) {
        let removing = self.removing.get(&group);
        if removing.is_some_and(|removing| removing.is_durable && removing.running_tasks == 0) {
            self.turn.out.apply.push(ApplyTask::Remove(group));
        }
    }

    /// Handles the end of a snapshot task if the group's replica is being deleted. Returns whether that is the case.
    pub(in crate::shard) fn on_snapshot_done_during_removal(
        &mut self,
        group: GroupId,
        done: &SnapshotDone,
    ) -> bool {
        let Some(removing) = self.removing.get_mut(&group) else {
            return false;
        };
        match done {
            // A save or a restore has ended. The deletion waits for these tasks, but ignores their results.
            // `Kept` is a completed flush. `Unsound` is a save that has found the state corrupt. `NotTaken` and `Lost` are failed restores.
            SnapshotDone::Saved { .. }
            | SnapshotDone::Kept { .. }
            | SnapshotDone::NotSaved
            | SnapshotDone::Postponed
            | SnapshotDone::Restored { .. }
            | SnapshotDone::Unsound(..)
            | SnapshotDone::NotTaken(..)
            | SnapshotDone::Lost(_) => {
                removing.running_tasks = removing.running_tasks.saturating_sub(1);
                self.maybe_delete_state(group);
            }
            // Step 3 has deleted the state and the snapshots.
            SnapshotDone::Removed(removed) => {
                self.turn.emit_snapshots_deleted(group, removed);
                self.finish_removal(group);
            }
            // Step 3 has failed.
            SnapshotDone::NotRemoved => {
                removing.has_deletion_failed = true;
                // The `Leave` calls still succeed, because the replica is already gone from the log.
                let leave_callers = removing.leave_callers.drain(..);
                let responses = leave_callers.map(|reply| AdminResponse::Leave(reply, Ok(())));
                self.turn.out.answers.extend(responses);
            }
            // The deletion does not wait for the verification of a file, or for the deletion of orphan snapshots.
            SnapshotDone::Verified | SnapshotDone::Unusable(_) | SnapshotDone::Forgotten => {}
        }
        true
    }

    /// Runs step 4. A pending rejoin waits while orphan snapshots are being deleted, because that task would also delete the snapshots
    /// of the new replica.
    fn finish_removal(&mut self, group: GroupId) {
        let Some(removing) = self.removing.remove(&group) else {
            return;
        };
        let last_membership = removing.membership.clone();
        if removing.needs_record() {
            let record = (removing.hard_state, removing.membership.into());
            self.left_groups.insert(group, record);
        }
        let leave_callers = removing.leave_callers.into_iter();
        let responses = leave_callers.map(|reply| AdminResponse::Leave(reply, Ok(())));
        self.turn.out.answers.extend(responses);
        match (removing.rejoin, self.orphan_snapshots.get_mut(&group)) {
            (Some(rejoin), Some(orphan_snapshots)) => {
                orphan_snapshots.delayed_rejoin = Some(DelayedRejoin {
                    rejoin,
                    membership: last_membership,
                });
            }
            (Some(rejoin), None) => self.rejoin(group, rejoin, last_membership),
            (None, _) => {} // no rejoin follows
        }
    }
}

impl<P, R> Replica<P, R> {
    /// Emits the events which report that this node has left the group, and clears the group's peer addresses.
    fn announce_leaving(&self, turn: &mut Turn<P, R>, membership: &Membership) {
        let (group, old) = (self.group, self.raft.membership());
        if !self.raft.must_join() && old != membership {
            turn.emit(GroupEvent::MembershipChanged {
                group,
                membership: membership.clone().into(),
                changed: changed_nodes(old, membership),
            });
        }
        turn.emit(GroupEvent::Left { group });
        turn.out.peers.push((group, Vec::new()));
    }

    /// Fails all requests that wait for this replica.
    fn fail_all_requests(mut self, turn: &mut Turn<P, R>) {
        let group = self.group;
        self.fail_requests(turn, &ReadError::UnknownGroup(group));
        for (_, reply) in self.transitions().join_callers.drain(..) {
            let removed = Err(JoinError::Removed(group));
            turn.respond(AdminResponse::Join(reply, removed));
        }
    }
}
