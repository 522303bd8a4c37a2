//! Collects the status of groups from all shards, which are the event loops that run them.

use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::{Host, Proposal, Read, Reply};
use crate::error::ReadError;
use crate::raft::membership::MemberRole;
use crate::shard::{GroupStatus, GroupSummary, ShardInput};
use crate::state_machine::StateMachine;
use crate::types::{GroupId, NodeId};

impl<M: StateMachine> Host<M> {
    /// Returns the status of these groups, sorted by id. An empty list selects all groups. Groups that are not on this node are
    /// omitted.
    pub async fn status(&self, groups: &[GroupId]) -> Vec<GroupStatus> {
        let request = |shard, reply| {
            let shard_groups = groups.iter().copied();
            let shard_groups: Vec<_> = shard_groups
                .filter(|group| self.inner.shard_of(*group) == shard)
                .collect();
            (groups.is_empty() || !shard_groups.is_empty())
                .then(|| ShardInput::Status(shard_groups, reply))
        };
        let mut all = self.query_shards(request).await;
        all.sort_by_key(|status| status.group);
        all
    }

    /// Returns the status of one group.
    ///
    /// # Errors
    /// The group is not on this node, or the node is stopping or has failed.
    #[doc(hidden)]
    pub async fn status_of(&self, group: GroupId) -> Result<GroupStatus, ReadError> {
        let status = self.status(&[group]).await.pop();
        if let Some(error) = self.inner.failure.fence() {
            Err(ReadError::Fenced(error))
        } else if self.inner.stopping.load(Ordering::Acquire) {
            Err(ReadError::Stopped)
        } else {
            status.ok_or(ReadError::UnknownGroup(group))
        }
    }

    /// Like [`Self::status_of`], but also fails if the replica is a witness, or has no usable state.
    #[doc(hidden)]
    pub async fn serving_status(&self, group: GroupId) -> Result<GroupStatus, ReadError> {
        let status = self.status_of(group).await?;
        if status.member_role == Some(MemberRole::Witness) {
            let data_members = status.membership.data_members(status.leader);
            Err(ReadError::Witness(data_members))
        } else if status.failure.is_some() {
            Err(ReadError::Stateless(group))
        } else {
            Ok(status)
        }
    }

    /// Returns a summary of every group, sorted by id. This is cheap enough for periodic monitoring.
    ///
    /// `reachable_peers` lists the peers that the caller considers reachable. Each summary uses the list to report whether its group
    /// has a quorum, and whether all members are reachable.
    pub async fn survey(&self, reachable_peers: &[NodeId]) -> Vec<GroupSummary> {
        let mut all = self
            .query_shards(|_, reply| Some(ShardInput::Survey(reachable_peers.to_vec(), reply)))
            .await;
        all.sort_by_key(|summary| summary.group);
        all
    }

    /// Queries the shards, and concatenates their responses. `request(shard_id, reply)` returns the query for one shard, or `None`
    /// to skip that shard.
    ///
    /// Load balancing can move a group to another shard, so a query could miss it. The query is repeated if any group has moved.
    pub(super) async fn query_shards<T: Send + 'static>(
        &self,
        request: impl Fn(usize, Reply<Vec<T>>) -> Option<ShardInput<Proposal<M>, Read>>,
    ) -> Vec<T> {
        loop {
            let move_count = self.inner.shard_map.move_count();
            let mut responses = Vec::new();
            for (shard_id, mailbox) in self.inner.mailboxes.iter().enumerate() {
                let (sender, receiver) = oneshot::channel();
                let input = request(shard_id, Box::new(move |items| drop(sender.send(items))));
                if input.is_some_and(|input| mailbox.push(input).is_ok()) {
                    responses.push(receiver);
                }
            }
            let mut all = Vec::new();
            for response in responses {
                all.extend(response.await.unwrap_or_default());
            }
            if move_count == self.inner.shard_map.move_count() {
                return all;
            }
        }
    }
}
