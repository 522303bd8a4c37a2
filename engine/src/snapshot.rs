//! Snapshots: the state of one group after some entry, in place of the log up to it (Raft §7).
//!
//! ```text
//! none made   the machine keeps its state ─ StateMachine::flush ─▶ compact the log
//! made here   apply stage ─ StateMachine::snapshot ─▶ view ─ SnapshotStore::save ─▶ file ─▶ compact the log
//! sent        leader's core ─ InstallSnapshot ─▶ Transport::send_snapshot ─▶ the peer's store ─▶ its core
//! taken over  the log restarts behind it, durably ─▶ SnapshotStore::load ─▶ StateMachine::restore
//! ```
//! A file is whole and durable under its name before anybody is told of it; the log forgets entries
//! only behind such a file, or behind what the machine keeps by itself; and the state machine takes one over only when the log has restarted
//! behind it. So after a crash at any moment the state is what the machine kept, or it is behind the
//! log's beginning, and the file is there to start from.

use std::io;
use std::sync::Arc;

use crate::raft::effects::Snapshot;
use crate::shortage::is_shortage;
use crate::space::Account;
use crate::state_machine::{GroupError, RestoreError, StateError, StateMachine};
use crate::types::{GroupId, Index, NodeId};

/// The state of one group at one moment. Later entries do not change it.
pub trait SnapshotView: Send {
    /// Writes all of it; called once, on a thread that may block.
    ///
    /// # Errors
    /// What `out` said, or why the state cannot be read.
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()>;
}

/// Where a state machine writes its snapshot: the state first, then files that it keeps beside it.
pub trait SnapshotOut: io::Write {
    /// What is written from here on is the file `name`. Names of up to 255 bytes mean something to
    /// the machine alone: no path is ever made of them.
    ///
    /// # Errors
    /// What the disk says.
    fn begin_file(&mut self, name: &str) -> io::Result<()>;
}

/// A snapshot being read: the state first, then the files beside it. No byte comes out of it whose
/// checksum was not right; damage is an [`io::ErrorKind::InvalidData`].
pub trait SnapshotIn: io::Read {
    /// Goes on to the next file beside the state; reading then gives its bytes. What was not read
    /// of the part before is skipped, but checked. `None`: there are no more.
    ///
    /// # Errors
    /// Damage, or what the disk says.
    fn next_file(&mut self) -> io::Result<Option<String>>;
}

/// Why a snapshot cannot be had or kept.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum SnapshotError {
    /// Make or fetch another one.
    #[error("group {group}: there is no snapshot at {index}")]
    NotFound { group: GroupId, index: Index },
    /// The file is set aside: make or fetch another one.
    #[error("group {group}: the snapshot at {index} is damaged: {what}")]
    Damaged {
        group: GroupId,
        index: Index,
        what: &'static str,
    },
    /// Try again when there is room.
    #[error("no room for a snapshot: {bytes} bytes are needed")]
    NoRoom { bytes: u64 },
    /// The state machine could not write or take over its state, or the disk failed.
    #[error("a snapshot's file: {0}")]
    Io(#[from] io::Error),
}

/// The files of snapshots of all groups of a node. At most a few of each group, the newest counts.
pub trait SnapshotStore: Send + Sync + 'static {
    /// The snapshots of a group by rising index, as found when the store was opened and since then.
    /// Their descriptions and lengths are checked, not yet every byte.
    fn of(&self, group: GroupId) -> Vec<Snapshot>;

    /// The newest snapshot of each group.
    fn newest(&self) -> Vec<(GroupId, Snapshot)>;

    /// Writes a snapshot; it is whole and durable under its name when this returns. Blocks.
    ///
    /// # Errors
    /// Nothing is left behind then.
    fn save(
        &self,
        group: GroupId,
        snapshot: &Snapshot,
        view: &mut dyn SnapshotView,
    ) -> Result<(), SnapshotError>;

    /// Opens a snapshot to take it over.
    ///
    /// # Errors
    /// [`SnapshotError::NotFound`], or what is wrong with the file.
    fn load(&self, group: GroupId, index: Index) -> Result<Box<dyn SnapshotIn>, SnapshotError>;

    /// Deletes a snapshot, if it is there. Who still reads it goes on reading it.
    ///
    /// # Errors
    /// What the disk says.
    fn remove(&self, group: GroupId, index: Index) -> Result<(), SnapshotError>;

    /// Deletes a group's snapshots but the one at `keep`, if that is there; with `None` all of them,
    /// durably, and what is being written or received of the group is never listed. Returns what was
    /// deleted.
    ///
    /// # Errors
    /// What the disk says.
    fn remove_others(
        &self,
        group: GroupId,
        keep: Option<Index>,
    ) -> Result<Vec<Index>, SnapshotError>;

    /// Opens a snapshot's file to send it.
    ///
    /// # Errors
    /// [`SnapshotError::NotFound`], or what is wrong with the file.
    fn open(&self, group: GroupId, index: Index) -> Result<Box<dyn SnapshotFile>, SnapshotError>;

    /// Reads and checks every byte of a snapshot: after one that a peer could not use. Blocks.
    ///
    /// # Errors
    /// [`SnapshotError::NotFound`], or what is wrong with the file, which does not count any more.
    fn verify(&self, group: GroupId, index: Index) -> Result<(), SnapshotError>;

    /// Begins to receive a snapshot whose file has `bytes` bytes and this checksum, under a name of
    /// the store's own making.
    ///
    /// # Errors
    /// [`SnapshotError::NoRoom`] before anything is written.
    fn receive(
        &self,
        group: GroupId,
        snapshot: &Snapshot,
        bytes: u64,
        checksum: u32,
    ) -> Result<Box<dyn IncomingSnapshot>, SnapshotError>;

    /// The account in which shards book their files. Its owner measures it several times a second.
    #[doc(hidden)]
    fn account(&self) -> Option<Arc<Account>> {
        None
    }
}

/// A whole snapshot file, as it is sent.
pub trait SnapshotFile: Send + Sync {
    /// Its length in bytes.
    fn bytes(&self) -> u64;

    /// CRC-32 of all its bytes.
    fn checksum(&self) -> u32;

    /// Fills `buffer` from `offset` on; not checked, the receiver does that.
    ///
    /// # Errors
    /// What the disk says.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

/// A snapshot file on its way in. Dropping it deletes what came.
pub trait IncomingSnapshot: Send {
    /// Bytes taken so far.
    fn written(&self) -> u64;

    /// Takes the bytes that follow.
    ///
    /// # Errors
    /// What the disk says, or [`SnapshotError::Damaged`] beyond the announced length.
    fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError>;

    /// All bytes came: checks every one of them and that the file says of itself what was announced,
    /// makes it durable and gives it its name.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`]: nothing is left of it. Or what the disk says.
    fn finish(self: Box<Self>) -> Result<(), SnapshotError>;
}

/// What happened to a snapshot on its way to a peer. Each has one end: one of all but `Started`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotSending {
    /// Its first chunk is about to leave.
    Started,
    /// The peer has confirmed the whole file.
    Completed,
    /// It was given up: the peer was not reached, or cannot store it.
    Aborted,
    /// Nothing is wrong, but too many are on their way, from here or to the peer: ask again later.
    Postponed,
    /// It was given up for the file's sake: it cannot be read here, or what arrived was damaged.
    Suspect,
}

/// A snapshot that travels: whose, and up to where.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Travelling {
    /// The group.
    pub group: GroupId,
    /// The receiver.
    pub to: NodeId,
    /// The last entry that it covers.
    pub index: Index,
}

/// Work on a snapshot that may take long: off the shards' loops and off the apply stage.
pub enum SnapshotTask {
    /// Write this state to a file, and forget older ones.
    Save(GroupId, Snapshot, Box<dyn SnapshotView>),
    /// Flush the state, which is to be durable up to the first index, and forget the snapshots before the second one.
    /// A first index of zero needs no flush.
    Keep(GroupId, Index, Index),
    /// Take this snapshot over into the state machine.
    Restore(GroupId, Snapshot),
    /// A peer did not get this one, and the file may be the reason: see whether it is whole.
    Verify(GroupId, Index),
    /// One came of a group that is not here: away with it.
    Forget(GroupId),
    /// Delete the state of a group and its snapshots.
    Remove(GroupId),
    /// A snapshot that was wanted cannot be made: the state has failed.
    Skip(GroupId),
    /// A snapshot that was wanted cannot be made now, or is not needed any more.
    Postpone(GroupId),
}

/// What became of a [`SnapshotTask`]. `removed` are the older snapshots whose files are gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotDone {
    /// The file is there, durably.
    Saved {
        /// Which.
        snapshot: Snapshot,
        /// See above.
        removed: Vec<Index>,
    },
    /// The state machine keeps everything up to `index`, durably.
    Kept {
        /// See above.
        index: Index,
        /// See above.
        removed: Vec<Index>,
    },
    /// There is none: the disk is full or failing. The older one is still there.
    NotSaved,
    /// None was begun: it is made as soon as it is due again.
    Postponed,
    /// The state machine goes on from this one.
    Restored {
        /// Which.
        snapshot: Snapshot,
        /// See above.
        removed: Vec<Index>,
    },
    /// The file of this one is damaged.
    Lost(Index),
    /// There is none, for the state that was to be written is damaged.
    Unsound(GroupError),
    /// The state machine could not take this one over, whatever its file is like.
    NotTaken(Index, GroupError),
    /// This one is whole.
    Verified,
    /// This one is not there any more, or damaged: another has to be made.
    Unusable(Index),
    /// Nothing is left of a group that is not here.
    Forgotten,
    /// Nothing is left of the group; with the snapshots that were deleted.
    Removed(Vec<Index>),
    /// Something is: the group cannot begin again here before the next start has deleted it.
    NotRemoved,
}

impl SnapshotTask {
    /// Whose it is.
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

    /// Does it. Blocks.
    ///
    /// # Errors
    /// The state machine cannot go on.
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
                    Err(SnapshotError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
                        let error = GroupError::Damaged(error.to_string());
                        return Ok(SnapshotDone::Unsound(error));
                    }
                    Err(error) => {
                        tracing::warn!(%group, %index, %error, "no snapshot was made; tried again later");
                        return Ok(SnapshotDone::NotSaved);
                    }
                }
                // The log is compacted behind it next: a restart should not need the file.
                machine.flush_group(group)?;
                let removed = remove_older(store, group, snapshot.index);
                Ok(SnapshotDone::Saved { snapshot, removed })
            }
            Self::Keep(group, index, begin) => {
                // Else the log would go ahead of the state: before, for a machine may take entries that it applies only
                // later; after, for a state may fail that was not written yet.
                let is_applied = || machine.applied(group).is_ok_and(|applied| index <= applied);
                let was_applied = is_applied();
                let is_flushed = index == Index::ZERO || machine.flush_group(group)?;
                if !is_flushed || !was_applied || !is_applied() {
                    return Ok(SnapshotDone::NotSaved);
                }
                let removed = remove_older(store, group, begin);
                Ok(SnapshotDone::Kept { index, removed })
            }
            Self::Restore(group, snapshot) => match restore(machine, store, group, &snapshot) {
                Ok(true) => {
                    let removed = remove_older(store, group, snapshot.index);
                    Ok(SnapshotDone::Restored { snapshot, removed })
                }
                Ok(false) => Ok(SnapshotDone::Lost(snapshot.index)),
                Err(StateError::Group(error)) => Ok(SnapshotDone::NotTaken(snapshot.index, error)),
                Err(StateError::Machine(error)) => Err(error),
            },
            Self::Skip(_) => Ok(SnapshotDone::NotSaved),
            Self::Postpone(_) => Ok(SnapshotDone::Postponed),
            Self::Forget(group) => {
                forget(store, group);
                Ok(SnapshotDone::Forgotten)
            }
            Self::Remove(group) => match machine.remove(group) {
                Ok(()) => Ok(SnapshotDone::Removed(forget(store, group))),
                Err(StateError::Group(error)) => {
                    tracing::error!(%group, %error, "what is left of a group stays until the next start");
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
                    SnapshotDone::Verified
                }
            }),
        }
    }
}

/// Whether a log is long enough to justify a snapshot of the whole state: about a quarter of that state. A logged byte then
/// costs at most four written ones, beyond 4 MiB for each snapshot.
#[doc(hidden)]
pub fn is_worth_saving(log_bytes: u64, state_bytes: u64) -> bool {
    const CHEAP_BYTES: u64 = 4 << 20;
    log_bytes >= state_bytes.saturating_sub(CHEAP_BYTES) / 4
}

/// So often a snapshot is taken over anew that found no room: the machine waits for some each time.
const MAX_RESTORE_RETRIES: u32 = 10;

/// Takes a snapshot over into the machine. False: its file cannot be used. Before its first entry a group is
/// empty: there is no file of that.
///
/// # Errors
/// The state machine cannot go on, or not with this group.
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
    let mut restored = load_and_restore(machine, store, group, snapshot);
    for _ in 0..MAX_RESTORE_RETRIES {
        // The file is whole: it was the state that had no room, and may have some now.
        let is_full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
        if !matches!(&restored, Err(RestoreError::Snapshot(error)) if is_full(error)) {
            break;
        }
        tracing::warn!(%group, %index, "the disk was full while a snapshot was taken over: once more");
        restored = load_and_restore(machine, store, group, snapshot);
    }
    match restored {
        Ok(()) => Ok(true),
        Err(RestoreError::Group(error)) => Err(StateError::Group(error)),
        Err(RestoreError::Machine(error)) => Err(StateError::Machine(error)),
        Err(RestoreError::Snapshot(error)) => {
            tracing::error!(%group, %index, %error, "a snapshot cannot be taken over");
            Ok(false)
        }
    }
}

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
            // The file may be the group's only copy, and must not count as lost.
            Err(RestoreError::Snapshot(error))
                if (is_shortage(&error) || error.kind() == io::ErrorKind::ResourceBusy)
                    && machine.pause_for_shortage() => {}
            done => return done,
        }
    }
}

/// Deletes the snapshots of a group that is not here, and tells which; what cannot be deleted is at the next
/// start.
pub fn forget(store: &dyn SnapshotStore, group: GroupId) -> Vec<Index> {
    match store.remove_others(group, None) {
        Ok(removed) => {
            let count = removed.len();
            if count > 0 {
                tracing::info!(%group, count, "deleted the snapshots of a group that is not here");
            }
            removed
        }
        Err(error) => {
            tracing::warn!(%group, %error, "snapshots of a group that is not here stay");
            Vec::new()
        }
    }
}

/// One that cannot be deleted now is deleted with the next.
fn remove_older(store: &dyn SnapshotStore, group: GroupId, than: Index) -> Vec<Index> {
    let older = store.of(group).into_iter().map(|snapshot| snapshot.index);
    let older = older.filter(|&index| index < than);
    let is_removed = |index: &Index| match store.remove(group, *index) {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(%group, %index, %error, "an older snapshot cannot be deleted");
            false
        }
    };
    older.filter(is_removed).collect()
}
