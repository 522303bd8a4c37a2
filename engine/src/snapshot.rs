//! Snapshots: the state of one group at some log index, which replaces the log up to that index (Raft §7).
//!
//! - **Create.** The state machine returns a point-in-time view, and [`SnapshotStore::save`] writes it to a file. The log is then
//!   compacted. A state machine that keeps its state on disk needs no file before a compaction: it is flushed instead.
//! - **Send.** The leader's transport copies the file into the peer's store, and then delivers `InstallSnapshot` to the peer.
//! - **Install.** The peer durably resets its log to an empty one that begins after the snapshot. Its state machine then restores
//!   the file.
//!
//! Three rules make this safe against crashes:
//! - A file is complete and durable under its final name before the store lists it.
//! - The log is compacted only up to such a file, or up to the state that the state machine has made durable itself.
//! - The state machine restores a received snapshot only after the log has been reset.
//!
//! After a crash, the log therefore continues either from the state machine's state or from a snapshot file.

use std::io;
use std::sync::Arc;

pub use crate::compat::names::forget;
use crate::raft::effects::Snapshot;
use crate::shortage::is_shortage;
use crate::space::Account;
use crate::state_machine::{GroupError, RestoreError, StateError, StateMachine};
use crate::types::{GroupId, Index, NodeId};

/// A point-in-time view of one group's state. Later entries do not change it.
pub trait SnapshotView: Send {
    /// Writes the whole state. Called once, on a thread that may block.
    ///
    /// # Errors
    /// Fails if `out` fails, or if the state cannot be read.
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()>;
}

/// The writer of a snapshot. A state machine writes its main state first, and then any additional named files.
pub trait SnapshotOut: io::Write {
    /// Starts an additional file, to which all following writes go. `name` has at most 255 bytes. Only the state machine
    /// interprets it, and it is never used as a path.
    ///
    /// # Errors
    /// Returns the disk's I/O error.
    fn begin_file(&mut self, name: &str) -> io::Result<()>;
}

/// The reader of a snapshot: the main state first, and then the additional files. It returns only bytes whose checksum is
/// correct, and reports corruption as [`io::ErrorKind::InvalidData`].
pub trait SnapshotIn: io::Read {
    /// Advances to the next additional file and returns its name, or `None` after the last one. Reads then return that file's
    /// bytes. Unread bytes of the previous part are verified and skipped.
    ///
    /// # Errors
    /// Fails on corruption or an I/O error.
    fn next_file(&mut self) -> io::Result<Option<String>>;
}

/// Why a snapshot cannot be read or stored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum SnapshotError {
    /// The snapshot does not exist. Create or fetch another one.
    #[error("group {group}: there is no snapshot at {index}")]
    NotFound { group: GroupId, index: Index },
    /// The file is corrupt, and the store no longer lists it. Create or fetch another snapshot.
    #[error("group {group}: the snapshot at {index} is damaged: {what}")]
    Damaged {
        group: GroupId,
        index: Index,
        what: &'static str,
    },
    /// The disk lacks free space. Retry when it has more.
    #[error("no room for a snapshot: {bytes} bytes are needed")]
    NoRoom { bytes: u64 },
    /// The state machine could not write or restore its state, or the disk failed.
    #[error("a snapshot's file: {0}")]
    Io(#[from] io::Error),
}

/// The snapshot files of all groups of a node. A group has at most a few, and its newest one is used.
pub trait SnapshotStore: Send + Sync + 'static {
    /// Returns a group's snapshots in ascending index order, including those found when the store was opened. Their metadata
    /// and lengths have been checked, but not every byte.
    fn of(&self, group: GroupId) -> Vec<Snapshot>;

    /// Returns the newest snapshot of each group.
    fn newest(&self) -> Vec<(GroupId, Snapshot)>;

    /// Writes a snapshot, and blocks until it is complete and durable under its final name.
    ///
    /// # Errors
    /// A failed write leaves no file behind.
    fn save(
        &self,
        group: GroupId,
        snapshot: &Snapshot,
        view: &mut dyn SnapshotView,
    ) -> Result<(), SnapshotError>;

    /// Opens a snapshot's decoded content, to restore the state from it.
    ///
    /// # Errors
    /// Returns [`SnapshotError::NotFound`], or the reason why the file is unusable.
    fn load(&self, group: GroupId, index: Index) -> Result<Box<dyn SnapshotIn>, SnapshotError>;

    /// Deletes a snapshot if it exists. Open readers can continue to read it.
    ///
    /// # Errors
    /// Returns the disk's I/O error.
    fn remove(&self, group: GroupId, index: Index) -> Result<(), SnapshotError>;

    /// Deletes all of a group's snapshots except the one at `keep`, and returns the deleted indexes.
    ///
    /// If `keep` is `None`, all snapshots are deleted, and the deletion is durable. Snapshots that are still being written or received
    /// are then discarded too: the store will never list them.
    ///
    /// # Errors
    /// Returns the disk's I/O error.
    fn remove_others(
        &self,
        group: GroupId,
        keep: Option<Index>,
    ) -> Result<Vec<Index>, SnapshotError>;

    /// Opens a snapshot's raw file, to send it to a peer.
    ///
    /// # Errors
    /// Returns [`SnapshotError::NotFound`], or the reason why the file is unusable.
    fn open(&self, group: GroupId, index: Index) -> Result<Box<dyn SnapshotFile>, SnapshotError>;

    /// Reads and verifies every byte of a snapshot. Called after a peer could not use it. Blocks.
    ///
    /// # Errors
    /// Returns [`SnapshotError::NotFound`], or the reason why the file is unusable. The store stops listing a corrupt file.
    fn verify(&self, group: GroupId, index: Index) -> Result<(), SnapshotError>;

    /// Starts to receive a snapshot file. The sender has announced its length (`bytes`) and checksum. The store chooses its name.
    ///
    /// # Errors
    /// Returns [`SnapshotError::NoRoom`] before anything is written, if the file would not fit.
    fn receive(
        &self,
        group: GroupId,
        snapshot: &Snapshot,
        bytes: u64,
        checksum: u32,
    ) -> Result<Box<dyn IncomingSnapshot>, SnapshotError>;

    /// Returns the tracker of the disk's free space, in which space for snapshot files is reserved. Whoever owns the tracker must
    /// update it with the measured free space several times a second.
    #[doc(hidden)]
    fn account(&self) -> Option<Arc<Account>> {
        None
    }
}

/// The raw bytes of a complete snapshot file, for sending it to a peer.
pub trait SnapshotFile: Send + Sync {
    /// Its length in bytes.
    fn bytes(&self) -> u64;

    /// CRC-32 of all its bytes.
    fn checksum(&self) -> u32;

    /// Fills `buffer` with the bytes at `offset`. They are not verified, because the receiver verifies them.
    ///
    /// # Errors
    /// Returns the disk's I/O error.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

/// A snapshot file that is being received. Dropping it deletes the partial file.
pub trait IncomingSnapshot: Send {
    /// Returns the number of bytes appended so far.
    fn written(&self) -> u64;

    /// Appends the next bytes.
    ///
    /// # Errors
    /// Returns the disk's I/O error, or [`SnapshotError::Damaged`] if the bytes exceed the announced length.
    fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError>;

    /// Completes the file: verifies every byte, checks that its metadata matches the announced snapshot, and makes it durable
    /// under its final name.
    ///
    /// # Errors
    /// Returns the disk's I/O error, or [`SnapshotError::Damaged`] after deleting a corrupt file.
    fn finish(self: Box<Self>) -> Result<(), SnapshotError>;
}

/// The progress of a snapshot transfer to a peer. Each transfer ends with exactly one of the variants other than `Started`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotSending {
    /// The first chunk is about to be sent.
    Started,
    /// The peer has confirmed the whole file.
    Completed,
    /// The transfer was aborted, because the peer is unreachable or cannot store the file.
    Aborted,
    /// Too many transfers are in progress, from this node or to the peer. Retry later.
    Postponed,
    /// The transfer was aborted, and the file may be corrupt: it cannot be read here, or the peer received corrupt data.
    Suspect,
}

/// The id of an outgoing snapshot transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Travelling {
    /// The group.
    pub group: GroupId,
    /// The receiver.
    pub to: NodeId,
    /// The last index that the snapshot covers.
    pub index: Index,
}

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
        match self {
            Self::Save(group, snapshot, mut view) => {
                let index = snapshot.index;
                match store.save(group, &snapshot, &mut *view) {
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
            Self::Keep(group, index, keep_snapshots_from) => {
                // The log will be compacted up to `index`, so the state must really have reached it. That is checked twice:
                // - Before the flush, because the state machine may have accepted entries without applying them yet.
                // - After the flush, because the group's state may fail during it.
                let is_applied = || machine.applied(group).is_ok_and(|applied| index <= applied);
                let was_applied = is_applied();
                let is_flushed = index == Index::ZERO || machine.flush_group(group)?;
                if !is_flushed || !was_applied || !is_applied() {
                    return Ok(SnapshotDone::NotSaved);
                }
                let removed = remove_older(store, group, keep_snapshots_from);
                Ok(SnapshotDone::Kept { index, removed })
            }
            Self::Restore(group, snapshot) => match restore(machine, store, group, &snapshot) {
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
            Self::Verify(group, index) => Ok(match store.verify(group, index) {
                Ok(()) => SnapshotDone::Verified,
                Err(error @ (SnapshotError::NotFound { .. } | SnapshotError::Damaged { .. })) => {
                    tracing::error!(%group, %index, %error, "a snapshot cannot be sent");
                    SnapshotDone::Unusable(index)
                }
                Err(error) => {
                    tracing::warn!(%group, %index, %error, "a snapshot cannot be checked");
                    SnapshotDone::Verified // an I/O error does not show that the file is corrupt
                }
            }),
        }
    }
}

/// Whether a log is long enough to justify a snapshot of the whole state. The log must have at least a quarter of the state's size,
/// not counting the state's first 4 MiB. A snapshot then writes at most four bytes for each logged byte, plus those 4 MiB.
#[doc(hidden)]
pub fn is_worth_saving(log_bytes: u64, state_bytes: u64) -> bool {
    const CHEAP_BYTES: u64 = 4 << 20;
    log_bytes >= state_bytes.saturating_sub(CHEAP_BYTES) / 4
}

/// The maximum number of retries of a restore that finds the disk full. The state machine waits for free space in each attempt.
const MAX_FULL_DISK_RETRIES: u32 = 10;

/// Restores a group's state from a snapshot. Returns true on success, and false if the snapshot's file is unusable.
///
/// The snapshot at index zero has no file, and stands for the empty state. Restoring it deletes the group's state.
///
/// # Errors
/// Fails if the state machine has failed, as a whole or for this group.
pub fn restore<M: StateMachine>(
    machine: &M,
    store: &dyn SnapshotStore,
    group: GroupId,
    snapshot: &Snapshot,
) -> Result<bool, StateError<M::Error>> {
    let index = snapshot.index;
    if index == Index::ZERO {
        machine.remove(group)?;
        return Ok(true);
    }
    let mut outcome = load_and_restore(machine, store, group, snapshot);
    for _ in 0..MAX_FULL_DISK_RETRIES {
        // A full disk is no fault of the snapshot's file, and space may have been freed meanwhile.
        let is_disk_full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
        if !matches!(&outcome, Err(RestoreError::Snapshot(error)) if is_disk_full(error)) {
            break;
        }
        tracing::warn!(%group, %index, "the disk was full during the restore of a snapshot; retrying");
        outcome = load_and_restore(machine, store, group, snapshot);
    }
    match outcome {
        Ok(()) => Ok(true),
        Err(RestoreError::Group(error)) => Err(StateError::Group(error)),
        Err(RestoreError::Machine(error)) => Err(StateError::Machine(error)),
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
) -> Result<(), RestoreError<M::Error>> {
    let attempt = || {
        let file = store.load(group, snapshot.index);
        let mut file = file.map_err(|error| RestoreError::Snapshot(io::Error::other(error)))?;
        machine.restore(group, snapshot.index, snapshot.term, &mut *file)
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
