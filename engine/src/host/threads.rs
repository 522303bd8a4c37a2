//! How a host's threads begin, and what becomes of the node when one of them dies.

use std::fmt;
use std::io;
use std::sync::Arc;

use super::{Host, Inner};
use crate::error::StartError;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;
use crate::traits::LogError;

/// A thread of the host, by what it does.
#[derive(Debug, Clone, Copy)]
pub(super) enum Thread {
    /// Runs the groups of this shard.
    Shard(usize),
    /// Applies for this shard.
    Applier(usize),
    /// Works on snapshots.
    Snapshots(u32),
    /// Works on the snapshots of small groups.
    SmallSnapshots,
    /// Reads old entries.
    Reader(u32),
    /// Tells the state machine that time passes.
    Clock,
}

impl fmt::Display for Thread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shard(shard_id) => write!(f, "shard-{shard_id}"),
            Self::Applier(shard_id) => write!(f, "apply-{shard_id}"),
            Self::Snapshots(index) => write!(f, "snapshot-{index}"),
            Self::SmallSnapshots => f.write_str("snapshot-small"),
            Self::Reader(index) => write!(f, "reader-{index}"),
            Self::Clock => f.write_str("clock"),
        }
    }
}

/// Fences the node if its thread ends by a panic. Else: 1. an assertion fails in one group; 2. its thread is
/// gone, but requests for the other groups of the shard go on into its mailbox; 3. their callers wait for
/// ever, while the node's other shards still lead.
struct Guard<M: StateMachine> {
    inner: Arc<Inner<M>>,
    thread: Thread,
}

impl<M: StateMachine> Drop for Guard<M> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.inner.on_death(self.thread);
        }
    }
}

impl<M: StateMachine> Host<M> {
    pub(super) fn spawn(
        &self,
        thread: Thread,
        body: impl FnOnce(Arc<Inner<M>>) + Send + 'static,
    ) -> Result<(), StartError> {
        let inner = Arc::clone(&self.inner);
        let spawned = std::thread::Builder::new()
            .name(thread.to_string())
            .spawn(move || {
                let _guard = Guard {
                    inner: Arc::clone(&inner),
                    thread,
                };
                body(inner);
            });
        self.threads
            .lock()
            .push(spawned.map_err(StartError::Thread)?);
        Ok(())
    }
}

/// What a reader takes at a time: after a start thousands of groups want a little each, and a shard is woken for each answer.
const MAX_FETCHES: usize = 32;

impl<M: StateMachine> Inner<M> {
    /// What waits for the thread is dropped, so that its callers learn that nobody answers, and all shards
    /// stop serving.
    pub(super) fn on_death(&self, thread: Thread) {
        tracing::error!(%thread, "a thread died of a broken invariant: this node stops serving");
        match thread {
            Thread::Shard(shard_id) => {
                self.turns[shard_id].end();
                self.shards[shard_id].abandon();
                self.appliers[shard_id].mailbox.close();
                // Its replicas make no last call: resting peers learn of it by the end of the connections.
                self.parts.transport.shut_down();
            }
            Thread::Applier(shard_id) => self.appliers[shard_id].abandon(),
            Thread::Snapshots(_) | Thread::SmallSnapshots | Thread::Reader(_) | Thread::Clock => {}
        }
        let reason = io::Error::other(format!("the thread {thread} died"));
        self.fence(&LogError::Fenced(Arc::new(reason)));
    }

    /// Reads entries that shards have no longer in memory.
    pub(super) fn run_reader(&self) {
        loop {
            let fetches = self.fetches.take_some(MAX_FETCHES);
            if fetches.is_empty() {
                return; // stopping
            }
            let mut responses: Vec<_> = self.shards.iter().map(|_| Vec::new()).collect();
            for fetch in fetches {
                let shard_id = fetch.shard as usize;
                let blocks = fetch.run(&*self.parts.log);
                responses[shard_id].push(ShardInput::Fetched(blocks));
            }
            for (shard, responses) in self.shards.iter().zip(responses) {
                if shard.push_all(responses).is_err() {
                    return; // stopping
                }
            }
        }
    }
}
