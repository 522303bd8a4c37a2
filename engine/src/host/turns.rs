//! Runs a shard, which is an event loop for many groups. One iteration of the loop is a *turn*: it takes the inputs from the
//! shard's mailbox, and executes their effects.
//!
//! Turns normally run on the shard's own thread. While that thread sleeps, a caller with a small input may *borrow* the shard and
//! run the turn itself, which saves a thread wake-up. Such a caller is a *borrower*.
//!
//! Ticks, rare kinds of input and large batches are left to the shard's thread. Under load, all inputs are left to that thread,
//! so that they form batches in the mailbox. The load is measured in *calls*: clients' proposals and reads that await a response.
//!
//! The entry points are `run_shard` for the shard's thread, and `push_and_run` for a borrower. Both are methods of `Inner`, the state
//! that all threads of the engine share.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use super::stalls::StallState;
use super::threads::Thread;
use super::timeline::Timelines;
use super::wake_ups::WakeUps;
use super::{Inner, Proposal, Read, TickTask, to_shard_time};
use crate::block::lists;
use crate::mailbox::IDLE_ITEMS;
use crate::raft::message::Envelope;
use crate::shard::{Shard, ShardInput};
use crate::state_machine::StateMachine;
use crate::traits::Unsent;
use crate::types::GroupId;

/// The maximum number of turns that a borrower runs.
const MAX_BORROWED_TURNS: usize = 6;
/// The maximum work in a borrower's turn. Each message or other input counts as one unit, and so does each KiB of payload.
const MAX_BORROWED_WORK: usize = 64;
/// With more client calls than this in flight, the shard is not borrowed: the gain from batching then exceeds the cost of waking the
/// shard's thread.
const MAX_CALLS_TO_BORROW: usize = 4;
/// With more calls than this in flight, the shard counts as busy until its next tick, and is not borrowed.
///
/// `MAX_CALLS_TO_BORROW` alone is not enough. The number of calls drops briefly when the calls of one batch finish together, and
/// the next calls would then each borrow the shard.
const BUSY_CALLS: usize = 12;

type Input<M> = ShardInput<Proposal<M>, Read>;

/// The state shared by the threads that run one shard. The mailbox lets only one thread run the shard at a time, so the lock on
/// `running` is never contended.
pub(super) struct ShardRunner<M: StateMachine> {
    /// `None` before the shard has started, and after it has stopped and its clients have been notified.
    running: Mutex<Option<RunningShard<M>>>,
    /// The number of client calls in flight.
    calls: AtomicUsize,
    /// Whether `BUSY_CALLS` was exceeded since the last tick.
    is_busy: AtomicBool,
    /// The replicas of an idle group suspend their timers, and a peer's *wake-up message* restarts them. This field holds the wake-up
    /// messages that did not fit into the full mailbox.
    pub wake_ups: WakeUps,
}

/// A running shard, and the state that is carried from one turn to the next.
struct RunningShard<M: StateMachine> {
    shard: Shard<Proposal<M>, Read>,
    /// The outgoing `AppendEntries` messages that the transport dropped in the last turn.
    unsent: Vec<Unsent>,
    /// The latency records of the shard's proposals.
    timelines: Timelines,
    /// The input buffer that borrowers reuse.
    inputs: Vec<Input<M>>,
}

impl<M: StateMachine> ShardRunner<M> {
    pub fn new() -> Self {
        Self {
            running: Mutex::new(None),
            calls: AtomicUsize::new(0),
            is_busy: AtomicBool::new(false),
            wake_ups: WakeUps::default(),
        }
    }

    /// Whether the shard is under load, so that inputs and outgoing messages should be queued to form batches.
    pub fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Drops the shard. Its clients learn that no response will come.
    pub fn drop_shard(&self) {
        let running = self.running.lock().take();
        drop(running);
    }
}

/// A guard that counts a client's call as in flight.
struct CallGuard<'a>(&'a AtomicUsize);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether these inputs are small enough for a borrower to process.
fn is_small<P, R>(inputs: &[ShardInput<P, R>]) -> bool {
    let message_work = |envelope: &Envelope| 1 + envelope.message.payload_bytes() / 1024;
    let work = inputs.iter().map(|input| match input {
        ShardInput::Messages(envelopes) => envelopes.iter().map(message_work).sum(),
        ShardInput::Propose(_, command, _) => 1 + command.len() / 1024,
        ShardInput::Applied(applied_indexes) => applied_indexes.len(),
        ShardInput::Read(..) | ShardInput::Durable(_) => 1,
        // Any other input is left to the shard's thread.
        _ => MAX_BORROWED_WORK + 1,
    });
    work.sum::<usize>() <= MAX_BORROWED_WORK
}

impl<M: StateMachine> Inner<M> {
    /// The body of the shard's thread.
    pub(super) fn run_shard(&self, shard_id: usize, shard: Shard<Proposal<M>, Read>) {
        let (runner, mailbox) = (&self.runners[shard_id], &self.mailboxes[shard_id]);
        *runner.running.lock() = Some(RunningShard {
            shard,
            unsent: Vec::new(),
            timelines: Timelines::default(),
            inputs: Vec::new(),
        });
        let (mut inputs, mut stall) = (Vec::new(), StallState::default());
        let mut next_tick = Instant::now() + self.config.tick;
        loop {
            let mut guard = runner.running.lock();
            let Some(running) = guard.as_mut() else {
                break; // a borrower has panicked
            };
            let now = Instant::now();
            if now >= next_tick {
                inputs.push(ShardInput::Tick);
                inputs.shrink_to(IDLE_ITEMS);
                self.on_tick(shard_id, running, &mut stall);
                // Missed ticks are not made up for, so that a suspended process does not start elections when it resumes.
                // Two ticks are also never less than `config.tick` apart, because a follower measures its leader's lease in ticks.
                next_tick = now + self.config.tick;
            }
            let wants_turn = self.turn(shard_id, running, &mut inputs, now);
            drop(guard);
            // If the shard wants another turn, the thread does not wait for inputs, but it still takes those that have arrived.
            // Otherwise one group that always has more work would starve all others.
            let is_mailbox_open = if wants_turn {
                mailbox.take_at_once(&mut inputs)
            } else {
                mailbox.take(&mut inputs, Some(next_tick))
            };
            if !is_mailbox_open {
                break;
            }
        }
        // At shutdown, close the queue of the worker that applies entries, and store the latest commit indexes.
        self.apply_stages[shard_id].mailbox.close();
        let running = runner.running.lock().take();
        if let Some(batch) = running.and_then(|mut running| running.shard.write_at_shutdown())
            && let Err(error) = self.parts.log.append(batch)
        {
            tracing::warn!(%error, "the log refused the last commit indexes");
        }
    }

    /// Does the periodic work for one shard: runs the tasks that wait for a tick, detects silent peers and a stalled disk, and
    /// frees unused memory.
    fn on_tick(&self, shard_id: usize, running: &mut RunningShard<M>, stall: &mut StallState) {
        for task in std::mem::take(&mut *self.tick_tasks[shard_id].lock()) {
            match task {
                TickTask::ShortenLog(group, kept) => running.shard.shorten_log(group, kept),
                TickTask::Discard(group) => running.shard.discard(group),
                TickTask::DiscardExported(group) => running.shard.discard_exported(group),
                TickTask::StopForExport(group) => running.shard.stop_replica_for_export(group),
                TickTask::PeerUp(node) => running.shard.on_peer_up(node),
                TickTask::TreatAsFull(groups) => running.shard.decline_entries(groups),
            }
        }
        // Retry the wake-up messages that did not fit into the mailbox. They queue behind its other messages, so that a wake-up
        // does not overtake an earlier message that tells the replica to suspend its timers.
        let wake_ups = self.runners[shard_id].wake_ups.take();
        if !wake_ups.is_empty()
            && self.mailboxes[shard_id]
                .push(ShardInput::Messages(wake_ups))
                .is_err()
        {
            tracing::debug!("wake-up messages were dropped: the host is stopping");
        }
        // `pulses` counts the network frames received from each peer. An unchanged count tells the shard that a peer is silent.
        running.shard.on_pulses(&self.parts.transport.pulses());
        self.check_stall(shard_id, running.shard.log_wait_ticks(), stall);
        self.runners[shard_id]
            .is_busy
            .store(false, Ordering::Relaxed);
        running.timelines.prune();
        running.inputs.shrink_to(IDLE_ITEMS);
        lists::release_if_idle();
        // A mailbox accepts some items without waking its thread. `run_maintenance` wakes the thread for them, and frees unused memory.
        self.mailboxes[shard_id].run_maintenance();
        self.apply_stages[shard_id].mailbox.run_maintenance();
    }

    /// Runs one turn, and returns whether the shard wants another. The shard's clock is read after the inputs were taken, so that a
    /// leader's read lease that is valid at that time was also valid when the requests were made.
    fn turn(
        &self,
        shard_id: usize,
        running: &mut RunningShard<M>,
        inputs: &mut Vec<Input<M>>,
        now: Instant,
    ) -> bool {
        running.timelines.on_inputs(inputs, now);
        self.metrics.turns.inc();
        let time = ShardInput::Time(to_shard_time(self.uptime(), self.config.tick));
        // Appends that the transport dropped in the previous turn are reported first, so that a leader sends no further entries
        // after the gap. They do not trigger a turn by themselves.
        let initial_inputs = [
            time,
            ShardInput::Unsent(std::mem::take(&mut running.unsent)),
        ];
        let effects = running
            .shard
            .turn(initial_inputs.into_iter().chain(inputs.drain(..)));
        // `visits` counts how often the turn has looked up a replica.
        self.metrics.visits.inc_by(effects.visits);
        running.timelines.on_effects(&effects, now);
        let wants_turn = effects.wants_turn;
        running.unsent = self.execute_effects(shard_id, &running.shard, effects);
        self.busy_times[shard_id].add(now.elapsed());
        wants_turn
    }

    /// Runs a client's call, and counts it as in flight meanwhile. `request` must put the call's input into the shard's mailbox,
    /// and return the future of the response.
    pub(super) async fn run_client_call<F: Future>(
        &self,
        group: GroupId,
        request: impl FnOnce() -> F,
    ) -> F::Output {
        let shard_id = self.shard_of(group);
        if self.runners[shard_id].calls.fetch_add(1, Ordering::Relaxed) >= BUSY_CALLS {
            self.runners[shard_id]
                .is_busy
                .store(true, Ordering::Relaxed);
        }
        let _call = CallGuard(&self.runners[shard_id].calls);
        self.push_and_run(shard_id, request).await
    }

    /// Calls `push`, which puts an input into the shard's mailbox. If the shard can be borrowed, its turns then run on this thread.
    /// The caller must not hold a lock that a turn may take.
    pub(super) fn push_and_run<T>(&self, shard_id: usize, push: impl FnOnce() -> T) -> T {
        // The shard is borrowed before the push, so that the push does not wake the shard's thread.
        // A turn calls the application's code, so the application must allow such calls on any thread.
        let is_borrowed = self.parts.machine.runs_on_any_thread()
            && self.runners[shard_id].calls.load(Ordering::Relaxed) <= MAX_CALLS_TO_BORROW
            && !self.runners[shard_id].is_busy()
            && self.mailboxes[shard_id].borrow();
        let pushed = push();
        if is_borrowed {
            let outcome = catch_unwind(AssertUnwindSafe(|| self.run_borrowed(shard_id)));
            if let Err(payload) = &outcome {
                self.on_thread_panic(Thread::Shard(shard_id), &**payload);
            }
            // The shard's thread is woken if work remains, or after a panic so that it can exit.
            let should_wake = outcome.unwrap_or(true);
            self.mailboxes[shard_id].give_back(should_wake);
        }
        pushed
    }

    /// Runs turns of a borrowed shard while its inputs are small. Returns whether the shard wants another turn.
    fn run_borrowed(&self, shard_id: usize) -> bool {
        let mut running = self.runners[shard_id].running.lock();
        let Some(running) = running.as_mut() else {
            return false;
        };
        let (mut inputs, mut wants_turn) = (std::mem::take(&mut running.inputs), false);
        for _ in 0..MAX_BORROWED_TURNS {
            if !self.mailboxes[shard_id].take_if(&mut inputs, is_small)
                || (inputs.is_empty() && !wants_turn)
            {
                break;
            }
            wants_turn = self.turn(shard_id, running, &mut inputs, Instant::now());
        }
        running.inputs = inputs;
        wants_turn
    }
}
