//! Spawns the host's threads, catches their panics, and runs the threads that read old log entries.
//!
//! The [`Host`] runs all Raft groups of one node. It spreads them over several event loops, called **shards**. Each shard takes its
//! inputs from a queue, its **mailbox**. It passes committed entries to its **apply stage**, which runs the state machine.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::{Host, Inner};
use crate::error::StartError;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;

/// The role of one of the host's threads.
#[derive(Debug, Clone, Copy)]
pub(super) enum Thread {
    /// Runs the groups of this shard.
    Shard(usize),
    /// Runs the apply stage of this shard.
    Applier(usize),
    /// Writes and restores snapshots. The field numbers the threads of this kind.
    Snapshots(u32),
    /// Works on the snapshots of small groups.
    SmallSnapshots,
    /// Reads old entries from the log. The field numbers the threads of this kind.
    Reader(u32),
    /// Calls [`StateMachine::on_time`], and moves groups between the shards to balance their load.
    Timer,
    /// Transfers the node's leaderships while it is stalled or its disk is full.
    Watchdog,
    /// A thread of the application, or of its runtime, that calls the state machine for a request.
    Caller,
}

impl fmt::Display for Thread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shard(shard_id) => write!(f, "shard-{shard_id}"),
            Self::Applier(shard_id) => write!(f, "apply-{shard_id}"),
            Self::Snapshots(index) => write!(f, "snapshot-{index}"),
            Self::SmallSnapshots => f.write_str("snapshot-small"),
            Self::Reader(index) => write!(f, "reader-{index}"),
            Self::Timer => f.write_str("clock"),
            Self::Watchdog => f.write_str("watchdog"),
            Self::Caller => f.write_str("of a caller"),
        }
    }
}

impl<M: StateMachine> Host<M> {
    /// Starts a named thread. If it panics, the node stops serving.
    pub(super) fn spawn(
        &self,
        thread: Thread,
        body: impl FnOnce(Arc<Inner<M>>) + Send + 'static,
    ) -> Result<(), StartError> {
        let inner = Arc::clone(&self.inner);
        let spawned = std::thread::Builder::new()
            .name(thread.to_string())
            .spawn(move || {
                let run = AssertUnwindSafe(|| body(Arc::clone(&inner)));
                if let Err(payload) = catch_unwind(run) {
                    inner.on_thread_panic(thread, &*payload);
                }
            });
        self.threads
            .lock()
            .push(spawned.map_err(StartError::Thread)?);
        Ok(())
    }
}

/// The maximum number of log reads (fetches) in a reader's batch. After a start, thousands of groups fetch a few entries each.
/// Without batches, every response would wake a shard.
const MAX_FETCHES: usize = 32;

impl<M: StateMachine> Inner<M> {
    /// The body of a reader thread, which reads the log entries that the shards do not have in memory.
    pub(super) fn run_reader(&self) {
        loop {
            let fetches = self.fetches.take_some(MAX_FETCHES);
            if fetches.is_empty() {
                return; // stopping
            }
            let mut responses: Vec<_> = self.mailboxes.iter().map(|_| Vec::new()).collect();
            for fetch in fetches {
                let shard_id = fetch.shard as usize;
                let blocks = fetch.run(&*self.parts.log);
                responses[shard_id].push(ShardInput::Fetched(blocks));
            }
            for (mailbox, responses) in self.mailboxes.iter().zip(responses) {
                if mailbox.push_all(responses).is_err() {
                    return; // stopping
                }
            }
        }
    }
}
