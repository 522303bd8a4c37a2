//! Performs maintenance at an operator's request: snapshots, log compaction and leadership transfers.
//!
//! A *witness* is a member that votes, but stores no data.

use multiraft_engine::host::HandedOver;
use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_proto::admin::{DrainResponse, KeptLeadership};
use tonic::Status;

use super::{OPERATION_TIMEOUT, Operations};
use crate::groups::convert;

impl Operations {
    /// Takes a snapshot of the group's applied state, unless the last snapshot covers it.
    pub async fn take_snapshot(&self, group: GroupId) -> Result<GroupStatus, Status> {
        let status = self.group(group).await?;
        if status.member_role == Some(MemberRole::Witness) {
            return Err(Status::failed_precondition(format!(
                "node {} is a witness of group {group}: it has no state to make a snapshot of",
                self.node.about.node
            )));
        }
        let applied = status.applied;
        let request = || self.node.host.make_snapshot(group);
        // `request_until` repeats the request until the group's status meets the condition. `snapshot` is the last snapshot's index.
        self.request_until(group, request, |s| s.snapshot >= applied)
            .await
    }

    /// Takes a snapshot, and compacts the group's log up to it. A witness has no snapshot, and compacts all applied entries.
    ///
    /// Returns the first index that remains.
    pub async fn compact(&self, group: GroupId) -> Result<Index, Status> {
        let status = self.group(group).await?;
        let last_compacted = if status.member_role == Some(MemberRole::Witness) {
            status.applied
        } else {
            self.take_snapshot(group).await?.snapshot
        };
        let request = || self.node.host.compact(group, last_compacted);
        let status = self
            .request_until(group, request, |s| s.first > last_compacted)
            .await?;
        Ok(status.first)
    }

    /// Transfers the leadership of all groups that this node leads, concurrently.
    pub async fn drain(&self) -> DrainResponse {
        // `moved` counts the transferred leaderships. `kept` has the others, each with the reason.
        let HandedOver { moved, kept } = self.node.host.drain(OPERATION_TIMEOUT).await;
        let kept = kept.into_iter().map(|(group, reason)| KeptLeadership {
            group_id: group.0,
            reason: reason.to_owned(),
        });
        DrainResponse {
            moved: u32::try_from(moved).unwrap_or(u32::MAX),
            kept: kept.collect(),
        }
    }

    /// Makes `to` the leader of the group. Fails if that node is not a voter, or is a witness.
    pub async fn transfer_leadership(
        &self,
        group: GroupId,
        to: NodeId,
    ) -> Result<GroupStatus, Status> {
        let status = self.group(group).await?;
        if convert::role_in(&status, to) != Some(MemberRole::Voter) {
            return Err(Status::failed_precondition(format!(
                "node {to} cannot lead group {group}: it is no voter with data there"
            )));
        }
        self.transfer_and_wait(group, to).await
    }
}
