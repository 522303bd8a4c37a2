//! Snapshots of the state are begun when a thread has time to write them.
//!
//! ```text
//! shard: one is due ─▶ waits in line ─▶ a thread asks the shard for it ─▶ apply stage: a view of the state now
//!                                          └───────── writes it ◀────────────────────────┘
//! ```
//! A view may hold memory of the whole state machine. Were it taken when a snapshot falls due: 1. thousands of groups
//! have one due at once; 2. the last of their views waits for minutes; 3. all that any group writes meanwhile stays
//! in memory.

mod small;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;

use super::Inner;
use crate::shard::ShardInput;
use crate::snapshot::SnapshotTask;
use crate::state_machine::StateMachine;
use crate::task_queue::TaskQueue;
use crate::traits::LogError;
use crate::types::GroupId;

/// What waits for a thread that works on snapshots.
pub(super) enum Work {
    /// A snapshot is due of this group.
    Begin(GroupId),
    /// All else.
    Task(SnapshotTask),
}

impl Work {
    /// False: the host stops.
    fn enqueue(self, queue: &TaskQueue<Self>) -> bool {
        match self {
            Self::Begin(_) | Self::Task(SnapshotTask::Keep(..)) => queue.push(self).is_ok(),
            // Somebody waits for these: a group that joins or leaves, perhaps while thousands of snapshots are due.
            Self::Task(_) => queue.push_urgent(self).is_ok(),
        }
    }
}

/// A thread that has asked a shard for a group's view.
struct ViewRequest {
    /// The shard has passed the request on to the apply stage.
    is_forwarded: bool,
    /// Takes the view, or word that there is none.
    reply: mpsc::Sender<SnapshotTask>,
}

/// The snapshot work of all shards.
pub(super) struct SnapshotQueues {
    /// Work whose size is not known yet.
    unsorted: TaskQueue<Work>,
    large: TaskQueue<Work>,
    /// `None`: the host stops.
    view_requests: Mutex<Option<BTreeMap<GroupId, ViewRequest>>>,
}

impl SnapshotQueues {
    pub fn new() -> Self {
        Self {
            unsorted: TaskQueue::default(),
            large: TaskQueue::default(),
            view_requests: Mutex::new(Some(BTreeMap::new())),
        }
    }

    /// Whether a thread waits for the group's view. If not, the shard is asked again when one does.
    pub fn claim_view_request(&self, group: GroupId) -> bool {
        let mut view_requests = self.view_requests.lock();
        let request = view_requests
            .as_mut()
            .and_then(|view_requests| view_requests.get_mut(&group));
        request.is_some_and(|request| !std::mem::replace(&mut request.is_forwarded, true))
    }

    /// No thread waits any more.
    pub fn close(&self) {
        self.unsorted.close();
        self.large.close();
        self.view_requests.lock().take();
    }
}

impl<M: StateMachine> Inner<M> {
    /// Works on the snapshots of large groups until the host stops.
    pub(super) fn run_snapshots(&self) {
        while let Some(work) = self.snapshot_queues.large.take() {
            self.work_on(work);
        }
    }

    fn work_on(&self, work: Work) {
        let task = match work {
            Work::Task(task) => Some(task),
            Work::Begin(group) => self.begin_save(group),
        };
        let Some(task) = task else {
            return; // stopping
        };
        let group = task.group();
        match task.run(&*self.parts.machine, &*self.parts.snapshots) {
            Ok(done) => {
                if self
                    .push(group, ShardInput::SnapshotDone(group, done))
                    .is_err()
                {
                    tracing::debug!(%group, "work on a snapshot ended while stopping");
                }
            }
            Err(error) => {
                tracing::error!(%error, "the state machine failed: this node stops serving");
                self.fence(&LogError::Fenced(Arc::new(io::Error::other(error))));
            }
        }
    }

    /// Asks for a group's view, and waits for it. `None`: stopping.
    fn begin_save(&self, group: GroupId) -> Option<SnapshotTask> {
        self.parts.machine.prepare_snapshot(group);
        let (reply, view) = mpsc::channel();
        let request = ViewRequest {
            is_forwarded: false,
            reply,
        };
        self.snapshot_queues
            .view_requests
            .lock()
            .as_mut()?
            .insert(group, request);
        self.push(group, ShardInput::BeginSnapshot(group)).ok()?;
        view.recv().ok()
    }

    /// False: stopping.
    pub(super) fn push_snapshot_work(&self, work: Work) -> bool {
        if self.parts.machine.small_snapshot_bytes() == 0 {
            work.enqueue(&self.snapshot_queues.large)
        } else {
            work.enqueue(&self.snapshot_queues.unsorted)
        }
    }

    /// Hands a task to the thread that has called for it, or to the next free one. False: stopping.
    pub(super) fn push_snapshot_task(&self, task: SnapshotTask) -> bool {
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
            None => self.push_snapshot_work(Work::Task(task)),
        }
    }
}
