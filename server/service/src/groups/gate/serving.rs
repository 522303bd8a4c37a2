//! Decides whether a replica may serve a request while it is catching up, has no quorum, or is on an unhealthy node.
//!
//! These are methods of the [`Gate`], through which every request reaches its group.
//!
//! A replica is *current* once it has caught up with its leader, after its start or after its state was replaced. Two checks recur:
//! - `Gate::barrier` waits until the replica can serve a read. It returns the log index that the read must reflect.
//! - `Backend::check_local` fails unless the replica has a readable state, however stale. It returns the log index that a serializable
//!   read must reflect.

use std::time::Duration;

use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::Credentials;
use multiraft_kv::auth::Need;
use multiraft_proto::admin::NodeCondition;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::{Gate, needs_leader};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::outage::Outage;

/// How long an export or a new watch waits for an election. It exceeds the engine's `sole_voter_delay`.
const ELECTION_WAIT: Duration = Duration::from_secs(4);

/// The log index up to which an export (a copy of a group) must contain all writes.
pub(crate) struct ExportBarrier {
    pub index: Index,
    /// Whether a quorum has confirmed that no acknowledged write is newer.
    pub is_confirmed: bool,
}

impl<B: Backend> Gate<B> {
    /// Waits until the replica has caught up, so that its access rules are current.
    ///
    /// `need` is the permission that the request requires. `Need::Known` admits any authenticated user, as for a status request.
    /// Such a request passes at once if the replica has no readable state.
    pub(super) async fn await_current_rules(
        &self,
        group: GroupId,
        need: &Need,
    ) -> Result<(), Status> {
        if *need == Need::Known && self.backend.check_local(group).is_err() {
            return Ok(());
        }
        self.await_current(group).await
    }

    /// Checks the caller's permission to list a group's members, and returns the group. This works even without a leader.
    /// The member list is not part of the group's data, and an operator needs that list to begin a quorum recovery.
    pub(crate) async fn admit_without_quorum<T: Sync>(
        &self,
        request: &Request<T>,
    ) -> Result<GroupId, Status> {
        let (group, credentials) = self.sender(request)?;
        if self.backend.has_leader(group) || self.backend.check_local(group).is_err() {
            // The normal permission check applies.
            return self.admit(request, Need::Known).await;
        }
        // Without a leader, the locally applied access rules decide, however stale they are.
        self.check_by_applied_rules(group, &credentials, Need::Known)
            .await?;
        Ok(group)
    }

    /// Waits until the replica has caught up after its start. Fails if the replica has no readable state, or is no longer current.
    pub(crate) async fn await_current(&self, group: GroupId) -> Result<(), Status> {
        self.backend.catch_up(group).await?;
        self.check_still_current(group)
    }

    /// Fails if the replica is no longer current. Its state can be replaced while a read waits for a thread or for memory.
    pub(super) fn check_still_current(&self, group: GroupId) -> Result<(), Status> {
        if self.backend.is_current(group) {
            return Ok(());
        }
        self.backend.check_local(group)?;
        let why = format!("this node's replica of group {group} is being refilled: try again");
        Err(BackendError::Unavailable(why).into())
    }

    /// Whether a call requires a leader, and the local replica knows none.
    pub(crate) fn lacks_leader(&self, group: GroupId, metadata: &MetadataMap) -> bool {
        needs_leader(metadata) && !self.backend.has_leader(group)
    }

    /// As [`Self::barrier`], but returns `None` if the replica has no leader after `ELECTION_WAIT`.
    pub(crate) async fn barrier_unless_leaderless(
        &self,
        group: GroupId,
        is_serializable: bool,
    ) -> Result<Option<Index>, Status> {
        let barrier = || self.barrier(group, is_serializable);
        match tokio::time::timeout(ELECTION_WAIT, barrier()).await {
            Ok(index) => index.map(Some),
            Err(_) if self.backend.has_leader(group) => barrier().await.map(Some),
            Err(_) => Ok(None),
        }
    }

    /// Waits until a client's stream should move to another member, and returns the status that ends the stream.
    pub(crate) async fn wait_for_eviction(&self, group: GroupId) -> Status {
        // `alarm` fires each second while the group is out of service on this node.
        let (outage_signal, mut outage_timer) = (self.alarm(group), Outage::default());
        let mut last_revision = None;
        loop {
            outage_signal.notified().await;
            let applied_revision = self.backend.machine().revision_now(group).or(last_revision);
            let has_progressed = applied_revision != last_revision;
            last_revision = applied_revision;
            // `Stuck` means a slow disk, which does not end the stream while the replica makes progress: each new revision restarts
            // the outage timer. `check_useful` fails if load balancers should avoid this node, and the timer then keeps running.
            if has_progressed
                && self.backend.condition() == NodeCondition::Stuck
                && self.backend.check_useful().is_ok()
            {
                outage_timer = Outage::default();
            }
            let receives_writes = self.backend.check_news(group);
            // `look` fails once the replica has been cut off from new writes for too long.
            if let Err(error) = outage_timer.look(receives_writes) {
                return error.into();
            }
        }
    }

    /// Waits for the read barrier of an operator's export. If the group elects no leader, the locally applied state is used.
    pub(crate) async fn export_barrier(&self, group: GroupId) -> Result<ExportBarrier, Status> {
        let confirmed_index = self.barrier_unless_leaderless(group, false).await?; // linearizable
        let index = confirmed_index.map_or_else(|| self.backend.check_local(group), Ok)?;
        if confirmed_index.is_none() {
            tracing::warn!(%group, "a copy of a group without a leader is requested: it may lack acknowledged writes");
        }
        Ok(ExportBarrier {
            index,
            is_confirmed: confirmed_index.is_some(),
        })
    }

    /// Whether the client's certificate names the user `root`. Such a client stays root whatever the group's access rules become.
    pub(crate) fn is_certified_root<T>(&self, request: &Request<T>) -> bool {
        let credentials = self.credentials(request.metadata(), request.extensions());
        matches!(credentials, Ok(Credentials::CommonName(name)) if name == "root")
    }
}

#[cfg(test)]
mod tests {
    use multiraft_server_cluster::internal::health::Standing;

    use super::*;
    use crate::groups::testing::{GROUPS, GroupOfOne};

    #[tokio::test]
    async fn a_read_that_has_waited_for_the_first_snapshot_is_served() {
        let (gate, group) = (Gate::new(GroupOfOne::new()), GROUPS[0]);
        *gate.backend.standing.lock().expect("no panic") = Standing::NoState;
        gate.barrier(group, false).await.expect("it has a quorum");
        let read = gate.read_counted(group, &Credentials::None, |_, _, _| Ok(()));
        read.await.expect("the replica is current");
    }
}
