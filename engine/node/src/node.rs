//! [`Node`], the simplest way to embed the engine, with its proposals, its reads and its shutdown.
//!
//! Its other methods are in the modules `groups`, `members`, `status`, `events`, `entries` and `session`.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multiraft_engine::error::{ProposeError, ReadError};
use multiraft_engine::host::{Host, Timeline};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_logdb::LogDb;
use prometheus_client::registry::Registry;
use tokio::task::spawn_blocking;

use crate::events::Publisher;
use crate::memory::{InMemory, State};

/// The time for which a stopping node waits for its leadership transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why [`Node::call`] returned no output.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The command is empty, and was not proposed.
    #[error("a command has at least one byte")]
    Empty,
    /// The proposal failed. [`Node::propose`] lists the errors after which it may still take effect.
    #[error(transparent)]
    Proposal(#[from] ProposeError),
}

/// A running node: one log, one listening port, and a replica of each of its groups. [`Node::builder`] starts one.
///
/// A clone is a cheap handle of the same node, for another task. Dropping the last handle blocks until the node has stopped. Only
/// [`Self::shut_down`] transfers its leaderships first.
///
/// The *request timeout* of the calls below is five election timeouts, and at least 5 s.
pub struct Node<M: StateMachine> {
    pub(crate) id: NodeId,
    pub(crate) address: Arc<str>,
    // The host must stop before the log closes, and fields are dropped in this order.
    pub(crate) host: Arc<Host<M>>,
    pub(crate) log: Arc<LogDb>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) registry: Arc<Registry>,
    /// The time for which a request waits for a leader and for its result.
    pub(crate) request_timeout: Duration,
}

// The derived implementations would demand `Clone` and `Debug` of the state machine.
impl<M: StateMachine> Clone for Node<M> {
    fn clone(&self) -> Self {
        Self {
            id: self.id,
            address: Arc::clone(&self.address),
            host: Arc::clone(&self.host),
            log: Arc::clone(&self.log),
            publisher: Arc::clone(&self.publisher),
            registry: Arc::clone(&self.registry),
            request_timeout: self.request_timeout,
        }
    }
}

impl<M: StateMachine> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id.get())
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

/// Proposals, reads and the shutdown.
impl<M: StateMachine> Node<M> {
    /// The address that peers dial, as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Proposes a command, and returns its output once a quorum has stored it and this node has applied it. A follower
    /// forwards the command to the leader. The call waits for at most the request timeout.
    ///
    /// # Errors
    /// The command may still take effect after [`ProposeError::Unknown`] and [`ProposeError::Stopped`], and when the
    /// future is dropped.
    pub async fn propose(
        &self,
        group: u32,
        command: impl Into<Bytes>,
    ) -> Result<M::Output, ProposeError> {
        let group = GroupId(group);
        let proposal = self
            .host
            .propose_within(group, command.into(), self.request_timeout);
        proposal.await
    }

    /// Like [`Self::propose`], but also returns the command's index in the group's log. With that index, a client can
    /// [wait](Self::wait_applied) for its own write at any other member.
    ///
    /// # Errors
    /// Those of [`Self::propose`].
    pub async fn propose_indexed(
        &self,
        group: u32,
        command: impl Into<Bytes>,
    ) -> Result<(Index, M::Output), ProposeError> {
        let (group, timeout) = (GroupId(group), self.request_timeout);
        let timeline = Timeline::new(Instant::now());
        let proposal = (self.host).propose_timed(group, command.into(), timeout, Some(&timeline));
        let output = proposal.await?;
        Ok((timeline.index(), output))
    }

    /// Waits until this node has applied the group's entry at `index`, and returns its applied index. The call needs no quorum.
    ///
    /// The index may lie in the future, so the call has no time limit. Wrap it in a timeout if you need one.
    ///
    /// # Errors
    /// This node has no usable state of the group, or has stopped serving.
    pub async fn wait_applied(&self, group: u32, index: Index) -> Result<Index, ReadError> {
        self.host.wait_applied(GroupId(group), index).await
    }

    /// Waits until the [state machine](Self::machine) has applied all of the group's commands that were acknowledged
    /// before the call. Returns the read index (thesis §6.4): a read is linearizable if it sees a state that has applied that index.
    ///
    /// Read the state's applied index together with the data, and compare it with the result. It is lower only if the replica was
    /// removed or is being rebuilt, and the read must then fail.
    ///
    /// # Errors
    /// No leader confirmed the read in time, or this node has no usable state of the group. A retry is always safe.
    pub async fn read_index(&self, group: u32) -> Result<Index, ReadError> {
        let group = GroupId(group);
        self.host
            .read_index_within(group, self.request_timeout)
            .await
    }

    /// The state machine of this node. It may lag: see [`Self::read_index`].
    pub fn machine(&self) -> &M {
        self.host.machine()
    }

    /// The engine's lower-level interface, for rare tasks such as snapshots on request, imports and the recovery of a lost quorum.
    pub fn host(&self) -> &Arc<Host<M>> {
        &self.host
    }

    /// The log that all groups share, with its metrics and sizes.
    pub fn log(&self) -> &Arc<LogDb> {
        &self.log
    }

    /// Transfers this node's leaderships to other nodes, and waits for at most 5 s for that. Then stops all groups, and closes the
    /// data directory. Later requests are refused.
    ///
    /// A snapshot that is being written or restored is cancelled. Any other running call of the state machine is awaited, so the
    /// shutdown hangs if that call does. The state machine is then flushed, unless it has failed or a thread has panicked.
    ///
    /// # Errors
    /// The error of the flush, or the error with which the state machine has failed earlier. The next start applies the missing
    /// commands from the log. An earlier panic or failure of the log is no error of the state machine: [`Self::failed`] reports it.
    ///
    /// # Panics
    /// A panic of the flush continues in the caller, after the data directory is closed.
    pub async fn shut_down(&self) -> Result<(), M::Error> {
        self.host.hand_over_all(TRANSFER_TIMEOUT).await;
        let node = self.clone();
        let stopped = spawn_blocking(move || {
            let flushed = catch_unwind(AssertUnwindSafe(|| node.host.shut_down()));
            node.log.close();
            node.publisher.close();
            flushed
        });
        match stopped.await {
            Ok(Ok(flushed)) => flushed,
            Ok(Err(panic)) => resume_unwind(panic),
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            Err(_) => Ok(()), // a stopping runtime has dropped the task, so the drop of the node stops it
        }
    }
}

/// The methods for [`InMemory`], the state machine that keeps one [`State`] in memory for each group.
impl<S: State> Node<InMemory<S>> {
    /// Proposes a command as [`Self::propose`] does, and returns the output of [`State::apply`].
    ///
    /// # Errors
    /// The command is empty, or the proposal failed.
    pub async fn call(
        &self,
        group: u32,
        command: impl Into<Bytes>,
    ) -> Result<S::Output, CallError> {
        let command = command.into();
        if command.is_empty() {
            return Err(CallError::Empty);
        }
        let output = self.propose(group, command).await?;
        // `InMemory` returns `None` only for an entry that is not a command.
        Ok(output.ok_or(ProposeError::Unknown)?)
    }

    /// Calls `inspect` with a group's state, and returns its result. The read is linearizable.
    ///
    /// # Errors
    /// The errors are those of [`Self::read_index`].
    pub async fn read<T>(&self, group: u32, inspect: impl FnOnce(&S) -> T) -> Result<T, ReadError> {
        let min_applied = self.read_index(group).await?;
        let group = GroupId(group);
        self.host
            .machine()
            .read_applied(group, min_applied, inspect)
    }
}
