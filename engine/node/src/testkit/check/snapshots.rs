//! Checks that a state machine saves and restores snapshots correctly, even if the snapshot's writer or reader fails.
//!
//! Saving has two steps. `StateMachine::snapshot` returns a *view*, which is a frozen image of a group's state.
//! `SnapshotView::write_to` serialises that view later, when the group's state may have changed.

use std::fmt::Debug;

use multiraft_engine::state_machine::{RestoreError, StateMachine};
use multiraft_engine::types::{GroupId, Index};

use super::buffer::Buffer;
use super::log::{TERM, applied, apply_in_batches_of, catch_up};
use super::{Check, Expected, GROUP, OTHER, Opened};

/// Writes a snapshot of the group's current state.
pub(super) fn save<M: StateMachine>(machine: &M, group: GroupId) -> Buffer {
    machine.prepare_snapshot(group);
    Buffer::of(machine.snapshot(group).expect("`snapshot` succeeds"))
}

/// Restores a snapshot whose last entry is `index`, and checks that `index` becomes the applied index.
pub(super) fn restore<M: StateMachine>(machine: &M, group: GroupId, index: Index, from: &Buffer) {
    let restored = machine.restore(group, index, TERM, &mut from.reader());
    restored.expect("`restore` accepts a snapshot of the same state machine");
    assert_eq!(
        applied(machine, group),
        index,
        "the applied index after `restore` is not the snapshot's index"
    );
}

impl<M: StateMachine<Output: PartialEq + Debug>, V: PartialEq + Debug> Check<'_, M, V> {
    /// Checks that a snapshot captures the state at its creation, and that a replica restored from it continues like
    /// the original.
    pub(super) fn snapshots(
        &self,
        expected: &Expected<M::Output, V>,
        other_expected: &Expected<M::Output, V>,
    ) {
        let entries = &self.entries;
        // `split` is the number of entries that the snapshot covers.
        for split in [1, entries.len().div_ceil(2), entries.len()] {
            let (covered, later) = entries.split_at(split);
            let index = covered[split - 1].index;
            let (snapshot, state_at_snapshot) = self.save_late(split);
            // `restore` must replace any previous state, so the target starts with none, with an older one, or with the final one.
            for old_entries in [0, split.div_ceil(2), entries.len()] {
                let Opened {
                    machine: target, ..
                } = &self.open_new();
                apply_in_batches_of(2, target, GROUP, &entries[..old_entries]);
                catch_up(target, OTHER, entries);
                restore(target, GROUP, index, &snapshot);
                let violation = "a snapshot has another state than that of its moment";
                self.assert_state(target, GROUP, &state_at_snapshot, violation);
                let violation = "`restore` has changed another group";
                self.assert_state(target, OTHER, &other_expected.state, violation);
                assert_eq!(
                    apply_in_batches_of(2, target, GROUP, later),
                    expected.outputs[split..],
                    "the outputs of the entries after a restored snapshot differ"
                );
                let violation = "the final state after a restored snapshot differs";
                self.assert_state(target, GROUP, &expected.state, violation);
            }
        }
    }

    /// Returns a snapshot of the first `split` entries, and the state that the snapshot must contain.
    ///
    /// The view is written late, to expose a view that does not freeze the state. Between taking the view and writing it, the machine
    /// applies the remaining entries, and then restores a snapshot of the first entry.
    fn save_late(&self, split: usize) -> (Buffer, V) {
        let Opened { machine, .. } = &self.open_new();
        let first = &self.entries[..1];
        catch_up(machine, GROUP, first);
        let oldest = save(machine, GROUP);
        catch_up(machine, GROUP, &self.entries[..split]);
        let state = (self.inspect)(machine, GROUP);
        machine.prepare_snapshot(GROUP);
        let view = machine.snapshot(GROUP).expect("`snapshot` succeeds");
        catch_up(machine, GROUP, &self.entries);
        restore(machine, GROUP, first[0].index, &oldest);
        (Buffer::of(view), state)
    }

    /// Checks that `SnapshotView::write_to` returns an error if its writer fails.
    pub(super) fn failing_writer(&self) {
        let Opened { machine, .. } = &self.open_new();
        catch_up(machine, GROUP, &self.entries);
        for max_bytes in failure_offsets(&save(machine, GROUP)) {
            let view = machine.snapshot(GROUP).expect("`snapshot` succeeds");
            assert!(
                Buffer::write(view, max_bytes).is_err(),
                "`write_to` succeeds although its writer has failed"
            );
        }
    }

    /// Checks that a restore reports the failure of its reader, and leaves the group empty or unchanged.
    pub(super) fn failing_reader(&self, expected: &Expected<M::Output, V>) {
        let (snapshot, _) = self.save_late(self.entries.len());
        let index = self.last_index();
        for max_bytes in failure_offsets(&snapshot) {
            let opened = self.open_new();
            let machine = &opened.machine;
            catch_up(machine, GROUP, &self.entries[..2]);
            let (old_index, old_state) = (applied(machine, GROUP), (self.inspect)(machine, GROUP));
            let mut reader = snapshot.failing_reader(max_bytes);
            let result = machine.restore(GROUP, index, TERM, &mut reader);
            if !reader.has_failed() {
                continue; // `restore` stopped reading before the point of failure
            }
            assert!(
                matches!(
                    result,
                    Err(RestoreError::Snapshot(_) | RestoreError::Group(_))
                ),
                "`restore` must return its reader's failure as `RestoreError::Snapshot`: {result:?}"
            );
            let violation = "a failed `restore` leaves neither the previous state nor an empty one";
            // A nonzero applied index means that the group claims to be unchanged.
            if applied(machine, GROUP) != Index::ZERO {
                assert_eq!(applied(machine, GROUP), old_index, "{violation}");
                self.assert_state(machine, GROUP, &old_state, violation);
            }
            // An emptied group may refuse reads until its next restore, so its state is checked only after a restart. Leftovers of
            // the failed restore then show as a wrong final state.
            machine.flush().expect("`flush` succeeds");
            let Opened { machine, .. } = &self.restart(opened);
            catch_up(machine, GROUP, &self.entries);
            self.assert_state(machine, GROUP, &expected.state, violation);
        }
    }
}

/// Returns the numbers of bytes after which a writer or a reader fails: at the snapshot's start, in its middle, and at its last byte.
fn failure_offsets(snapshot: &Buffer) -> Vec<usize> {
    let last = snapshot.bytes().checked_sub(1);
    last.map_or(Vec::new(), |last| vec![0, last / 2, last])
}
