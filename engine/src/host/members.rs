//! Joining groups, leaving them, and going on with what is left of one.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::retries::deadline_after;
use super::{Host, Inner, Proposal, Read, Reply};
use crate::error::{BootstrapError, JoinError, LeaveError, RecoverError};
use crate::raft::membership::Membership;
use crate::raft::recovery::Seen;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;
use crate::types::{GroupId, NodeId};

/// A call that waits for this node to join a group or to leave it. When the last one for a group ends
/// without its answer, nobody wants it any more.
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
            tracing::debug!(group = %self.group, "a request ended while stopping");
        }
    }
}

impl<M: StateMachine> Host<M> {
    /// Starts a new group here. Every member's node gets the same call. Returns when this node would remember it after a crash.
    /// A repeated call changes nothing while this node is a member, whatever has joined or left since.
    ///
    /// On a node that has lost its data, the replica learns from the members that it is not counted, and rejoins. Committed
    /// entries can be lost if wiped nodes and members that never recorded their incarnations form a majority, and elect a leader
    /// before another member reaches them. A new node id is always safe.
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

    /// The same for many groups at once, with one sync of the log; gives those that did not begin.
    pub async fn bootstrap_all(
        &self,
        groups: Vec<(GroupId, Membership)>,
    ) -> Vec<(GroupId, BootstrapError)> {
        let responses = self.call_shards(groups, ShardInput::Bootstrap);
        let mut refused = Vec::new();
        for (group, response) in responses {
            if let Err(error) = response.await.unwrap_or(Err(BootstrapError::Stopped)) {
                refused.push((group, error));
            }
        }
        refused
    }

    /// Makes this node a member of a running group, in the role that it has in `membership`; the
    /// others named there are asked for it, any one that is reached will do. Begins as a learner and
    /// gets its vote when it keeps up (thesis §4.2.1). Returns when the membership is as wished here.
    ///
    /// Dropping the future gives up: a replica that no leader has spoken to is deleted, one that is a
    /// member already goes on catching up. Calling again goes on.
    ///
    /// # Errors
    /// See [`JoinError`]. As long as nobody is reached there is no answer: bound the time.
    pub async fn join(&self, group: GroupId, membership: Membership) -> Result<(), JoinError> {
        let _call = MembershipCall::new(&self.inner, group);
        let input = |reply| ShardInput::Join(group, membership, reply);
        let response = self.inner.call_shard(group, input).await;
        response.unwrap_or(Err(JoinError::Stopped))
    }

    /// The same for many groups at once, which share their syncs of the log. Waits for at most `patience`, so that one group
    /// without a leader does not hide the outcome of the others. Gives the groups that were not joined.
    pub async fn join_all(
        &self,
        groups: Vec<(GroupId, Membership)>,
        timeout: Duration,
    ) -> Vec<(GroupId, JoinError)> {
        let deadline = deadline_after(timeout);
        let wait = |(group, _): &(GroupId, Membership)| MembershipCall::new(&self.inner, *group);
        let _calls: Vec<_> = groups.iter().map(wait).collect();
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

    /// Gives each shard the requests for all its groups at once: one turn takes them, and writes one batch.
    fn call_shards<T: Send + 'static>(
        &self,
        groups: Vec<(GroupId, Membership)>,
        request: impl Fn(GroupId, Membership, Reply<T>) -> ShardInput<Proposal<M>, Read>,
    ) -> Vec<(GroupId, oneshot::Receiver<T>)> {
        let mut inputs: Vec<_> = self.inner.shards.iter().map(|_| Vec::new()).collect();
        let mut responses = Vec::with_capacity(groups.len());
        for (group, membership) in groups {
            let (sender, receiver) = oneshot::channel();
            let reply = Box::new(move |result| drop(sender.send(result)));
            let input = request(group, membership, reply);
            inputs[self.inner.shard_of(group)].push(input);
            responses.push((group, receiver));
        }
        for (shard, inputs) in self.inner.shards.iter().zip(inputs) {
            drop(shard.push_all(inputs)); // of one that stops nobody answers
        }
        responses
    }

    /// Takes this node out of a group: leadership is handed over first, then the removal is committed,
    /// then what is here of the group is deleted. The last member's leaving ends the group. Returns
    /// when nothing of it is left here; at once if it has left before.
    ///
    /// Dropping the future gives up: the replica goes on, unless the removal was committed.
    ///
    /// # Errors
    /// See [`LeaveError`]. Without a quorum there is no answer: bound the time.
    pub async fn leave(&self, group: GroupId) -> Result<(), LeaveError> {
        let _call = MembershipCall::new(&self.inner, group);
        let input = |reply| ShardInput::Leave(group, reply);
        let response = self.inner.call_shard(group, input).await;
        response.unwrap_or(Err(LeaveError::Stopped))
    }

    /// Makes this node the leader of what is left of a group that has lost its quorum for good, and removes
    /// all others from it. What only the lost members had is lost, even if it was acknowledged; and lost
    /// members must not come back with their old data. See [`crate::raft::recovery`]. `seen` is what the
    /// operator has decided by, from [`Host::status`]. Returns when it has begun: the rest shows in the
    /// group's status. It needs the vote of each survivor, and ends with an error in the node's log if one refuses or is silent.
    ///
    /// # Errors
    /// See [`RecoverError`]; nothing has changed then.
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
}
