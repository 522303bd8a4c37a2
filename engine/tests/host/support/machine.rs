//! A state machine that answers with the command, and may fail at each step.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::block::Entry;
use multiraft_engine::leading::Leading;
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use multiraft_engine::state_machine::{
    GroupError, Outputs, RestoreError, StateError, StateMachine,
};
use multiraft_engine::types::{GroupId, Index, Term};
use parking_lot::Mutex;

use super::{Gate, Stop, gate};

/// What a machine may fail at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Applied,
    Apply,
    Flush,
    Snapshot,
    Restore,
    /// Of one group only.
    Remove,
}

/// Answers with the command.
#[derive(Default)]
pub struct Machine {
    pub fails: Mutex<Option<Step>>,
    /// The thread that comes to it dies.
    pub kills: Mutex<Option<Step>>,
    pub applied: Mutex<BTreeMap<GroupId, Index>>,
    /// Commands that it does not apply, and why. Damage is gone with the state.
    pub refusals: Mutex<BTreeMap<Bytes, GroupError>>,
    /// What it wants to be proposed, once this node leads the group.
    pub wishes: Mutex<Vec<(GroupId, Bytes)>>,
    /// It cannot tell what it has applied of this group.
    pub damaged: Mutex<Option<GroupId>>,
    pub snapshot_bytes: Mutex<u64>,
    /// Any thread may apply a command that does not begin with `slow`.
    pub runs_anywhere: Mutex<bool>,
    pub is_inline: Mutex<bool>,
    /// Each command, and the name of the thread that applied it.
    pub seen: Mutex<Vec<(Bytes, String)>>,
    /// One more than there are views of it.
    views: Arc<()>,
    stop: Mutex<Option<Stop>>,
}

impl Machine {
    /// Where the next snapshot stands still.
    pub fn gate(&self) -> Gate {
        let (stop, gate) = gate();
        *self.stop.lock() = Some(stop);
        gate
    }

    /// Snapshots of the state that somebody has, written or not.
    pub fn open_views(&self) -> usize {
        Arc::strong_count(&self.views) - 1
    }

    fn mend(&self) {
        let mut refusals = self.refusals.lock();
        refusals.retain(|_, error| matches!(error, GroupError::NewerVersion(_)));
        *self.damaged.lock() = None;
    }

    fn check(&self, step: Step) -> io::Result<()> {
        assert_ne!(*self.kills.lock(), Some(step), "as told");
        if *self.fails.lock() == Some(step) {
            return Err(io::Error::other("a failed machine"));
        }
        Ok(())
    }
}

/// A state without bytes.
struct View(#[expect(dead_code, reason = "counted")] Arc<()>);

impl SnapshotView for View {
    fn write_to(&mut self, _: &mut dyn SnapshotOut) -> io::Result<()> {
        Ok(())
    }
}

impl StateMachine for Machine {
    type Output = Bytes;
    type Error = io::Error;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<io::Error>> {
        self.check(Step::Applied).map_err(StateError::Machine)?;
        if *self.damaged.lock() == Some(group) {
            return Err(GroupError::Damaged("its row".to_owned()).into());
        }
        Ok(self.applied.lock().get(&group).copied().unwrap_or_default())
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> io::Result<Outputs<Bytes>> {
        self.check(Step::Apply)?;
        let mut applied = self.applied.lock();
        let refusals = self.refusals.lock();
        let mut failed = BTreeMap::new();
        let apply = |(group, entry): &(GroupId, Entry)| {
            let refused = refusals.get(&entry.payload);
            if let Some(error) = refused.or(failed.get(group)).cloned() {
                failed.insert(*group, error.clone());
                return Err(error);
            }
            let before = applied.insert(*group, entry.index).unwrap_or_default();
            assert_eq!(entry.index, before.next(), "each once, in order");
            let thread = std::thread::current().name().unwrap_or_default().to_owned();
            self.seen.lock().push((entry.payload.clone(), thread));
            Ok(entry.payload.clone())
        };
        Ok(entries.iter().map(apply).collect())
    }

    fn runs_on_any_thread(&self) -> bool {
        *self.runs_anywhere.lock()
    }

    fn try_apply(&self, entries: &[(GroupId, Entry)]) -> io::Result<Outputs<Bytes>> {
        let slow = entries
            .iter()
            .position(|(_, entry)| entry.payload.starts_with(b"slow"));
        self.apply(&entries[..slow.unwrap_or(entries.len())])
    }

    fn applies_inline(&self) -> bool {
        *self.is_inline.lock()
    }

    fn snapshot_bytes(&self, _: GroupId) -> u64 {
        *self.snapshot_bytes.lock()
    }

    fn flush(&self) -> io::Result<()> {
        self.check(Step::Flush)
    }

    fn on_time(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        let leads = |wish: &mut (GroupId, Bytes)| leading.time(wish.0).is_some();
        self.wishes.lock().extract_if(.., leads).collect()
    }

    fn snapshot(&self, _: GroupId) -> Result<Box<dyn SnapshotView>, StateError<io::Error>> {
        if let Some(stop) = self.stop.lock().take() {
            stop.stand();
        }
        self.check(Step::Snapshot).map_err(StateError::Machine)?;
        Ok(Box::new(View(Arc::clone(&self.views))))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        _: Term,
        _: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<io::Error>> {
        self.check(Step::Restore).map_err(RestoreError::Machine)?;
        self.mend();
        self.applied.lock().insert(group, index);
        Ok(())
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<io::Error>> {
        if *self.fails.lock() == Some(Step::Remove) {
            return Err(GroupError::Damaged("its rows".to_owned()).into());
        }
        self.mend();
        self.applied.lock().remove(&group);
        Ok(())
    }
}
