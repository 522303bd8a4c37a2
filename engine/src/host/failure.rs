//! Handles a failure of the whole node by *fencing* it: the node serves nothing until it is restarted.
//!
//! After an error of the state machine or a panic, the state in memory may reflect a partly applied entry. The host then starts no further
//! call of the state machine. Otherwise:
//!
//! 1. A call of `apply` advances its applied index, and panics before it has executed the command.
//! 2. A flush makes that state durable.
//! 3. After a restart, the replica lacks the command for good.

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::threads::Thread;
use super::{Host, Inner};
use crate::error::NodeFailure;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;
use crate::traits::LogError;

/// The record of a node's failure. `E` is the state machine's error type.
pub(super) struct FailureState<E> {
    /// The first failure, which is usually the cause of the others.
    first: watch::Sender<Option<NodeFailure>>,
    /// Whether the state machine's data may be inconsistent, because the state machine has failed or a thread has panicked.
    is_state_in_doubt: AtomicBool,
    /// The state machine's first error, until the shutdown returns it.
    machine_error: Mutex<Option<E>>,
}

impl<E> FailureState<E> {
    pub fn new() -> Self {
        Self {
            first: watch::Sender::new(None),
            is_state_in_doubt: AtomicBool::new(false),
            machine_error: Mutex::new(None),
        }
    }

    /// Whether the host must not call the state machine any more.
    pub fn is_state_in_doubt(&self) -> bool {
        self.is_state_in_doubt.load(Ordering::Acquire)
    }

    pub fn take_machine_error(&self) -> Option<E> {
        self.machine_error.lock().take()
    }

    /// Returns the node's failure, if it has failed.
    pub fn fence(&self) -> Option<NodeFailure> {
        self.first.borrow().clone()
    }
}

impl<M: StateMachine> Host<M> {
    /// Returns a channel that holds the node's failure once it has stopped serving.
    #[doc(hidden)]
    pub fn watch_failure(&self) -> watch::Receiver<Option<NodeFailure>> {
        self.inner.failure.first.subscribe()
    }
}

impl<M: StateMachine> Inner<M> {
    /// Handles a failed write or sync of the log. The state machine is intact, so the shutdown still flushes it.
    pub(super) fn on_log_failure(&self, error: &LogError) {
        self.fence(NodeFailure::Log(error.clone()));
    }

    /// Handles an error of the whole state machine.
    pub(super) fn on_machine_failure(&self, error: M::Error) {
        (self.failure.is_state_in_doubt).store(true, Ordering::Release);
        tracing::error!(%error, "the state machine failed: this node stops serving");
        let failure = NodeFailure::Machine(error.to_string());
        self.failure.machine_error.lock().get_or_insert(error);
        self.fence(failure);
    }

    /// Handles the panic of a thread, and drops its pending work. Without that, this could happen:
    ///
    /// 1. An assertion fails in one group, which ends the shard's thread.
    /// 2. Requests for the shard's other groups still enter its mailbox.
    /// 3. Their callers wait for ever, while the node's other shards continue to lead.
    pub(super) fn on_thread_panic(&self, thread: Thread, payload: &(dyn Any + Send)) {
        (self.failure.is_state_in_doubt).store(true, Ordering::Release);
        let message = panic_message(payload);
        tracing::error!(%thread, cause = message, "a thread has panicked: this node stops serving");
        self.fence(NodeFailure::Panic {
            thread: thread.to_string(),
            message: message.to_owned(),
        });
        match thread {
            Thread::Shard(shard_id) => {
                self.runners[shard_id].drop_shard();
                self.mailboxes[shard_id].abandon();
                self.apply_stages[shard_id].mailbox.close();
                // The peers of idle groups expect no heartbeats, so only closed connections can reveal the failure to them.
                self.parts.transport.shut_down();
            }
            Thread::Applier(shard_id) => self.apply_stages[shard_id].abandon(),
            // These threads have no mailbox to close.
            Thread::Snapshots(_)
            | Thread::SmallSnapshots
            | Thread::Reader(_)
            | Thread::Timer
            | Thread::Watchdog
            | Thread::Caller => {}
        }
    }

    /// Stops all shards, and then publishes the failure. A request that follows the publication is therefore refused.
    fn fence(&self, failure: NodeFailure) {
        self.metrics.fenced.set(1);
        self.failure.first.send_if_modified(|first| {
            let is_first = first.is_none();
            let first = first.get_or_insert(failure);
            self.broadcast(|| ShardInput::Fence(first.clone()));
            is_first
        });
    }
}

/// Returns the message of a panic.
pub fn panic_message(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let literal = || payload.downcast_ref().copied();
    formatted.or_else(literal).unwrap_or("no message")
}
