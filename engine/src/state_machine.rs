//! The [`StateMachine`] trait, which an application implements to have its state replicated. One instance holds the state of all
//! Raft groups of a node.
//!
//! There are two kinds of error. A [`GroupError`] affects one group: its replica halts and rebuilds its state, from its own
//! snapshot or from a peer, while the node's other groups continue. A [`StateMachine::Error`], such as a failing disk, affects
//! all groups and stops the node from serving.

use bytes::Bytes;

use crate::block::Entry;
#[doc(hidden)]
pub use crate::compat::withdrawal::Withdrawal;
use crate::leading::Leading;
use crate::snapshot::{SnapshotIn, SnapshotView};
use crate::types::{GroupId, Index, Term};

/// The replicated state of all groups of a node. It must be deterministic: the same entries produce the same state and outputs.
///
/// The Raft log provides durability. A state machine may lose its most recent entries in a crash, provided that
/// [`StateMachine::applied`] matches the state that survives. The engine then applies the missing entries again.
pub trait StateMachine: Send + Sync + 'static {
    /// The result of one entry, for the client that proposed it.
    type Output: Send + 'static;
    /// A failure of the whole state machine, such as a failing disk. The rejection of a command is an output, not an error.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Returns the index of the last entry of `group` that the state reflects, or zero for an unknown group.
    fn applied(&self, group: GroupId) -> Result<Index, StateError<Self::Error>>;

    /// Applies a batch of committed entries, and returns one result for each. A batch can contain many groups, and the indexes
    /// within each group are consecutive.
    ///
    /// The batch includes no-ops and configuration changes, which only advance [`StateMachine::applied`]. The state and the
    /// applied index must change atomically.
    ///
    /// A payload shares its memory with other entries, so copy one that the state keeps.
    ///
    /// An entry that results in a [`GroupError`] must change nothing. The later entries of its group in the same call must
    /// also change nothing and return the error. The entries of other groups are still applied.
    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Self::Output>, Self::Error>;

    /// Makes everything applied so far durable.
    fn flush(&self) -> Result<(), Self::Error>;

    /// Makes the applied entries of one group durable. Returns false if that is not possible at the moment, in which case the
    /// engine keeps the group's log.
    fn flush_group(&self, group: GroupId) -> Result<bool, Self::Error> {
        let _ = group;
        self.flush().map(|()| true)
    }

    /// Flushes when the node shuts down. An implementation may skip state that is cheaper to apply again at the next start.
    fn flush_before_stop(&self) -> Result<(), Self::Error> {
        self.flush()
    }

    /// Whether flushed state survives a crash.
    ///
    /// If true, the engine compacts the log after a flush, and writes a snapshot only when a peer or an operator needs one. The
    /// exception is a group's only voter with data, which also keeps a snapshot to recover from corruption.
    ///
    /// If false, which suits an in-memory state machine, the engine writes a snapshot every
    /// [`snapshot_entries`](crate::config::Config::snapshot_entries) entries, and compacts the log after that.
    fn keeps_state(&self) -> bool {
        false
    }

    /// Returns the estimated size of a group's snapshot in bytes, or zero if it is unknown. The call must not block, because it is
    /// made by a *shard*, one of the engine's event loops, each of which runs many groups.
    #[doc(hidden)]
    fn snapshot_bytes(&self, group: GroupId) -> u64 {
        let _ = group;
        0
    }

    /// Returns the size below which a snapshot counts as small. The engine writes or restores many small snapshots concurrently,
    /// on threads in addition to [`crate::config::Config::snapshot_threads`]. Zero disables these extra threads.
    #[doc(hidden)]
    fn small_snapshot_bytes(&self) -> u64 {
        0
    }

    /// Whether `command` is only maintenance: nodes propose it on their own, and it contains no client data.
    #[doc(hidden)]
    fn is_upkeep(&self, command: &Bytes) -> bool {
        let _ = command;
        false
    }

    /// Whether [`StateMachine::apply`] only touches memory, takes microseconds for an entry, and never blocks.
    ///
    /// If true, the engine calls `apply` directly in its event loop, which saves two thread wake-ups for each write. A slow call then
    /// delays the heartbeats of all groups of that loop. Snapshots and long backlogs always run on other threads.
    fn applies_inline(&self) -> bool {
        false
    }

    /// Whether [`StateMachine::try_apply`] and the application's event handler may be called on any thread, including those of an
    /// async runtime. If true, a thread that submits a request to an idle shard may run that shard's loop itself.
    #[doc(hidden)]
    fn runs_on_any_thread(&self) -> bool {
        false
    }

    /// Like [`StateMachine::apply`], but stops before the first entry that would block or take long. Returns outputs only for
    /// the entries that it applied.
    #[doc(hidden)]
    fn try_apply(
        &self,
        entries: &[(GroupId, Entry)],
    ) -> Result<Outputs<Self::Output>, Self::Error> {
        if self.applies_inline() {
            self.apply(entries)
        } else {
            Ok(Vec::new())
        }
    }

    /// Announces that [`StateMachine::snapshot`] will soon be called for this group. Unlike `snapshot`, this call may block, so a
    /// state machine that must load the group's state first should do that here.
    fn prepare_snapshot(&self, group: GroupId) {
        let _ = group;
    }

    /// Returns a view of a group's current state, which another thread writes while later entries are applied.
    ///
    /// This is called between two calls of [`StateMachine::apply`], so it must be fast. If the view finds corruption while it is
    /// written, it must fail with [`std::io::ErrorKind::InvalidData`].
    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<Self::Error>>;

    /// Replaces a group's state, which may be corrupt, with a snapshot whose last entry has this `index` and `term`. The new
    /// state must be durable when the call returns.
    ///
    /// No entry of this group is applied during the call, but entries of other groups may be. After a crash during the call,
    /// [`StateMachine::applied`] must return its previous value, zero or `index`, and the state must match that value.
    ///
    /// If reading `from` fails, the call must fail, and leave the group either empty or in its previous state.
    fn restore(
        &self,
        group: GroupId,
        index: Index,
        term: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<Self::Error>>;

    /// Called when a restore has failed for a transient reason, such as a lack of file descriptors or memory. Returns whether the
    /// engine should retry. An implementation that returns true should sleep first.
    #[doc(hidden)]
    fn pause_for_shortage(&self) -> bool {
        false
    }

    /// Returns commands for the engine to propose, such as lease expiries or deferred work. Called about twice a second. `leading`
    /// holds the groups that this node leads.
    ///
    /// The outputs of these commands are discarded. A command may be lost, or may be logged after this node has lost the
    /// leadership, and must be harmless in both cases.
    fn on_time(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        let _ = leading;
        Vec::new()
    }

    /// Deletes a group's whole state, even if it is corrupt. The deletion must be durable when the call returns. No entry of the
    /// group is applied during the call.
    fn remove(&self, group: GroupId) -> Result<(), StateError<Self::Error>>;
}

/// The results of [`StateMachine::apply`], one for each entry.
pub type Outputs<O> = Vec<Result<O, GroupError>>;

/// A failure of one group's local state. Other groups are not affected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// The group's stored state is corrupt, or applying an entry failed unexpectedly. The replica rebuilds its state.
    #[error("{prefix}{0}", prefix = crate::compat::withdrawal::prefix(.0))]
    Damaged(String),
    /// A newer version of the program wrote the entry or the state. Skipping it would make the replicas diverge, so the
    /// replica waits at this point until its node is upgraded.
    #[error("a newer version wrote it, upgrade this node: {0}")]
    NewerVersion(String),
}

/// Why a call about one group failed.
#[derive(Debug, thiserror::Error)]
pub enum StateError<E: std::error::Error> {
    /// Only this group is affected.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The whole state machine has failed.
    #[error(transparent)]
    Machine(E),
}

/// Why [`StateMachine::restore`] failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError<E: std::error::Error> {
    /// The snapshot is corrupt or unreadable, so the replica needs another one.
    #[error("the snapshot: {0}")]
    Snapshot(#[from] std::io::Error),
    /// This group's state cannot be replaced, or a newer version wrote the snapshot.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The whole state machine has failed.
    #[error(transparent)]
    Machine(E),
}

impl<E: std::error::Error> From<StateError<E>> for RestoreError<E> {
    fn from(error: StateError<E>) -> Self {
        match error {
            StateError::Group(error) => Self::Group(error),
            StateError::Machine(error) => Self::Machine(error),
        }
    }
}
