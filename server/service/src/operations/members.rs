//! Changes a group's membership at an operator's request, and recovers a group that has lost its quorum.
//!
//! A *witness* is a member that votes, but stores no data. A cluster may have a *directory*, a Raft group that keeps a record of
//! each group. `self.agent` is this node's client of the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use multiraft_engine::error::ChangeMembershipError;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::raft::recovery::Seen;
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, Index, NodeId, Term};
use multiraft_proto::admin::{RecoverQuorumRequest, RecoverQuorumResponse};
use multiraft_proto::node::MemberConfig;
use multiraft_server_cluster::internal::recovery::check_survivor;
use tonic::Status;

use super::{OPERATION_TIMEOUT, Operations};
use crate::groups::convert::{self, role_of};

/// The pause between two attempts at a change that the leader does not accept yet.
const RETRY_PERIOD: Duration = Duration::from_millis(100);
/// The number of refusals after which [`OnRefusal::Fail`] applies. A single refusal may be due to a concurrent change.
const MAX_REFUSALS: usize = 5;

/// The behaviour of a call while the leader refuses its change.
#[derive(Clone, Copy)]
pub(crate) enum OnRefusal {
    /// The call retries until its timeout.
    Wait,
    /// The call fails with `FAILED_PRECONDITION` and this message.
    Fail(&'static str),
}

impl Operations {
    /// Makes a learner a voter, and returns the new members.
    pub async fn promote(
        &self,
        group: GroupId,
        node: NodeId,
        on_refusal: OnRefusal,
    ) -> Result<Vec<MemberConfig>, Status> {
        let advice = "it has no data. Remove it, then have it join as a member";
        let role = self.role_with_data(group, node, advice).await?;
        let is_voter = |m: &Membership| role_of(m, node) == Some(MemberRole::Voter);
        let change = single_change(Change::Voter(node));
        let members = self.try_change(group, change, is_voter, on_refusal).await?;
        if role == MemberRole::Learner
            && let Some(counts) = self.node.gate.counts(group)
        {
            counts.promotions.fetch_add(1, Relaxed);
        }
        Ok(members)
    }

    /// Makes a voter a learner, and returns the new members.
    pub async fn demote(&self, group: GroupId, node: NodeId) -> Result<Vec<MemberConfig>, Status> {
        let advice = "it has no data to observe with. Remove it, then have it join as an observer";
        self.role_with_data(group, node, advice).await?;
        self.prepare_to_lose_vote(group, node).await?;
        let is_learner = |m: &Membership| role_of(m, node) == Some(MemberRole::Learner);
        let change = single_change(Change::Learner(node));
        self.change(group, change, is_learner).await
    }

    /// Removes a member, and returns the remaining members.
    pub async fn remove(&self, group: GroupId, node: NodeId) -> Result<Vec<MemberConfig>, Status> {
        if self.role(group, node).await?.is_some() {
            self.prepare_to_lose_vote(group, node).await?;
        }
        let is_gone = |m: &Membership| !m.members.contains_key(&node);
        let change = single_change(Change::Remove(node));
        self.change(group, change, is_gone).await
    }

    /// Changes a member's Raft address, and returns the new members.
    pub async fn relocate(
        &self,
        group: GroupId,
        node: NodeId,
        address: PeerAddress,
    ) -> Result<Vec<MemberConfig>, Status> {
        let change = ConfChange {
            addresses: BTreeMap::from([(node, address.clone())]),
            ..single_change(Change::Update(node))
        };
        let has_address = move |m: &Membership| {
            let member = m.members.get(&node);
            member.is_none_or(|member| member.address == address)
        };
        self.change(group, change, has_address).await
    }

    async fn role(&self, group: GroupId, node: NodeId) -> Result<Option<MemberRole>, Status> {
        Ok(convert::role_in(&self.group(group).await?, node))
    }

    /// Returns the role of a voter or a learner. For a witness it fails, with `advice` at the end of the message.
    async fn role_with_data(
        &self,
        group: GroupId,
        node: NodeId,
        advice: &str,
    ) -> Result<MemberRole, Status> {
        match self.role(group, node).await? {
            Some(role @ (MemberRole::Learner | MemberRole::Voter)) => Ok(role),
            Some(MemberRole::Witness) => Err(Status::failed_precondition(format!(
                "node {node} is a witness of group {group}: {advice}"
            ))),
            None => Err(Status::not_found(format!(
                "node {node} is no member of group {group}"
            ))),
        }
    }

    /// Prepares for `node` to lose its vote: checks that another voter can lead, and transfers the leadership if `node` has it.
    async fn prepare_to_lose_vote(&self, group: GroupId, node: NodeId) -> Result<(), Status> {
        let status = self.group(group).await?;
        let is_successor =
            |id: &NodeId| *id != node && convert::role_in(&status, *id) == Some(MemberRole::Voter);
        let successors = status
            .membership
            .members
            .keys()
            .copied()
            .filter(is_successor);
        let successors: Vec<NodeId> = successors.collect();
        if successors.is_empty() && convert::role_in(&status, node) == Some(MemberRole::Voter) {
            return Err(Status::failed_precondition(format!(
                "node {node} is the last voter with data of group {group}: add or promote another one \
                 first, or end the group with `multiraft group leave`"
            )));
        }
        if status.leader != Some(node) {
            return Ok(());
        }
        // Connected voters are preferred. A voter that is down would not take over, and clients would wait for the transfer.
        let mut reachable = self.node.events.connected();
        reachable.push(self.node.about.node);
        let reachable_successors: Vec<NodeId> = successors
            .iter()
            .copied()
            .filter(|id| reachable.contains(id))
            .collect();
        let successors = if reachable_successors.is_empty() {
            successors
        } else {
            reachable_successors
        };
        match best_successor(&status, &successors) {
            Some(successor) => self.transfer_and_wait(group, successor).await.map(drop),
            None => Ok(()),
        }
    }

    /// Proposes a membership change, and retries until the membership satisfies the predicate.
    pub(super) async fn change(
        &self,
        group: GroupId,
        change: ConfChange,
        is_done: impl Fn(&Membership) -> bool,
    ) -> Result<Vec<MemberConfig>, Status> {
        self.try_change(group, change, is_done, OnRefusal::Wait)
            .await
    }

    /// Like `change`, but `on_refusal` decides whether repeated refusals by the leader end the call.
    async fn try_change(
        &self,
        group: GroupId,
        change: ConfChange,
        is_done: impl Fn(&Membership) -> bool,
        on_refusal: OnRefusal,
    ) -> Result<Vec<MemberConfig>, Status> {
        let (mut reason, mut refusals) = (None, 0);
        let attempts = async {
            loop {
                let membership = self.group(group).await?.membership;
                if is_done(&membership) && membership.joint.is_none() {
                    return Ok(convert::member_configs(&membership));
                }
                if let (OnRefusal::Fail(message), MAX_REFUSALS) = (on_refusal, refusals) {
                    return Err(Status::failed_precondition(message));
                }
                // Pinning stops the directory from choosing the group's members. The directory would otherwise undo this change.
                self.agent.pin(group).await?;
                // The leader refuses the change if the membership has changed since it was read above.
                let wanted = ConfChange {
                    expected: Some(membership.index),
                    ..change.clone()
                };
                match self.node.host.change_membership(group, wanted).await {
                    Ok(_) => continue,
                    Err(error @ ChangeMembershipError::UnknownGroup(_)) => {
                        return Err(Status::not_found(error.to_string()));
                    }
                    // This node is out of service after a fatal error (`Fenced`), or is shutting down.
                    Err(
                        error @ (ChangeMembershipError::Fenced(_) | ChangeMembershipError::Stopped),
                    ) => return Err(Status::unavailable(error.to_string())),
                    Err(error) => {
                        refusals += usize::from(matches!(error, ChangeMembershipError::Refused));
                        reason = Some(error.to_string());
                    }
                }
                tokio::time::sleep(RETRY_PERIOD).await;
            }
        };
        let outcome = tokio::time::timeout(OPERATION_TIMEOUT, attempts).await;
        outcome.unwrap_or_else(|_| {
            let reason = reason.unwrap_or_else(|| "the leader did not answer".to_owned());
            Err(Status::unavailable(format!(
                "the members of group {group} were not changed: {reason}"
            )))
        })
    }

    /// Recovers a group that has lost its quorum, so that it continues with its surviving members.
    pub async fn recover(
        &self,
        request: RecoverQuorumRequest,
    ) -> Result<RecoverQuorumResponse, Status> {
        let group = convert::group_id(request.group_id)?;
        let survivors = request.survivors.iter().copied().map(convert::node_id);
        let survivors = survivors.collect::<Result<BTreeSet<NodeId>, Status>>()?;
        // The recovery is refused if the replica has changed since the operator inspected it.
        let inspected_log = Seen {
            membership: Index(request.membership_index),
            last: (Index(request.last_index), Term(request.last_term)),
        };
        let node = self.node.about.node;
        let replica = self.group(group).await?;
        // This check refuses the directory's own group, a replica that an earlier recovery has left out, and a needless recovery.
        check_survivor(
            &self.node.gate.backend().catalog(),
            node,
            &replica,
            &survivors,
        )?;
        // The directory may refuse the recovery too.
        self.agent.check_recovery(group, request.survivors).await?;
        let started = self
            .node
            .host
            .recover(group, survivors.clone(), inspected_log)
            .await;
        started.map_err(|error| convert::recover_status(&error))?;
        let is_done = |status: &GroupStatus| {
            status.leader == Some(node)
                && status.membership.joint.is_none()
                && status.membership.members.keys().eq(&survivors)
        };
        // A replica that gives up the recovery becomes a follower again.
        let has_ended = |status: &GroupStatus| is_done(status) || status.role == RoleName::Follower;
        // `request_until` repeats a request until the status meets a condition. The recovery is already running, so the request is empty.
        let status = self.request_until(group, || {}, has_ended).await?;
        if !is_done(&status) {
            return Err(Status::unavailable(format!(
                "the recovery of group {group} has ended, because it needs each survivor: the log of node {node} names the one \
                 that has refused or is silent. Start that node, recover there if its log is more complete, or leave it out"
            )));
        }
        // Waits briefly until the directory's record of the group lists only the survivors.
        self.agent.await_members(group, &survivors).await;
        Ok(RecoverQuorumResponse {
            term: status.term.0,
            members: convert::member_configs(&status.membership),
        })
    }
}

fn single_change(change: Change) -> ConfChange {
    ConfChange::new(Transition::Auto, vec![change])
}

/// Returns the successor with the highest match index. Only the leader knows those indexes, so any other node picks the
/// first successor.
pub(super) fn best_successor(status: &GroupStatus, successors: &[NodeId]) -> Option<NodeId> {
    let matched = |id: &NodeId| {
        let follower = status.followers.iter().find(|f| f.node == *id);
        follower.map_or(Index::ZERO, |f| f.matched)
    };
    successors.iter().copied().rev().max_by_key(matched) // the first among equals
}
