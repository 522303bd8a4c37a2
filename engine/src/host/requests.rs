//! Proposals and read index requests. Each call puts its request at once into the mailbox of the group's shard (the event loop that
//! runs the group), and returns a future for the response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{Host, Inner, Proposal, Read, Stage, Timeline};
use crate::budget::Charge;
use crate::error::{ProposeError, ReadError};
use crate::mailbox::{Lane, Weight};
use crate::raft::effects::Refusal;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;
use crate::traits::Room;
use crate::types::{GroupId, Index};

/// The client of a proposal: the channel for its response, and its latency trace if it has one.
pub(super) struct Client<O> {
    pub response: oneshot::Sender<Result<O, ProposeError>>,
    pub timeline: Option<Arc<Timeline>>,
}

impl<O> Client<O> {
    /// Records the end of one stage of the proposal's latency trace, if it has one.
    pub fn stamp(&self, stage: Stage, at: Instant) {
        if let Some(timeline) = &self.timeline {
            timeline.stamp(stage, at);
        }
    }
}

/// A future for the result of a request.
///
/// The request is submitted when this value is created, even if it is never polled. One task can therefore have many requests
/// in flight, and proposals made at a group's leader are logged in the order of the calls. Proposals that a follower forwards
/// may be lost. They may also be reordered while the leader's node moves the group to another of its shards.
#[derive(Debug)]
#[must_use = "what became of the request is told here"]
pub struct Pending<T, E> {
    /// `None` if the request was refused at once.
    response: Option<oneshot::Receiver<Result<T, E>>>,
    /// The error to return if no response arrives.
    error: Option<E>,
    /// The proposal's share of the node's memory budget. It is released when this future is dropped, even without a response.
    /// Otherwise the timed-out proposals of a group without a quorum could keep the whole budget, and no other group on this node
    /// could accept a proposal.
    charge: Option<Charge>,
}

impl<T, E> Pending<T, E> {
    pub(super) fn refused(error: E) -> Self {
        Self {
            response: None,
            error: Some(error),
            charge: None,
        }
    }

    /// Creates a future that returns the error `stopped` if the engine stops without a response.
    pub(super) fn new(
        response: oneshot::Receiver<Result<T, E>>,
        stopped: E,
        charge: Option<Charge>,
    ) -> Self {
        Self {
            response: Some(response),
            error: Some(stopped),
            charge,
        }
    }
}

impl<T, E: Unpin> Future for Pending<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(response) = &mut self.response
            && let Ok(result) = ready!(Pin::new(response).poll(context))
        {
            self.charge = None;
            return Poll::Ready(result);
        }
        let error = self.error.take();
        Poll::Ready(Err(error.expect("a result is asked for once")))
    }
}

impl<M: StateMachine> Host<M> {
    /// Proposes a command, and returns its output once this node has applied it. A follower forwards the command to the leader.
    ///
    /// The command may or may not take effect after [`ProposeError::Unknown`] or [`ProposeError::Stopped`], and if the future
    /// is dropped.
    pub fn propose(&self, group: GroupId, command: Bytes) -> Pending<M::Output, ProposeError> {
        self.propose_once(group, command, None)
    }

    /// Makes one attempt to propose, without retries. `timeline` records the proposal's latency, if it is being traced.
    pub(super) fn propose_once(
        &self,
        group: GroupId,
        command: Bytes,
        timeline: Option<Arc<Timeline>>,
    ) -> Pending<M::Output, ProposeError> {
        if command.len() > self.inner.config.limits.proposal_bytes {
            return Pending::refused(Refusal::TooLarge.into());
        }
        self.send_proposal(group, command, timeline)
            .unwrap_or_else(|error| {
                self.inner.metrics.refused.inc();
                Pending::refused(error)
            })
    }

    fn send_proposal(
        &self,
        group: GroupId,
        command: Bytes,
        timeline: Option<Arc<Timeline>>,
    ) -> Result<Pending<M::Output, ProposeError>, ProposeError> {
        let inner = &self.inner;
        let log = &*inner.parts.log;
        // The log may be overloaded, or its disk full. A full disk still has some reserved space, and `log_space_for` reports `Free` for
        // the few groups that may use it, such as those with the cluster's metadata.
        match inner.supervision.log_space_for(group, log.room(), log) {
            Room::Free => {}
            Room::Busy => return Err(Refusal::Busy.into()),
            Room::Full => return Err(ProposeError::DiskFull),
        }
        let charge = inner
            .proposal_budget
            .take(command.len())
            .ok_or(Refusal::Busy)?;
        let (sender, receiver) = oneshot::channel();
        let input = ShardInput::Propose(
            group,
            command,
            Client {
                response: sender,
                timeline,
            },
        );
        inner.push_request(group, input, ProposeError::Stopped)?;
        inner.metrics.proposals.inc();
        Ok(Pending::new(receiver, ProposeError::Stopped, Some(charge)))
    }

    /// Prepares a linearizable read (thesis §6.4). Returns an index once the local state machine has applied every command
    /// that any node acknowledged before this call.
    ///
    /// The caller then reads from a view of the state machine, and must check that the view has applied at least that index.
    /// A lower index means that the replica was removed meanwhile, and that the view is missing data.
    pub fn read_index(&self, group: GroupId) -> Pending<Index, ReadError> {
        let (sender, receiver) = oneshot::channel();
        let input = ShardInput::Read(group, sender);
        match self.inner.push_request(group, input, ReadError::Stopped) {
            Ok(()) => Pending::new(receiver, ReadError::Stopped, None),
            Err(error) => Pending::refused(error),
        }
    }
}

/// Responses that are sent when this value is dropped. They therefore reach their clients even if a runtime that is shutting
/// down drops the task that holds them.
struct Responses<T>(Vec<(oneshot::Sender<T>, T)>);

impl<T> Drop for Responses<T> {
    fn drop(&mut self) {
        for (client, response) in self.0.drain(..) {
            drop(client.send(response)); // the client may have gone
        }
    }
}

impl<M: StateMachine> Inner<M> {
    /// Sends responses to clients. Several responses are sent by one task on the clients' runtime. That is cheaper than waking each
    /// client from an outside thread, which takes a lock in the runtime and may wake one of its threads.
    pub(super) fn send_responses<T: Send + 'static>(
        &self,
        responses: Vec<(oneshot::Sender<T>, T)>,
    ) {
        // If no task is spawned, the drop at the end of this function sends the responses.
        let responses = Responses(responses);
        if let Some(runtime) = self.runtime.as_ref().filter(|_| responses.0.len() > 1) {
            runtime.spawn(async move { drop(responses) });
        }
    }

    /// Puts a request into the mailbox of its shard. Fails with `stopped` if the mailbox is closed, and with `Busy` if it is full.
    pub(super) fn push_request<E: From<Refusal>>(
        &self,
        group: GroupId,
        input: ShardInput<Proposal<M>, Read>,
        stopped: E,
    ) -> Result<(), E> {
        // The mailbox needs a byte limit of its own. The node's memory budget is not enough: a dropped `Pending` releases its share of
        // that budget while its proposal is still in the mailbox.
        let limit = Weight {
            count: self.config.inbox_requests,
            bytes: self.config.queue_bytes,
        };
        let bytes = match &input {
            ShardInput::Propose(_, command, _) => command.len(),
            _ => 0,
        };
        let weight = Weight { count: 1, bytes };
        let push = |shard_id: usize| {
            self.mailboxes[shard_id]
                .push_bounded(input, Lane::Requests, weight, limit)
                .map_err(|(_, is_closed)| is_closed)
        };
        let pushed = self
            .shard_map
            .with_shard_of(group, self.mailboxes.len(), push);
        pushed.map_err(|is_closed| {
            if is_closed {
                stopped
            } else {
                Refusal::Busy.into()
            }
        })
    }
}
