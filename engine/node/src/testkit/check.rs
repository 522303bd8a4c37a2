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
    let dir = || tempfile::tempdir().expect("there is a directory for tests");
    let check = Check { open, inspect };

    let (single_group_dir, two_groups_dir) = (dir(), dir());
    let machine = (check.open)(single_group_dir.path());
    let empty = (check.inspect)(&machine, GROUP);
    assert_eq!(
        applied(&machine, GROUP),
        Index::ZERO,
        "an unknown group has applied something"
    );
    // Record the expected results. The last argument of `apply` is the batch size.
    let outputs = apply(&machine, GROUP, &entries, 1);
    let state = (check.inspect)(&machine, GROUP);
    // Outputs and states may contain the group id, so the expected values for `OTHER` come from a separate run.
    let other_group_dir = dir();
    let other_machine = (check.open)(other_group_dir.path());
    let other_outputs = apply(&other_machine, OTHER, &entries, 1);
    let other_state = (check.inspect)(&other_machine, OTHER);
    let expected = [(&outputs, &state), (&other_outputs, &other_state)];
    check.batches(two_groups_dir.path(), &entries, expected);
    check.snapshots(&dir, &entries, (&outputs, &state));
    check.restarts(single_group_dir.path(), machine, &entries, &state);
    check.removal(
        two_groups_dir.path(),
        &entries,
        [&empty, &state, &other_state],
    );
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
    /// Checks that outputs and states depend neither on batch sizes, nor on interleaved entries of other groups.
    fn batches(&self, dir: &Path, entries: &[Entry], expected: [(&Vec<M::Output>, &V); 2]) {
        let [(outputs, state), (other_outputs, other_state)] = expected;
        let machine = (self.open)(dir);
        let interleaved = entries
            .iter()
            .flat_map(|entry| [(GROUP, entry.clone()), (OTHER, entry.clone())]);
        let interleaved: Vec<(GroupId, Entry)> = interleaved.collect();
        let (mut group_outputs, mut other_group_outputs) = (Vec::new(), Vec::new());
        // With an odd batch size, the batches start with each group in turn.
        for part in interleaved.chunks(3) {
            let results = machine.apply(part).expect("it applies");
            for ((group, _), output) in part.iter().zip(results) {
                let output = output.expect("it applies");
                let results = if *group == GROUP {
                    &mut group_outputs
                } else {
                    &mut other_group_outputs
                };
                results.push(output);
            }
        }
        assert_eq!(
            &group_outputs, outputs,
            "another order of batches, other outputs"
        );
        assert_eq!(
            &other_group_outputs, other_outputs,
            "groups share something: other outputs"
        );
        for (group, state) in [(GROUP, state), (OTHER, other_state)] {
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
        dir: &impl Fn() -> tempfile::TempDir,
        entries: &[Entry],
        (outputs, state): (&Vec<M::Output>, &V),
    ) {
        // `split` is the number of entries that the snapshot covers.
        for split in [1, entries.len().div_ceil(2), entries.len()] {
            let (from, to) = (dir(), dir());
            let machine = (self.open)(from.path());
            apply(&machine, GROUP, &entries[..split], split);
            let state_at_snapshot = (self.inspect)(&machine, GROUP);
            let view = machine.snapshot(GROUP).expect("it gives a snapshot");
            apply(&machine, GROUP, &entries[split..], 2); // these entries must not change `view`
            let mut snapshot = InMemorySnapshot::of(view);

            let fresh = (self.open)(to.path());
            apply(&fresh, GROUP, &entries[..split.div_ceil(2)], 1); // `restore` must replace this state
            let index = entries[split - 1].index;
            let restored = fresh.restore(GROUP, index, TERM, &mut snapshot);
            restored.expect("it takes its own snapshot");
            assert_eq!(
                applied(&fresh, GROUP),
                index,
                "what is applied after a snapshot was taken over"
            );
            assert_eq!(
                (self.inspect)(&fresh, GROUP),
                state_at_snapshot,
                "a snapshot has another state than that of its moment"
            );
            let later_outputs = apply(&fresh, GROUP, &entries[split..], 2);
            assert_eq!(
                later_outputs,
                outputs[split..],
                "other outputs after a snapshot"
            );
            assert_eq!(
                &(self.inspect)(&fresh, GROUP),
                state,
                "another state after a snapshot"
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
        let lost_entries = entries.iter().filter(|entry| entry.index > surviving_index);
        apply(
            &machine,
            GROUP,
            &lost_entries.cloned().collect::<Vec<_>>(),
            2,
        );
        assert_eq!(
            &(self.inspect)(&machine, GROUP),
            state,
            "another state after a restart"
        );
        machine.flush().expect("it flushes");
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

    /// Checks that removing a group deletes all of its state, and affects no other group.
    fn removal(&self, dir: &Path, entries: &[Entry], [empty, state, other_state]: [&V; 3]) {
        let machine = (self.open)(dir);
        // `batches` has used this directory without flushing. Apply whatever did not survive.
        for group in [GROUP, OTHER] {
            let surviving_index = applied(&machine, group);
            let lost_entries = entries.iter().filter(|entry| entry.index > surviving_index);
            apply(
                &machine,
                group,
                &lost_entries.cloned().collect::<Vec<_>>(),
                2,
            );
        }
        machine.flush().expect("it flushes");
        machine.remove(GROUP).expect("it removes a group");
        assert_eq!(
            applied(&machine, GROUP),
            Index::ZERO,
            "a group that was removed has applied something"
        );
        assert_eq!(
            &(self.inspect)(&machine, GROUP),
            empty,
            "a group that was removed has left something"
        );
        assert_eq!(
            &(self.inspect)(&machine, OTHER),
            other_state,
            "another group has lost something"
        );
        apply(&machine, GROUP, entries, 1);
        assert_eq!(
            &(self.inspect)(&machine, GROUP),
            state,
            "a group that comes back has another state"
        );
        machine.flush().expect("it flushes");
        machine.remove(GROUP).expect("it removes a group");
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
    applied.expect("it knows what it has applied")
}

/// Applies entries in batches of size `batch_size`, checks the applied index after each batch, and returns the outputs.
fn apply<M: StateMachine>(
    machine: &M,
    group: GroupId,
    entries: &[Entry],
    batch_size: usize,
) -> Vec<M::Output> {
    let mut outputs = Vec::new();
    for part in entries.chunks(batch_size.max(1)) {
        let part: Vec<_> = part.iter().map(|entry| (group, entry.clone())).collect();
        let results = machine.apply(&part).expect("it applies");
        assert_eq!(results.len(), part.len(), "one output for each entry");
        let last = part.last().expect("a part has something").1.index;
        assert_eq!(
            applied(machine, group),
            last,
            "what is applied after a batch"
        );
        outputs.extend(
            results
                .into_iter()
                .map(|output| output.expect("it applies")),
        );
    }
    outputs
}

/// A snapshot in memory, from which a machine restores. Its parts are the main state, and then any files that accompany it.
struct InMemorySnapshot {
    /// The name and content of each file that has not been read yet.
    parts: std::vec::IntoIter<(String, Vec<u8>)>,
    /// The part that is being read.
    current_part: io::Cursor<Vec<u8>>,
}

/// Collects a snapshot as named parts. The first part is the main state, and has an empty name.
#[derive(Default)]
struct SnapshotParts(Vec<(String, Vec<u8>)>);

impl Write for SnapshotParts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.is_empty() {
            self.0.push((String::new(), Vec::new()));
        }
        let part = self.0.last_mut().expect("pushed");
        part.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotOut for SnapshotParts {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        if self.0.is_empty() {
            self.0.push((String::new(), Vec::new()));
        }
        self.0.push((name.to_owned(), Vec::new()));
        Ok(())
    }
}

impl InMemorySnapshot {
    fn of(mut view: Box<dyn SnapshotView>) -> Self {
        let mut written = SnapshotParts::default();
        view.write_to(&mut written).expect("it writes its snapshot");
        let mut parts = written.0.into_iter();
        let state = parts.next().unwrap_or_default().1;
        Self {
            parts,
            current_part: io::Cursor::new(state),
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
        let next = self.parts.next();
        Ok(next.map(|(name, bytes)| {
            self.current_part = io::Cursor::new(bytes);
            name
        }))
    }
}
