//! The methods of [`Host`] that create, join and leave groups, and that recover a group after the loss of its quorum.
//!
//! Each method sends a request to the group's *shard*, the event loop that runs the group, and waits for the response.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::retries::deadline_after;
use super::threads::Thread;
use super::{Host, Inner, Proposal, Read, Reply};
use crate::error::{BootstrapError, JoinError, LeaveError, RecoverError};
use crate::raft::extensions::recovery::Seen;
use crate::raft::membership::Membership;
use crate::shard::ShardInput;
use crate::state_machine::{StateError, StateMachine};
use crate::types::{GroupId, Index, NodeId};

/// A guard that is held while a call waits for this node to join or leave a group. Several calls can wait for the same group.
/// Dropping the last of their guards sends [`ShardInput::GiveUp`], which cancels the join or leave if it is still pending.
struct MembershipCall<'a, M: StateMachine> {
    inner: &'a Inner<M>,
    group: GroupId,
}

impl<'a, M: StateMachine> MembershipCall<'a, M> {
    fn new(inner: &'a Inner<M>, group: GroupId) -> Self {
        *inner.membership_calls.lock().entry(group).or_default() += 1;
        Self { inner, group }
    }
}

impl<M: StateMachine> Drop for MembershipCall<'_, M> {
    fn drop(&mut self) {
        let mut calls = self.inner.membership_calls.lock();
        let count = calls.entry(self.group).or_default();
        *count = count.saturating_sub(1);
        if *count > 0 {
            return;
        }
        calls.remove(&self.group);
        let input = ShardInput::GiveUp(self.group);
        if self.inner.push(self.group, input).is_err() {
            tracing::debug!(group = %self.group, "a cancellation was dropped: the host is stopping");
        }
    }
}

impl<M: StateMachine> Host<M> {
    /// Creates a new group. Every initial member must get the same call. Returns when the group is durable on this node, and the
    /// other voters have had half a second to report that it exists already.
    /// A repeated call has no effect while this node is a member, even if the membership has changed since.
    ///
    /// A node that has lost its data may repeat the call too, and then starts with an empty replica. Each data directory has a
    /// random id, which the other members record. They notice that the id has changed, so the empty replica does not count towards
    /// the quorum until it has rejoined.
    ///
    /// Committed entries can be lost if all initial voters have lost their data, and no other member reaches them in time.
    ///
    /// # Errors
    /// See [`BootstrapError`]. The state machine must not already hold data for a new group.
    pub async fn bootstrap(
        &self,
        group: GroupId,
        membership: Membership,
    ) -> Result<(), BootstrapError> {
        let refused = self.bootstrap_all(vec![(group, membership)]).await;
        refused
            .into_iter()
            .next()
            .map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Like [`Host::bootstrap`] for many groups, with one sync of the log. Returns the groups that failed.
    pub async fn bootstrap_all(
        &self,
        groups: Vec<(GroupId, Membership)>,
    ) -> Vec<(GroupId, BootstrapError)> {
        let ids: Vec<GroupId> = groups.iter().map(|(group, _)| *group).collect();
        if !self.record_states_in_background(ids.clone()).await {
            let fence = self.inner.failure.fence();
            let error = fence.map_or(BootstrapError::Stopped, BootstrapError::Fenced);
            return ids.into_iter().map(|id| (id, error.clone())).collect();
        }
        let responses = self.call_shards(groups, ShardInput::Bootstrap);
        let mut refused = Vec::new();
        for (group, response) in responses {
            if let Err(error) = response.await.unwrap_or(Err(BootstrapError::Stopped)) {
                refused.push((group, error));
            }
        }
        refused
    }

    /// Runs [`Inner::record_states`] on a thread that may block. Returns false if the node has failed or is stopping.
    async fn record_states_in_background(&self, groups: Vec<GroupId>) -> bool {
        let inner = Arc::clone(&self.inner);
        let record = move || {
            let recorded = catch_unwind(AssertUnwindSafe(|| inner.record_states(&groups)));
            recorded.unwrap_or_else(|payload| {
                inner.on_thread_panic(Thread::Caller, &*payload);
                false
            })
        };
        match Handle::try_current() {
            Ok(runtime) => runtime.spawn_blocking(record).await.unwrap_or(false),
            Err(_) => record(), // another executor polls this future
        }
    }

    /// Adds this node to a running group, in the role that `membership` gives it. Returns when the local membership shows that
    /// role.
    ///
    /// The request goes to the other nodes in `membership`, and one reachable member is enough. The replica starts as a
    /// learner, and a future voter is promoted when it has caught up (thesis §4.2.1).
    ///
    /// Dropping the future cancels the join. If no leader has contacted the replica yet, it is deleted. A replica that is already a
    /// member stays, and continues to catch up. Another call resumes the join.
    ///
    /// # Errors
    /// See [`JoinError`]. The call waits for as long as no member is reachable, so wrap it in a timeout.
    pub async fn join(&self, group: GroupId, membership: Membership) -> Result<(), JoinError> {
        let _call = MembershipCall::new(&self.inner, group);
        let input = |reply| ShardInput::Join(group, membership, reply);
        let response = self.inner.call_shard(group, input).await;
        response.unwrap_or(Err(JoinError::Stopped))
    }

    /// Like [`Host::join`] for many groups, which share their log syncs. Returns the groups that failed. Waits at most
    /// `timeout`, so that one group without a leader does not hide the outcome of the others.
    pub async fn join_all(
        &self,
        groups: Vec<(GroupId, Membership)>,
        timeout: Duration,
    ) -> Vec<(GroupId, JoinError)> {
        let deadline = deadline_after(timeout);
        let register_call =
            |(group, _): &(GroupId, Membership)| MembershipCall::new(&self.inner, *group);
        let _calls: Vec<_> = groups.iter().map(register_call).collect();
        let mut refused = Vec::new();
        for (group, response) in self.call_shards(groups, ShardInput::Join) {
            let joined = match timeout_at(deadline, response).await {
                Ok(response) => response.unwrap_or(Err(JoinError::Stopped)),
                Err(_) => Err(JoinError::TimedOut),
            };
            refused.extend(joined.err().map(|error| (group, error)));
        }
        refused
    }

    /// Sends one request for each group, and returns the channels for the responses. Each shard gets the requests for all its
    /// groups together, so that it handles them with one log write.
    fn call_shards<T: Send + 'static>(
        &self,
        groups: Vec<(GroupId, Membership)>,
        request: impl Fn(GroupId, Membership, Reply<T>) -> ShardInput<Proposal<M>, Read>,
    ) -> Vec<(GroupId, oneshot::Receiver<T>)> {
        let mut inputs: Vec<_> = self.inner.mailboxes.iter().map(|_| Vec::new()).collect();
        let mut responses = Vec::with_capacity(groups.len());
        for (group, membership) in groups {
            let (sender, receiver) = oneshot::channel();
            let reply = Box::new(move |result| drop(sender.send(result)));
            let input = request(group, membership, reply);
            inputs[self.inner.shard_of(group)].push(input);
            responses.push((group, receiver));
        }
        for (mailbox, inputs) in self.inner.mailboxes.iter().zip(inputs) {
            drop(mailbox.push_all(inputs)); // a stopping shard drops the requests, which closes their channels
        }
        responses
    }

    /// Removes this node from a group. The node transfers its leadership, commits its removal, and deletes its replica. The
    /// group ends when its last member leaves. Returns when the replica is deleted, or at once if the node has already left.
    ///
    /// Dropping the future cancels the operation: the replica keeps running, unless its removal is already committed.
    ///
    /// # Errors
    /// See [`LeaveError`]. The call waits for as long as the group has no quorum, so wrap it in a timeout.
    pub async fn leave(&self, group: GroupId) -> Result<(), LeaveError> {
        let _call = MembershipCall::new(&self.inner, group);
        let input = |reply| ShardInput::Leave(group, reply);
        let response = self.inner.call_shard(group, input).await;
        response.unwrap_or(Err(LeaveError::Stopped))
    }

    /// Recovers a group that has permanently lost its quorum: this node becomes the leader, and all members except `survivors`
    /// are removed.
    ///
    /// Entries that only the removed members had are lost, even if they were acknowledged. Those members must not return with
    /// their old data. `docs/operations/recovery.md#a-group-has-no-quorum` describes the procedure.
    ///
    /// `seen` holds this replica's membership index and last log entry, as the operator saw them in [`Host::status`] when deciding
    /// to recover.
    ///
    /// Returns when the recovery has started; the group's status shows its progress. The recovery needs the vote of every
    /// survivor. If one refuses or does not respond, the recovery ends, and the node logs an error.
    ///
    /// # Errors
    /// See [`RecoverError`]. A failed call changes nothing.
    pub async fn recover(
        &self,
        group: GroupId,
        survivors: BTreeSet<NodeId>,
        seen: Seen,
    ) -> Result<(), RecoverError> {
        let input = |reply| ShardInput::Recover(group, survivors, seen, reply);
        let response = self.inner.call_shard(group, input).await;
        response.unwrap_or(Err(RecoverError::Stopped))
    }

    /// Ends the doubt of this node's replicas that [wait](crate::shard::GroupStatus::awaited) for the `absent` nodes, and returns
    /// their groups. An empty list selects all groups. The absent nodes stay members.
    ///
    /// A write is lost if this node has forgotten it, and only the absent nodes still hold it.
    pub async fn continue_without(
        &self,
        groups: &[GroupId],
        absent: &BTreeSet<NodeId>,
    ) -> BTreeSet<GroupId> {
        // A query that is repeated drops its earlier responses, so the groups are collected beside it.
        let continued = Arc::new(Mutex::new(BTreeSet::new()));
        let request = |_, reply: Reply<Vec<()>>| {
            let continued = Arc::clone(&continued);
            let collect = Box::new(move |of_shard: Vec<GroupId>| {
                continued.lock().extend(of_shard);
                reply(Vec::new());
            });
            Some(ShardInput::ContinueWithout(
                groups.to_vec(),
                absent.clone(),
                collect,
            ))
        };
        self.query_shards(request).await;
        std::mem::take(&mut *continued.lock())
    }
}

impl<M: StateMachine> Inner<M> {
    /// Records for the shards which of these groups already have data in the state machine, so that no group is bootstrapped over
    /// existing data. Unreadable data counts as existing.
    /// Returns false if the node has failed or is stopping.
    fn record_states(&self, groups: &[GroupId]) -> bool {
        for &group in groups {
            if self.stopping.load(Ordering::Acquire) || self.failure.is_state_in_doubt() {
                return false;
            }
            let has_state = match self.parts.machine.applied(group) {
                Ok(applied) => applied > Index::ZERO,
                Err(StateError::Group(_)) => true,
                Err(StateError::Machine(error)) => {
                    self.on_machine_failure(error);
                    return false;
                }
            };
            self.supervision.set_has_state(group, has_state);
        }
        true
    }
}
