//! Updates the cluster's metadata when an operator starts or changes groups manually. The node's administration calls use it.
//!
//! The metadata is stored in the *directory*, a Raft group with one record for each node and each group. A node changes a record by
//! submitting an [`Order`] to the directory's leader. A node without a directory has no records to check or update.
//!
//! The directory's planner normally chooses the members of each group. A manual change *pins* the group, which makes the planner
//! leave its members alone.

use std::collections::BTreeSet;
use std::time::Duration;

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{DeleteGroupRequest, UpdateGroupRequest};
use multiraft_server_cluster::{FIRST_GROUP_ID, is_live, list, members, same_group};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Agent, no_leader};
use crate::groups::convert::role_of;

/// How long a call waits for the directory if the call can also succeed without it.
const BEST_EFFORT_TIMEOUT: Duration = Duration::from_secs(1);

impl Agent {
    /// Fails if this node is still waiting to be enrolled (registered in the directory).
    fn check_not_joining(&self) -> Result<(), Status> {
        if self.is_joining() {
            return Err(Status::failed_precondition(
                "this node was started with --join and is not enrolled yet, so it takes no group: its log says why",
            ));
        }
        Ok(())
    }

    /// Checks that a group may be bootstrapped or imported here. It consults only the local copy of the records.
    pub fn check_new(&self, group: GroupId) -> Result<(), Status> {
        if self.node.events.has_replica(group) {
            return Ok(()); // the group already has a replica here, so the call is a retry
        }
        self.check_not_joining()?;
        if self.is_enrolled() && group.0 >= FIRST_GROUP_ID {
            return Err(Status::invalid_argument(format!(
                "the directory gives out the group ids from {FIRST_GROUP_ID} on: choose a lower one, or create the group by name"
            )));
        }
        match self.records().read().group(group.0) {
            Some(record) if !is_live(record) => Err(Status::already_exists(format!(
                "group {group} was deleted, and an id is never used again"
            ))),
            // A live group with this id exists, and this node is not one of its members.
            Some(record) if members(record).all(|node| node != self.id()) => {
                Err(Status::already_exists(format!(
                    "group {group} exists already, on the nodes {}",
                    list(&record.nodes)
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Wakes the steward (the task that reconciles replicas with the records), so that it registers manually started groups.
    pub fn wake_steward(&self) {
        self.new_replicas.notify_one();
    }

    /// Registers a group that was just bootstrapped, if the directory has a leader, so that every node can route requests
    /// to the group at once.
    ///
    /// Fails if other nodes have registered the same id first.
    pub async fn register_new(
        &self,
        group: GroupId,
        membership: &Membership,
    ) -> Result<(), Status> {
        let group_description = self.describe_replica(group, membership);
        let is_recorded = (self.records().read().group(group.0))
            .is_some_and(|record| same_group(record, &group_description));
        if !is_recorded && self.records().recent_leader_contact().is_some() {
            match self
                .submit_best_effort(Order::Register(group_description))
                .await
            {
                Ok(()) => {}
                Err(status) if status.code() == Code::AlreadyExists => return Err(status),
                Err(error) => tracing::warn!(%group, %error, "the new group gets its record later"),
            }
        }
        self.wake_steward();
        Ok(())
    }

    /// Whether the group's record expects this node to create the group from imported data, in order to replace another group.
    pub fn awaits_import(&self, group: GroupId) -> bool {
        (self.records().read().group(group.0)).is_some_and(|record| {
            record.state() == State::Creating
                // `predecessor` is the id of the group that the import replaces, or 0 for an ordinary group.
                && record.predecessor != 0
                && record.nodes == [self.id()]
        })
    }

    /// Changes the record of a group that has a replica here.
    /// The group is registered first, because it may have no record yet.
    pub async fn update_local(
        &self,
        group: GroupId,
        request: UpdateGroupRequest,
    ) -> Result<(), Status> {
        // The read barrier (a linearizable read's wait for all committed entries) ensures that the membership below is current.
        let is_serializable = false;
        self.node.gate.barrier(group, is_serializable).await?;
        let membership = self.node.events.membership(group).unwrap_or_default();
        let group_description = self.describe_replica(group, &membership);
        self.submit(Order::Register(group_description)).await?;
        let group = group.to_string();
        let request = UpdateGroupRequest { group, ..request };
        self.submit(Order::UpdateGroup(request)).await.map(drop)
    }

    /// Pins a group, so that the planner stops choosing its members. A manual change would otherwise work against the planner.
    pub async fn pin(&self, group: GroupId) -> Result<(), Status> {
        let is_managed =
            (self.records().read().group(group.0)).is_some_and(|record| !record.is_pinned);
        if is_managed {
            let request = UpdateGroupRequest {
                group: group.to_string(),
                is_pinned: Some(true),
                ..UpdateGroupRequest::default()
            };
            self.submit(Order::UpdateGroup(request)).await?;
        }
        Ok(())
    }

    /// Pins a group before this node joins it, unless the node already has the wanted role.
    ///
    /// Fails while the node still has an old replica that a quorum recovery (a forced recovery from a lost quorum) has excluded
    /// from the group. The record lists such nodes as `outcasts`.
    pub async fn pin_to_join(&self, group: GroupId, wanted: &Membership) -> Result<(), Status> {
        if (self.records().read().group(group.0))
            .is_some_and(|record| record.outcasts.contains(&self.id()))
        {
            return Err(Status::unavailable(format!(
                "group {group} was recovered without this node, which first deletes its old replica: try again in some seconds"
            )));
        }
        let role = |membership: &Membership| role_of(membership, self.node.about.node);
        match self.node.events.membership(group) {
            None => self.check_not_joining()?,
            Some(current) if self.node.events.is_ready(group) && role(&current) == role(wanted) => {
                return Ok(());
            }
            // The replica lacks its state or the wanted role, so the join changes the group.
            Some(_) => {}
        }
        self.pin(group).await
    }

    /// Whether the group's record lists this node as its only member.
    /// It waits briefly, because the record may lag behind the last removal.
    pub async fn is_last_member(&self, group: GroupId) -> bool {
        // The closure returns `None` if the group has no record.
        let is_alone = || {
            let catalog = self.records().read();
            catalog
                .group(group.0)
                .map(|record| members(record).eq([self.id()]))
        };
        self.wake_steward();
        drop(
            timeout(
                BEST_EFFORT_TIMEOUT,
                self.wait_until(|| is_alone() != Some(false)),
            )
            .await,
        );
        is_alone() == Some(true)
    }

    /// Waits briefly after a quorum recovery, until the group's record lists no voters other than `survivors`.
    pub async fn await_members(&self, group: GroupId, survivors: &BTreeSet<NodeId>) {
        let is_recorded = || {
            let catalog = self.records().read();
            let mut voters = catalog
                .group(group.0)
                .into_iter()
                .flat_map(|record| &record.nodes);
            voters.all(|node| survivors.iter().any(|survivor| survivor.get() == *node))
        };
        self.wake_steward();
        drop(timeout(BEST_EFFORT_TIMEOUT, self.wait_until(is_recorded)).await);
    }

    /// Marks a group as deleted after its last member has left.
    /// If the directory is unavailable, `group delete` must do that later.
    pub async fn record_deletion(&self, group: GroupId) {
        let request = DeleteGroupRequest {
            group: group.to_string(),
            is_immediate: true,
            is_forced: true,
        };
        if let Err(error) = self.submit_best_effort(Order::DeleteGroup(request)).await {
            tracing::warn!(%group, %error, "the group may keep its record: run `multiraft group delete --force`");
        }
    }

    /// Submits an order, and waits for at most [`BEST_EFFORT_TIMEOUT`].
    async fn submit_best_effort(&self, order: Order) -> Result<(), Status> {
        let outcome = timeout(BEST_EFFORT_TIMEOUT, self.submit(order)).await;
        outcome.map_err(|_| no_leader())?.map(drop)
    }
}
