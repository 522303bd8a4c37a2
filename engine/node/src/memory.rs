//! The state of each group as a value in memory.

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

/// What a group replicates. A new group begins with the default.
pub trait State: Default + Send + 'static {
    /// What whoever sent a command is told.
    type Output: Send + 'static;

    /// Whether commands are applied on the thread that runs Raft, which is fastest. Set it to `false` where a command or
    /// a read may take more than a millisecond: it would delay heartbeats.
    const APPLIES_INLINE: bool = true;

    /// Applies a command. It must be deterministic: no clock, no randomness, and no iteration order of a hash map.
    fn apply(&mut self, command: &[u8]) -> Self::Output;

    /// All of it, for a replica that lacks old commands, and for the next start.
    fn save(&self) -> Vec<u8>;

    /// Reads what [`Self::save`] wrote; `None`: that is no such state.
    fn load(saved: &[u8]) -> Option<Self>;
}

/// Nothing: of a group whose members alone matter.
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

/// A [`StateMachine`] whose groups are values in memory. After a restart they are read from the last snapshot and the log.
///
/// If [`State::apply`] panics, that group stops on this node and begins again with its last snapshot; where it panics again it
/// waits for another version. The other groups go on.
pub struct InMemory<S> {
    groups: Mutex<FxHashMap<GroupId, Arc<Mutex<Group<S>>>>>,
}

struct Group<S> {
    applied: Index,
    state: S,
    /// A command has ended in a panic, and may have changed a part.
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
    /// Looks at a group's state as it is here, which may be behind; `None`: there is none.
    pub fn peek<T>(&self, group: GroupId, inspect: impl FnOnce(&S) -> T) -> Option<T> {
        self.read_applied(group, Index::ZERO, inspect).ok()
    }

    /// The same of a group that has applied this entry.
    pub(crate) fn read_applied<T>(
        &self,
        group: GroupId,
        needed: Index,
        inspect: impl FnOnce(&S) -> T,
    ) -> Result<T, ReadError> {
        let gone = || ReadError::UnknownGroup(group); // it was taken off this node meanwhile
        let found = self.find(group).ok_or_else(gone)?;
        let found = found.lock();
        if found.has_failed {
            return Err(ReadError::Stateless(group)); // half of a command may be in the state
        }
        (needed <= found.applied)
            .then(|| inspect(&found.state))
            .ok_or_else(gone)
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
        // An empty one is the leader's.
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

/// Of one group alone: the others go on.
fn panicked(what: &str) -> StateError<Infallible> {
    GroupError::Damaged(format!("State::{what} panicked")).into()
}

/// A state that was saved.
struct Saved(Vec<u8>);

impl SnapshotView for Saved {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&self.0)
    }
}

impl<S: State> StateMachine for InMemory<S> {
    /// `None` of entries that are no commands: nobody waits for those.
    type Output = Option<S::Output>;
    type Error = Infallible;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<Infallible>> {
        let group = self.find(group);
        Ok(group.map_or(Index::ZERO, |group| group.lock().applied))
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Self::Output>, Infallible> {
        let mut outputs = Vec::with_capacity(entries.len());
        let runs = entries.chunk_by(|one, next| one.0 == next.0);
        let groups = self.groups.lock();
        for group in runs.clone().filter_map(|run| groups.get(&run[0].0)) {
            multiraft_engine::prefetch::value(&**group);
        }
        drop(groups);
        for run in runs {
            let group = self.find_or_create(run[0].0);
            let apply = |(_, entry): &(GroupId, Entry)| group.lock().apply(entry); // readers come in between
            outputs.extend(run.iter().map(apply));
        }
        Ok(outputs)
    }

    fn applies_inline(&self) -> bool {
        S::APPLIES_INLINE
    }

    fn flush(&self) -> Result<(), Infallible> {
        Ok(()) // the log has it all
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
            let text = "State::load does not take what State::save wrote";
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
        drop(removed); // not under the lock that all groups need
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
