//! Checks what a machine does after a command has failed: with a `GroupError`, with the machine's own error, or with a panic.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::state_machine::{Outputs, StateError, StateMachine};
use multiraft_engine::types::Index;

use super::log::{TERM, applied, catch_up};
use super::snapshots::{restore, save};
use super::{Check, Expected, GROUP, OTHER, Opened, with_context};

impl<M: StateMachine<Output: PartialEq + Debug>, V: PartialEq + Debug> Check<'_, M, V> {
    /// Checks that `command` fails, and leaves no trace.
    pub(super) fn failure(&self, command: &Bytes) {
        let expected = self.record_expected(GROUP, &self.entries);
        let (opened, results) = self.provoke(command);
        if let Some(results) = results {
            self.group_error(&opened.machine, results);
            self.repairs(command, &expected);
            opened.machine.flush().expect("`flush` succeeds");
        } else {
            // This call stands for a flush that another thread has already begun. It may fail or panic, but must store no partial change.
            drop(catch_unwind(AssertUnwindSafe(|| opened.machine.flush())));
        }
        let Opened { machine, .. } = &self.restart(opened);
        if matches!(machine.applied(GROUP), Err(StateError::Group(_))) {
            return; // The machine remembers the damage, so the engine would replace the state.
        }
        assert!(
            applied(machine, GROUP) <= self.last_index(),
            "a failed command has advanced the applied index"
        );
        catch_up(machine, GROUP, &self.entries);
        let violation = "a flush has stored the changes of a failed command";
        self.assert_state(machine, GROUP, &expected.state, violation);
    }

    /// Applies the whole log to `GROUP` in a new machine. The next batch has `command`, a no-op after it, and the whole log of `OTHER`.
    ///
    /// Returns the machine and the results of that batch, or `None` if the whole call has failed.
    fn provoke(&self, command: &Bytes) -> (Opened<M>, Option<Outputs<M::Output>>) {
        let opened = self.open_new();
        catch_up(&opened.machine, GROUP, &self.entries);
        let failing = Entry {
            index: self.last_index().next(),
            term: TERM,
            kind: EntryKind::Normal,
            payload: command.clone(),
        };
        let later = Entry {
            index: failing.index.next(),
            term: TERM,
            kind: EntryKind::Noop,
            payload: Bytes::new(),
        };
        let mut batch = vec![(GROUP, failing), (GROUP, later)];
        batch.extend(self.entries.iter().map(|entry| (OTHER, entry.clone())));
        let outcome = catch_unwind(AssertUnwindSafe(|| opened.machine.apply(&batch)));
        (opened, outcome.ok().and_then(Result::ok))
    }

    /// Checks that a `GroupError` stops its own group, and no other. `results` are those of [`Self::provoke`].
    fn group_error(&self, machine: &M, results: Outputs<M::Output>) {
        let mut results = results.into_iter();
        let mut has_next_failed = || results.next().is_some_and(|result| result.is_err());
        assert!(has_next_failed(), "the failing command does not fail");
        assert!(
            has_next_failed(),
            "an entry succeeds after a `GroupError` of its group"
        );
        let other = self.record_expected(OTHER, &self.entries);
        let violation = "a `GroupError` has affected another group";
        assert_eq!(
            results.collect::<Result<Vec<_>, _>>(),
            Ok(other.outputs),
            "{violation}"
        );
        self.assert_state(machine, OTHER, &other.state, violation);
        assert!(
            !machine
                .applied(GROUP)
                .is_ok_and(|index| index > self.last_index()),
            "a failed command has advanced the applied index"
        );
    }

    /// Checks both ways in which the engine rebuilds a group after a `GroupError`: from a snapshot, and from the start of the log.
    fn repairs(&self, command: &Bytes, expected: &Expected<M::Output, V>) {
        let Opened {
            machine: source, ..
        } = &self.open_new();
        catch_up(source, GROUP, &self.entries[..1]);
        let snapshot = save(source, GROUP);

        let (Opened { machine, .. }, _) = &self.provoke(command);
        restore(machine, GROUP, Index(1), &snapshot);
        self.assert_repaired(
            machine,
            expected,
            "`restore` does not repair a damaged group",
        );

        let (Opened { machine, .. }, _) = &self.provoke(command);
        let removed = machine.remove(GROUP);
        removed.expect("`remove` succeeds for a damaged group");
        self.assert_repaired(
            machine,
            expected,
            "`remove` does not delete a damaged group",
        );
    }

    /// Panics with `violation` unless the group applies the rest of the log, and reaches the expected state.
    fn assert_repaired(&self, machine: &M, expected: &Expected<M::Output, V>, violation: &str) {
        with_context(violation, || catch_up(machine, GROUP, &self.entries));
        self.assert_state(machine, GROUP, &expected.state, violation);
    }
}
