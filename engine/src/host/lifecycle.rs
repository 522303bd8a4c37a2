//! Starts and stops a [`Host`].
//!
//! The start creates the *shards* (the event loops that run the groups), restores the stored groups on them, and spawns the threads. The
//! shutdown closes the queues of those threads, joins them, and flushes the state machine.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::addresses::AddressBook;
use super::applied::AppliedIndexes;
use super::applying::ApplyStage;
use super::balance::BusyTime;
use super::failure::{FailureState, panic_message};
use super::observer::Observer;
use super::shard_map::ShardMap;
use super::snapshots::SnapshotQueues;
use super::threads::Thread;
use super::turns::ShardRunner;
use super::{Host, Inner, Parts, Proposal, Read};
use crate::budget::Budget;
use crate::config::Config;
use crate::error::StartError;
use crate::leading::Leading;
use crate::mailbox::Mailbox;
use crate::metrics::Metrics;
use crate::shard::{PeerBudget, RejoinPolicy, Shard};
use crate::start::Start;
use crate::state_machine::StateMachine;
use crate::task_queue::TaskQueue;

impl<M: StateMachine> Host<M> {
    /// Starts all groups that the log holds, and the threads that run them.
    pub fn start(config: Config, parts: Parts<M>) -> Result<Self, StartError> {
        Self::start_with(config, parts, RejoinPolicy::Automatic)
    }

    /// Like [`Host::start`], but a replica that has lost its data waits for an operator instead of rejoining its group.
    #[doc(hidden)]
    pub fn start_without_rejoins(config: Config, parts: Parts<M>) -> Result<Self, StartError> {
        Self::start_with(config, parts, RejoinPolicy::Manual)
    }

    fn start_with(
        config: Config,
        parts: Parts<M>,
        rejoin_policy: RejoinPolicy,
    ) -> Result<Self, StartError> {
        config.validate()?;
        let seed = config.seed.unwrap_or_else(rand::random);
        let inner = Arc::new(Inner::new(config, parts));
        let start = Start {
            config: &inner.config,
            log: &inner.parts.log,
            machine: &inner.parts.machine,
            snapshots: &*inner.parts.snapshots,
        };
        let mut shards =
            start.new_shards(seed, rejoin_policy, &inner.peer_budget, &inner.supervision);
        start.restore_groups(&mut shards, |group| inner.shard_of(group))?;
        // The observer receives the callbacks of the log and of the transport.
        let observer = Arc::new(Observer {
            host: Arc::downgrade(&inner),
        });
        inner.parts.log.set_observer(observer.clone());
        let host = Self {
            inner,
            threads: Mutex::default(),
        };
        host.spawn_threads(shards)?;
        host.inner.parts.transport.set_observer(observer);
        Ok(host)
    }

    /// Spawns two threads for each shard, one for its event loop and one to apply entries. Then spawns the threads that serve all shards.
    fn spawn_threads(&self, shards: Vec<Shard<Proposal<M>, Read>>) -> Result<(), StartError> {
        for (shard_id, shard) in shards.into_iter().enumerate() {
            self.spawn(Thread::Shard(shard_id), move |inner| {
                inner.run_shard(shard_id, shard);
            })?;
            self.spawn(Thread::Applier(shard_id), move |inner| {
                inner.run_applier(shard_id);
            })?;
        }
        for index in 0..self.inner.config.snapshot_threads {
            self.spawn(Thread::Snapshots(index), |inner| inner.run_snapshots())?;
        }
        // Snapshots below `small_snapshot_bytes` get threads of their own. With a limit of 0, no snapshot counts as small.
        if self.inner.parts.machine.small_snapshot_bytes() > 0 {
            self.spawn(Thread::SmallSnapshots, |inner| inner.run_small_snapshots())?;
        }
        for index in 0..self.inner.config.reader_threads {
            self.spawn(Thread::Reader(index), |inner| inner.run_reader())?;
        }
        self.spawn(Thread::Timer, |inner| inner.run_timer())?;
        Ok(())
    }

    /// Stops all groups and threads, and flushes the state machine. Blocks, and may be called again. The log stays open: the
    /// code that opened it must close it.
    ///
    /// A snapshot that is being written or restored is cancelled. Other running calls of the state machine are awaited.
    ///
    /// The state machine is not flushed if it has failed, or if a thread has panicked. The next start then applies the entries
    /// after its last flush again.
    ///
    /// # Errors
    /// The error of the flush, or the error with which the state machine has failed earlier. The latter is returned only once.
    ///
    /// # Panics
    /// Panics if the flush panics.
    pub fn shut_down(&self) -> Result<(), M::Error> {
        self.inner.stopping.store(true, Ordering::Release);
        self.inner.parts.transport.shut_down();
        for mailbox in &self.inner.mailboxes {
            mailbox.close();
        }
        self.inner.snapshot_queues.close();
        self.inner.fetches.close();
        for thread in self.threads.lock().drain(..) {
            thread.thread().unpark(); // the timer and the watchdog sleep by parking
            if thread.join().is_err() {
                tracing::error!("a thread of the host panicked");
            }
        }
        if self.inner.failure.is_state_in_doubt() {
            return self.inner.failure.take_machine_error().map_or(Ok(()), Err);
        }
        let flush = AssertUnwindSafe(|| self.inner.parts.machine.flush_before_stop());
        catch_unwind(flush).unwrap_or_else(|payload| {
            self.inner.on_thread_panic(Thread::Caller, &*payload); // a repeated call must not flush again
            resume_unwind(payload)
        })
    }
}

impl<M: StateMachine> Drop for Host<M> {
    fn drop(&mut self) {
        if self.inner.stopping.load(Ordering::Acquire) {
            return;
        }
        // A panic must not escape from `drop`, because a panic during unwinding aborts the process.
        let error = match catch_unwind(AssertUnwindSafe(|| self.shut_down())) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(payload) => panic_message(&*payload).to_owned(),
        };
        tracing::error!(error, "the state machine could not be flushed");
    }
}

impl<M: StateMachine> Inner<M> {
    fn new(config: Config, parts: Parts<M>) -> Self {
        let shard_count = config.shards as usize;
        Self {
            started_at: super::time_since_boot(),
            mailboxes: (0..shard_count).map(|_| Mailbox::default()).collect(),
            runners: (0..shard_count).map(|_| ShardRunner::new()).collect(),
            shard_map: ShardMap::default(),
            tick_tasks: (0..shard_count).map(|_| Mutex::default()).collect(),
            busy_times: (0..shard_count).map(|_| BusyTime::default()).collect(),
            apply_stages: (0..shard_count)
                .map(|_| ApplyStage::new(&parts.machine))
                .collect(),
            applied_indexes: AppliedIndexes::default(),
            snapshot_queues: SnapshotQueues::new(),
            fetches: TaskQueue::default(),
            addresses: AddressBook::default(),
            leading: Leading::default(),
            membership_calls: Mutex::default(),
            proposal_budget: Budget::new(config.queue_bytes),
            // `peer_budget` limits the disk space that is spent on lagging peers. The snapshot store's `account` tracks the free space.
            // If the store has no account, the space counts as unlimited.
            peer_budget: Arc::new(parts.snapshots.account().map_or_default(PeerBudget::new)),
            supervision: Arc::default(),
            metrics: Metrics::default(),
            runtime: Handle::try_current()
                .ok()
                .filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread),
            is_drained: Mutex::new(false),
            stalled_shards: AtomicU32::new(0),
            last_slow_write_at: Mutex::default(),
            failure: FailureState::new(),
            stopping: AtomicBool::new(false),
            config,
            parts,
        }
    }
}
