//! Deletes a replica: its log entries, its state and its snapshots. *Removal* in this module's names means this local deletion.
//!
//! 1. The shard (the event loop that runs the replica) drops the replica from memory, and fails its waiting requests.
//! 2. The node's write-ahead log, which all groups share, removes the group's entries. It keeps a *record* of the replica: its term,
//!    its vote and its last membership.
//! 3. When that write is durable, the worker that runs the state machine finishes the group's pending tasks. It then deletes the
//!    group's state (its data in the state machine) and snapshots.
//! 4. The callers that have asked this node to leave the group (`Leave`) get their responses.
//!
//! The group cannot be created here again before step 4. Otherwise the result of an old write or task could be taken for a result
//! of the new replica. After a crash between steps 2 and 4, the log has no replica, and the next startup deletes the remaining
//! data.
//!
//! The shard tracks a group in `turn.scheduled_removals` before step 1, in `removing` until step 4, and in `left_groups` afterwards.
//! `turn` holds the data that all replicas of the shard share, and `turn.out` collects the work that the shard hands to its caller.
//!
//! # Before and after a deletion
//!
//! A replica that may hold the last copy of a write is *exported* before step 1: the node saves its data to a file.
//!
//! A replica is usually deleted because it has left its group. It is also deleted if the group cannot trust its data, for example
//! after a disk was replaced. In that case a *rejoin* follows step 4: a new, empty replica is created, and asks to join the group.
//!
//! An *orphan snapshot* is one that arrives while the group has no replica here. The task that deletes an orphan deletes all of the
//! group's snapshots, so it must not run while a new replica exists. A rejoin therefore also waits until that task has ended.

use std::sync::Arc;

use super::joining::Rejoin;
use super::membership::changed_nodes;
use super::replica::Replica;
use super::turn::Turn;
use super::{AdminResponse, ApplyTask, BatchInFlight, LeaveReply, Shard};
use crate::description::{Description, Standing};
use crate::error::{JoinError, LeaveError, ReadError};
use crate::events::GroupEvent;
use crate::raft::lifecycle::Phase;
use crate::raft::membership::Membership;
use crate::raft::message::Envelope;
use crate::raft::rpc::{Report, Rpc};
use crate::snapshot::{SnapshotDone, SnapshotTask};
use crate::traits::{GroupWrite, StoredGroup};
use crate::types::{GroupId, HardState, Index, Term};

/// A replica that is being deleted.
pub(super) struct PendingRemoval {
    /// Callers that wait for the deletion.
    pub leave_callers: Vec<LeaveReply>,
    /// The rejoin that follows the deletion, if any.
    rejoin: Option<Rejoin>,
    /// The contents of the replica's record (step 2): its term and vote, and its last membership.
    retained: (HardState, Membership),
    /// Whether the replica was quarantined, which means that its disk may have lost a vote or an entry.
    was_quarantined: bool,
    /// Whether the write of step 2 is durable.
    is_durable: bool,
    /// The number of the replica's snapshot tasks (saves and restores) that are still running.
    running_tasks: u32,
    /// Whether step 3 has failed. The next startup then deletes the state, and no rejoin starts before that.
    pub has_deletion_failed: bool,
}

/// A rejoin that waits for the deletion of orphan snapshots.
struct DelayedRejoin {
    rejoin: Rejoin,
    /// The last membership that the old replica received.
    membership: Membership,
}

/// The pending deletions of a group's orphan snapshots.
#[derive(Default)]
pub(super) struct OrphanSnapshots {
    /// The number of deletion tasks that are still running.
    running_deletions: u32,
    delayed_rejoin: Option<DelayedRejoin>,
}

impl PendingRemoval {
    fn membership(&self) -> &Membership {
        let (_, membership) = &self.retained;
        membership
    }

    /// Whether the log must keep a record of the replica, because it may have taken part in its group.
    ///
    /// A term or a membership index above zero shows that the replica has taken part. A quarantined replica may have lost both values,
    /// so it always gets a record.
    fn needs_record(&self) -> bool {
        let (hard_state, membership) = &self.retained;
        hard_state.term > Term::ZERO || membership.index > Index::ZERO || self.was_quarantined
    }
}

impl<P, R> Replica<P, R> {
    /// Stops the replica, because a quorum recovery has left it out. Such a replica is an *outcast*.
    ///
    /// In a *quorum recovery*, an operator continues a group that has lost its quorum with only some of its members. An outcast may hold
    /// the last copy of a write, so it is deleted only after its export.
    pub(super) fn stop_as_outcast(&mut self, turn: &mut Turn<P, R>) {
        tracing::warn!(group = %self.group, "a recovery has cast this replica out: it stays until its export succeeds");
        self.raft.become_outcast();
        self.fail_requests_before_export(turn);
        turn.supervision.outcasts.lock().insert(self.group);
        self.mark_dirty(turn);
    }

    /// Makes an outcast an ordinary replica again, because an operator has chosen it for a new quorum recovery.
    pub(super) fn clear_outcast(&mut self, turn: &mut Turn<P, R>) {
        if turn.supervision.outcasts.lock().remove(&self.group) {
            self.raft.end_outcast();
        }
    }

    /// Emits the events which report that this node has left the group, and clears the group's peer addresses.
    fn announce_leaving(&self, turn: &mut Turn<P, R>, membership: &Membership) {
        let (group, old) = (self.group, self.raft.membership());
        if !self.raft.is_joining() && old != membership {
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

impl<P, R> Shard<P, R> {
    /// At startup, loads the log's record of a group that this node has left. Resumes the rejoin, if the restart has interrupted one.
    pub fn restore_left(&mut self, stored: &StoredGroup, membership: Membership) {
        let record = (stored.hard_state, membership.clone().into());
        self.left_groups.insert(stored.group, record);
        // During a rejoin, the record (`meta`) also has the role and address with which the replica asks to join.
        if let Some(desired_member) = Description::rejoins_as(&stored.meta) {
            self.rejoin(stored.group, Rejoin::resumed(desired_member), membership);
        }
    }

    /// Returns the old replica's last known membership, if the group has a pending rejoin (see `pending_rejoin`).
    pub(super) fn membership_before_rejoin(&self, group: GroupId) -> Option<&Membership> {
        match self.removing.get(&group) {
            Some(removing) if removing.has_deletion_failed => None,
            Some(removing) => removing.rejoin.as_ref().map(|_| removing.membership()),
            None => {
                let orphan_snapshots = self.orphan_snapshots.get(&group)?;
                Some(&orphan_snapshots.delayed_rejoin.as_ref()?.membership)
            }
        }
    }

    /// Returns the group's waiting rejoin. It waits first for the deletion of the replica, and then for that of any orphan snapshots.
    /// The result is `None` if step 3 has failed, because the rejoin must then wait for the node's next startup.
    pub(super) fn pending_rejoin(&mut self, group: GroupId) -> Option<&mut Rejoin> {
        match self.removing.get_mut(&group) {
            Some(removing) => removing
                .rejoin
                .as_mut()
                .filter(|_| !removing.has_deletion_failed),
            None => {
                let orphan_snapshots = self.orphan_snapshots.get_mut(&group)?;
                Some(&mut orphan_snapshots.delayed_rejoin.as_mut()?.rejoin)
            }
        }
    }

    /// Stops a replica as an outcast. The caller then exports its data to a file, and calls [`Self::discard`].
    #[doc(hidden)]
    pub fn stop_replica_for_export(&mut self, group: GroupId) {
        self.with_replica(group, Replica::stop_as_outcast);
    }

    /// Deletes the replica without the consent of its group. Its term and vote stay, as after any removal.
    pub fn discard(&mut self, group: GroupId) {
        self.with_replica(group, |replica, turn| {
            replica.raft.set_rejoins_as(None); // cancels a rejoin that is in progress
            let membership = replica.raft.membership().clone();
            turn.scheduled_removals.insert(group, membership);
        });
    }

    /// Whether an earlier replica of the group is being deleted, or will be after its export. A new replica must not be created
    /// meanwhile, because the deletion would also destroy its files.
    pub(super) fn is_being_removed(&self, group: GroupId) -> bool {
        // The result is false for an exporting replica that will rejoin. A request to join its group would otherwise be refused.
        let will_rejoin =
            (self.groups.get(&group)).is_some_and(|replica| replica.raft.rejoins_as().is_some());
        let phase = self.phase_of(group);
        phase == Some(Phase::Deleting)
            || (phase == Some(Phase::Exporting) && !will_rejoin)
            || self.turn.supervision.is_outcast(group)
    }

    /// Returns the lifecycle phase of this node's replica of a group, or `None` if the node has no record of one.
    pub(super) fn phase_of(&self, group: GroupId) -> Option<Phase> {
        let is_deleting = self.turn.scheduled_removals.contains_key(&group)
            || self.removing.contains_key(&group)
            || self.orphan_snapshots.contains_key(&group);
        if is_deleting {
            return Some(Phase::Deleting);
        }
        let left = || self.left_groups.contains_key(&group).then_some(Phase::Left);
        self.groups.get(&group).map(Replica::phase).or_else(left)
    }

    /// Deletes an orphan snapshot, by deleting all snapshots of its group.
    pub(super) fn delete_orphan_snapshot(&mut self, group: GroupId) {
        // Until the removal is durable, a crash would bring back the replica, which needs its files. Step 3 deletes them later.
        if self.removing.get(&group).is_some_and(|it| !it.is_durable) {
            return;
        }
        self.orphan_snapshots
            .entry(group)
            .or_default()
            .running_deletions += 1;
        let task = SnapshotTask::Forget(group);
        self.turn.out.snapshot_tasks.push(task);
    }

    /// Handles the completion of [`Self::delete_orphan_snapshot`]. The last completion starts a waiting rejoin.
    pub(super) fn on_orphan_deleted(&mut self, group: GroupId) {
        let Some(orphan_snapshots) = self.orphan_snapshots.get_mut(&group) else {
            return;
        };
        orphan_snapshots.running_deletions -= 1;
        if orphan_snapshots.running_deletions > 0 {
            return;
        }
        let orphan_snapshots = self.orphan_snapshots.remove(&group);
        if let Some(delayed) = orphan_snapshots.and_then(|orphans| orphans.delayed_rejoin) {
            self.rejoin(group, delayed.rejoin, delayed.membership);
        }
    }

    /// Starts to delete the replicas that were scheduled for deletion in the previous turn (iteration of the shard's loop).
    pub(super) fn start_scheduled_removals(&mut self) {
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

    /// Runs step 1, and queues the write of step 2.
    fn remove(&mut self, group: GroupId, mut replica: Replica<P, R>, membership: Membership) {
        replica.release_budgets(&mut self.turn);
        // The replica's *description* is its metadata in the log, such as its membership. A queued write of the description is dropped.
        // It would follow the write of step 2 in the same batch, and record the deleted replica as a member again.
        self.turn.descriptions.remove(&group);
        // The group no longer counts towards this node's leaderships, and no longer waits for an export.
        self.turn.leader_balance.lock().set(group, None);
        self.turn.supervision.outcasts.lock().remove(&group);
        self.turn.supervision.pending_exports.lock().remove(&group);
        // A replica that is deleted in order to rejoin is not reported as having left.
        if replica.raft.rejoins_as().is_none() {
            replica.announce_leaving(&mut self.turn, &membership);
        }
        let was_quarantined = replica.raft.is_quarantined();
        let running_tasks = replica.snapshots.running_tasks();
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
            retained: (hard_state, membership),
            was_quarantined,
            is_durable: false,
            running_tasks,
            has_deletion_failed: false,
        };
        // The record takes the place of the replica's description. `Standing::Left` tells the next startup that it is only a record.
        let needs_record = removing.needs_record();
        let description = Description {
            standing: Standing::Left,
            is_witness: false,
            membership: removing.membership().clone(),
        };
        let desired_member = removing.rejoin.as_ref().and_then(Rejoin::member_to_store);
        self.removal_writes.push(GroupWrite {
            remove: true,
            meta: needs_record.then(|| description.encode_with_rejoin(desired_member)),
            hard_state: needs_record.then_some(hard_state),
            ..GroupWrite::new(group)
        });
        self.removing.insert(group, removing);
    }

    /// Continues with step 3 for groups whose removal from the log is durable.
    pub(super) fn on_removals_durable(&mut self, groups: Vec<GroupId>) {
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
    pub(super) fn on_snapshot_done_during_removal(
        &mut self,
        group: GroupId,
        done: &SnapshotDone,
    ) -> bool {
        let Some(removing) = self.removing.get_mut(&group) else {
            return false;
        };
        match done {
            // A save or a restore has ended. The deletion waits for these tasks, but ignores their results.
            // `Kept` is a save that needed no file. `Unsound` is a failed save. `NotTaken` and `Lost` are failed restores.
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

    /// Runs step 4, and starts a pending rejoin unless orphan snapshots are still being deleted.
    fn finish_removal(&mut self, group: GroupId) {
        let Some(removing) = self.removing.remove(&group) else {
            return;
        };
        let last_membership = removing.membership().clone();
        if removing.needs_record() {
            let (hard_state, membership) = removing.retained;
            self.left_groups
                .insert(group, (hard_state, membership.into()));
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

    /// Handles a peer's request for the membership of a group that this node has left.
    ///
    /// The peer may have been removed too, and this node may be the only one that it can still reach. The peer therefore gets a removal
    /// notice if the membership in this node's record omits it.
    pub(super) fn respond_after_leaving(&mut self, envelope: &Envelope) {
        let Some((hard_state, membership)) = self.left_groups.get(&envelope.group) else {
            return;
        };
        let is_membership_request = envelope.message.is_membership_request();
        // The recorded membership normally omits this node, which has left. If it lists this node and others, it may come from a
        // cancelled join, and be just the list that the join's caller supplied. The group never committed such a list, so the peer's
        // absence from it proves nothing.
        let members = &membership.members;
        let is_uncommitted = members.len() > 1 && members.contains_key(&self.turn.config.node);
        if is_membership_request
            && !is_uncommitted
            && !membership.configuration().contains(envelope.from)
        {
            let notice = Rpc::RemovalNotice(Report {
                membership: Arc::clone(membership),
                applied: membership.index,
                history: None, // a history summarizes the sender's log, which is deleted
            });
            // The notice carries the recorded term. A quorum recovery raises the term by a large step, so the peer can detect a recovery.
            self.turn
                .out
                .send
                .push(envelope.reply(notice, hard_state.term));
        }
    }

    /// Fails the callers that wait for a deletion or a rejoin, because a log failure has permanently stopped the shard.
    pub(super) fn fail_removals(&mut self, error: &crate::traits::LogError) {
        for removing in self.removing.values_mut() {
            let leave_callers = removing.leave_callers.drain(..);
            let fenced = || Err(LeaveError::Fenced(error.clone()));
            let fenced = leave_callers.map(|reply| AdminResponse::Leave(reply, fenced()));
            self.turn.out.answers.extend(fenced);
        }
        let rejoins = self
            .removing
            .values_mut()
            .filter_map(|removing| removing.rejoin.take());
        let delayed_rejoins = self
            .orphan_snapshots
            .values_mut()
            .filter_map(|orphans| orphans.delayed_rejoin.take());
        let fenced = rejoins
            .chain(delayed_rejoins.map(|delayed| delayed.rejoin))
            .flat_map(|rejoin| rejoin.into_failures(error));
        self.turn.out.answers.extend(fenced);
    }

    /// Adds the pending writes of step 2 to the next batch of log writes.
    pub(super) fn take_removal_writes(
        &mut self,
        batch: &mut BatchInFlight,
        writes: &mut Vec<GroupWrite>,
    ) {
        let removal_writes = std::mem::take(&mut self.removal_writes);
        let groups = removal_writes.iter().map(|write| write.group);
        batch.removed_groups.extend(groups);
        writes.extend(removal_writes);
    }
}
