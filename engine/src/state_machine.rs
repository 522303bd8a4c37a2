//! What a user of the engine implements: the machine that all replicas of a group run.
//!
//! An error belongs to its group. The replica that meets one stops and gets its state again, from its own
//! snapshot or from a peer, while the other groups of the node go on ([`GroupError`]). Only what concerns all
//! groups alike, a failing disk, ends the service of the node: that is [`StateMachine::Error`].

mod withdrawal;

use bytes::Bytes;

#[doc(hidden)]
pub use self::withdrawal::Withdrawal;
use crate::block::Entry;
use crate::leading::Leading;
use crate::snapshot::{SnapshotIn, SnapshotView};
use crate::types::{GroupId, Index, Term};

/// The state of all groups of a node. Deterministic: equal entries, equal state and outputs.
///
/// The Raft log is the durability: a machine may lose what it applied last in a crash, if what
/// [`StateMachine::applied`] then says is true; the engine applies the rest again.
pub trait StateMachine: Send + Sync + 'static {
    /// The result of one entry, for the client that proposed it.
    type Output: Send + 'static;
    /// Why the machine as a whole cannot go on: a failing disk. Refusing a command is an output, no error.
    type Error: std::error::Error + Send + Sync + 'static;

    /// The last index of `group` whose effect is in the state; zero for an unknown group.
    fn applied(&self, group: GroupId) -> Result<Index, StateError<Self::Error>>;

    /// Applies entries, many groups in one batch, rising gaplessly within each; one result each.
    /// Entries that are no commands (no-ops, configuration changes) come too: they move
    /// [`StateMachine::applied`]. State and applied index change as one atomic unit.
    ///
    /// An entry that gives a [`GroupError`] changes nothing, and neither does any later one of its group in
    /// the same call: they give the error too. The entries of other groups are applied.
    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Self::Output>, Self::Error>;

    /// Makes everything applied so far durable.
    fn flush(&self) -> Result<(), Self::Error>;

    /// Makes everything applied so far of one group durable. False: that is not possible now, and the engine keeps the
    /// group's log.
    fn flush_group(&self, group: GroupId) -> Result<bool, Self::Error> {
        let _ = group;
        self.flush().map(|()| true)
    }

    /// The host stops. A machine may leave out what is cheaper to apply again at the next start.
    fn flush_before_stop(&self) -> Result<(), Self::Error> {
        self.flush()
    }

    /// Whether all that was flushed is here again after a crash. Then the log is compacted behind a flush, and a snapshot
    /// is written only for a peer or an operator who needs one. Else the log is compacted behind a snapshot, made each
    /// [`crate::config::Config::snapshot_entries`]: the right thing for a machine that lives in memory.
    fn keeps_state(&self) -> bool {
        false
    }

    /// About how many bytes a snapshot of a group would take; zero if that is unknown. Called on a shard's thread, so it must
    /// not wait.
    #[doc(hidden)]
    fn snapshot_bytes(&self, group: GroupId) -> u64 {
        let _ = group;
        0
    }

    /// The size below which the snapshot work of many groups may run at once, beside
    /// [`crate::config::Config::snapshot_threads`]. Zero: all work is left to those threads.
    #[doc(hidden)]
    fn small_snapshot_bytes(&self) -> u64 {
        0
    }

    /// Whether nodes propose this command by themselves, and it holds no data of a client.
    #[doc(hidden)]
    fn is_upkeep(&self, command: &Bytes) -> bool {
        let _ = command;
        false
    }

    /// Whether [`StateMachine::apply`] touches memory only, takes microseconds for an entry, and waits for nothing. The
    /// shard's own thread calls it then, which saves two wake-ups a write. A slow call there delays the heartbeats of
    /// all groups of the shard. Snapshots and long backlogs stay on other threads in any case.
    fn applies_inline(&self) -> bool {
        false
    }

    /// Whether [`StateMachine::try_apply`] and the host's event sink may be called on any thread, also within an async
    /// runtime. Callers then run idle shards themselves.
    #[doc(hidden)]
    fn runs_on_any_thread(&self) -> bool {
        false
    }

    /// As [`StateMachine::apply`], up to the first entry that would wait or take long. That entry and all later ones get no output.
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

    /// A snapshot of this group is wanted soon. Called on a thread that may wait: a machine that has to load the state first
    /// does it here.
    fn prepare_snapshot(&self, group: GroupId) {
        let _ = group;
    }

    /// The state of a group as it is now, to be written while later entries are applied. Called
    /// between two calls of [`StateMachine::apply`]: must not take long. A view that meets damage ends with
    /// an [`std::io::ErrorKind::InvalidData`].
    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<Self::Error>>;

    /// Replaces whatever is here of a group by a snapshot's state, durably when it returns; the last
    /// entry in it is at `index`, of term `term`. What is here may be damaged. After a crash in between
    /// [`StateMachine::applied`] says what it said before, or zero, or `index`, and means it. No
    /// entry of the group is applied meanwhile; those of others may be.
    ///
    /// An error of `from` ends it, with nothing left of the group or with its old state.
    fn restore(
        &self,
        group: GroupId,
        index: Index,
        term: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<Self::Error>>;

    /// A restore has found no file descriptor or memory. Pauses, and tells whether the engine is to try again.
    #[doc(hidden)]
    fn pause_for_shortage(&self) -> bool {
        false
    }

    /// Time passes: called about twice a second, with what this node leads. The commands that it gives are proposed, for what
    /// is to happen by itself after a while: leases that end, work that was promised for later. Nobody waits for their
    /// outputs, and each may be lost, or come when the node leads no more: it has to be harmless then.
    fn on_time(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        let _ = leading;
        Vec::new()
    }

    /// Deletes all state of a group, damaged or not, durably when it returns. No entry of it is applied
    /// meanwhile.
    fn remove(&self, group: GroupId) -> Result<(), StateError<Self::Error>>;
}

/// What became of each entry of a call.
pub type Outputs<O> = Vec<Result<O, GroupError>>;

/// Why one group cannot go on with the state that is here. The others can.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// What is stored of the group does not make sense, or applying an entry failed in a way that it must not:
    /// the replica gets its state anew.
    #[error("{prefix}{0}", prefix = withdrawal::prefix(.0))]
    Damaged(String),
    /// A newer version wrote it. Skipping it would make replicas differ, so the replica waits there until it
    /// starts in a version that knows it.
    #[error("a newer version wrote it, upgrade this node: {0}")]
    NewerVersion(String),
}

/// Why a call about one group failed.
#[derive(Debug, thiserror::Error)]
pub enum StateError<E: std::error::Error> {
    /// It concerns this group alone.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The machine as a whole cannot go on.
    #[error(transparent)]
    Machine(E),
}

/// Why a snapshot was not taken over.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError<E: std::error::Error> {
    /// Its bytes are wrong, or cannot be read: fetch another one.
    #[error("the snapshot: {0}")]
    Snapshot(#[from] std::io::Error),
    /// This group's state cannot be replaced, or a newer version wrote the snapshot.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The machine as a whole cannot go on.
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
