//! Schedules the work of the snapshot threads, which write, restore, verify and delete the snapshots of all groups of a node.
//!
//! A snapshot is written from a *view*, which is a point-in-time copy of a group's state:
//!
//! 1. The group's shard (the event loop that runs it) finds that a snapshot is due, and queues [`SnapshotWork::Begin`].
//! 2. A free snapshot thread takes that item, asks the shard for the view, and waits.
//! 3. The shard *reserves* the waiting thread, which must get only one view. The shard then requests the view from the worker that
//!    applies the group's entries.
//! 4. That worker takes the view between two entries, and passes it in a `SnapshotTask::Save` to the waiting thread, which writes it.
//!
//! The view is taken this late because it can keep old data of all groups in memory. If views were taken in step 1:
//!
//! 1. The snapshots of thousands of groups are due at once.
//! 2. The last view waits in the queue for minutes.
//! 3. Everything that any group writes meanwhile stays in memory.

mod small;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc;

use parking_lot::Mutex;

use super::Inner;
use crate::shard::ShardInput;
use crate::snapshot::SnapshotTask;
use crate::state_machine::StateMachine;
use crate::task_queue::TaskQueue;
use crate::types::GroupId;

/// An item in the queue of the snapshot threads.
pub(super) enum SnapshotWork {
    /// A snapshot of this group is due, and its view has not been taken yet.
    Begin(GroupId),
    /// A task that is ready to run, such as a restore or a deletion.
    Task(SnapshotTask),
}

impl SnapshotWork {
    /// Adds the work to `queue`. Returns false if the host is stopping.
    fn enqueue(self, queue: &TaskQueue<Self>) -> bool {
        match self {
            // `Keep` flushes a state machine that stores its own state. It stands in for a snapshot, so it has the same priority.
            Self::Begin(_) | Self::Task(SnapshotTask::Keep(..)) => queue.push(self).is_ok(),
            // The other tasks overtake the queued snapshots, of which there may be thousands, because a replica that joins or leaves
            // its group may be waiting for them.
            Self::Task(_) => queue.push_urgent(self).is_ok(),
        }
    }
}

/// A snapshot thread's pending request for the view of a group.
struct ViewRequest {
    /// Whether the shard has reserved the thread (step 3), so that a view is already on its way.
    is_reserved: bool,
    /// Delivers `SnapshotTask::Save` with the view. `Skip` means that no view could be taken, and `Postpone` that the snapshot cannot
    /// start at the moment or has become unnecessary.
    reply: mpsc::Sender<SnapshotTask>,
}

/// The snapshot work of all shards.
pub(super) struct SnapshotQueues {
    /// The work that is not sorted by size yet. The threads of `small.rs` take it: they run the work of groups with small snapshots
    /// themselves, and move the rest to `large`.
    unclassified: TaskQueue<SnapshotWork>,
    /// The work of all groups that are not small, for the regular snapshot threads.
    large: TaskQueue<SnapshotWork>,
    /// The pending view request of each group. `None` once the host is stopping.
    view_requests: Mutex<Option<BTreeMap<GroupId, ViewRequest>>>,
}

impl SnapshotQueues {
    pub fn new() -> Self {
        Self {
            unclassified: TaskQueue::default(),
            large: TaskQueue::default(),
            view_requests: Mutex::new(Some(BTreeMap::new())),
        }
    }

    /// Reserves the thread that is waiting for the group's view. Returns false if no thread waits, or if it is already reserved.
    /// In both cases, the caller must queue [`SnapshotWork::Begin`] instead of taking a view.
    pub fn reserve_waiting_thread(&self, group: GroupId) -> bool {
        let mut view_requests = self.view_requests.lock();
        let request = view_requests
            .as_mut()
            .and_then(|view_requests| view_requests.get_mut(&group));
        request.is_some_and(|request| !std::mem::replace(&mut request.is_reserved, true))
    }

    /// Closes the queues, and wakes all waiting threads.
    pub fn close(&self) {
        self.unclassified.close();
        self.large.close();
        self.view_requests.lock().take();
    }
}

impl<M: StateMachine> Inner<M> {
    /// Works on the snapshots of large groups until the host stops.
    pub(super) fn run_snapshots(&self) {
        while let Some(work) = self.snapshot_queues.large.take() {
            self.run_snapshot_work(work);
        }
    }

    /// Runs one work item, and reports its outcome to the group's shard.
    fn run_snapshot_work(&self, work: SnapshotWork) {
        let task = match work {
            SnapshotWork::Task(task) => Some(task),
            SnapshotWork::Begin(group) => self.request_view(group),
        };
        let Some(task) = task.filter(|_| !self.failure.is_state_in_doubt()) else {
            return; // the host is stopping, or has failed
        };
        let group = task.group();
        let (machine, store) = (&*self.parts.machine, &*self.parts.snapshots);
        let is_cancelled =
            || self.stopping.load(Ordering::Acquire) || self.failure.is_state_in_doubt();
        match task.run_cancellable(machine, store, &is_cancelled) {
            Ok(done) => {
                if self
                    .push(group, ShardInput::SnapshotDone(group, done))
                    .is_err()
                {
                    tracing::debug!(%group, "the outcome of a snapshot task was dropped: the host is stopping");
                }
            }
            Err(error) => self.on_machine_failure(error),
        }
    }

    /// Asks the shard for a group's view (step 2), and waits for the reply. Returns `None` if the host is stopping or has failed.
    fn request_view(&self, group: GroupId) -> Option<SnapshotTask> {
        if self.failure.is_state_in_doubt() {
            return None;
        }
        self.parts.machine.prepare_snapshot(group);
        let (reply, reply_receiver) = mpsc::channel();
        let request = ViewRequest {
            is_reserved: false,
            reply,
        };
        self.snapshot_queues
            .view_requests
            .lock()
            .as_mut()?
            .insert(group, request);
        self.push(group, ShardInput::BeginSnapshot(group)).ok()?;
        reply_receiver.recv().ok()
    }

    /// Queues work for the snapshot threads. Returns false if the host is stopping.
    pub(super) fn push_snapshot_work(&self, work: SnapshotWork) -> bool {
        // A size limit of zero means that no group counts as small.
        if self.parts.machine.small_snapshot_bytes() == 0 {
            work.enqueue(&self.snapshot_queues.large)
        } else {
            work.enqueue(&self.snapshot_queues.unclassified)
        }
    }

    /// Passes the reply to a view request directly to the thread that waits for it (step 4). Any other task is queued. Returns false
    /// if the host is stopping.
    pub(super) fn route_snapshot_task(&self, task: SnapshotTask) -> bool {
        let request = match &task {
            SnapshotTask::Save(group, ..)
            | SnapshotTask::Skip(group)
            | SnapshotTask::Postpone(group) => {
                let mut view_requests = self.snapshot_queues.view_requests.lock();
                view_requests
                    .as_mut()
                    .and_then(|view_requests| view_requests.remove(group))
            }
            _ => None,
        };
        match request {
            Some(request) => request.reply.send(task).is_ok(),
            None => self.push_snapshot_work(SnapshotWork::Task(task)),
        }
    }
}
