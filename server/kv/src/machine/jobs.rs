//! A work queue of group ids for a thread pool. The state machine has three such queues: for loading groups into memory, for
//! writing their changes to disk, and for collecting garbage.
//!
//! A job is only a group's id, and the worker finds out what the group needs. Each group is therefore queued at most once.

use std::collections::{BTreeSet, VecDeque};

use multiraft_engine::types::GroupId;
use parking_lot::{Condvar, Mutex};

/// The queue, which the threads of one pool share.
#[derive(Default)]
pub(super) struct Jobs {
    state: Mutex<State>,
    job_added: Condvar,
}

#[derive(Default)]
struct State {
    /// The queued groups, in the order in which they are served.
    order: VecDeque<GroupId>,
    /// The same groups, for finding duplicates.
    queued: BTreeSet<GroupId>,
    /// The groups that a thread is working on.
    running: BTreeSet<GroupId>,
    is_closed: bool,
}

impl Jobs {
    /// Queues a group, even if a thread is working on it.
    pub fn add(&self, group: GroupId) {
        let mut state = self.state.lock();
        if state.queued.insert(group) {
            state.order.push_back(group);
            self.job_added.notify_one();
        }
    }

    /// Queues a group unless a thread is working on it.
    pub fn add_unless_running(&self, group: GroupId) {
        if !self.state.lock().running.contains(&group) {
            self.add(group);
        }
    }

    /// Works like [`Self::add_unless_running`], and moves the group to the front of the queue.
    pub fn add_first_unless_running(&self, group: GroupId) {
        self.add_unless_running(group);
        let order = &mut self.state.lock().order;
        if let Some(at) = order.iter().rposition(|queued| *queued == group) {
            order.remove(at);
            order.push_front(group);
        }
    }

    /// Runs `work` on queued groups until the queue is closed.
    pub fn run(&self, work: impl Fn(GroupId)) {
        let mut state = self.state.lock();
        while !state.is_closed {
            let Some(group) = state.order.pop_front() else {
                self.job_added.wait(&mut state);
                continue;
            };
            state.queued.remove(&group);
            state.running.insert(group);
            parking_lot::MutexGuard::unlocked(&mut state, || work(group));
            state.running.remove(&group);
        }
    }

    /// Makes each thread return from `run` after its current job. Queued groups are not served any more.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.job_added.notify_all();
    }

    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }
}

/// Calls `work` for all groups on several threads, so that the file system can combine the threads' `fsync` calls. Returns the
/// first error.
pub(super) fn for_each<E: Send>(
    groups: &[GroupId],
    work: impl Fn(GroupId) -> Result<(), E> + Sync,
) -> Result<(), E> {
    const THREADS: usize = 8;
    let remaining = Mutex::new(groups.iter());
    let next = || remaining.lock().next().copied();
    let run = || std::iter::from_fn(next).try_for_each(&work);
    std::thread::scope(|scope| {
        // The calling thread works too, so one thread less is spawned.
        let helpers: Vec<_> = (1..THREADS.min(groups.len()))
            .map(|_| scope.spawn(run))
            .collect();
        let mut result = run();
        for helper in helpers {
            let helper_result = helper
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            result = result.and(helper_result);
        }
        result
    })
}
