//! Runs the snapshot work of small groups, such as saving or restoring a snapshot, on extra threads.
//!
//! A large group's snapshot needs bandwidth and memory, so only a few regular snapshot threads do that work. A small group's snapshot
//! spends most of its time waiting for syncs. Many small snapshots therefore run at once, because a file system serves all waiting
//! syncs with one journal commit.
//!
//! A node that joins a group receives a snapshot, and restores the group's state from it. The snapshots of different groups arrive one
//! after the other. If each restore started at once, it would finish before the next snapshot arrives, and no restores would share a
//! journal commit. A node that is joining many groups therefore collects the restores and starts them together, as a *batch*.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::{SnapshotQueues, SnapshotWork};
use crate::host::Inner;
use crate::host::threads::Thread;
use crate::snapshot::SnapshotTask;
use crate::state_machine::StateMachine;

/// The maximum number of small groups whose snapshot work runs at once.
const MAX_THREADS: usize = 64;
/// The number of joining groups that do not count towards the batch size. With so few joins, the disk is mostly idle, and batching
/// would only delay the restores.
const UNBATCHED_JOINS: usize = 8;
/// The longest time that a restore waits for its batch to fill.
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);

impl<M: StateMachine> Inner<M> {
    /// Spawns a thread for each small work item, and passes large items to the regular snapshot threads. The spawned threads
    /// end with their items, so an idle node has none.
    pub(in crate::host) fn run_small_snapshots(&self) {
        let (done_sender, done_receiver) = mpsc::channel();
        let mut running = 0;
        thread::scope(|scope| {
            self.dispatch_by_size(&mut |work| {
                // At the limit, wait until a thread has finished.
                if running == MAX_THREADS && done_receiver.recv().is_ok() {
                    running -= 1;
                }
                // The work is sent to the thread after the spawn, so that a failed spawn does not drop it.
                let (work_sender, work_receiver) = mpsc::channel();
                let done_sender = &done_sender;
                let thread = thread::Builder::new().name(Thread::SmallSnapshots.to_string());
                let spawned = thread.spawn_scoped(scope, move || {
                    let run = || {
                        work_receiver
                            .recv()
                            .map(|work| self.run_snapshot_work(work))
                    };
                    if let Err(payload) = catch_unwind(AssertUnwindSafe(run)) {
                        self.on_thread_panic(Thread::SmallSnapshots, &*payload);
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

    /// Takes queued work until the host stops. Passes a large group's work to the regular snapshot threads, and calls `start` with
    /// a small group's work. The restores of joining groups are started in batches.
    fn dispatch_by_size(&self, start: &mut dyn FnMut(SnapshotWork)) {
        // New work arrives in `unclassified`. The regular snapshot threads take their work from `large`.
        let SnapshotQueues {
            unclassified,
            large,
            ..
        } = &self.snapshot_queues;
        // `membership_calls` lists the groups for which a caller waits until this node has joined or left them.
        let is_joining_or_leaving = |group| self.membership_calls.lock().contains_key(&group);
        let (mut batch, mut deadline) = (Vec::new(), Instant::now());
        while let Some(work) = unclassified.take() {
            match work {
                _ if !self.is_small(&work) => drop(work.enqueue(large)),
                SnapshotWork::Task(SnapshotTask::Restore(group, _))
                    if is_joining_or_leaving(group) =>
                {
                    if batch.is_empty() {
                        deadline = Instant::now() + BATCH_TIMEOUT;
                    }
                    batch.push(work);
                }
                SnapshotWork::Begin(_) | SnapshotWork::Task(_) => start(work),
            }
            // A batch takes half of the joining groups, so that the other half receives its snapshots while the batch is restored.
            // For example, 40 joining groups give batches of (40 - 8) / 2 = 16.
            // The count is an upper bound, because it includes the groups that the node is leaving.
            let joining_groups = self.membership_calls.lock().len();
            let batch_size = (joining_groups.saturating_sub(UNBATCHED_JOINS) / 2).min(MAX_THREADS);
            // The batch starts when it is full, or when the deadline passes before more work arrives (`wait_until` returns false).
            if batch.len() >= batch_size || !unclassified.wait_until(deadline) {
                batch.drain(..).for_each(&mut *start);
            }
        }
    }

    /// Whether the work is for a small group: one whose snapshot is below the state machine's `small_snapshot_bytes`. A restore uses the
    /// size of its file, and counts as large if that file cannot be opened.
    fn is_small(&self, work: &SnapshotWork) -> bool {
        let machine = &self.parts.machine;
        let file_bytes = |group, index| {
            let file = self.parts.snapshots.open(group, index);
            file.map_or(u64::MAX, |file| file.bytes())
        };
        let bytes = match work {
            SnapshotWork::Begin(group) => machine.snapshot_bytes(*group),
            SnapshotWork::Task(SnapshotTask::Restore(group, snapshot)) => {
                file_bytes(*group, snapshot.index)
            }
            SnapshotWork::Task(task) => machine.snapshot_bytes(task.group()),
        };
        bytes < machine.small_snapshot_bytes()
    }
}
