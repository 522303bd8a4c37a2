//! A wrapper that records the engine's calls to a state machine in a simulation. The test *oracle* checks the recorded calls
//! against a reference state machine, which applies the same entries without faults.

use multiraft_engine::block::Entry;
use multiraft_engine::snapshot::{SnapshotIn, SnapshotView};
use multiraft_engine::state_machine::{
    GroupError, Outputs, RestoreError, StateError, StateMachine,
};
use multiraft_engine::types::{GroupId, Index, Term};
use parking_lot::Mutex;

/// One call of the state machine, and its result. `O` is the output of a command.
pub(super) enum Call<O> {
    Apply(GroupId, Entry, Result<O, GroupError>),
    Restore(GroupId, Index, Result<(), String>),
    Flush,
}

/// A state machine that delegates to `machine`, and records the calls of `apply`, `flush`, `restore` and `remove`.
pub(super) struct Recorder<M: StateMachine> {
    pub machine: M,
    calls: Mutex<Vec<Call<M::Output>>>,
}

impl<M: StateMachine> Recorder<M> {
    pub fn new(machine: M) -> Self {
        let calls = Mutex::default();
        Self { machine, calls }
    }

    pub fn take_calls(&self) -> Vec<Call<M::Output>> {
        std::mem::take(&mut self.calls.lock())
    }
}

impl<M: StateMachine> StateMachine for Recorder<M> {
    /// The real output is recorded for the oracle. The simulated client gets the applied entry instead.
    type Output = Entry;
    type Error = M::Error;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<M::Error>> {
        self.machine.applied(group)
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Entry>, M::Error> {
        let outputs = self.machine.apply(entries)?;
        assert_eq!(outputs.len(), entries.len(), "one output for each entry");
        let record = |((group, entry), output): (&(GroupId, Entry), _)| {
            let call = Call::Apply(*group, entry.clone(), output);
            self.calls.lock().push(call);
            Ok(entry.clone())
        };
        Ok(entries.iter().zip(outputs).map(record).collect())
    }

    fn flush(&self) -> Result<(), M::Error> {
        self.calls.lock().push(Call::Flush);
        self.machine.flush()
    }

    fn keeps_state(&self) -> bool {
        self.machine.keeps_state()
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<M::Error>> {
        self.machine.prepare_snapshot(group); // outside a simulation, the engine makes this call earlier, on another thread
        self.machine.snapshot(group)
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        term: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<M::Error>> {
        let result = self.machine.restore(group, index, term, from);
        let copy = result.as_ref().copied().map_err(ToString::to_string);
        self.calls.lock().push(Call::Restore(group, index, copy));
        result
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<M::Error>> {
        // For the oracle, a removal is a restore of the empty state.
        let empty = Call::Restore(group, Index::ZERO, Ok(()));
        self.calls.lock().push(empty);
        self.machine.remove(group)
    }
}
