//! Calls a machine from four threads at once, as the engine does.
//!
//! Two threads, the *appliers*, apply entries to one group each. The other two threads flush the machine, and each repeatedly fills,
//! saves, restores and removes a further group. The appliers' outputs and states must equal those of a single-threaded run.

use std::fmt::Debug;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use multiraft_engine::block::Entry;
use multiraft_engine::host::panic_message;
use multiraft_engine::leading::Leading;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index};

use super::log::{applied, apply_in_batches_of, catch_up};
use super::snapshots::{restore, save};
use super::{Check, GROUP, OTHER};

/// The appliers' groups. They have the lowest and the highest possible id.
const APPLYING_GROUPS: [GroupId; 2] = [GroupId(0), GroupId(u32::MAX)];
/// An applier stops repeating the entries once it exceeds any of these three limits.
const MAX_TIME: Duration = Duration::from_millis(300);
const MAX_ENTRIES: usize = 5_000;
const MAX_BYTES: usize = 8 << 20;

/// The entries that a thread has applied, and their outputs.
type Run<M> = (Vec<Entry>, Vec<<M as StateMachine>::Output>);

impl<M: StateMachine<Output: PartialEq + Debug>, V: PartialEq + Debug> Check<'_, M, V> {
    /// Checks that concurrent calls change neither the outputs, nor the states, nor what a restart recovers.
    pub(super) fn threads(&self) {
        // A single-threaded run comes first, so that a failure with these group ids is not blamed on concurrency.
        for group in APPLYING_GROUPS {
            self.record_expected(group, &self.entries);
        }
        let mut opened = self.open_new();
        let runs = run_threads(&opened.machine, &self.entries);
        let mut states = Vec::new();
        for (group, (entries, outputs)) in APPLYING_GROUPS.into_iter().zip(runs) {
            let expected = self.record_expected(group, &entries);
            assert!(
                outputs == expected.outputs,
                "overlapping calls give other outputs"
            );
            let violation = "overlapping calls give another state";
            self.assert_state(&opened.machine, group, &expected.state, violation);
            states.push((group, entries, expected.state));
        }
        opened = self.restart(opened);
        for (group, entries, state) in states {
            catch_up(&opened.machine, group, &entries);
            let violation = "a flush during `apply` stores a state that does not match its index";
            self.assert_state(&opened.machine, group, &state, violation);
        }
    }
}

/// Runs the four threads, and returns the run of each of the [`APPLYING_GROUPS`].
fn run_threads<M: StateMachine>(machine: &M, entries: &[Entry]) -> [Run<M>; 2] {
    let (start, is_done) = (&Barrier::new(4), &AtomicBool::new(false));
    let (runs, others) = thread::scope(|scope| {
        let appliers = APPLYING_GROUPS.map(|group| {
            scope.spawn(move || {
                start.wait();
                apply_repeatedly(machine, group, entries)
            })
        });
        let others = [GROUP, OTHER].map(|group| {
            scope.spawn(move || {
                start.wait();
                make_other_calls(machine, group, entries, is_done);
            })
        });
        let runs = appliers.map(thread::ScopedJoinHandle::join);
        is_done.store(true, Ordering::Relaxed);
        (runs, others.map(thread::ScopedJoinHandle::join))
    });
    others.into_iter().for_each(expect_no_panic);
    runs.map(expect_no_panic)
}

fn expect_no_panic<T>(result: thread::Result<T>) -> T {
    result.unwrap_or_else(|panic| panic!("overlapping calls fail: {}", panic_message(&*panic)))
}

/// Applies `entries` again and again, with rising indexes.
fn apply_repeatedly<M: StateMachine>(machine: &M, group: GroupId, entries: &[Entry]) -> Run<M> {
    let (mut log, mut outputs, mut bytes) = (Vec::new(), Vec::new(), 0);
    let deadline = Instant::now() + MAX_TIME;
    loop {
        for entry in entries {
            let index = Index(log.len() as u64 + 1);
            let entry = [Entry {
                index,
                ..entry.clone()
            }];
            outputs.extend(apply_in_batches_of(1, machine, group, &entry));
            bytes += entry[0].payload.len();
            log.extend(entry);
        }
        if Instant::now() > deadline || log.len() > MAX_ENTRIES || bytes > MAX_BYTES {
            return (log, outputs);
        }
    }
}

/// Makes each call that may overlap with the `apply` of another group, until the appliers are done.
fn make_other_calls<M: StateMachine>(
    machine: &M,
    group: GroupId,
    entries: &[Entry],
    is_done: &AtomicBool,
) {
    loop {
        for applying_group in APPLYING_GROUPS {
            applied(machine, applying_group);
            let flushed = machine.flush_group(applying_group);
            flushed.expect("`flush_group` succeeds");
        }
        machine.flush().expect("`flush` succeeds");
        machine.on_time(&Leading::default());
        catch_up(machine, group, entries);
        let snapshot = save(machine, group);
        restore(machine, group, applied(machine, group), &snapshot);
        machine.remove(group).expect("`remove` succeeds");
        if is_done.load(Ordering::Relaxed) {
            return;
        }
    }
}
