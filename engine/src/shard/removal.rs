//! Deletes a replica: its log entries, its state and its snapshots. *Removal* in this module's names means this local deletion.
//!
//! 1. The shard (the event loop that runs the replica) drops the replica from memory, and fails its waiting requests.
//! 2. The node's write-ahead log, which all groups share, removes the group's entries. It keeps a *record* of the replica: its term,
//!    its vote and its last membership.
//! 3. When that write is durable, the worker that runs the state machine finishes the group's pending tasks. It then deletes the
//!    group's state (its data in the state machine) and snapshots.
//! 4. The callers that have asked this node to leave the group (`Leave`) get their responses.
//!
//! The group cannot be created here again before step 4. Otherwise the result of an old write or task could be mistaken for a result
//! of the new replica. If the node crashes between steps 2 and 4, its next startup deletes the remaining data.
//!
//! The module `steps` runs these four steps, and `records` uses the record afterwards. This file answers queries about the deletions
//! in progress. A group moves through three fields of the shard:
//!
//! - It is in `turn.scheduled_removals` before step 1. `turn` holds the data that all replicas of the shard share.
//! - It is in `removing` from step 1 to step 4.
//! - Its record is in `left_groups` afterwards.
//!
//! # Before and after a deletion
//!
//! A replica that may hold the last copy of a write is *exported* before step 1: the node saves its data to a file.
//! One example is an *outcast*: a replica that an operator has left out when recovering a group that had lost its quorum (module
//! `outcasts`).
//!
//! A replica is usually deleted because it has left its group. It is also deleted if the group cannot trust its data, for example
//! after a disk was replaced. In that case a *rejoin* follows step 4: a new, empty replica is created, and asks to join the group.
//!
//! An *orphan snapshot* is one that arrived while the group had no replica here. The module `orphans` deletes such snapshots. A
//! rejoin also waits for that deletion, which would otherwise destroy the new replica's snapshots.

mod orphans;
mod outcasts;
mod records;
mod steps;

pub(super) use self::orphans::OrphanSnapshots;
use super::joining::Rejoin;
use super::replica::Replica;
use super::{AdminResponse, LeaveReply, Shard};
use crate::error::{LeaveError, NodeFailure};
use crate::raft::lifecycle::Phase;
use crate::raft::membership::Membership;
use crate::types::{GroupId, HardState, Index, Term};

/// A replica that is being deleted.
pub(super) struct PendingRemoval {
    /// Callers that wait for the deletion.
    pub leave_callers: Vec<LeaveReply>,
    /// The rejoin that follows the deletion, if any.
    rejoin: Option<Rejoin>,
    /// The replica's term and vote, for its record (step 2).
    hard_state: HardState,
    /// The replica's last membership, for its record.
    membership: Membership,
    /// Whether the replica was quarantined: a repair had discarded its log, and had kept its state.
    was_quarantined: bool,
    /// Whether the write of step 2 is durable.
    is_durable: bool,
    /// The number of the replica's snapshot tasks (saves and restores) that are still running.
    running_tasks: u32,
    /// Whether step 3 has failed. The deletion, and any rejoin, must then wait for the node's next startup.
    pub has_deletion_failed: bool,
}

impl PendingRemoval {
    /// Whether the log must keep a record of the replica, because it may have taken part in its group.
    ///
    /// A term or a membership index above zero shows that the replica has taken part. A quarantined replica may have lost both values,
    /// so it always gets a record.
    fn needs_record(&self) -> bool {
        let has_taken_part =
            self.hard_state.term > Term::ZERO || self.membership.index > Index::ZERO;
        has_taken_part || self.was_quarantined
    }
}

impl<P, R> Shard<P, R> {
    /// Returns the old replica's last known membership, if the group has a pending rejoin (see `pending_rejoin`).
    pub(super) fn membership_before_rejoin(&self, group: GroupId) -> Option<&Membership> {
        match self.removing.get(&group) {
            Some(removing) if removing.has_deletion_failed => None,
            Some(removing) => removing.rejoin.as_ref().map(|_| &removing.membership),
            None => {
                let orphan_snapshots = self.orphan_snapshots.get(&group)?;
                Some(&orphan_snapshots.delayed_rejoin.as_ref()?.membership)
            }
        }
    }

    /// Returns the group's waiting rejoin. It waits first for the deletion of the replica, and then for that of any orphan snapshots.
    /// The result is `None` if step 3 has failed, because the rejoin must then wait for the node's next startup.
    pub(super) fn pending_rejoin(&mut self, group: GroupId) -> Option<&mut Rejoin> {
        if let Some(removing) = self.removing.get_mut(&group) {
            return removing
                .rejoin
                .as_mut()
                .filter(|_| !removing.has_deletion_failed);
        }
        let orphan_snapshots = self.orphan_snapshots.get_mut(&group)?;
        Some(&mut orphan_snapshots.delayed_rejoin.as_mut()?.rejoin)
    }

    /// Deletes the replica without the consent of its group. Its term and vote stay, as after any removal.
    pub fn discard(&mut self, group: GroupId) {
        self.with_replica(group, |replica, turn| {
            replica.raft.set_rejoin_target(None); // cancels a rejoin that is in progress
            let membership = replica.raft.membership().clone();
            turn.scheduled_removals.insert(group, membership);
        });
    }

    /// Whether an earlier replica of the group is being deleted, or will be after its export. A new replica must not be created
    /// meanwhile, because the deletion would also destroy its files.
    pub(super) fn is_being_removed(&self, group: GroupId) -> bool {
        // A replica that is exported before a rejoin is exempt, so that the node still accepts a request to join this group.
        let will_rejoin =
            (self.groups.get(&group)).is_some_and(|replica| replica.raft.rejoin_target().is_some());
        let phase = self.phase_of(group);
        phase == Some(Phase::Deleting)
            || (phase == Some(Phase::Exporting) && !will_rejoin)
            || self.turn.supervision.is_outcast(group)
    }

    /// Returns the lifecycle phase of this node's replica of a group, such as `Member`, `Deleting` or `Left`. The result is `None` if
    /// the node knows of no present or former replica.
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

    /// Fails the callers that wait for a deletion or a rejoin, because a log failure has *fenced* (permanently stopped) the shard.
    /// The responses go to `turn.out`, the shard's output.
    pub(super) fn fail_removals(&mut self, error: &NodeFailure) {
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
}
