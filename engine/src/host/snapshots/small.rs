//! The threads for the snapshots of small groups.
//!
//! A large group's snapshot needs bandwidth and memory, so only a few threads do that work. A small group's snapshot is mostly
//! a sequence of syncs. Many of those run at once, because a file system serves all waiting syncs with one journal commit.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::{SnapshotQueues, Work};
use crate::host::Inner;
use crate::host::threads::Thread;
use crate::snapshot::SnapshotTask;
use crate::state_machine::StateMachine;

/// The maximum number of small groups whose snapshot work runs at once.
const MAX_THREADS: usize = 64;
/// The number of concurrent joins up to which restores start at once. The disk is then mostly idle, so batching would only delay
/// them.
const FEW_JOINS: usize = 8;
/// The longest time that a restore waits for its batch (its "wave") to fill.
const WAVE_TIMEOUT: Duration = Duration::from_secs(2);

impl<M: StateMachine> Inner<M> {
    /// Spawns a thread for each small work item, and passes large items to the regular snapshot threads. The spawned threads
    /// end with their items, so an idle node has none.
    pub(in crate::host) fn run_small_snapshots(&self) {
        let (done_sender, done_receiver) = mpsc::channel();
        let mut running = 0;
        thread::scope(|scope| {
            self.dispatch_by_size(&mut |work| {
                if running == MAX_THREADS && done_receiver.recv().is_ok() {
                    running -= 1;
                }
                let ((work_sender, work_receiver), done_sender) = (mpsc::channel(), &done_sender);
                let thread = thread::Builder::new().name(Thread::SmallSnapshots.to_string());
                let spawned = thread.spawn_scoped(scope, move || {
                    let run = || {
                        work_receiver
                            .recv()
                            .map(|work| self.run_snapshot_work(work))
                    };
                    if catch_unwind(AssertUnwindSafe(run)).is_err() {
                        self.on_thread_panic(Thread::SmallSnapshots);
                    }
                    done_sender.send(()).ok();
                });
                if spawned.is_ok() {
                    running += 1;
                    work_sender.send(work).ok();
                } else {
                    work.enqueue(&self.snapshot_queues.large); // the process may be at its thread limit
                }
            });
        });
    }

    /// Calls `start` with the work of each small group, until the host stops.
    ///
    /// Snapshots arrive one at a time, so each restore would finish before the next one starts, and they would share no journal
    /// commit. While many groups are joining, restores are therefore collected and started together, as a *wave*.
    fn dispatch_by_size(&self, start: &mut dyn FnMut(Work)) {
        let SnapshotQueues {
            unclassified,
            large,
            ..
        } = &self.snapshot_queues;
        let has_membership_call = |group| self.membership_calls.lock().contains_key(&group);
        let (mut wave, mut deadline) = (Vec::new(), Instant::now());
        while let Some(work) = unclassified.take() {
            match work {
                _ if !self.is_small(&work) => drop(work.enqueue(large)),
                Work::Task(SnapshotTask::Restore(group, _)) if has_membership_call(group) => {
                    if wave.is_empty() {
                        deadline = Instant::now() + WAVE_TIMEOUT;
                    }
                    wave.push(work);
                }
                Work::Begin(_) | Work::Task(_) => start(work),
            }
            // Half of the joining groups receive their snapshots while the other half is being restored.
            let joins = self.membership_calls.lock().len().saturating_sub(FEW_JOINS);
            let wave_size = (joins / 2).min(MAX_THREADS);
            if wave.len() >= wave_size || !unclassified.wait_until(deadline) {
                wave.drain(..).for_each(&mut *start);
            }
        }
    }

    fn is_small(&self, work: &Work) -> bool {
        let machine = &self.parts.machine;
        let file_bytes = |group, index| {
            let file = self.parts.snapshots.open(group, index);
            file.map_or(u64::MAX, |file| file.bytes())
        };
        let bytes = match work {
            Work::Begin(group) => machine.snapshot_bytes(*group),
            Work::Task(SnapshotTask::Restore(group, snapshot)) => {
                file_bytes(*group, snapshot.index)
            }
            Work::Task(task) => machine.snapshot_bytes(task.group()),
        };
        bytes < machine.small_snapshot_bytes()
    }
}
