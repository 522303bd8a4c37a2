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
//!
//! This file has the interfaces of the state machine and the store. The module `task` runs the snapshot work that may take long, and
//! `restoring` restores a state from a file.

mod cancellable;
mod restoring;
mod task;

use std::io;
use std::sync::Arc;

pub use self::restoring::restore;
pub(crate) use self::task::delete_snapshots;
pub use self::task::{SnapshotDone, SnapshotTask};
use crate::raft::effects::Snapshot;
use crate::space::Account;
use crate::types::{GroupId, Index, NodeId};

/// A point-in-time view of one group's state. Later entries do not change it.
pub trait SnapshotView: Send {
    /// Writes the whole state. Called once, on a thread that may block.
    ///
    /// # Errors
    /// Must fail if `out` fails, or if the state cannot be read. The engine tries again later.
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()>;
}

/// The writer of a snapshot. A state machine writes its main state first, and then any additional named files.
///
/// Writes fail once the node stops, so that the shutdown does not wait for the whole snapshot.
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
///
/// Reads fail once the node stops. The next start restores the snapshot again.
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

    /// Returns the tracker of the disk's free space, in which space for snapshot files is reserved. The tracker's owner must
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

/// Whether a log is long enough to justify a snapshot of the whole state. The log must have at least a quarter of the state's size,
/// not counting the state's first 4 MiB. A snapshot then writes at most four bytes for each logged byte, plus those 4 MiB.
pub fn is_worth_saving(log_bytes: u64, state_bytes: u64) -> bool {
    const CHEAP_BYTES: u64 = 4 << 20;
    log_bytes >= state_bytes.saturating_sub(CHEAP_BYTES) / 4
}
