//! Passes the committed entries of a shard (an event loop that runs many groups) to the state machine.
//!
//! Each shard has an *apply stage* for this work: a task queue with its own thread, so that a slow state machine delays no
//! heartbeat. The processing of one batch of tasks is called a *round*.
//!
//! A short round runs *inline*, which means in the shard's loop instead of on the stage's thread. A round runs inline only while
//! the queue is empty, so tasks keep their order. What counts as short depends on the state machine:
//!
//! - If it never blocks (`applies_inline`), the round must be expected to take at most a tenth of a tick. The estimate uses the
//!   speed of the last round.
//! - If it may block, the round's entries and bytes must be within small, fixed limits. The state machine must also allow calls from
//!   any thread. Such a round stops at the first entry that cannot be [applied without blocking](StateMachine::try_apply), and leaves
//!   the rest to the stage's thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::snapshots::SnapshotWork;
use super::{Inner, Proposal, Stage as LatencyPhase};
use crate::apply::{Applied, Applier};
use crate::mailbox::Mailbox;
use crate::shard::{ApplyTask, ShardInput};
use crate::state_machine::StateMachine;

/// For a state machine that never blocks, the expected duration of an inline round is at most a tick divided by this number.
const INLINE_TICK_DIVISOR: u32 = 10;
/// For a state machine that never blocks, the maximum bytes of an inline round, however fast the last round was.
const MAX_INLINE_BYTES: usize = 1 << 20;
/// For a state machine that may block, the maximum bytes of an inline round.
const MAX_INLINE_BYTES_IF_BLOCKING: usize = 128 << 10;
/// For a state machine that may block, the maximum entries of an inline round.
const MAX_INLINE_ENTRIES_IF_BLOCKING: u64 = 64;

type RoundResult<M> =
    Result<Applied<Proposal<M>, <M as StateMachine>::Output>, <M as StateMachine>::Error>;
type Tasks<M> = Vec<ApplyTask<Proposal<M>>>;

/// The apply stage of one shard.
pub(super) struct ApplyStage<M: StateMachine> {
    pub mailbox: Mailbox<ApplyTask<Proposal<M>>>,
    /// Runs the tasks against the state machine. `None` once the stage has stopped and its clients have been notified.
    applier: Mutex<Option<Applier<M, Proposal<M>>>>,
    /// The number of tasks that entered the mailbox and whose results have not been reported yet.
    queued: AtomicUsize,
    /// For a state machine that never blocks, the maximum entries of an inline round. The limit is derived from the speed of the last
    /// round.
    max_inline_entries: AtomicU64,
    /// When the current round began. `None` between rounds.
    round_start: Mutex<Option<Instant>>,
}

impl<M: StateMachine> ApplyStage<M> {
    pub fn new(machine: &Arc<M>) -> Self {
        Self {
            mailbox: Mailbox::default(),
            applier: Mutex::new(Some(Applier::new(Arc::clone(machine)))),
            queued: AtomicUsize::new(0),
            max_inline_entries: AtomicU64::new(0),
            round_start: Mutex::default(),
        }
    }

    /// Queues tasks for the stage's thread, and wakes it if `should_wake` is set.
    fn queue(&self, tasks: Tasks<M>, should_wake: bool) {
        self.queued.fetch_add(tasks.len(), Ordering::Relaxed);
        let pushed = if should_wake {
            self.mailbox.push_all(tasks)
        } else {
            self.mailbox.push_quietly(tasks)
        };
        if pushed.is_err() {
            tracing::debug!("apply tasks were dropped: the host is stopping");
        }
    }

    /// Adjusts the size limit of inline rounds to the speed of a round that has applied `entries` in `elapsed`.
    fn update_inline_limit(&self, entries: usize, elapsed: Duration, tick: Duration) {
        if let Some(nanos_per_entry) = elapsed.as_nanos().checked_div(entries as u128) {
            let max_entries = (tick / INLINE_TICK_DIVISOR).as_nanos() / nanos_per_entry.max(1);
            let max_entries = u64::try_from(max_entries).unwrap_or(u64::MAX);
            self.max_inline_entries
                .store(max_entries, Ordering::Relaxed);
        }
    }

    /// Returns how long the current round has been running.
    pub fn busy_for(&self) -> Duration {
        self.round_start
            .lock()
            .map_or(Duration::ZERO, |round_start| round_start.elapsed())
    }

    /// Stops the stage. Its clients learn that no response will come.
    pub fn abandon(&self) {
        self.mailbox.abandon();
        let applier = self.applier.lock().take();
        drop(applier); // outside the lock, because this wakes clients
    }
}

// `Inner` is the state that all threads of the host (the node's engine) share.
impl<M: StateMachine> Inner<M> {
    /// Decides where a shard's tasks run. If they should run inline, returns them for [`Self::apply_inline`]. Otherwise queues
    /// them for the stage's thread, and returns an empty vector.
    pub(super) fn queue_or_return_tasks(&self, shard_id: usize, mut tasks: Tasks<M>) -> Tasks<M> {
        let (mut entries, mut bytes, mut has_other_work) = (0, 0, false);
        // This pass measures the tasks. It also removes each `Save` task that cannot run yet.
        tasks.retain(|task| {
            match task {
                // `Save` takes a point-in-time copy of the state for a snapshot. That copy holds memory until it is written, so the
                // task runs only if a snapshot thread is already waiting to write it. If none is, the snapshot is postponed:
                // 1. The task is dropped, and `SnapshotWork::Begin` is queued for the snapshot threads.
                // 2. The next free snapshot thread asks the shard for a new `Save` task, and waits for the copy.
                ApplyTask::Save(group, _) if !self.snapshot_queues.reserve_waiting_thread(*group) => {
                    if !self.push_snapshot_work(SnapshotWork::Begin(*group)) {
                        tracing::debug!(%group, "a snapshot request was dropped: the host is stopping");
                    }
                    return false;
                }
                ApplyTask::Apply(_, blocks) => {
                    entries += blocks.iter().map(|block| u64::from(block.count())).sum::<u64>();
                    bytes += blocks.iter().map(|block| block.bytes().len()).sum::<usize>();
                }
                // `Await` only registers a proposal that waits for its entry, which is cheap.
                ApplyTask::Await(..) => {}
                _ => has_other_work = true,
            }
            true
        });
        self.metrics.committed.inc_by(entries);
        let stage = &self.apply_stages[shard_id];
        let machine = &self.parts.machine;
        let is_short = if machine.applies_inline() {
            bytes <= MAX_INLINE_BYTES && entries <= stage.max_inline_entries.load(Ordering::Relaxed)
        } else {
            machine.runs_on_any_thread()
                && bytes <= MAX_INLINE_BYTES_IF_BLOCKING
                && entries <= MAX_INLINE_ENTRIES_IF_BLOCKING
        };
        if is_short && !has_other_work && stage.queued.load(Ordering::Acquire) == 0 {
            return tasks;
        }
        // `Await` tasks alone do not wake the thread. They can stay queued until entries follow, or until the next tick.
        let should_wake = entries > 0 || has_other_work;
        stage.queue(tasks, should_wake);
        Vec::new()
    }

    /// Runs a round in the shard's loop. The entries on which the state machine would block go to the stage's thread.
    pub(super) fn apply_inline(&self, shard_id: usize, tasks: Tasks<M>) {
        if tasks.is_empty() {
            return;
        }
        // The applier keeps the entries that would block. The follow-up task makes the stage's thread run a round for them.
        let mut follow_up_task = None;
        self.apply_round(shard_id, |applier| {
            let round = applier.try_run(tasks);
            follow_up_task = applier.follow_up_task();
            round
        });
        if let Some(task) = follow_up_task {
            let should_wake = true;
            self.apply_stages[shard_id].queue(vec![task], should_wake);
        }
    }

    /// The body of the stage's thread. Returns when the shard has stopped.
    pub(super) fn run_applier(&self, shard_id: usize) {
        let stage = &self.apply_stages[shard_id];
        let mut tasks = Vec::new();
        while stage.mailbox.take(&mut tasks, None) {
            let (begin, count) = (Instant::now(), tasks.len());
            self.apply_round(shard_id, |applier| applier.run(std::mem::take(&mut tasks)));
            stage.queued.fetch_sub(count, Ordering::Release);
            self.busy_times[shard_id].add(begin.elapsed());
        }
        stage.abandon();
    }

    /// Runs one round with `run`, measures it and reports its results. A failure of the state machine stops the node from serving.
    fn apply_round(
        &self,
        shard_id: usize,
        run: impl FnOnce(&mut Applier<M, Proposal<M>>) -> RoundResult<M>,
    ) {
        let stage = &self.apply_stages[shard_id];
        let begin = Instant::now();
        *stage.round_start.lock() = Some(begin);
        let mut applier = stage.applier.lock();
        let may_run = !self.failure.is_state_in_doubt();
        let round = applier.as_mut().filter(|_| may_run).map(run);
        drop(applier);
        *stage.round_start.lock() = None;
        let is_running = match round {
            Some(Ok(round)) => {
                let end = Instant::now();
                // `stamp` records the end of a phase in a proposal's latency trace. Despite its name, the phase `Apply` is the wait
                // for this round, so it ends at `begin`. The phase `Store` is the round itself.
                for (client, _) in round
                    .completions
                    .iter()
                    .filter(|(_, result)| result.is_ok())
                {
                    client.stamp(LatencyPhase::Apply, begin);
                    client.stamp(LatencyPhase::Store, end);
                }
                stage.update_inline_limit(round.entries, end - begin, self.config.tick);
                self.report_round(shard_id, round)
            }
            Some(Err(error)) => {
                self.on_machine_failure(error);
                false
            }
            None => false, // the stage has already stopped, or the node has failed
        };
        if !is_running {
            stage.abandon();
        }
    }

    /// Reports a round's results to the shard first, and then to the clients. Returns false if the host is stopping.
    ///
    /// The opposite order could fail as follows:
    /// 1. A client learns that its proposal took effect, and requests a membership change.
    /// 2. A leader accepts such a change only after it has applied an entry of its own term.
    /// 3. The shard does not know yet that the proposal's entry is applied, so the leader refuses the change.
    fn report_round(&self, shard_id: usize, round: Applied<Proposal<M>, M::Output>) -> bool {
        self.metrics.applied.inc_by(round.entries as u64);
        let applied_indexes = round.marks;
        let watched_indexes = self.applied_indexes.select_watched(&applied_indexes);
        let applied = (!applied_indexes.is_empty()).then_some(ShardInput::Applied(applied_indexes));
        // A halted group is one whose entries the state machine cannot apply.
        let halted = (!round.halted.is_empty()).then_some(ShardInput::Halted(round.halted));
        // A detached group is moving to another shard. Its apply state, which holds its waiting proposals, moves with it.
        let detached = round.detached.into_iter();
        let detached =
            detached.map(|(group, apply_state)| ShardInput::Detached(group, apply_state));
        let is_shard_running =
            self.mailboxes[shard_id].extend(applied.into_iter().chain(halted).chain(detached));
        self.applied_indexes.publish(&watched_indexes);
        let completions = round.completions.into_iter();
        self.send_responses(
            completions
                .map(|(client, result)| (client.response, result))
                .collect(),
        );
        let mut snapshots = round.snapshots.into_iter();
        is_shard_running && snapshots.all(|task| self.route_snapshot_task(task))
    }
}
