//! The [`StateMachine`] trait, which an application implements to have its state replicated. One instance holds the state of all
//! Raft groups of a node.
//!
//! There are two kinds of error. A [`GroupError`] affects one group: its replica halts and rebuilds its state, from its own
//! snapshot or from a peer, while the node's other groups continue. A [`StateMachine::Error`], such as a failing disk, affects
//! all groups and stops the node from serving.

use bytes::Bytes;

use crate::block::Entry;
use crate::leading::Leading;
use crate::snapshot::{SnapshotIn, SnapshotView};
use crate::types::{GroupId, Index, Term};
pub use crate::withdrawal::Withdrawal;

/// The replicated state of all groups of a node.
///
/// The test kit of the crate `multiraft` checks the rules below, except those that it names in its own documentation.
///
/// # Entries
///
/// - The state machine must be deterministic: the same entries produce the same state and the same outputs. Neither may depend on the
///   sizes of batches, or on another group.
/// - A group's entries arrive in order, and each arrives once. The first follows the group's [applied index](Self::applied).
/// - Each entry must advance the applied index, whatever its [kind](crate::block::EntryKind). Only a `Normal` entry is a command.
///   The payload of any other must not be executed.
/// - A command can be empty. A client may propose one, and a stored log can hold one in place of a refused membership
///   change. An empty command must not fail.
/// - Any number is a valid group id, including 0. No call creates a group: an unknown group is empty, and its applied index is zero.
/// - A group's entries do not arrive if this node is a *witness* of that group: a voter that stores no state.
///
/// # Threads
///
/// The engine calls the state machine from several threads at once. Any two calls may overlap, with one exception: the calls of
/// `apply`, `snapshot`, `restore` and `remove` *for one group* never overlap. A `flush` can thus run during an `apply`, during a
/// `restore`, and during another `flush`.
///
/// | Call | Thread | A slow call delays |
/// |---|---|---|
/// | `apply`, `snapshot` | The apply thread of the group's *shard*, or the shard's own thread with [`applies_inline`](Self::applies_inline) | All groups of that shard |
/// | `restore`, `remove`, `flush`, `flush_group`, `prepare_snapshot`, a view's `write_to` | A [snapshot thread](crate::config::Config::snapshot_threads) | The snapshots and flushes of other groups |
/// | `on_time` | The timer thread | Its next call |
/// | `applied` | Any of these, or a blocking thread of the runtime | That thread's work |
///
/// The engine also calls `applied`, `restore` and `remove` when the node starts, and `flush_before_stop` when it shuts down.
///
/// A shard is one of the engine's event loops. A node has [one for each core](crate::config::Config::shards), and moves groups between
/// them. Any two groups may therefore share a thread.
///
/// # Durability
///
/// The Raft log provides durability, so `apply` need not sync. A crash may lose a group's most recent entries, and the engine then
/// applies them again.
///
/// - A group's state and its applied index must change atomically. After any crash, the index must match the state that survives. A
///   concurrent `flush` must never store a part of an entry.
/// - With [`keeps_state`](Self::keeps_state), the results of `flush`, `flush_group` and `restore` must be durable when the call returns.
/// - A state that `remove` has deleted must not come back after a crash.
///
/// # Errors and panics
///
/// | Outcome of a call | Effect |
/// |---|---|
/// | An output that rejects the command | None. This is the only right response to a bad command, because each replica would fail on it. |
/// | [`GroupError::Damaged`] | The group's replica on this node halts, and rebuilds its state from its own snapshot or from a peer. Further attempts back off. |
/// | [`GroupError::NewerVersion`] | That replica halts until its node restarts. |
/// | [`Self::Error`], or a panic | The whole node stops serving until it is restarted. The process keeps running. |
/// | An `apply` that does not return | The groups of its shard apply nothing. A `Node` transfers its leaderships after five election timeouts. |
///
/// After an error of the whole state machine or a panic, the engine starts no further call, and does not flush at the shutdown. A call, a
/// snapshot or a flush that has already begun on another thread continues. It must not store the failed call's partial changes, so use a
/// transaction, or a lock that a panic poisons.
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
    /// The batch includes no-ops and configuration changes, which only advance [`StateMachine::applied`]. Their outputs are discarded.
    ///
    /// A payload shares its memory with other entries, so copy one that the state keeps.
    ///
    /// An entry that results in a [`GroupError`] must change nothing. The later entries of its group in the same call must
    /// also change nothing and return the error. The entries of other groups are still applied. A wrong number of results, or a
    /// success after such an error, stops the node like a panic.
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

    /// Whether flushed state survives a crash. The result must never change.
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
    fn snapshot_bytes(&self, group: GroupId) -> u64 {
        let _ = group;
        0
    }

    /// Returns the size below which a snapshot counts as small. The engine writes or restores many small snapshots concurrently,
    /// on threads in addition to [`crate::config::Config::snapshot_threads`]. Zero disables these extra threads.
    fn small_snapshot_bytes(&self) -> u64 {
        0
    }

    /// Whether `command` is only maintenance: nodes propose it on their own, and it contains no client data.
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
    fn runs_on_any_thread(&self) -> bool {
        false
    }

    /// Like [`StateMachine::apply`], but stops before the first entry that would block or take long. Returns outputs only for
    /// the entries that it applied.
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
    /// The view must keep the state as of this call, whatever `apply` or `restore` does to the group afterwards. It need not include the
    /// applied index, which the engine stores beside it.
    ///
    /// This is called between two calls of [`StateMachine::apply`] for this group, so it must be fast. Other groups may be applied
    /// meanwhile. If the view finds corruption while it is written, it must fail with [`std::io::ErrorKind::InvalidData`].
    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<Self::Error>>;

    /// Replaces a group's state with a snapshot whose last entry has this `index` and `term`. The old state may be missing, corrupt, or
    /// newer than the snapshot. With [`StateMachine::keeps_state`], the new state must be durable when the call returns.
    ///
    /// No entry of this group is applied during the call, but entries of other groups may be. After a crash during the call,
    /// [`StateMachine::applied`] must return its previous value, zero or `index`, and the state must match that value.
    ///
    /// If reading `from` fails, the call must return that error as [`RestoreError::Snapshot`], and leave the group either empty or in its
    /// previous state. The same variant rejects a snapshot that does not decode. If its file is intact, the replica then halts as after
    /// [`GroupError::Damaged`].
    fn restore(
        &self,
        group: GroupId,
        index: Index,
        term: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<Self::Error>>;

    /// Called when a restore has failed for a transient reason, such as a lack of file descriptors or memory. Returns whether the
    /// engine should retry. An implementation that returns true should sleep first.
    fn pause_for_shortage(&self) -> bool {
        false
    }

    /// Returns commands for the engine to propose, such as lease expiries or deferred work. Called about twice a second. `leading`
    /// holds the groups that this node leads. A command is proposed once the engine has confirmed that its group has a quorum.
    ///
    /// The outputs of these commands are discarded. A command may be lost, or may be logged after this node has lost the
    /// leadership, and must be harmless in both cases.
    fn on_time(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        let _ = leading;
        Vec::new()
    }

    /// Deletes a group's whole state, even if it is corrupt. The deletion must be durable when the call returns. No entry of the
    /// group is applied during the call. The group may be unknown, which is no error.
    fn remove(&self, group: GroupId) -> Result<(), StateError<Self::Error>>;
}

/// The results of [`StateMachine::apply`], one for each entry.
pub type Outputs<O> = Vec<Result<O, GroupError>>;

/// A failure of one group's local state. Other groups are not affected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// The group's stored state is corrupt, or applying an entry failed unexpectedly. The replica rebuilds its state.
    #[error("its state is damaged: {0}")]
    Damaged(String),
    /// A newer version of the program wrote the entry or the state. Skipping it would make the replicas diverge, so the
    /// replica waits at this point until its node is upgraded.
    #[error("a newer version wrote it, upgrade this node: {0}")]
    NewerVersion(String),
    /// The state is intact, but the replica must not serve. The engine reports this in events and in a group's status.
    /// A state machine never returns it.
    #[error(transparent)]
    Withdrawn(#[from] Withdrawal),
}

impl GroupError {
    /// Returns the reason if this is a withdrawal.
    pub fn withdrawal(&self) -> Option<Withdrawal> {
        match self {
            Self::Withdrawn(reason) => Some(*reason),
            Self::Damaged(_) | Self::NewerVersion(_) => None,
        }
    }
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
