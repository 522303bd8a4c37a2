//! Snapshots of the state are begun when a thread has time to write them.
//!
//! ```text
//! shard: one is due ─▶ waits in line ─▶ a thread asks the shard for it ─▶ apply stage: a view of the state now
//!                                          └───────── writes it ◀────────────────────────┘
//! ```
//! A view may hold memory of the whole state machine. Were it taken when a snapshot falls due: 1. thousands of groups
//! have one due at once; 2. the last of their views waits for minutes; 3. all that any group writes meanwhile stays
//! in memory.
//!
//! The work of a large group takes bandwidth and memory, so a few threads do it. The work of a small group is a chain of syncs.
//! Many such groups run at once, because a file system gives all waiting syncs one commit of its journal.

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Inner;
use super::threads::Thread;
use crate::shard::ShardInput;
use crate::snapshot::SnapshotTask;
use crate::state_machine::StateMachine;
use crate::task_queue::TaskQueue;
use crate::traits::LogError;
use crate::types::GroupId;

/// The small groups whose work runs at once.
const SMALL_THREADS: usize = 64;
/// So few joins at once leave the disk idle, and would only be slower in waves.
const FEW_JOINS: usize = 8;
/// The longest time that a restore waits for its wave.
const WAVE_PATIENCE: Duration = Duration::from_secs(2);

/// What waits for a thread that works on snapshots.
pub(super) enum Work {
    /// A snapshot is due of this group.
    Begin(GroupId),
    /// All else.
    Task(SnapshotTask),
}

impl Work {
    /// False: the host stops.
    fn join(self, queue: &TaskQueue<Self>) -> bool {
        match self {
            Self::Begin(_) | Self::Task(SnapshotTask::Keep(..)) => queue.push(self).is_ok(),
            // Somebody waits for these: a group that joins or leaves, perhaps while thousands of snapshots are due.
            Self::Task(_) => queue.push_urgent(self).is_ok(),
        }
    }
}

/// A thread that has asked a shard for a group's view.
struct Call {
    /// The shard has passed the request on to the apply stage.
    is_answered: bool,
    /// Takes the view, or word that there is none.
    reply: mpsc::Sender<SnapshotTask>,
}

/// The snapshot work of all shards.
pub(super) struct Saves {
    /// Work whose size is not known yet.
    unsorted: TaskQueue<Work>,
    large: TaskQueue<Work>,
    /// `None`: the host stops.
    calls: Mutex<Option<BTreeMap<GroupId, Call>>>,
}

impl Saves {
    pub fn new() -> Self {
        Self {
            unsorted: TaskQueue::default(),
            large: TaskQueue::default(),
            calls: Mutex::new(Some(BTreeMap::new())),
        }
    }

    /// Whether a thread waits for the group's view. If not, the shard is asked again when one does.
    pub fn answers_call(&self, group: GroupId) -> bool {
        let mut calls = self.calls.lock();
        let call = calls.as_mut().and_then(|calls| calls.get_mut(&group));
        call.is_some_and(|call| !std::mem::replace(&mut call.is_answered, true))
    }

    /// No thread waits any more.
    pub fn close(&self) {
        self.unsorted.close();
        self.large.close();
        self.calls.lock().take();
    }
}

impl<M: StateMachine> Inner<M> {
    /// Works on the snapshots of large groups until the host stops.
    pub(super) fn run_snapshots(&self) {
        while let Some(work) = self.saves.large.take() {
            self.work_on(work);
        }
    }

    /// Gives the work of each small group a thread of its own, and passes the rest on. An idle node keeps none of these threads.
    pub(super) fn run_small_snapshots(&self) {
        let (ended, ends) = mpsc::channel();
        let mut running = 0;
        thread::scope(|scope| {
            self.sort_work(&mut |work| {
                if running == SMALL_THREADS && ends.recv().is_ok() {
                    running -= 1;
                }
                let ((give, given), ended) = (mpsc::channel(), &ended);
                let thread = thread::Builder::new().name(Thread::SmallSnapshots.to_string());
                let spawned = thread.spawn_scoped(scope, move || {
                    let run = || given.recv().map(|work| self.work_on(work));
                    if catch_unwind(AssertUnwindSafe(run)).is_err() {
                        self.on_death(Thread::SmallSnapshots);
                    }
                    ended.send(()).ok();
                });
                if spawned.is_ok() {
                    running += 1;
                    give.send(work).ok();
                } else {
                    work.join(&self.saves.large); // the process may have no further thread
                }
            });
        });
    }

    /// Calls `start` with the work of each small group, until the host stops.
    ///
    /// Snapshots arrive one after the other, so each restore would end before the next begins, and share no commit. While many
    /// groups are joining, restores therefore start in waves.
    fn sort_work(&self, start: &mut dyn FnMut(Work)) {
        let Saves {
            unsorted, large, ..
        } = &self.saves;
        let is_called = |group| self.waiting.lock().contains_key(&group);
        let (mut wave, mut deadline) = (Vec::new(), Instant::now());
        while let Some(work) = unsorted.take() {
            match work {
                _ if !self.is_small(&work) => drop(work.join(large)),
                Work::Task(SnapshotTask::Restore(group, _)) if is_called(group) => {
                    if wave.is_empty() {
                        deadline = Instant::now() + WAVE_PATIENCE;
                    }
                    wave.push(work);
                }
                Work::Begin(_) | Work::Task(_) => start(work),
            }
            // One half of the joins gets its snapshots while the other half is restored.
            let joins = self.waiting.lock().len().saturating_sub(FEW_JOINS);
            let expected = (joins / 2).min(SMALL_THREADS);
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
        let call = Call {
            is_answered: false,
            reply,
        };
        self.saves.calls.lock().as_mut()?.insert(group, call);
        self.push(group, ShardInput::BeginSnapshot(group)).ok()?;
        view.recv().ok()
    }

    /// False: stopping.
    pub(super) fn push_snapshot_work(&self, work: Work) -> bool {
        if self.parts.machine.small_snapshot_bytes() == 0 {
            work.join(&self.saves.large)
        } else {
            work.join(&self.saves.unsorted)
        }
    }

    /// Hands a task to the thread that has called for it, or to the next free one. False: stopping.
    pub(super) fn push_snapshot_task(&self, task: SnapshotTask) -> bool {
        let call = match &task {
            SnapshotTask::Save(group, ..)
            | SnapshotTask::Skip(group)
            | SnapshotTask::Postpone(group) => {
                let mut calls = self.saves.calls.lock();
                calls.as_mut().and_then(|calls| calls.remove(group))
            }
            _ => None,
        };
        match call {
            Some(call) => call.reply.send(task).is_ok(),
            None => self.push_snapshot_work(Work::Task(task)),
        }
    }
}
