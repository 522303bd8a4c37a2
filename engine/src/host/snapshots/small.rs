//! The threads for the snapshots of small groups.
//!
//! The work of a large group takes bandwidth and memory, so a few threads do it. The work of a small group is a chain of syncs.
//! Many such groups run at once, because a file system gives all waiting syncs one commit of its journal.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::{SnapshotQueues, Work};
use crate::host::Inner;
use crate::host::threads::Thread;
use crate::snapshot::SnapshotTask;
use crate::state_machine::StateMachine;

/// The small groups whose work runs at once.
const MAX_THREADS: usize = 64;
/// So few joins at once leave the disk idle, and would only be slower in waves.
const FEW_JOINS: usize = 8;
/// The longest time that a restore waits for its wave.
const WAVE_TIMEOUT: Duration = Duration::from_secs(2);

impl<M: StateMachine> Inner<M> {
    /// Gives the work of each small group a thread of its own, and passes the rest on. An idle node keeps none of these threads.
    pub(in crate::host) fn run_small_snapshots(&self) {
        let (done_sender, done_receiver) = mpsc::channel();
        let mut running = 0;
        thread::scope(|scope| {
            self.sort_work(&mut |work| {
                if running == MAX_THREADS && done_receiver.recv().is_ok() {
                    running -= 1;
                }
                let ((work_sender, work_receiver), done_sender) = (mpsc::channel(), &done_sender);
                let thread = thread::Builder::new().name(Thread::SmallSnapshots.to_string());
                let spawned = thread.spawn_scoped(scope, move || {
                    let run = || work_receiver.recv().map(|work| self.work_on(work));
                    if catch_unwind(AssertUnwindSafe(run)).is_err() {
                        self.on_death(Thread::SmallSnapshots);
                    }
                    done_sender.send(()).ok();
                });
                if spawned.is_ok() {
                    running += 1;
                    work_sender.send(work).ok();
                } else {
                    work.enqueue(&self.snapshot_queues.large); // the process may have no further thread
                }
            });
        });
    }

    /// Calls `start` with the work of each small group, until the host stops.
    ///
    /// Snapshots arrive one after the other, so each restore would end before the next begins, and share no commit. While many
    /// groups are joining, restores therefore start in waves.
    fn sort_work(&self, start: &mut dyn FnMut(Work)) {
        let SnapshotQueues {
            unsorted, large, ..
        } = &self.snapshot_queues;
        let is_awaited = |group| self.membership_calls.lock().contains_key(&group);
        let (mut wave, mut deadline) = (Vec::new(), Instant::now());
        while let Some(work) = unsorted.take() {
            match work {
                _ if !self.is_small(&work) => drop(work.enqueue(large)),
                Work::Task(SnapshotTask::Restore(group, _)) if is_awaited(group) => {
                    if wave.is_empty() {
                        deadline = Instant::now() + WAVE_TIMEOUT;
                    }
                    wave.push(work);
                }
                Work::Begin(_) | Work::Task(_) => start(work),
            }
            // One half of the joins gets its snapshots while the other half is restored.
            let joins = self.membership_calls.lock().len().saturating_sub(FEW_JOINS);
            let expected = (joins / 2).min(MAX_THREADS);
            if wave.len() >= expected || !unsorted.wait_until(deadline) {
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
