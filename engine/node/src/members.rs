//! The calls with which one member changes another: promotion, removal and the transfer of the leadership.
//!
//! Each call repeats its request until the group has the wanted state, or the request timeout has passed.

use multiraft_engine::backoff::Backoff;
use multiraft_engine::error::{ChangeMembershipError, ReadError};
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, NodeId};
use tokio::time::{Duration, Instant, timeout, timeout_at};

use crate::error::MemberError;
use crate::node::Node;

/// The bounds of the pause between two attempts.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(500);

/// Changing other members. Any member with data can make these calls, which need a quorum.
impl<M: StateMachine> Node<M> {
    /// Makes a learner a voter. The learner must be running, and must have caught up within the request timeout. The call has no effect
    /// on a voter.
    ///
    /// # Errors
    /// The node is a witness or no member, or the change has not succeeded in time.
    pub async fn promote(&self, group: u32, node: u32) -> Result<(), MemberError> {
        let next_step = |membership: &Membership| match find(membership, node) {
            Some((_, MemberRole::Voter)) => Ok(None),
            Some((id, MemberRole::Learner)) => Ok(Some(Change::Voter(id))),
            Some((_, MemberRole::Witness)) => Err(MemberError::Witness(node)),
            None => Err(MemberError::NotAMember(node)),
        };
        self.change_members(GroupId(group), next_step).await
    }

    /// Removes a member, which may be dead. The call has no effect if the node is no member. A removed node deletes its replica when it
    /// learns of the removal. A running node normally calls [`Self::leave`] instead.
    ///
    /// The leader refuses a removal after which the reachable members would be no quorum.
    ///
    /// # Errors
    /// The member is the last voter with data, or the change has not succeeded in time.
    pub async fn remove_member(&self, group: u32, node: u32) -> Result<(), MemberError> {
        let next_step = |membership: &Membership| {
            let Some((id, _)) = find(membership, node) else {
                return Ok(None);
            };
            let mut others = membership.members.iter().filter(|(other, _)| **other != id);
            if !others.any(|(_, member)| member.role == MemberRole::Voter) {
                return Err(MemberError::LastVoter(node));
            }
            Ok(Some(Change::Remove(id)))
        };
        let removed = self.change_members(GroupId(group), next_step).await;
        match removed {
            // This node's own removal has deleted the replica that would report it.
            Err(
                MemberError::Read(ReadError::UnknownGroup(_))
                | MemberError::Change(ChangeMembershipError::UnknownGroup(_)),
            ) if node == self.id.get() => Ok(()),
            removed => removed,
        }
    }

    /// Makes a voter the group's leader, and returns when this node knows it as the leader. The group refuses commands for the moment of
    /// the transfer, and [`Self::propose`] retries them.
    ///
    /// Leader balancing moves the leadership again later, unless [`lead_again_ticks`](crate::settings::Config::lead_again_ticks) is 0.
    ///
    /// # Errors
    /// The node is no voter with data, or it has not become the leader within the request timeout.
    pub async fn transfer_leadership(&self, group: u32, to: u32) -> Result<(), MemberError> {
        let group = GroupId(group);
        let mut status = self.current_status(group).await?;
        let transfer = async {
            let mut backoff = Backoff::between(RETRY_MIN, RETRY_MAX);
            loop {
                let target = match find(&status.membership, to) {
                    Some((id, MemberRole::Voter)) => id,
                    Some((_, MemberRole::Learner)) => return Err(MemberError::Learner(to)),
                    Some((_, MemberRole::Witness)) => return Err(MemberError::Witness(to)),
                    None => return Err(MemberError::NotAMember(to)),
                };
                if status.leader == Some(target) {
                    return Ok(());
                }
                // The group refuses commands during a transfer. A target that the leader cannot reach would only cause that pause.
                let mut followers = status.followers.iter();
                if !followers.any(|follower| follower.node == target && !follower.is_reached) {
                    self.host.transfer_leadership(group, target);
                }
                backoff.pause().await;
                status = self.host.status_of(group).await?;
            }
        };
        let transferred = timeout(self.request_timeout, transfer).await;
        transferred.unwrap_or(Err(MemberError::NotTransferred(to)))
    }

    /// Proposes the step that `next_step` derives from the current membership, until one succeeds or none is needed.
    async fn change_members(
        &self,
        group: GroupId,
        next_step: impl Fn(&Membership) -> Result<Option<Change>, MemberError>,
    ) -> Result<(), MemberError> {
        use ChangeMembershipError::{NotAccepted, Refused, Unknown};
        let deadline = Instant::now() + self.request_timeout;
        let mut backoff = Backoff::between(RETRY_MIN, RETRY_MAX);
        loop {
            let membership = self.current_status(group).await?.membership;
            let Some(step) = next_step(&membership)? else {
                return Ok(());
            };
            // The condition keeps a delayed promotion from adding a node that was removed meanwhile.
            let change = ConfChange {
                expected: Some(membership.index),
                ..ConfChange::new(Transition::Auto, vec![step])
            };
            let changing = timeout_at(deadline, self.host.change_membership(group, change));
            match changing.await.unwrap_or(Err(Unknown)) {
                Ok(_) => return Ok(()),
                Err(NotAccepted(_) | Refused | Unknown)
                    if Instant::now() + 2 * RETRY_MAX < deadline =>
                {
                    backoff.pause().await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns a status that has every membership change that was acknowledged before the call.
    async fn current_status(&self, group: GroupId) -> Result<GroupStatus, ReadError> {
        self.read_index(group.0).await?;
        self.host.status_of(group).await
    }
}

/// Returns the id and the role of a member.
fn find(membership: &Membership, node: u32) -> Option<(NodeId, MemberRole)> {
    let id = NodeId::new(node)?;
    Some((id, membership.members.get(&id)?.role))
}
