//! Restores a group's state from a snapshot file.
//!
//! Transient errors, such as a full disk or a shortage of file descriptors, are retried, because the file may be the group's only copy.

use std::io;

use super::SnapshotStore;
use super::cancellable::{Cancellable, IsCancelled};
use crate::raft::effects::Snapshot;
use crate::shortage::is_shortage;
use crate::state_machine::{GroupError, RestoreError, StateError, StateMachine};
use crate::types::{GroupId, Index};

/// The maximum number of retries of a restore that finds the disk full. The state machine waits for free space in each attempt.
const MAX_FULL_DISK_RETRIES: u32 = 10;

/// Restores a group's state from a snapshot. Returns true on success, and false if the snapshot's file is unusable.
///
/// The snapshot at index zero has no file, and stands for the empty state. Restoring it deletes the group's state.
///
/// # Errors
/// Fails if the state machine has failed, as a whole or for this group. The latter includes its rejection of an intact file.
pub fn restore<M: StateMachine>(
    machine: &M,
    store: &dyn SnapshotStore,
    group: GroupId,
    snapshot: &Snapshot,
) -> Result<bool, StateError<M::Error>> {
    restore_cancellable(machine, store, group, snapshot, &|| false)
}

/// Like [`restore`], but returns false once `is_cancelled` returns true.
pub(super) fn restore_cancellable<M: StateMachine>(
    machine: &M,
    store: &dyn SnapshotStore,
    group: GroupId,
    snapshot: &Snapshot,
    is_cancelled: IsCancelled,
) -> Result<bool, StateError<M::Error>> {
    let index = snapshot.index;
    if index == Index::ZERO {
        machine.remove(group)?;
        return Ok(true);
    }
    let mut outcome = load_and_restore(machine, store, group, snapshot, is_cancelled);
    for _ in 0..MAX_FULL_DISK_RETRIES {
        // A full disk is no fault of the snapshot's file, and space may have been freed meanwhile.
        let is_disk_full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
        if !matches!(&outcome, Err(RestoreError::Snapshot(error)) if is_disk_full(error)) {
            break;
        }
        tracing::warn!(%group, %index, "the disk was full during the restore of a snapshot; retrying");
        outcome = load_and_restore(machine, store, group, snapshot, is_cancelled);
    }
    match outcome {
        Ok(()) => Ok(true),
        Err(RestoreError::Group(error)) => Err(StateError::Group(error)),
        Err(RestoreError::Machine(error)) => Err(StateError::Machine(error)),
        Err(RestoreError::Snapshot(_)) if is_cancelled() => Ok(false),
        // Another copy of an intact file would fail too. As a failure of the group's state, this halts the replica, and its requests
        // for a snapshot back off.
        Err(RestoreError::Snapshot(error)) if store.verify(group, index).is_ok() => {
            let what = format!("the state machine cannot restore the snapshot at {index}: {error}");
            Err(GroupError::Damaged(what).into())
        }
        Err(RestoreError::Snapshot(error)) => {
            tracing::error!(%group, %index, %error, "a snapshot cannot be taken over");
            Ok(false)
        }
    }
}

/// Opens the snapshot's file and restores the state from it. Retries after transient errors, except a full disk, which the caller handles.
fn load_and_restore<M: StateMachine>(
    machine: &M,
    store: &dyn SnapshotStore,
    group: GroupId,
    snapshot: &Snapshot,
    is_cancelled: IsCancelled,
) -> Result<(), RestoreError<M::Error>> {
    let attempt = || {
        let file = store.load(group, snapshot.index);
        let mut file = file.map_err(|error| RestoreError::Snapshot(io::Error::other(error)))?;
        let mut reader = Cancellable {
            inner: &mut *file,
            is_cancelled,
        };
        machine.restore(group, snapshot.index, snapshot.term, &mut reader)
    };
    loop {
        match attempt() {
            // A shortage of file descriptors or memory is transient, and so is a busy resource. The file must not count as lost,
            // because it may be the group's only copy. `pause_for_shortage` sleeps, and returns whether to try again.
            Err(RestoreError::Snapshot(error))
                if (is_shortage(&error) || error.kind() == io::ErrorKind::ResourceBusy)
                    && machine.pause_for_shortage() => {}
            done => return done,
        }
    }
}
