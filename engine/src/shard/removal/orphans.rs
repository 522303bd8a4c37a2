//! Deletes *orphan snapshots*, which arrive while their group has no replica on this node.
//!
//! The task that deletes an orphan deletes all of the group's snapshots, so it must not run while a new replica exists. A *rejoin*, which
//! creates a new replica in place of a deleted one, therefore waits until that task has ended.

use crate::raft::membership::Membership;
use crate::shard::Shard;
use crate::shard::joining::Rejoin;
use crate::snapshot::SnapshotTask;
use crate::types::GroupId;

/// A rejoin that waits for the deletion of orphan snapshots.
pub(super) struct DelayedRejoin {
    pub(super) rejoin: Rejoin,
    /// The last membership that the old replica received.
    pub(super) membership: Membership,
}

/// The pending deletions of a group's orphan snapshots.
#[derive(Default)]
pub(in crate::shard) struct OrphanSnapshots {
    /// The number of deletion tasks that are still running.
    running_deletions: u32,
    pub(super) delayed_rejoin: Option<DelayedRejoin>,
}

impl<P, R> Shard<P, R> {
    /// Deletes an orphan snapshot, by deleting all snapshots of its group.
    pub(in crate::shard) fn delete_orphan_snapshot(&mut self, group: GroupId) {
        // The group's replica may have been deleted just before. Until that removal is durable in the log, a crash would bring back the
        // replica, which needs its snapshots. The removal deletes all snapshots itself once it is durable.
        let removal = self.removing.get(&group);
        if removal.is_some_and(|removal| !removal.is_durable) {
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
    pub(in crate::shard) fn on_orphan_deleted(&mut self, group: GroupId) {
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
}
