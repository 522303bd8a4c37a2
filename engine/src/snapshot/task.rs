//! Snapshot work that may take long: writing, flushing, restoring, verifying and deleting.
//!
//! A snapshot thread runs each [`SnapshotTask`], and reports its outcome as a [`SnapshotDone`]. A group's *state* is its data in the
//! state machine.

use std::io;

use super::cancellable::{Cancellable, IsCancelled};
use super::restoring::restore_cancellable;
use super::{SnapshotError, SnapshotStore, SnapshotView};
use crate::raft::effects::Snapshot;
use crate::state_machine::{GroupError, StateError, StateMachine};
use crate::types::{GroupId, Index};

/// Snapshot work that may take long. It runs on other threads than those that drive Raft and apply entries.
pub enum SnapshotTask {
    /// Writes the view to a file, and deletes older snapshots.
    Save(GroupId, Snapshot, Box<dyn SnapshotView>),
    /// The counterpart of `Save` for a state machine that keeps its state on disk: flushes that state, and writes no snapshot file.
    ///
    /// The fields are `(group, index, keep_snapshots_from)`. The state must become durable up to `index`. The snapshots before
    /// `keep_snapshots_from` are deleted afterwards. An `index` of zero skips the flush, so that the task only deletes snapshots.
    Keep(GroupId, Index, Index),
    /// Restores the state machine from this snapshot.
    Restore(GroupId, Snapshot),
    /// Verifies the snapshot at this index, after a transfer that may have failed because of the file.
    Verify(GroupId, Index),
    /// Deletes the snapshots that were received for a group of which this node has no replica.
    Forget(GroupId),
    /// Deletes a group's state and snapshots.
    Remove(GroupId),
    /// Does no work, and yields [`SnapshotDone::NotSaved`]. It stands in for a `Save` that is impossible, because the group's state
    /// has failed.
    Skip(GroupId),
    /// Does no work, and yields [`SnapshotDone::Postponed`]. It stands in for a `Save` that cannot start at the moment, or that has
    /// become unnecessary.
    Postpone(GroupId),
}

/// The outcome of a [`SnapshotTask`].
///
/// | Task | Success | The group's state is at fault | The snapshot's file is at fault | Another failure, such as an I/O error |
/// |---|---|---|---|---|
/// | `Save` | `Saved` | `Unsound` | | `NotSaved` |
/// | `Keep` (a flush) | `Kept` | | | `NotSaved` |
/// | `Restore` | `Restored` | `NotTaken` | `Lost` | |
/// | `Verify` | `Verified` | | `Unusable` | `Verified` |
/// | `Remove` | `Removed` | `NotRemoved` | | |
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotDone {
    /// The snapshot's file is durable.
    Saved {
        /// The new snapshot.
        snapshot: Snapshot,
        /// The indexes of the older snapshots that were deleted.
        removed: Vec<Index>,
    },
    /// The flush has succeeded: the state is durable, without a snapshot file.
    Kept {
        /// The index up to which the state is durable.
        index: Index,
        /// The indexes of the older snapshots that were deleted.
        removed: Vec<Index>,
    },
    /// A snapshot or a flush has failed, for example because the disk is full or failing. The previous snapshot remains.
    NotSaved,
    /// No snapshot was started. One is created as soon as it is due again.
    Postponed,
    /// The state machine was restored from a snapshot.
    Restored {
        /// The restored snapshot.
        snapshot: Snapshot,
        /// The indexes of the older snapshots that were deleted.
        removed: Vec<Index>,
    },
    /// The snapshot at this index could not be restored, because its file is corrupt or unreadable.
    Lost(Index),
    /// No snapshot was written, because the group's state is corrupt.
    Unsound(GroupError),
    /// The state machine has failed to restore the snapshot at this index. The file may be intact.
    NotTaken(Index, GroupError),
    /// The snapshot is not known to be corrupt: it has passed the verification, or an I/O error prevented the verification.
    Verified,
    /// The verification found the snapshot at this index missing or corrupt, so a new one must be created.
    Unusable(Index),
    /// [`SnapshotTask::Forget`] has ended.
    Forgotten,
    /// The group's state was deleted, and so were the snapshots at these indexes.
    Removed(Vec<Index>),
    /// The group's state could not be deleted. The group cannot start here again until the node's next start has deleted it.
    NotRemoved,
}

impl SnapshotTask {
    /// Returns the task's group.
    pub fn group(&self) -> GroupId {
        match self {
            Self::Save(group, ..)
            | Self::Keep(group, ..)
            | Self::Restore(group, _)
            | Self::Verify(group, _)
            | Self::Forget(group)
            | Self::Remove(group)
            | Self::Skip(group)
            | Self::Postpone(group) => *group,
        }
    }

    /// Runs the task, and blocks until it is done.
    ///
    /// # Errors
    /// Fails if the state machine as a whole has failed. A failure of only this group's state is reported in the outcome.
    pub fn run<M: StateMachine>(
        self,
        machine: &M,
        store: &dyn SnapshotStore,
    ) -> Result<SnapshotDone, M::Error> {
        self.run_cancellable(machine, store, &|| false)
    }

    /// Like [`Self::run`], but a save or a restore fails once `is_cancelled` returns true.
    pub(crate) fn run_cancellable<M: StateMachine>(
        self,
        machine: &M,
        store: &dyn SnapshotStore,
        is_cancelled: IsCancelled,
    ) -> Result<SnapshotDone, M::Error> {
        let restore = |group, snapshot: &Snapshot| {
            restore_cancellable(machine, store, group, snapshot, is_cancelled)
        };
        match self {
            Self::Save(group, snapshot, mut view) => {
                save(machine, store, group, snapshot, &mut *view, is_cancelled)
            }
            Self::Keep(group, index, keep_snapshots_from) => {
                flush(machine, store, group, index, keep_snapshots_from)
            }
            Self::Restore(group, snapshot) => match restore(group, &snapshot) {
                Ok(true) => {
                    let removed = remove_older(store, group, snapshot.index);
                    Ok(SnapshotDone::Restored { snapshot, removed })
                }
                Ok(false) => Ok(SnapshotDone::Lost(snapshot.index)), // the file is unusable
                Err(StateError::Group(error)) => Ok(SnapshotDone::NotTaken(snapshot.index, error)),
                Err(StateError::Machine(error)) => Err(error),
            },
            Self::Skip(_) => Ok(SnapshotDone::NotSaved),
            Self::Postpone(_) => Ok(SnapshotDone::Postponed),
            Self::Forget(group) => {
                delete_snapshots(store, group);
                Ok(SnapshotDone::Forgotten)
            }
            Self::Remove(group) => match machine.remove(group) {
                Ok(()) => Ok(SnapshotDone::Removed(delete_snapshots(store, group))),
                Err(StateError::Group(error)) => {
                    tracing::error!(%group, %error, "the state of a removed group cannot be deleted until the next start");
                    Ok(SnapshotDone::NotRemoved)
                }
                Err(StateError::Machine(error)) => Err(error),
            },
            Self::Verify(group, index) => Ok(verify(store, group, index)),
        }
    }
}

/// Runs [`SnapshotTask::Save`].
fn save<M: StateMachine>(
    machine: &M,
    store: &dyn SnapshotStore,
    group: GroupId,
    snapshot: Snapshot,
    view: &mut dyn SnapshotView,
    is_cancelled: IsCancelled,
) -> Result<SnapshotDone, M::Error> {
    let index = snapshot.index;
    let mut view = Cancellable {
        inner: view,
        is_cancelled,
    };
    match store.save(group, &snapshot, &mut view) {
        // The flush below must not follow a failure of the state machine on another thread.
        _ if is_cancelled() => return Ok(SnapshotDone::NotSaved),
        Ok(()) => {}
        // The view reports a corrupt state as `InvalidData`.
        Err(SnapshotError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
            let error = GroupError::Damaged(error.to_string());
            return Ok(SnapshotDone::Unsound(error));
        }
        Err(error) => {
            tracing::warn!(%group, %index, %error, "a snapshot could not be written; retrying later");
            return Ok(SnapshotDone::NotSaved);
        }
    }
    // The log is compacted next. The state is flushed first, so that a restart does not need to restore the file.
    // `flush_group` returns false if it cannot flush at the moment. That does no harm, because the file is durable.
    machine.flush_group(group)?;
    let removed = remove_older(store, group, snapshot.index);
    Ok(SnapshotDone::Saved { snapshot, removed })
}

/// Runs [`SnapshotTask::Keep`].
fn flush<M: StateMachine>(
    machine: &M,
    store: &dyn SnapshotStore,
    group: GroupId,
    index: Index,
    keep_snapshots_from: Index,
) -> Result<SnapshotDone, M::Error> {
    // The log will be compacted up to `index`, so the state must really have reached it. That is checked twice:
    // - Before the flush, because the state machine may have accepted entries without applying them yet.
    // - After the flush, because the group's state may fail during it.
    let is_applied = || machine.applied(group).is_ok_and(|applied| index <= applied);
    let was_applied = is_applied();
    let is_flushed = index == Index::ZERO || machine.flush_group(group)?;
    let is_durable = is_flushed && was_applied && is_applied();
    if !is_durable {
        return Ok(SnapshotDone::NotSaved);
    }
    let removed = remove_older(store, group, keep_snapshots_from);
    Ok(SnapshotDone::Kept { index, removed })
}

/// Runs [`SnapshotTask::Verify`].
fn verify(store: &dyn SnapshotStore, group: GroupId, index: Index) -> SnapshotDone {
    match store.verify(group, index) {
        Ok(()) => SnapshotDone::Verified,
        Err(error @ (SnapshotError::NotFound { .. } | SnapshotError::Damaged { .. })) => {
            tracing::error!(%group, %index, %error, "a snapshot cannot be sent");
            SnapshotDone::Unusable(index)
        }
        Err(error) => {
            tracing::warn!(%group, %index, %error, "a snapshot cannot be checked");
            SnapshotDone::Verified // an I/O error does not show that the file is corrupt
        }
    }
}

/// Deletes the snapshots of a group that is not on this node, and returns their indexes. If that fails, the node's next start
/// deletes them.
pub(crate) fn delete_snapshots(store: &dyn SnapshotStore, group: GroupId) -> Vec<Index> {
    match store.remove_others(group, None) {
        Ok(removed) => {
            let count = removed.len();
            if count > 0 {
                tracing::info!(%group, count, "deleted the snapshots of a group that is not here");
            }
            removed
        }
        Err(error) => {
            tracing::warn!(%group, %error, "the snapshots of a group that is not here cannot be deleted");
            Vec::new()
        }
    }
}

/// Deletes a group's snapshots before `keep_from`, and returns their indexes. A failed deletion is retried after the next snapshot.
fn remove_older(store: &dyn SnapshotStore, group: GroupId, keep_from: Index) -> Vec<Index> {
    let older = store.of(group).into_iter().map(|snapshot| snapshot.index);
    let older = older.filter(|&index| index < keep_from);
    let is_removed = |index: &Index| match store.remove(group, *index) {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(%group, %index, %error, "an older snapshot cannot be deleted");
            false
        }
    };
    older.filter(is_removed).collect()
}
