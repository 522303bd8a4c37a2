//! Checks what survives a restart: after no flush, after each kind of flush, after a restore, and after a removal.

use std::fmt::Debug;

use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::Index;

use super::log::{applied, apply_in_batches_of, catch_up};
use super::snapshots::{restore, save};
use super::{Check, Expected, GROUP, OTHER, Opened};

impl<M: StateMachine<Output: PartialEq + Debug>, V: PartialEq + Debug> Check<'_, M, V> {
    /// Checks that a crash loses at most the unflushed entries, and that the applied index matches the surviving state.
    pub(super) fn restarts(&self, expected: &Expected<M::Output, V>) {
        let mut opened = self.open_new();
        catch_up(&opened.machine, GROUP, &self.entries);
        opened = self.restart_and_catch_up(opened, expected);
        let flushed = opened.machine.flush_before_stop();
        flushed.expect("`flush_before_stop` succeeds");
        opened = self.restart_and_catch_up(opened, expected);
        opened.machine.flush().expect("`flush` succeeds");
        self.assert_durable(opened, expected, "flushed");
    }

    /// Checks that a restarted machine continues with the expected outputs. They also depend on state that `inspect` does not see.
    pub(super) fn restart_in_the_middle(&self, expected: &Expected<M::Output, V>) {
        let (flushed, later) = self.entries.split_at(self.entries.len() / 2);
        let opened = self.open_new();
        catch_up(&opened.machine, GROUP, flushed);
        opened.machine.flush().expect("`flush` succeeds");
        let Opened { machine, .. } = &self.restart(opened);
        catch_up(machine, GROUP, flushed);
        assert_eq!(
            apply_in_batches_of(2, machine, GROUP, later),
            expected.outputs[flushed.len()..],
            "the outputs after a restart differ"
        );
    }

    /// Checks that a group's state is durable if `flush_group` has returned true.
    pub(super) fn flush_of_group(&self, expected: &Expected<M::Output, V>) {
        let opened = self.open_new();
        catch_up(&opened.machine, GROUP, &self.entries);
        let is_flushed = opened.machine.flush_group(GROUP);
        if is_flushed.expect("`flush_group` succeeds") {
            self.assert_durable(opened, expected, "flushed by `flush_group`");
        }
    }

    /// Checks that a restored state is durable without a further flush.
    pub(super) fn restart_after_restore(&self, expected: &Expected<M::Output, V>) {
        let (source, target) = (self.open_new(), self.open_new());
        catch_up(&source.machine, GROUP, &self.entries);
        let snapshot = save(&source.machine, GROUP);
        catch_up(&target.machine, GROUP, &self.entries[..2]);
        target.machine.flush().expect("`flush` succeeds");
        restore(&target.machine, GROUP, self.last_index(), &snapshot);
        self.assert_durable(target, expected, "restored");
    }

    /// Checks that removing a group deletes all of its state, and affects no other group.
    pub(super) fn removal(
        &self,
        expected: &Expected<M::Output, V>,
        other_expected: &Expected<M::Output, V>,
    ) {
        let opened = self.open_new();
        let (machine, empty) = (&opened.machine, &expected.empty_state);
        let removed = machine.remove(GROUP);
        removed.expect("`remove` succeeds for an unknown group");
        for group in [GROUP, OTHER] {
            catch_up(machine, group, &self.entries);
        }
        machine.flush().expect("`flush` succeeds");
        machine.remove(GROUP).expect("`remove` succeeds");
        assert_eq!(
            applied(machine, GROUP),
            Index::ZERO,
            "the applied index of a removed group is not zero"
        );
        let violation = "the state of a removed group is not empty";
        self.assert_state(machine, GROUP, empty, violation);
        let violation = "the removal of a group has changed another group";
        self.assert_state(machine, OTHER, &other_expected.state, violation);
        let outputs = apply_in_batches_of(1, machine, GROUP, &self.entries);
        let violation = "a group that was removed and created again has a different state";
        assert_eq!(outputs, expected.outputs, "{violation}");
        self.assert_state(machine, GROUP, &expected.state, violation);
        machine.flush().expect("`flush` succeeds");
        machine.remove(GROUP).expect("`remove` succeeds");
        let Opened { machine, .. } = &self.restart(opened);
        assert_eq!(
            (applied(machine, GROUP), &(self.inspect)(machine, GROUP)),
            (Index::ZERO, empty),
            "a removed group is back after a restart"
        );
    }

    /// Restarts a machine that has applied all entries, applies the entries that the restart has lost, and checks the final state.
    fn restart_and_catch_up(
        &self,
        opened: Opened<M>,
        expected: &Expected<M::Output, V>,
    ) -> Opened<M> {
        let opened = self.restart(opened);
        let machine = &opened.machine;
        assert!(
            applied(machine, GROUP) <= self.last_index(),
            "after a restart more is applied than before"
        );
        catch_up(machine, GROUP, &self.entries);
        let violation = "another state after a restart";
        self.assert_state(machine, GROUP, &expected.state, violation);
        opened
    }

    /// Restarts a machine whose final state was flushed or restored. If `keeps_state` is true, that state must survive. Otherwise the
    /// machine only has to catch up. `how` names the flush or restore in the failure message.
    fn assert_durable(&self, opened: Opened<M>, expected: &Expected<M::Output, V>, how: &str) {
        if !opened.machine.keeps_state() {
            self.restart_and_catch_up(opened, expected);
            return;
        }
        let Opened { machine, .. } = &self.restart(opened);
        assert_eq!(
            applied(machine, GROUP),
            self.last_index(),
            "what was {how} is not here after a restart"
        );
        let violation = format!("what was {how} is another state after a restart");
        self.assert_state(machine, GROUP, &expected.state, &violation);
    }
}
