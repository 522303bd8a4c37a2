//! Decides which thread writes the log's queued appends to the disk.
//!
//! Appends are collected in numbered *batches*. The *writer* is the object that writes and syncs them, and a thread must *claim*
//! it first. Normally the log's own thread does that. A caller that waits for its append and finds the writer unclaimed claims it
//! itself, because a lone append then needs no thread switch.
//!
//! ```text
//! caller: add work ─▶ writer unclaimed: claim it, write until the batch is durable ─▶ release ─┐
//! caller: add work ─▶ writer claimed: sleep until the batch is durable                         │ if work remains
//! log's thread: sleep ───────────────────────────────────────────────── claim the writer ◀─────┘
//! ```
//! Invariants:
//! - At most one thread has claimed the writer, and only that thread releases the claim.
//! - **Queued work always has a thread that will write it.** A caller that releases the writer while work remains wakes the log's
//!   thread. A caller that adds work while the writer is unclaimed either claims it or wakes that thread. Otherwise no thread
//!   would write that work, and the caller would sleep for ever.
//!
//! The log's thread has one more job. A damaged batch is either corruption or a write that a crash interrupted, so recovery needs
//! *proof* that a batch was durable. The header of a later batch gives that proof. The newest batch has no successor, and is
//! *unproven*. When the log has been idle for a while, its thread therefore appends an empty batch as the proof.
//!
//! The log's thread does not spin before it sleeps, because spinning is slower under light load on two cores.
//!
//! The module does not depend on the rest of the log, so that tests can run it under a scheduler that explores many thread
//! interleavings (`tests::handoff`).

use std::time::Duration;

use super::sync::{Condvar, Guard, Mutex, lock, wait, wait_timeout};
use super::waiting::{DurableSignal, Fenced};

/// The delay before the log's thread tries again to create a segment (a file of the log) on a full disk.
const FULL_DISK_RETRY: Duration = Duration::from_millis(100);

/// The idle time after which the log's thread writes an empty batch, as proof that the newest batch was durable.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of a turn, which is one attempt of the writer to write a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// A batch became durable; there may be more to write.
    Worked,
    /// No batch was pending.
    Idle,
    /// The batch needs a new segment, and the disk is full. The batch stays pending, so try again later.
    Full,
    /// A write or sync has failed. The log is fenced: no further batch will become durable.
    Fenced,
}

/// The reason why the log's thread has stopped sleeping.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    /// A batch is pending, or the log is closing.
    Work,
    /// No batch has followed the unproven one for `IDLE_TIMEOUT`.
    IdleTimeout,
}

/// The state that appending callers share with the writer.
pub(crate) trait WriteQueue {
    /// Returns the flag that is set while a thread has claimed the writer.
    fn writer_claimed(&mut self) -> &mut bool;
    /// Returns whether a batch is pending.
    fn has_work(&self) -> bool;
    /// Returns whether the log is closing, and accepts no more appends.
    fn is_closing(&self) -> bool;
    /// Returns whether the batch with this sequence number is durable.
    fn is_durable(&self, sequence: u64) -> bool;
    /// Returns the sequence number of the newest durable batch, if it still needs a later batch as proof of its durability.
    fn unproven(&self) -> Option<u64>;
    /// Returns the flag that is set while the log's thread sleeps with a timeout of [`IDLE_TIMEOUT`].
    fn idle_timer_armed(&mut self) -> &mut bool;
}

/// The writer's operations. Only the thread that has claimed the writer calls them.
pub(crate) trait BatchWriter {
    /// Makes the oldest pending batch durable.
    fn turn(&mut self) -> Turn;
    /// Writes an empty batch that proves the durability of the newest one.
    fn on_idle(&mut self);
    /// Completes a clean shutdown.
    fn finish(&mut self);
}

/// A [`WriteQueue`] under a lock, with the signals that wake the log's thread and the waiting callers.
pub(crate) struct Handoff<Q> {
    queue: Mutex<Q>,
    /// Wakes the log's thread.
    wake: Condvar,
    /// Wakes the callers that wait for a batch.
    durable: DurableSignal,
}

impl<Q: WriteQueue> Handoff<Q> {
    /// Creates the handoff for a log whose newest durable batch has the sequence number `last_durable`.
    pub(crate) fn new(queue: Q, last_durable: u64) -> Self {
        Self {
            queue: Mutex::new(queue),
            wake: Condvar::new(),
            durable: DurableSignal::new(last_durable),
        }
    }

    pub(crate) fn lock(&self) -> Guard<'_, Q> {
        lock(&self.queue)
    }

    /// Calls `add_work` with the locked queue, and wakes the log's thread if the writer is unclaimed. Does not wait for the write.
    pub(crate) fn put<E>(&self, add_work: impl FnOnce(&mut Q) -> Result<(), E>) -> Result<(), E> {
        let mut queue = self.lock();
        add_work(&mut queue)?;
        let is_unclaimed = !*queue.writer_claimed();
        drop(queue);
        if is_unclaimed {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Calls `add_work`, which adds work to the queue and returns the sequence number of its batch. Then waits until that batch is
    /// durable. The result is one of these:
    ///
    /// - `Ok(Ok(()))`: the batch is durable.
    /// - `Ok(Err(Fenced))`: the work was queued, but the log was fenced before the batch became durable.
    /// - `Err(error)`: `add_work` has failed, and the call has not waited.
    ///
    /// This thread writes the batch itself if `writer` is given and unclaimed. If `writer` is `None`, another thread must write it.
    pub(crate) fn put_durable<E>(
        &self,
        writer: Option<&Mutex<impl BatchWriter>>,
        add_work: impl FnOnce(&mut Q) -> Result<u64, E>,
    ) -> Result<Result<(), Fenced>, E> {
        let (sequence, claimed_writer) = {
            let mut queue = self.lock();
            let sequence = add_work(&mut queue)?;
            let is_claimed = queue.writer_claimed();
            // `claimed_writer` is `Some` only if this thread gets the claim.
            let claimed_writer = writer.filter(|_| !*is_claimed);
            *is_claimed |= claimed_writer.is_some();
            (sequence, claimed_writer)
        };
        if let Some(writer) = claimed_writer {
            self.write_until_durable(&mut *lock(writer), sequence);
        }
        Ok(self.durable.wait(sequence))
    }

    /// Writes batches on the caller's thread until batch `sequence` is durable. Later batches are left to the log's thread.
    fn write_until_durable(&self, writer: &mut impl BatchWriter, sequence: u64) {
        while writer.turn() == Turn::Worked {
            if self.lock().is_durable(sequence) {
                break;
            }
        }
        self.release_writer();
    }

    /// Releases the claim on the writer. Wakes the log's thread if work remains, if the log is closing, or if that thread must
    /// start its idle timer for an unproven batch.
    fn release_writer(&self) {
        let mut queue = self.lock();
        *queue.writer_claimed() = false;
        let needs_idle_timer = queue.unproven().is_some() && !*queue.idle_timer_armed();
        if queue.has_work() || queue.is_closing() || needs_idle_timer {
            self.wake.notify_one();
        }
    }

    /// Puts the log's thread to sleep until it has work and the writer is unclaimed. Returns with the queue locked.
    fn sleep(&self) -> (Guard<'_, Q>, WakeReason) {
        let mut queue = self.lock();
        loop {
            if !*queue.writer_claimed() && (queue.has_work() || queue.is_closing()) {
                return (queue, WakeReason::Work);
            }
            let Some(unproven) = queue.unproven() else {
                queue = wait(&self.wake, queue);
                continue;
            };
            *queue.idle_timer_armed() = true;
            let (relocked, timed_out) = wait_timeout(&self.wake, &self.queue, queue, IDLE_TIMEOUT);
            queue = relocked;
            *queue.idle_timer_armed() = false;
            let is_idle = !*queue.writer_claimed() && !queue.has_work() && !queue.is_closing();
            if timed_out && is_idle && queue.unproven() == Some(unproven) {
                return (queue, WakeReason::IdleTimeout);
            }
        }
    }

    /// Runs the log's thread, which writes whenever no caller does. Returns when the log is closed and drained, or fenced.
    pub(crate) fn run(&self, writer: &Mutex<impl BatchWriter>) {
        loop {
            // `is_closing` is read before the writer runs. If it is set, no more appends can arrive, so `Turn::Idle` is final.
            let (is_closing, reason) = {
                let (mut queue, reason) = self.sleep();
                *queue.writer_claimed() = true;
                (queue.is_closing(), reason)
            };
            if reason == WakeReason::IdleTimeout {
                lock(writer).on_idle();
            }
            // Write batches until a turn has an outcome other than `Worked`.
            let last_turn = {
                let mut writer = lock(writer);
                let turns = std::iter::repeat_with(|| writer.turn());
                let mut remaining = turns.skip_while(|turn| *turn == Turn::Worked);
                remaining.next().expect("the iterator is endless")
            };
            match last_turn {
                Turn::Fenced => return,
                Turn::Full if is_closing => return self.durable.fence(), // fails the pending appends
                Turn::Idle if is_closing => return lock(writer).finish(),
                Turn::Worked | Turn::Idle => self.release_writer(),
                Turn::Full => {
                    // The claim is kept during the wait, so that appends do not wake this thread. Otherwise each append would
                    // make it query the disk's free space again.
                    let (queue, timeout) = (self.lock(), FULL_DISK_RETRY);
                    let (mut queue, _) = wait_timeout(&self.wake, &self.queue, queue, timeout);
                    *queue.writer_claimed() = false;
                }
            }
        }
    }

    /// Wakes the callers that wait for batch `sequence`, which has become durable.
    pub(crate) fn advance(&self, sequence: u64) {
        self.durable.advance(sequence);
    }

    /// Fails all current and future waits for batches that are not durable yet.
    pub(crate) fn fence(&self) {
        self.durable.fence();
    }

    /// Calls `refuse_appends` with the locked queue, and wakes the log's thread. That thread exits when the queue is drained.
    pub(crate) fn close(&self, refuse_appends: impl FnOnce(&mut Q)) {
        refuse_appends(&mut self.lock());
        self.wake.notify_all();
    }
}
