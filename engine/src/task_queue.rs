//! A queue of tasks for a small pool of threads. The engine uses it for work that may block, such as writing snapshots and reading
//! old log entries.

use std::collections::VecDeque;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

/// A blocking queue with many producers and consumers. Urgent tasks are taken before all others, and each kind in FIFO order.
#[derive(Debug)]
pub struct TaskQueue<T> {
    state: Mutex<State<T>>,
    wake: Condvar,
}

#[derive(Debug)]
struct State<T> {
    urgent: VecDeque<T>,
    /// The tasks that are not urgent.
    tasks: VecDeque<T>,
    closed: bool,
}

impl<T> Default for TaskQueue<T> {
    fn default() -> Self {
        let state = State {
            urgent: VecDeque::new(),
            tasks: VecDeque::new(),
            closed: false,
        };
        Self {
            state: Mutex::new(state),
            wake: Condvar::new(),
        }
    }
}

impl<T> TaskQueue<T> {
    /// Queues a task. If the queue is closed, returns the task as the error.
    pub fn push(&self, task: T) -> Result<(), T> {
        self.push_to(|state| &mut state.tasks, task)
    }

    /// Queues a task ahead of all tasks that are not urgent. If the queue is closed, returns the task as the error.
    pub fn push_urgent(&self, task: T) -> Result<(), T> {
        self.push_to(|state| &mut state.urgent, task)
    }

    fn push_to(&self, queue: fn(&mut State<T>) -> &mut VecDeque<T>, task: T) -> Result<(), T> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(task);
        }
        queue(&mut state).push_back(task);
        self.wake.notify_one();
        Ok(())
    }

    /// Waits for a task. Returns `None` once the queue is closed, even if tasks remain.
    pub fn take(&self) -> Option<T> {
        self.take_some(1).pop()
    }

    /// Waits for tasks, and takes half of the queued ones, so that other threads get the rest. Takes at least one task and at most
    /// `max_tasks`. Returns an empty list once the queue is closed.
    ///
    /// A `max_tasks` above one suits only short tasks, because a taken task waits for this thread even if other threads are idle.
    pub fn take_some(&self, max_tasks: usize) -> Vec<T> {
        let mut state = self.state.lock();
        while !state.closed {
            let State { urgent, tasks, .. } = &mut *state;
            let count = (urgent.len() + tasks.len()).div_ceil(2).min(max_tasks);
            if count > 0 {
                let urgent = urgent.drain(..count.min(urgent.len()));
                let mut taken: Vec<T> = urgent.collect();
                taken.extend(tasks.drain(..count - taken.len()));
                return taken;
            }
            self.wake.wait(&mut state);
        }
        Vec::new()
    }

    /// Waits until a task is queued, the queue is closed, or the deadline passes. Returns false if the deadline has passed.
    ///
    /// The caller must be the queue's only consumer. A push wakes only one thread, and this call takes no task.
    pub(crate) fn wait_until(&self, deadline: Instant) -> bool {
        let is_idle = |state: &mut State<T>| {
            !state.closed && state.urgent.is_empty() && state.tasks.is_empty()
        };
        self.wake
            .wait_while_until(&mut self.state.lock(), is_idle, deadline);
        Instant::now() < deadline
    }

    /// Closes the queue: pushes fail, and consumers get no further tasks.
    pub fn close(&self) {
        self.state.lock().closed = true;
        self.wake.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_tasks_come_first_and_a_closed_queue_returns_none() {
        let queue = TaskQueue::default();
        for task in 0..3 {
            queue.push(task).expect("open");
            queue.push_urgent(task + 10).expect("open");
        }
        let taken = [(); 4].map(|()| queue.take());
        assert_eq!(taken, [10, 11, 12, 0].map(Some));
        queue.push_urgent(13).expect("open");
        queue.push(3).expect("open");
        assert_eq!(
            queue.take_some(9),
            [13, 1],
            "half of them: others take the rest"
        );
        assert_eq!(queue.take_some(1), [2]);
        queue.close();
        assert_eq!((queue.push(4), queue.take()), (Err(4), None));
    }
}
