//! Runs a shard's apply stage, which passes committed entries to the state machine. A shard is an event loop that runs many groups,
//! and a turn is one iteration of that loop. The stage handles its tasks in batches, called rounds.
//!
//! The stage has its own thread, so that a slow state machine delays no heartbeat. A short round runs inline in the shard's turn,
//! as far as the state machine [can apply it without blocking](StateMachine::try_apply). This happens only while the stage's thread
//! has no pending work, so tasks keep their order.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::snapshots::Work;
use super::{Inner, Proposal, Stage};
use crate::apply::{Applied, Applier};
use crate::mailbox::Mailbox;
use crate::shard::{ApplyTask, ShardInput};
use crate::state_machine::StateMachine;
use crate::traits::LogError;

/// A round runs inline if it would take at most a tenth of a tick at the speed of the last round.
const INLINE_TICK_DIVISOR: u32 = 10;
/// The maximum bytes that one turn applies inline, however fast the last round was.
const MAX_INLINE_BYTES: usize = 1 << 20;
/// The limits of an inline round for a state machine that does not declare [`StateMachine::applies_inline`].
const MAX_TRY_APPLY_BYTES: usize = 128 << 10;
const MAX_TRY_APPLY_ENTRIES: u64 = 64;

type Round<M> =
    Result<Applied<Proposal<M>, <M as StateMachine>::Output>, <M as StateMachine>::Error>;
type Tasks<M> = Vec<ApplyTask<Proposal<M>>>;

/// The apply stage of one shard.
pub(super) struct ApplyStage<M: StateMachine> {
    pub mailbox: Mailbox<ApplyTask<Proposal<M>>>,
    /// `None` once the stage has stopped and its clients have been notified.
    applier: Mutex<Option<Applier<M, Proposal<M>>>>,
    /// The number of tasks that entered the mailbox and whose results have not been reported yet.
    queued: AtomicUsize,
    /// The maximum entries of an inline round, computed from the speed of the last round.
    inline_entries: AtomicU64,
    /// When the current round began. `None` between rounds.
    round_start: Mutex<Option<Instant>>,
}

impl<M: StateMachine> ApplyStage<M> {
    pub fn new(machine: &Arc<M>) -> Self {
        Self {
            mailbox: Mailbox::default(),
            applier: Mutex::new(Some(Applier::new(Arc::clone(machine)))),
            queued: AtomicUsize::new(0),
            inline_entries: AtomicU64::new(0),
            round_start: Mutex::default(),
        }
    }

    /// Queues tasks for the stage's thread. Only urgent tasks wake it.
    fn queue(&self, tasks: Tasks<M>, is_urgent: bool) {
        self.queued.fetch_add(tasks.len(), Ordering::Relaxed);
        let pushed = if is_urgent {
            self.mailbox.push_all(tasks)
        } else {
            self.mailbox.push_quietly(tasks)
        };
        if pushed.is_err() {
            tracing::debug!("entries to be applied while stopping");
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

impl<M: StateMachine> Inner<M> {
    /// Queues a turn's tasks for the stage's thread, or returns them if they should run in [`Self::apply_inline`].
    pub(super) fn queue_applies(&self, shard_id: usize, mut tasks: Tasks<M>) -> Tasks<M> {
        let (mut entries, mut bytes, mut has_other_work) = (0, 0, false);
        tasks.retain(|task| {
            match task {
                // The state is captured only when a snapshot thread is ready to write it. If none is, the task is dropped, and
                // `Work::Begin` makes the next free thread ask the shard for it again.
                ApplyTask::Save(group, _) if !self.snapshot_queues.claim_view_request(*group) => {
                    if !self.push_snapshot_work(Work::Begin(*group)) {
                        tracing::debug!(%group, "a snapshot while stopping");
                    }
                    return false;
                }
                ApplyTask::Apply(_, blocks) => {
                    entries += blocks.iter().map(|b| u64::from(b.count())).sum::<u64>();
                    bytes += blocks.iter().map(|b| b.bytes().len()).sum::<usize>();
                }
                // Registering a waiting proposal costs nothing.
                ApplyTask::Await(..) => {}
                _ => has_other_work = true,
            }
            true
        });
        self.metrics.committed.inc_by(entries);
        let stage = &self.appliers[shard_id];
        let machine = &self.parts.machine;
        let is_short = if machine.applies_inline() {
            bytes <= MAX_INLINE_BYTES && entries <= stage.inline_entries.load(Ordering::Relaxed)
        } else {
            machine.runs_on_any_thread()
                && bytes <= MAX_TRY_APPLY_BYTES
                && entries <= MAX_TRY_APPLY_ENTRIES
        };
        if is_short && !has_other_work && stage.queued.load(Ordering::Acquire) == 0 {
            return tasks;
        }
        // A task that only registers a proposal does not wake the thread. It can wait for its entry or for the next tick.
        stage.queue(tasks, entries > 0 || has_other_work);
        Vec::new()
    }

    /// Runs a round within the shard's turn. The entries on which the state machine would block go to the stage's thread.
    pub(super) fn apply_inline(&self, shard_id: usize, tasks: Tasks<M>) {
        if tasks.is_empty() {
            return;
        }
        let mut remainder = None;
        self.apply_round(shard_id, |applier| {
            let round = applier.try_run(tasks);
            remainder = applier.remainder();
            round
        });
        if let Some(task) = remainder {
            self.appliers[shard_id].queue(vec![task], true);
        }
    }

    /// The body of the stage's thread. Returns when the shard has stopped.
    pub(super) fn run_applier(&self, shard_id: usize) {
        let stage = &self.appliers[shard_id];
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
        run: impl FnOnce(&mut Applier<M, Proposal<M>>) -> Round<M>,
    ) {
        let stage = &self.appliers[shard_id];
        let begin = Instant::now();
        *stage.round_start.lock() = Some(begin);
        let round = stage.applier.lock().as_mut().map(run);
        *stage.round_start.lock() = None;
        let is_running = match round {
            Some(Ok(round)) => {
                let end = Instant::now();
                // A traced proposal records the end of its wait for the apply stage, and the end of the state machine's call.
                for (client, _) in round
                    .completions
                    .iter()
                    .filter(|(_, result)| result.is_ok())
                {
                    client.stamp(Stage::Apply, begin);
                    client.stamp(Stage::Store, end);
                }
                if let Some(nanos_per_entry) =
                    (end - begin).as_nanos().checked_div(round.entries as u128)
                {
                    let max_entries = (self.config.tick / INLINE_TICK_DIVISOR).as_nanos()
                        / nanos_per_entry.max(1);
                    stage.inline_entries.store(
                        u64::try_from(max_entries).unwrap_or(u64::MAX),
                        Ordering::Relaxed,
                    );
                }
                self.report_round(shard_id, round)
            }
            Some(Err(error)) => {
                tracing::error!(%error, "the state machine failed: this node stops serving");
                self.fence(&LogError::Fenced(Arc::new(std::io::Error::other(error))));
                false
            }
            None => false,
        };
        if !is_running {
            stage.abandon();
        }
    }

    /// Reports a round's results to the shard first, and then to the clients. Returns false if the host is stopping.
    ///
    /// Otherwise: 1. a client learns that its proposal took effect, and requests a membership change; 2. the leader does not
    /// know yet that an entry of its term is applied, and refuses the change.
    fn report_round(&self, shard_id: usize, round: Applied<Proposal<M>, M::Output>) -> bool {
        self.metrics.applied.inc_by(round.entries as u64);
        // `marks` holds the new applied index of each group.
        let applied = (!round.marks.is_empty()).then_some(ShardInput::Applied(round.marks));
        let halted = (!round.halted.is_empty()).then_some(ShardInput::Halted(round.halted));
        let detached = round.detached.into_iter();
        let detached =
            detached.map(|(group, group_state)| ShardInput::Detached(group, group_state));
        let is_shard_running =
            self.shards[shard_id].extend(applied.into_iter().chain(halted).chain(detached));
        let completions = round.completions.into_iter();
        self.send_responses(
            completions
                .map(|(client, result)| (client.response, result))
                .collect(),
        );
        let mut snapshots = round.snapshots.into_iter();
        is_shard_running && snapshots.all(|task| self.push_snapshot_task(task))
    }
}
