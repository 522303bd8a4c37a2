//! A conformance test for an application's implementation of [`StateMachine`]. It calls the machine directly, without a cluster.
//!
//! One machine holds the states of many Raft groups. The test first records the expected outputs and states by applying one entry at
//! a time. It then compares them with the results of other batch sizes, snapshots, restarts and the removal of a group.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::path::Path;

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index, Term};

const GROUP: GroupId = GroupId(1);
/// A second group, which must stay independent of `GROUP`.
const OTHER: GroupId = GroupId(2);
const TERM: Term = Term(1);

/// Checks that a state machine follows the rules for batches, snapshots, restarts and the removal of groups.
///
/// - `open` opens the machine in a directory, which may hold the files of an earlier instance.
/// - `inspect` returns the state of a group as its clients can see it.
/// - `commands` are applied to each group in the given order.
///
/// ```
/// # use multiraft::{InMemory, State};
/// # #[derive(Default)]
/// # struct Length(usize);
/// # impl State for Length {
/// #     type Output = usize;
/// #     fn apply(&mut self, command: &[u8]) -> usize { self.0 += command.len(); self.0 }
/// #     fn save(&self) -> Vec<u8> { self.0.to_string().into_bytes() }
/// #     fn load(saved: &[u8]) -> Option<Self> { std::str::from_utf8(saved).ok()?.parse().map(Self).ok() }
/// # }
/// multiraft::testkit::check_state_machine(
///     |_dir| InMemory::<Length>::default(),
///     |machine, group| machine.peek(group, |length| length.0).unwrap_or_default(),
///     &["a", "bc", "def"],
/// );
/// ```
///
/// # Panics
/// Panics if the machine violates a rule. The message names the violation.
pub fn check_state_machine<M, V, C>(
    open: impl Fn(&Path) -> M,
    inspect: impl Fn(&M, GroupId) -> V,
    commands: &[C],
) where
    M: StateMachine,
    M::Output: PartialEq + Debug,
    V: PartialEq + Debug,
    C: AsRef<[u8]>,
{
    assert!(!commands.is_empty(), "there has to be a command");
    let entries = entries(commands);
    let new_dir = || tempfile::tempdir().expect("there is a directory for tests");
    let check = Check { open, inspect };

    let (single_group_dir, two_groups_dir) = (new_dir(), new_dir());
    let machine = (check.open)(single_group_dir.path());
    let empty_state = (check.inspect)(&machine, GROUP);
    assert_eq!(
        applied(&machine, GROUP),
        Index::ZERO,
        "the applied index of an unknown group is not zero"
    );
    let expected = check.record_expected(&machine, GROUP, &entries);
    // Outputs and states may contain the group id, so the expected values for `OTHER` come from a separate run.
    let other_group_dir = new_dir();
    let other_machine = (check.open)(other_group_dir.path());
    let other_expected = check.record_expected(&other_machine, OTHER, &entries);

    check.batches(two_groups_dir.path(), &entries, &expected, &other_expected);
    check.snapshots(&new_dir, &entries, &expected);
    check.restarts(single_group_dir.path(), machine, &entries, &expected.state);
    check.removal(
        two_groups_dir.path(),
        &entries,
        [&empty_state, &expected.state, &other_expected.state],
    );
}

/// The results of one group when its entries are applied one at a time. All other runs must match them.
struct Expected<Output, V> {
    /// The output of each entry.
    outputs: Vec<Output>,
    /// The state after the last entry.
    state: V,
}

/// The caller's `open` and `inspect` functions.
struct Check<O, I> {
    open: O,
    inspect: I,
}

impl<M, V, O, I> Check<O, I>
where
    M: StateMachine,
    M::Output: PartialEq + Debug,
    V: PartialEq + Debug,
    O: Fn(&Path) -> M,
    I: Fn(&M, GroupId) -> V,
{
    /// Applies the entries to a group one at a time, and returns the results.
    fn record_expected(
        &self,
        machine: &M,
        group: GroupId,
        entries: &[Entry],
    ) -> Expected<M::Output, V> {
        let outputs = apply_in_batches_of(1, machine, group, entries);
        let state = (self.inspect)(machine, group);
        Expected { outputs, state }
    }

    /// Checks that outputs and states depend neither on batch sizes, nor on interleaved entries of other groups.
    fn batches(
        &self,
        dir: &Path,
        entries: &[Entry],
        expected: &Expected<M::Output, V>,
        other_expected: &Expected<M::Output, V>,
    ) {
        let machine = (self.open)(dir);
        let interleaved = entries
            .iter()
            .flat_map(|entry| [(GROUP, entry.clone()), (OTHER, entry.clone())]);
        let interleaved: Vec<(GroupId, Entry)> = interleaved.collect();
        let (mut outputs, mut other_outputs) = (Vec::new(), Vec::new());
        // With an odd batch size, the batches start with each group in turn.
        for batch in interleaved.chunks(3) {
            let results = machine.apply(batch).expect("`apply` succeeds");
            for ((group, _), result) in batch.iter().zip(results) {
                let output = result.expect("each entry has an output");
                if *group == GROUP {
                    outputs.push(output);
                } else {
                    other_outputs.push(output);
                }
            }
        }
        assert_eq!(
            outputs, expected.outputs,
            "another order of batches, other outputs"
        );
        assert_eq!(
            other_outputs, other_expected.outputs,
            "the outputs of a group depend on the entries of another group"
        );
        for (group, state) in [(GROUP, &expected.state), (OTHER, &other_expected.state)] {
            assert_eq!(
                &(self.inspect)(&machine, group),
                state,
                "other batches, another state"
            );
        }
    }

    /// Checks that a snapshot captures the state at its creation, and that a replica restored from it continues like
    /// the original.
    fn snapshots(
        &self,
        new_dir: &impl Fn() -> tempfile::TempDir,
        entries: &[Entry],
        expected: &Expected<M::Output, V>,
    ) {
        // `split` is the number of entries that the snapshot covers.
        for split in [1, entries.len().div_ceil(2), entries.len()] {
            let (covered, later) = entries.split_at(split);
            let (source_dir, target_dir) = (new_dir(), new_dir());
            let source = (self.open)(source_dir.path());
            apply_in_batches_of(split, &source, GROUP, covered);
            let state_at_snapshot = (self.inspect)(&source, GROUP);
            let view = source.snapshot(GROUP).expect("`snapshot` succeeds");
            apply_in_batches_of(2, &source, GROUP, later); // these entries must not change `view`
            let mut snapshot = InMemorySnapshot::of(view);

            // The target first gets an older state, which `restore` must replace.
            let target = (self.open)(target_dir.path());
            apply_in_batches_of(1, &target, GROUP, &covered[..split.div_ceil(2)]);
            let index = covered[split - 1].index;
            let restored = target.restore(GROUP, index, TERM, &mut snapshot);
            restored.expect("`restore` accepts a snapshot of the same state machine");
            assert_eq!(
                applied(&target, GROUP),
                index,
                "the applied index after `restore` is not the snapshot's index"
            );
            assert_eq!(
                (self.inspect)(&target, GROUP),
                state_at_snapshot,
                "a snapshot has another state than that of its moment"
            );
            let later_outputs = apply_in_batches_of(2, &target, GROUP, later);
            assert_eq!(
                later_outputs,
                expected.outputs[split..],
                "the outputs of the entries after a restored snapshot differ"
            );
            assert_eq!(
                (self.inspect)(&target, GROUP),
                expected.state,
                "the final state after a restored snapshot differs"
            );
        }
    }

    /// Checks that a crash loses at most the last unflushed entries, and that the applied index matches the surviving state.
    /// `machine` is open in `dir`, and has applied all `entries`.
    fn restarts(&self, dir: &Path, machine: M, entries: &[Entry], state: &V) {
        let last = applied(&machine, GROUP);
        drop(machine); // nothing was flushed
        let machine = (self.open)(dir);
        let surviving_index = applied(&machine, GROUP);
        assert!(
            surviving_index <= last,
            "after a restart more is applied than before"
        );
        apply_after(surviving_index, &machine, GROUP, entries);
        assert_eq!(
            &(self.inspect)(&machine, GROUP),
            state,
            "another state after a restart"
        );
        machine.flush().expect("`flush` succeeds");
        let keeps_state = machine.keeps_state(); // whether it promises that flushed state survives a restart
        drop(machine);
        if keeps_state {
            let machine = (self.open)(dir);
            assert_eq!(
                applied(&machine, GROUP),
                last,
                "what was flushed is not here after a restart"
            );
            assert_eq!(
                &(self.inspect)(&machine, GROUP),
                state,
                "what was flushed is another state after a restart"
            );
        }
    }

    /// Checks that removing a group deletes all of its state, and affects no other group. `state` and `other_state` are the expected
    /// states of `GROUP` and `OTHER` after all `entries`.
    fn removal(&self, dir: &Path, entries: &[Entry], [empty, state, other_state]: [&V; 3]) {
        let machine = (self.open)(dir);
        // `batches` has applied all entries of both groups in `dir`, but has not flushed them. Apply those that were lost.
        for group in [GROUP, OTHER] {
            apply_after(applied(&machine, group), &machine, group, entries);
        }
        machine.flush().expect("`flush` succeeds");
        machine.remove(GROUP).expect("`remove` succeeds");
        assert_eq!(
            applied(&machine, GROUP),
            Index::ZERO,
            "the applied index of a removed group is not zero"
        );
        assert_eq!(
            &(self.inspect)(&machine, GROUP),
            empty,
            "the state of a removed group is not empty"
        );
        assert_eq!(
            &(self.inspect)(&machine, OTHER),
            other_state,
            "the removal of a group has changed another group"
        );
        apply_in_batches_of(1, &machine, GROUP, entries);
        assert_eq!(
            &(self.inspect)(&machine, GROUP),
            state,
            "a group that was removed and created again has a different state"
        );
        machine.flush().expect("`flush` succeeds");
        machine.remove(GROUP).expect("`remove` succeeds");
        drop(machine);
        let machine = (self.open)(dir);
        assert_eq!(
            (applied(&machine, GROUP), &(self.inspect)(&machine, GROUP)),
            (Index::ZERO, empty),
            "a removed group is back after a restart"
        );
    }
}

/// Returns the commands as log entries, after the no-op with which a term starts.
fn entries<C: AsRef<[u8]>>(commands: &[C]) -> Vec<Entry> {
    let commands = commands.iter().map(|command| {
        let payload = Bytes::copy_from_slice(command.as_ref());
        (EntryKind::Normal, payload)
    });
    let all = [(EntryKind::Noop, Bytes::new())]
        .into_iter()
        .chain(commands);
    let entry = |(index, (kind, payload))| Entry {
        index: Index(index),
        term: TERM,
        kind,
        payload,
    };
    (1..).zip(all).map(entry).collect()
}

/// Returns the group's applied index.
fn applied<M: StateMachine>(machine: &M, group: GroupId) -> Index {
    let applied = machine.applied(group);
    applied.expect("`applied` succeeds")
}

/// Applies the entries after `surviving_index` again, as the engine does after a restart.
fn apply_after<M: StateMachine>(
    surviving_index: Index,
    machine: &M,
    group: GroupId,
    entries: &[Entry],
) {
    let lost_entries = entries.iter().filter(|entry| entry.index > surviving_index);
    let lost_entries: Vec<Entry> = lost_entries.cloned().collect();
    apply_in_batches_of(2, machine, group, &lost_entries);
}

/// Applies entries in batches, checks the applied index after each batch, and returns the outputs.
fn apply_in_batches_of<M: StateMachine>(
    batch_size: usize,
    machine: &M,
    group: GroupId,
    entries: &[Entry],
) -> Vec<M::Output> {
    let mut outputs = Vec::new();
    for batch in entries.chunks(batch_size.max(1)) {
        let batch: Vec<_> = batch.iter().map(|entry| (group, entry.clone())).collect();
        let results = machine.apply(&batch).expect("`apply` succeeds");
        assert_eq!(results.len(), batch.len(), "one output for each entry");
        let (_, last_entry) = batch.last().expect("a batch is not empty");
        assert_eq!(
            applied(machine, group),
            last_entry.index,
            "what is applied after a batch"
        );
        outputs.extend(
            results
                .into_iter()
                .map(|result| result.expect("each entry has an output")),
        );
    }
    outputs
}

/// A snapshot in memory, from which a machine restores. A snapshot has a main part, and then any number of named files.
struct InMemorySnapshot {
    /// The name and content of each file that has not been read yet.
    unread_files: std::vec::IntoIter<(String, Vec<u8>)>,
    /// The main part or the file that is being read.
    current_part: io::Cursor<Vec<u8>>,
}

/// Collects the bytes that a snapshot view writes.
#[derive(Default)]
struct SnapshotWriter {
    /// The bytes that were written before the first file began.
    main_part: Vec<u8>,
    /// The name and content of each file.
    files: Vec<(String, Vec<u8>)>,
}

impl Write for SnapshotWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.files.last_mut() {
            Some((_, content)) => content.write(bytes),
            None => self.main_part.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotOut for SnapshotWriter {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        self.files.push((name.to_owned(), Vec::new()));
        Ok(())
    }
}

impl InMemorySnapshot {
    fn of(mut view: Box<dyn SnapshotView>) -> Self {
        let mut writer = SnapshotWriter::default();
        view.write_to(&mut writer).expect("`write_to` succeeds");
        Self {
            unread_files: writer.files.into_iter(),
            current_part: io::Cursor::new(writer.main_part),
        }
    }
}

impl Read for InMemorySnapshot {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.current_part.read(into)
    }
}

impl SnapshotIn for InMemorySnapshot {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        let next = self.unread_files.next();
        Ok(next.map(|(name, bytes)| {
            self.current_part = io::Cursor::new(bytes);
            name
        }))
    }
}
