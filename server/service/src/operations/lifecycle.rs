//! Bootstraps, joins and removes local replicas, at the request of a controller or an operator.
//!
//! A bootstrap has four steps:
//! 1. The id is checked against the node's copy of the directory (the group that lists all groups), if it has one.
//! 2. The engine's `Host` writes the group's initial members to the log, and starts the replica on a shard (an engine thread).
//! 3. If the group already exists with other member addresses, a log entry corrects the addresses (`readdress.rs`).
//! 4. A node that belongs to a directory registers a new group there. It discards the replica if other nodes took the id first.
//!
//! `Admin.BootstrapGroups`, which starts many groups in one call, returns after step 2. The steward, the task that reconciles the
//! node's replicas with the directory, registers those groups later.
//!
//! The directory normally chooses a group's members, and would undo a manual change. A join or a leave therefore first *pins* the
//! group, which leaves that choice to the operator.

use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::error::BootstrapError;
use multiraft_engine::host::Host;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::GroupId;
use multiraft_kv::KvMachine;
use tonic::Status;

use super::Operations;
use crate::cluster::Agent;
use crate::groups::convert;
use crate::groups::events::EventHub;

type Groups = Vec<(GroupId, Membership)>;
/// The groups for which a call has failed, each with its error.
pub(crate) type Refusals = Vec<(GroupId, Status)>;

/// Whether a bootstrap performs steps 3 and 4 itself.
#[derive(Clone, Copy)]
pub(crate) enum BootstrapMode {
    /// The bootstrap corrects the addresses of an existing group, with this timeout, and registers a new group in the directory.
    Confirmed(Duration),
    /// The bootstrap returns after step 2.
    /// The steward registers the groups later, so an id that other nodes took first is not reported.
    Bulk,
}

/// Starts, joins and removes replicas. It also works with only the engine's host, without a whole node.
pub(crate) struct Lifecycle {
    pub host: Arc<Host<KvMachine>>,
    pub events: Arc<EventHub>,
    /// `None` if there is only a host. No group is then registered in a directory, and no addresses are corrected.
    pub operations: Option<Arc<Operations>>,
}

impl Operations {
    pub fn lifecycle(self: &Arc<Self>) -> Lifecycle {
        Lifecycle {
            host: Arc::clone(&self.node.host),
            events: Arc::clone(&self.node.events),
            operations: Some(Arc::clone(self)),
        }
    }
}

impl Lifecycle {
    /// Returns this node's interface to the directory.
    fn agent(&self) -> Option<&Agent> {
        Some(&self.operations.as_ref()?.agent)
    }

    /// Starts groups with their initial members. Returns the groups that have failed.
    pub async fn bootstrap(&self, mut groups: Groups, mode: BootstrapMode) -> Refusals {
        // Step 1 leaves out each group whose id is refused.
        let id_refusal = |(group, _): &(GroupId, _)| {
            let status = self.agent()?.check_new(*group).err()?;
            Some((*group, status))
        };
        let id_refusals: Refusals = groups.iter().filter_map(id_refusal).collect();
        groups.retain(|(group, _)| id_refusals.iter().all(|(other, _)| other != group));
        // Only a group that had no local replica before this call is registered in the directory below.
        let is_new = |(group, _): &(GroupId, _)| !self.events.has_replica(*group);
        let are_new: Vec<bool> = groups.iter().map(is_new).collect();
        // Step 2 starts the replicas.
        let host_errors = self.host.bootstrap_all(groups.clone()).await;
        let mut start_refusals = Vec::new();
        if let (BootstrapMode::Confirmed(timeout), Some(operations)) = (mode, &self.operations) {
            for ((group, membership), is_new) in groups.into_iter().zip(are_new) {
                let mut result = Ok(());
                match host_errors.iter().find(|(other, _)| *other == group) {
                    // The group has started. Warn if it lists this node's API address instead of its Raft address.
                    None => operations.warn_of_api_address(group, &membership),
                    // Step 3: the group already exists here, so only its members' addresses may change.
                    Some((_, BootstrapError::Exists(_))) => {
                        result = operations.readdress(group, &membership, timeout).await;
                    }
                    Some((_, error)) => result = Err(convert::bootstrap_status(error)),
                }
                // Step 4 registers a new group.
                if is_new && result.is_ok() {
                    let registered = operations.agent.register_new(group, &membership).await;
                    result = registered.inspect_err(|_| self.host.discard(group));
                }
                start_refusals.extend(result.err().map(|status| (group, status)));
            }
        } else {
            if let Some(agent) = self.agent() {
                agent.wake_steward();
            }
            start_refusals = to_refusals(&host_errors, convert::bootstrap_status);
        }
        start_refusals.into_iter().chain(id_refusals).collect()
    }

    /// Joins a group, and waits until this node has its role.
    pub async fn join(
        &self,
        group: GroupId,
        membership: Membership,
        timeout: Duration,
    ) -> Result<(), Status> {
        if let Some(agent) = self.agent() {
            agent.pin_to_join(group, &membership).await?;
        }
        let joining = self.host.join(group, membership);
        let Ok(joined) = tokio::time::timeout(timeout, joining).await else {
            return Err(self.join_timed_out(group).await);
        };
        joined.map_err(|error| convert::join_status(&error))
    }

    /// Joins several groups, as `join` does. Returns the groups that have failed.
    pub async fn join_all(&self, groups: Groups, timeout: Duration) -> Result<Refusals, Status> {
        if let Some(agent) = self.agent() {
            for (group, membership) in &groups {
                agent.pin_to_join(*group, membership).await?;
            }
        }
        let host_errors = self.host.join_all(groups, timeout).await;
        Ok(to_refusals(&host_errors, convert::join_status))
    }

    /// Returns the error for a join that has timed out.
    async fn join_timed_out(&self, group: GroupId) -> Status {
        let status = self.host.status(&[group]).await;
        if status.iter().any(|status| status.leader.is_some()) {
            Status::deadline_exceeded(format!(
                "this node is catching up with group {group}, and goes on: call again to have its role"
            ))
        } else {
            Status::unavailable(format!(
                "no leader of group {group} answered: are the members listed with their Raft \
                 addresses, and do they run?"
            ))
        }
    }

    /// Removes this node from a group. The last member also deletes the group's record in the directory.
    pub async fn leave(&self, group: GroupId, timeout: Duration) -> Result<(), Status> {
        let member_count =
            (self.events.membership(group)).map(|membership| membership.members.len());
        let mut is_last = false;
        // A replica whose log conflicts with those of its peers leaves without a membership change. The directory is then not
        // contacted, because this node may be unable to reach it.
        let changes_membership = member_count.is_some() && !self.events.is_in_conflict(group);
        if let Some(agent) = self.agent().filter(|_| changes_membership) {
            agent.pin(group).await?;
            is_last = member_count == Some(1) && agent.is_last_member(group).await;
        }
        let leaving = tokio::time::timeout(timeout, self.host.leave(group));
        let left = leaving.await.map_err(|_| {
            // The timeout has one of two causes:
            // - The replica may hold the last copy of a write, so the engine keeps it until its data has been exported to a file.
            // - No quorum has responded.
            if self.host.supervision().pending_exports().contains(&group) {
                let (cause, remedy) = (Withdrawal::Kept.cause(), Withdrawal::Kept.remedy());
                return Status::unavailable(format!("{cause}. {remedy}"));
            }
            Status::unavailable(format!(
                "no quorum of group {group} answered in time: it may still take this node out; call again \
                 when more members run, until it is known"
            ))
        })?;
        left.map_err(|error| convert::leave_status(&error))?;
        if let Some(agent) = self.agent().filter(|_| is_last) {
            agent.record_deletion(group).await;
        }
        Ok(())
    }
}

fn to_refusals<E>(host_errors: &[(GroupId, E)], status: fn(&E) -> Status) -> Refusals {
    let refusals = host_errors
        .iter()
        .map(|(group, error)| (*group, status(error)));
    refusals.collect()
}
