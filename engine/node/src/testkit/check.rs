//! A conformance test for an application's implementation of [`StateMachine`]. It calls the machine directly, without a cluster.
//!
//! One machine holds the states of many Raft groups. The test first records the expected outputs and states by applying one entry at
//! a time. The same results must then appear with larger batches (this file), after restoring a snapshot (`snapshots`), after a restart
//! (`restarts`), with concurrent calls (`threads`), and after a failed command (`failures`).

mod buffer;
mod failures;
mod log;
mod restarts;
mod sessions;
mod snapshots;
mod threads;

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::host::panic_message;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index};
use tempfile::TempDir;

use self::log::{applied, apply, apply_in_batches_of};

const GROUP: GroupId = GroupId(1);
/// A second group, which must stay independent of `GROUP`.
const OTHER: GroupId = GroupId(2);

/// Checks that a state machine follows the rules of [`StateMachine`] for entries, threads, snapshots and durability.
///
/// - `open` opens the machine in a directory, which may hold the files of an earlier instance.
/// - `inspect` returns the state of a group as its clients can see it.
/// - `commands` are applied to each group in the given order. Each must result in an output, not in an error. The check adds a no-op, a
///   configuration change and an empty command. It also repeats the commands while several threads call the machine.
///
/// If the machine's output is a [`Told`](crate::Told) or an `Option<Told>`, a second round sends the commands in a client session. That
/// round checks the rules for the rows of a [`SessionStore`](crate::SessionStore). [`check_failing_command`] checks the rules after an error
/// or a panic.
///
/// No check covers the following:
///
/// - A missing `fsync`, or a crash in the middle of a call. A restart only drops the machine without a flush, and opens it again.
/// - The speed that [`StateMachine::applies_inline`] promises.
///
/// A race between threads shows only if the calls happen to overlap, so a passing run does not prove that there is none.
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
/// Like an assertion, the check panics if the machine violates a rule. The message names the cause.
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
    Check::new(&open, &inspect, commands).all_rules();
    if sessions::are_kept_by::<M>() {
        let check = Check::new(&open, &inspect, &sessions::wrap(commands));
        let context = "the session rows are not kept like the rest of the state";
        with_context(context, || check.all_rules());
    }
}

/// Checks that a state machine follows the rules of [`StateMachine`] after a failed command.
///
/// `open`, `inspect` and `commands` are those of [`check_state_machine`]. The check applies `failing` after the commands. The machine must
/// fail at it, preferably after it has begun to change its state. A command that exists only in tests is the usual way to provoke that.
///
/// | Failure | Rules |
/// |---|---|
/// | A [`GroupError`](crate::machine::GroupError) | The group's later entries fail too, and other groups continue. A restore or a removal repairs the group. |
/// | Any, also the machine's own error or a panic | A flush stores no change of the failed command. |
///
/// ```
/// # use multiraft::{InMemory, State};
/// # #[derive(Default)]
/// # struct Length(usize);
/// # impl State for Length {
/// #     type Output = ();
/// #     fn apply(&mut self, command: &[u8]) { self.0 += command.len(); assert_ne!(command, b"panic"); }
/// #     fn save(&self) -> Vec<u8> { self.0.to_string().into_bytes() }
/// #     fn load(saved: &[u8]) -> Option<Self> { std::str::from_utf8(saved).ok()?.parse().map(Self).ok() }
/// # }
/// multiraft::testkit::check_failing_command(
///     |_dir| InMemory::<Length>::default(),
///     |machine, group| machine.peek(group, |length| length.0).unwrap_or_default(),
///     &["a", "bc"],
///     b"panic",
/// );
/// ```
///
/// # Panics
/// Like an assertion, the check panics if the machine violates a rule, or if `failing` succeeds. The message names the cause.
pub fn check_failing_command<M, V, C>(
    open: impl Fn(&Path) -> M,
    inspect: impl Fn(&M, GroupId) -> V,
    commands: &[C],
    failing: &[u8],
) where
    M: StateMachine,
    M::Output: PartialEq + Debug,
    V: PartialEq + Debug,
    C: AsRef<[u8]>,
{
    Check::new(&open, &inspect, commands).failure(&Bytes::copy_from_slice(failing));
}

/// Runs `check`, and puts `context` before the message of its panic.
fn with_context<T>(context: &str, check: impl FnOnce() -> T) -> T {
    let result = catch_unwind(AssertUnwindSafe(check));
    result.unwrap_or_else(|panic| panic!("{context}: {}", panic_message(&*panic)))
}

/// The results of one group when its entries are applied one at a time. All other runs must match them.
struct Expected<Output, V> {
    /// The state before the first entry.
    empty_state: V,
    /// The output of each entry.
    outputs: Vec<Output>,
    /// The state after the last entry.
    state: V,
}

/// The caller's `open` and `inspect` functions, and the log that each group applies.
struct Check<'a, M, V> {
    open: &'a dyn Fn(&Path) -> M,
    inspect: &'a dyn Fn(&M, GroupId) -> V,
    entries: Vec<Entry>,
}

/// A machine with its temporary directory. The field order drops the machine before the directory is deleted.
struct Opened<M> {
    machine: M,
    dir: TempDir,
}

impl<'a, M: StateMachine<Output: PartialEq + Debug>, V: PartialEq + Debug> Check<'a, M, V> {
    fn new(
        open: &'a dyn Fn(&Path) -> M,
        inspect: &'a dyn Fn(&M, GroupId) -> V,
        commands: &[impl AsRef<[u8]>],
    ) -> Self {
        Self {
            open,
            inspect,
            entries: log::entries(commands),
        }
    }

    /// Checks each rule that needs no failing command.
    fn all_rules(&self) {
        // Outputs and states may contain the group id, so each group has expected values of its own.
        let expected = self.record_expected(GROUP, &self.entries);
        let other_expected = self.record_expected(OTHER, &self.entries);

        self.batches(&expected, &other_expected);
        self.configuration_change(&expected);
        self.snapshots(&expected, &other_expected);
        self.restarts(&expected);
        self.restart_in_the_middle(&expected);
        self.failing_writer();
        self.failing_reader(&expected);
        self.flush_of_group(&expected);
        self.restart_after_restore(&expected);
        self.removal(&expected, &other_expected);
        self.threads();
    }

    fn last_index(&self) -> Index {
        Index(self.entries.len() as u64)
    }

    /// Opens a machine in a new directory.
    fn open_new(&self) -> Opened<M> {
        let dir = tempfile::tempdir().expect("there is a directory for tests");
        let machine = (self.open)(dir.path());
        Opened { machine, dir }
    }

    /// Drops a machine without a flush, and opens it again.
    fn restart(&self, Opened { machine, dir }: Opened<M>) -> Opened<M> {
        let keeps_state = machine.keeps_state();
        drop(machine);
        let machine = (self.open)(dir.path());
        assert_eq!(machine.keeps_state(), keeps_state, "`keeps_state` changes");
        Opened { machine, dir }
    }

    /// Panics with `violation` unless the group has the state `expected`.
    fn assert_state(&self, machine: &M, group: GroupId, expected: &V, violation: &str) {
        assert_eq!(&(self.inspect)(machine, group), expected, "{violation}");
    }

    /// Applies entries to a new machine one at a time, and returns the results.
    fn record_expected(&self, group: GroupId, entries: &[Entry]) -> Expected<M::Output, V> {
        let Opened { machine, .. } = &self.open_new();
        assert_eq!(
            applied(machine, group),
            Index::ZERO,
            "the applied index of an unknown group is not zero"
        );
        Expected {
            empty_state: (self.inspect)(machine, group),
            outputs: apply_in_batches_of(1, machine, group, entries),
            state: (self.inspect)(machine, group),
        }
    }

    /// Checks that outputs and states depend neither on batch sizes, nor on interleaved entries of other groups.
    fn batches(&self, expected: &Expected<M::Output, V>, other_expected: &Expected<M::Output, V>) {
        let Opened { machine, .. } = &self.open_new();
        let interleaved = (self.entries.iter())
            .flat_map(|entry| [(GROUP, entry.clone()), (OTHER, entry.clone())]);
        let interleaved: Vec<(GroupId, Entry)> = interleaved.collect();
        let (mut outputs, mut other_outputs) = (Vec::new(), Vec::new());
        // With an odd batch size, the batches start with each group in turn.
        for batch in interleaved.chunks(3) {
            for ((group, _), output) in batch.iter().zip(apply(machine, batch)) {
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
            self.assert_state(machine, group, state, "other batches, another state");
        }
    }

    /// Checks that a configuration change is not executed as a command. A no-op in its place must give the same state.
    fn configuration_change(&self, expected: &Expected<M::Output, V>) {
        let mut entries = self.entries.clone();
        for entry in &mut entries {
            if entry.kind == EntryKind::ConfChange {
                (entry.kind, entry.payload) = (EntryKind::Noop, Bytes::new());
            }
        }
        assert_eq!(
            self.record_expected(GROUP, &entries).state,
            expected.state,
            "a configuration change has changed the state"
        );
    }
}
