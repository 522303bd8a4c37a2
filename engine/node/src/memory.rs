//! A state machine that keeps each group's state as a value in memory.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::error::ReadError;
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use multiraft_engine::state_machine::{
    GroupError, Outputs, RestoreError, StateError, StateMachine,
};
use multiraft_engine::types::{GroupId, Index, Term};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// The replicated state of one group. A new group starts with the default value.
pub trait State: Default + Send + 'static {
    /// The result of a command, which is returned to its proposer.
    type Output: Send + 'static;

    /// Whether commands are applied on the thread that runs Raft, which is fastest. Set it to `false` if a command or a read may
    /// take more than a millisecond, because that would delay heartbeats.
    const APPLIES_INLINE: bool = true;

    /// Applies a command. It must be deterministic: no clock, no randomness, and no iteration order of a hash map.
    fn apply(&mut self, command: &[u8]) -> Self::Output;

    /// Serializes the whole state as a snapshot, for lagging replicas and for the next start. The groups that share this group's thread
    /// apply no command during the call.
    fn save(&self) -> Vec<u8>;

    /// Deserializes the output of [`Self::save`]. Returns `None` if the bytes are not a valid state, for example because a newer
    /// version of the program has written them. The replica then halts with that reason, and tries again after growing pauses.
    fn load(saved: &[u8]) -> Option<Self>;
}

/// The empty state, for a group in which only the membership matters.
impl State for () {
    type Output = ();

    fn apply(&mut self, _: &[u8]) {}

    fn save(&self) -> Vec<u8> {
        Vec::new()
    }

    fn load(_: &[u8]) -> Option<Self> {
        Some(())
    }
}

/// A [`StateMachine`] that keeps one [`State`] for each group in memory. A restart rebuilds it from the last snapshot
/// and the log.
///
/// If [`State::apply`] panics, this node stops the group's replica and restarts it from its last snapshot. If the command panics
/// again, the replica stays halted until the program is fixed. The other groups are not affected.
pub struct InMemory<S> {
    groups: Mutex<FxHashMap<GroupId, Arc<Mutex<Group<S>>>>>,
}

/// The state of one group, and the index of its last applied entry.
struct Group<S> {
    applied: Index,
    state: S,
    /// Whether a command has panicked, and may have left the state partly changed.
    has_failed: bool,
}

impl<S> Default for InMemory<S> {
    fn default() -> Self {
        Self {
            groups: Mutex::default(),
        }
    }
}

impl<S> InMemory<S> {
    /// Calls `inspect` with a group's local state, which may be stale. Returns `None` if this node has no usable
    /// state of the group.
    pub fn peek<T>(&self, group: GroupId, inspect: impl FnOnce(&S) -> T) -> Option<T> {
        self.read_applied(group, Index::ZERO, inspect).ok()
    }

    /// Calls `inspect` with a group's state. Fails if that state is missing, has failed, or is older than the entry at `min_applied`.
    pub(crate) fn read_applied<T>(
        &self,
        group: GroupId,
        min_applied: Index,
        inspect: impl FnOnce(&S) -> T,
    ) -> Result<T, ReadError> {
        // A caller passes an index that it has already seen applied. A missing or older state therefore means that the group has
        // since been removed from this node.
        let removed = || ReadError::UnknownGroup(group);
        let found = self.find(group).ok_or_else(removed)?;
        let found = found.lock();
        if found.has_failed {
            return Err(ReadError::Stateless(group)); // a command may be partly applied
        }
        (min_applied <= found.applied)
            .then(|| inspect(&found.state))
            .ok_or_else(removed)
    }

    fn find(&self, group: GroupId) -> Option<Arc<Mutex<Group<S>>>> {
        self.groups.lock().get(&group).cloned()
    }
}

impl<S: State> InMemory<S> {
    fn find_or_create(&self, group: GroupId) -> Arc<Mutex<Group<S>>> {
        let create = || {
            Arc::new(Mutex::new(Group {
                applied: Index::ZERO,
                state: S::default(),
                has_failed: false,
            }))
        };
        Arc::clone(self.groups.lock().entry(group).or_insert_with(create))
    }
}

impl<S: State> Group<S> {
    /// Applies one entry. Returns the output of a command, or `None` for any other entry.
    ///
    /// A command that panics makes this call fail. All later calls fail too, until a snapshot replaces the state.
    fn apply(&mut self, entry: &Entry) -> Result<Option<S::Output>, GroupError> {
        let failed = || {
            GroupError::Damaged(format!(
                "State::apply panicked before entry {}",
                entry.index
            ))
        };
        if self.has_failed {
            return Err(failed());
        }
        // Configuration changes and a leader's no-op are not commands. An empty command counts as a no-op, because stored logs
        // can hold one in place of a refused change.
        let is_command = entry.kind == EntryKind::Normal && !entry.payload.is_empty();
        let state = &mut self.state;
        let apply = AssertUnwindSafe(|| is_command.then(|| state.apply(&entry.payload)));
        let Ok(output) = catch_unwind(apply) else {
            self.has_failed = true;
            return Err(failed());
        };
        self.applied = entry.index;
        Ok(output)
    }
}

/// Returns the error for a panic in the method `what` of [`State`]. It stops only the affected group.
fn panicked(what: &str) -> StateError<Infallible> {
    GroupError::Damaged(format!("State::{what} panicked")).into()
}

/// The output of [`State::save`].
struct Saved(Vec<u8>);

impl SnapshotView for Saved {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&self.0)
    }
}

impl<S: State> StateMachine for InMemory<S> {
    /// The output is `None` for an entry that is not a command. No client waits for such an entry.
    type Output = Option<S::Output>;
    type Error = Infallible;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<Infallible>> {
        let group = self.find(group);
        Ok(group.map_or(Index::ZERO, |group| group.lock().applied))
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Self::Output>, Infallible> {
        let mut outputs = Vec::with_capacity(entries.len());
        // A run is a sequence of consecutive entries of one group.
        let runs = entries.chunk_by(|(id, _), (next_id, _)| id == next_id);
        // Prefetch the state of each run's group into the CPU cache.
        let groups = self.groups.lock();
        for run in runs.clone() {
            let (id, _) = run[0];
            if let Some(group) = groups.get(&id) {
                multiraft_engine::prefetch::value(&**group);
            }
        }
        drop(groups);
        for run in runs {
            let (id, _) = run[0];
            let group = self.find_or_create(id);
            // The group is locked for one entry at a time, so that readers can run between entries.
            let apply = |(_, entry): &(GroupId, Entry)| group.lock().apply(entry);
            outputs.extend(run.iter().map(apply));
        }
        Ok(outputs)
    }

    fn applies_inline(&self) -> bool {
        S::APPLIES_INLINE
    }

    fn flush(&self) -> Result<(), Infallible> {
        Ok(()) // the state is rebuilt from snapshots and the log
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<Infallible>> {
        let group = self.find_or_create(group);
        let group = group.lock();
        let saved = catch_unwind(AssertUnwindSafe(|| group.state.save()));
        Ok(Box::new(Saved(saved.map_err(|_| panicked("save"))?)))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<Infallible>> {
        let mut saved = Vec::new();
        from.read_to_end(&mut saved)?;
        let state = catch_unwind(|| S::load(&saved)).map_err(|_| panicked("load"))?;
        let state = state.ok_or_else(|| {
            let text = "State::load has rejected it";
            io::Error::new(ErrorKind::InvalidData, text)
        })?;
        *self.find_or_create(group).lock() = Group {
            applied: index,
            state,
            has_failed: false,
        };
        Ok(())
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<Infallible>> {
        let removed = self.groups.lock().remove(&group);
        drop(removed); // frees the state after the map's lock is released
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_in_which_a_command_has_panicked_is_not_read() {
        let (machine, group) = (InMemory::<()>::default(), GroupId(1));
        let found = machine.find_or_create(group);
        assert_eq!(machine.peek(group, |()| ()), Some(()));
        found.lock().has_failed = true;
        let read = machine.read_applied(group, Index::ZERO, |()| ());
        assert!(matches!(read, Err(ReadError::Stateless(_))), "{read:?}");
    }
}
