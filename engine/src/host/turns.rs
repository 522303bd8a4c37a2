//! Which thread runs a shard's turns.
//!
//! A shard has a thread of its own. While that thread sleeps, a caller with a small input borrows the shard and runs the
//! turn itself, which saves a wake-up. Ticks, rare inputs and large batches are left to the shard's thread, where inputs
//! gather under load.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use super::stalls::Stall;
use super::threads::Thread;
use super::timeline::Timelines;
use super::wake_ups::WakeUps;
use super::{Inner, Proposal, Read, TickTask, moment};
use crate::mailbox::IDLE_ITEMS;
use crate::raft::message::Envelope;
use crate::shard::{Shard, ShardInput};
use crate::state_machine::StateMachine;
use crate::traits::Unsent;
use crate::types::GroupId;

/// A borrower runs at most this many turns.
const MAX_BORROWED_TURNS: usize = 6;
/// The most work in one of them: one unit for each message or other input, and one for each KiB.
const MAX_BORROWED_WORK: usize = 64;
/// With more calls than this in flight, a batch saves more than a handoff costs.
const MAX_CALLS_TO_BORROW: usize = 4;
/// With more calls than this in flight, the shard is busy until its next tick. Clients that wait for one batch leave and
/// return together, so the count alone would split each wave of them into small turns.
const BUSY_CALLS: usize = 12;

type Input<M> = ShardInput<Proposal<M>, Read>;

/// What the runners of one shard share. The mailbox decides who runs, so the lock is never contended.
pub(super) struct Turns<M: StateMachine> {
    /// `None`: the shard has not begun, or has ended and its clients were told.
    running: Mutex<Option<Running<M>>>,
    calls: AtomicUsize,
    is_busy: AtomicBool,
    pub wake_ups: WakeUps,
}

struct Running<M: StateMachine> {
    shard: Shard<Proposal<M>, Read>,
    /// The appends that the transport dropped in the last turn.
    unsent: Vec<Unsent>,
    timelines: Timelines,
    /// The borrowers' buffer.
    inputs: Vec<Input<M>>,
}

impl<M: StateMachine> Turns<M> {
    pub fn new() -> Self {
        Self {
            running: Mutex::new(None),
            calls: AtomicUsize::new(0),
            is_busy: AtomicBool::new(false),
            wake_ups: WakeUps::default(),
        }
    }

    /// Whether inputs and messages are left to gather in their queues.
    pub fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Drops the shard. Its clients learn that no response will come.
    pub fn end(&self) {
        let running = self.running.lock().take();
        drop(running);
    }
}

/// A client's call in flight.
struct Call<'a>(&'a AtomicUsize);

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn is_small<P, R>(inputs: &[ShardInput<P, R>]) -> bool {
    let message_work = |envelope: &Envelope| 1 + (envelope.message.payload_bytes() >> 10);
    let work = inputs.iter().map(|input| match input {
        ShardInput::Messages(envelopes) => envelopes.iter().map(message_work).sum(),
        ShardInput::Propose(_, command, _) => 1 + (command.len() >> 10),
        ShardInput::Applied(marks) => marks.len(),
        ShardInput::Read(..) | ShardInput::Durable(_) => 1,
        _ => MAX_BORROWED_WORK + 1,
    });
    work.sum::<usize>() <= MAX_BORROWED_WORK
}

impl<M: StateMachine> Inner<M> {
    /// The shard's thread.
    pub(super) fn run_shard(&self, shard_id: usize, shard: Shard<Proposal<M>, Read>) {
        let (turns, mailbox) = (&self.turns[shard_id], &self.shards[shard_id]);
        *turns.running.lock() = Some(Running {
            shard,
            unsent: Vec::new(),
            timelines: Timelines::default(),
            inputs: Vec::new(),
        });
        let (mut inputs, mut stall) = (Vec::new(), Stall::default());
        let mut next_tick = Instant::now() + self.config.tick;
        loop {
            let mut guard = turns.running.lock();
            let Some(running) = guard.as_mut() else {
                break; // a borrower has panicked
            };
            let now = Instant::now();
            if now >= next_tick {
                inputs.push(ShardInput::Tick);
                inputs.shrink_to(IDLE_ITEMS);
                self.on_tick(shard_id, running, &mut stall);
                // A pause is one tick, however long: time we did not see must not make us campaign. And two
                // ticks are never closer than a period: followers count their promises to a leader in them.
                next_tick = now + self.config.tick;
            }
            let wants_turn = self.turn(shard_id, running, &mut inputs, now);
            drop(guard);
            // Also who wants a turn takes what waits. Else one group that wants them without end would stop all others.
            let is_open = if wants_turn {
                mailbox.take_at_once(&mut inputs)
            } else {
                mailbox.take(&mut inputs, Some(next_tick))
            };
            if !is_open {
                break;
            }
        }
        self.appliers[shard_id].mailbox.close();
        let running = turns.running.lock().take();
        if let Some(batch) = running.and_then(|mut running| running.shard.last_write())
            && let Err(error) = self.parts.log.append(batch)
        {
            tracing::warn!(%error, "the log refused the last commit indexes");
        }
    }

    fn on_tick(&self, shard_id: usize, running: &mut Running<M>, stall: &mut Stall) {
        for task in std::mem::take(&mut *self.tick_tasks[shard_id].lock()) {
            match task {
                TickTask::ShortenLog(group, kept) => running.shard.shorten_log(group, kept),
                TickTask::Discard(group) => running.shard.discard(group),
                TickTask::DiscardExported(group) => running.shard.discard_exported(group),
                TickTask::CastOut(group) => running.shard.cast_out(group),
                TickTask::PeerUp(node) => running.shard.on_peer_up(node),
                TickTask::Decline(groups) => running.shard.decline_entries(groups),
            }
        }
        // The calls go through the mailbox, where an earlier `Rest` may wait.
        let calls = self.turns[shard_id].wake_ups.take();
        if !calls.is_empty()
            && self.shards[shard_id]
                .push(ShardInput::Messages(calls))
                .is_err()
        {
            tracing::debug!("wake-up calls while stopping");
        }
        running.shard.on_pulses(&self.parts.transport.pulses());
        self.check_stall(shard_id, running.shard.log_wait_ticks(), stall);
        self.turns[shard_id].is_busy.store(false, Ordering::Relaxed);
        running.timelines.prune();
        running.inputs.shrink_to(IDLE_ITEMS);
        self.shards[shard_id].tend();
        self.appliers[shard_id].mailbox.tend();
    }

    /// Returns whether the shard wants another turn. `now` is read after the inputs were taken: a lease that holds then
    /// held when the requests were made.
    fn turn(
        &self,
        shard_id: usize,
        running: &mut Running<M>,
        inputs: &mut Vec<Input<M>>,
        now: Instant,
    ) -> bool {
        running.timelines.on_inputs(inputs, now);
        self.metrics.turns.inc();
        let time = ShardInput::Time(moment(now - self.started_at, self.config.tick));
        // Before all else: a leader must not go on behind a gap. Dropped appends cause no turn of their own.
        let first = [
            time,
            ShardInput::Unsent(std::mem::take(&mut running.unsent)),
        ];
        let effects = running
            .shard
            .turn(first.into_iter().chain(inputs.drain(..)));
        self.metrics.visits.inc_by(effects.visits);
        running.timelines.on_effects(&effects, now);
        let wants_turn = effects.wants_turn;
        running.unsent = self.execute_effects(shard_id, &running.shard, effects);
        self.busy_times[shard_id].add(now.elapsed());
        wants_turn
    }

    /// Makes a client's request, and waits for its response.
    pub(super) async fn run_client_call<F: Future>(
        &self,
        group: GroupId,
        request: impl FnOnce() -> F,
    ) -> F::Output {
        let shard_id = self.shard_of(group);
        if self.turns[shard_id].calls.fetch_add(1, Ordering::Relaxed) >= BUSY_CALLS {
            self.turns[shard_id].is_busy.store(true, Ordering::Relaxed);
        }
        let _call = Call(&self.turns[shard_id].calls);
        self.push_and_run(shard_id, request).await
    }

    /// Calls `push`, which gives the shard an input, and runs the shard if it is idle. The caller holds no lock that a turn
    /// may take.
    pub(super) fn push_and_run<T>(&self, shard_id: usize, push: impl FnOnce() -> T) -> T {
        let is_borrowed = self.parts.machine.runs_on_any_thread()
            && self.turns[shard_id].calls.load(Ordering::Relaxed) <= MAX_CALLS_TO_BORROW
            && !self.turns[shard_id].is_busy()
            && self.shards[shard_id].borrow();
        let pushed = push();
        if is_borrowed {
            let ran = catch_unwind(AssertUnwindSafe(|| self.run_borrowed(shard_id)));
            if ran.is_err() {
                self.on_death(Thread::Shard(shard_id));
            }
            self.shards[shard_id].give_back(ran.unwrap_or(true));
        }
        pushed
    }

    /// Returns whether the shard wants another turn.
    fn run_borrowed(&self, shard_id: usize) -> bool {
        let mut running = self.turns[shard_id].running.lock();
        let Some(running) = running.as_mut() else {
            return false;
        };
        let (mut inputs, mut wants_turn) = (std::mem::take(&mut running.inputs), false);
        for _ in 0..MAX_BORROWED_TURNS {
            if !self.shards[shard_id].take_if(&mut inputs, is_small)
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
