//! Who writes: the log's thread, or a caller that waits for its own append and found nobody at it.
//!
//! ```text
//! caller: put ─▶ nobody leads? lead: write until the own append is durable ─▶ give up ─┐
//! caller: put ─▶ somebody leads: sleep until told                                      │ if there is more
//! thread: sleep ──────────────────────────────────────────────────────── lead ◀────────┘
//! ```
//! Invariants:
//! - One leader at a time; whoever sets the mark takes it away.
//! - **Nobody gives up the lead while there is work without waking the thread**, and who puts something in while
//!   nobody leads either leads or wakes it. Else: 1. an append waits; 2. nobody writes; 3. its caller sleeps for ever.
//!
//! Knows nothing of the log, so that tests can build it over a scheduler that tries many orders
//! (`tests::handoff`).
//!
//! A caller writes by itself because a lone append then needs no thread switch. The log's thread does not spin before it
//! sleeps, because spinning is slower under light load on two cores.

use std::time::Duration;

use super::sync::{Condvar, Guard, Mutex, lock, wait, wait_timeout};
use super::waiting::{DurableSignal, Fenced};

/// How long the thread waits before it asks a full disk for a segment again.
const FULL_DISK_RETRY: Duration = Duration::from_millis(100);

/// How long nothing is written before the thread proves the newest batch.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a turn did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// A batch became durable; there may be more to write.
    Worked,
    /// Nothing to write.
    Idle,
    /// The batch waits for a segment: the disk is full. Nothing is lost; try again later.
    Full,
    /// A write or sync failed: nothing will become durable any more.
    Fenced,
}

/// What callers and the writer share.
pub(crate) trait WriteQueue {
    /// The mark of a leader.
    fn writer_claimed(&mut self) -> &mut bool;
    /// Whether there is something for a turn.
    fn has_work(&self) -> bool;
    /// Whether nothing is put in any more.
    fn is_closing(&self) -> bool;
    /// Whether this batch is durable.
    fn is_durable(&self, sequence: u64) -> bool;
    /// The newest durable batch, if no later one proves that it was.
    fn unproven(&self) -> Option<u64>;
    /// The mark of a thread that looks again after [`IDLE`] by itself.
    fn idle_timer_armed(&mut self) -> &mut bool;
}

/// The work of who leads.
pub(crate) trait Turns {
    /// Makes the oldest pending batch durable.
    fn turn(&mut self) -> Turn;
    /// Proves the newest durable batch.
    fn prove(&mut self);
    /// Ends a clean shutdown.
    fn finish(&mut self);
}

/// See the module's documentation.
pub(crate) struct Handoff<D> {
    queue: Mutex<D>,
    wake: Condvar,
    durable: DurableSignal,
}

impl<D: WriteQueue> Handoff<D> {
    /// Of a log whose newest durable batch is this one.
    pub(crate) fn new(queue: D, durable: u64) -> Self {
        Self {
            queue: Mutex::new(queue),
            wake: Condvar::new(),
            durable: DurableSignal::new(durable),
        }
    }

    pub(crate) fn lock(&self) -> Guard<'_, D> {
        lock(&self.queue)
    }

    /// Puts something in for which nobody waits.
    pub(crate) fn put<E>(&self, put: impl FnOnce(&mut D) -> Result<(), E>) -> Result<(), E> {
        let mut queue = self.lock();
        put(&mut queue)?;
        let is_idle = !*queue.writer_claimed();
        drop(queue);
        if is_idle {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Puts something in, which tells its batch, and returns when that one is durable or never will be. Without a
    /// `writer` somebody else takes the turns.
    pub(crate) fn put_durable<E>(
        &self,
        writer: Option<&Mutex<impl Turns>>,
        put: impl FnOnce(&mut D) -> Result<u64, E>,
    ) -> Result<Result<(), Fenced>, E> {
        let (sequence, writer) = {
            let mut queue = self.lock();
            let sequence = put(&mut queue)?;
            let writer_claimed = queue.writer_claimed();
            let writer = writer.filter(|_| !*writer_claimed);
            *writer_claimed |= writer.is_some();
            (sequence, writer)
        };
        if let Some(writer) = writer {
            self.write_until_durable(&mut *lock(writer), sequence);
        }
        Ok(self.durable.wait(sequence))
    }

    /// A caller's turns, until its own batch is durable. The rest is left to the thread.
    fn write_until_durable(&self, writer: &mut impl Turns, sequence: u64) {
        while writer.turn() == Turn::Worked {
            if self.lock().is_durable(sequence) {
                break;
            }
        }
        self.release_writer();
    }

    /// Who took the writer's turns takes no more; the thread goes on if there is more to do.
    fn release_writer(&self) {
        let mut queue = self.lock();
        *queue.writer_claimed() = false;
        let needs_idle_timer = queue.unproven().is_some() && !*queue.idle_timer_armed();
        if queue.has_work() || queue.is_closing() || needs_idle_timer {
            self.wake.notify_one();
        }
    }

    /// The thread sleeps until there is something to do. Tells whether that is only a proof: nothing was written for
    /// some time.
    fn sleep(&self) -> (Guard<'_, D>, bool) {
        let mut queue = self.lock();
        loop {
            if !*queue.writer_claimed() && (queue.has_work() || queue.is_closing()) {
                return (queue, false);
            }
            let Some(unproven) = queue.unproven() else {
                queue = wait(&self.wake, queue);
                continue;
            };
            *queue.idle_timer_armed() = true;
            let (woken, timed_out) = wait_timeout(&self.wake, &self.queue, queue, IDLE_TIMEOUT);
            queue = woken;
            *queue.idle_timer_armed() = false;
            let is_idle = !*queue.writer_claimed() && !queue.has_work() && !queue.is_closing();
            if timed_out && is_idle && queue.unproven() == Some(unproven) {
                return (queue, true);
            }
        }
    }

    /// The thread: takes turns whenever nobody else does, until the log is closed and drained, or fenced.
    pub(crate) fn run(&self, writer: &Mutex<impl Turns>) {
        loop {
            // Known before the turns: then nothing was put in after them.
            let (is_closing, is_idle) = {
                let (mut queue, is_idle) = self.sleep();
                *queue.writer_claimed() = true;
                (queue.is_closing(), is_idle)
            };
            if is_idle {
                lock(writer).prove();
            }
            let turn = {
                let mut writer = lock(writer);
                let turns = std::iter::repeat_with(|| writer.turn());
                let mut remaining = turns.skip_while(|turn| *turn == Turn::Worked);
                remaining.next().expect("it goes on for ever")
            };
            match turn {
                Turn::Fenced => return,
                Turn::Full if is_closing => return self.durable.fence(), // what is pending is refused
                Turn::Idle if is_closing => return lock(writer).finish(),
                Turn::Worked | Turn::Idle => self.release_writer(),
                Turn::Full => {
                    // The lead is kept, so that no append wakes the thread: else each one would ask the disk.
                    let (queue, timeout) = (self.lock(), FULL_DISK_RETRY);
                    let (mut queue, _) = wait_timeout(&self.wake, &self.queue, queue, timeout);
                    *queue.writer_claimed() = false;
                }
            }
        }
    }

    /// The writer has made this batch durable.
    pub(crate) fn advance(&self, sequence: u64) {
        self.durable.advance(sequence);
    }

    /// Nothing will become durable any more.
    pub(crate) fn fence(&self) {
        self.durable.fence();
    }

    /// Nothing is put in after `close`; the thread ends when all is written.
    pub(crate) fn close(&self, close: impl FnOnce(&mut D)) {
        close(&mut self.lock());
        self.wake.notify_all();
    }
}
