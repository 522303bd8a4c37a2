//! What the gate does about a replica that replays its log, has no quorum, or is on a sick node.

use std::time::Duration;

use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::Credentials;
use multiraft_kv::auth::Need;
use multiraft_proto::admin::NodeCondition;
use tonic::{Request, Status};

use super::Gate;
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::outage::Outage;

/// How long a copy waits for an election.
const ELECTION_PATIENCE: Duration = Duration::from_secs(3);

/// The entry that a copy of a group must have applied.
pub(crate) struct CopyPoint {
    pub index: Index,
    /// A quorum has confirmed that no acknowledged write is newer.
    pub is_confirmed: bool,
}

impl<B: Backend> Gate<B> {
    /// Waits until the access rules here are not those of the past. A replica without a state still describes itself.
    pub(super) async fn await_rules(&self, group: GroupId, need: &Need) -> Result<(), Status> {
        if *need == Need::Known && self.backend.check_local(group).is_err() {
            return Ok(());
        }
        self.await_current(group).await
    }

    /// Admits a question about a group's members. They are no part of its data, and a recovery begins with them.
    pub(crate) async fn admit_without_quorum<T: Sync>(
        &self,
        request: &Request<T>,
    ) -> Result<GroupId, Status> {
        let (group, from) = self.sender(request)?;
        if self.backend.has_leader(group) || self.backend.check_local(group).is_err() {
            return self.admit(request, Need::Known).await;
        }
        self.check_applied(group, &from, Need::Known).await?;
        Ok(group)
    }

    /// Waits for the end of a replay. Fails for a replica without a state.
    pub(crate) async fn await_current(&self, group: GroupId) -> Result<(), Status> {
        self.backend.catch_up(group).await?;
        self.check_still_current(group)
    }

    /// Refuses the result of a read that has waited for a thread or for memory while its replica began a refill.
    pub(super) fn check_still_current(&self, group: GroupId) -> Result<(), Status> {
        if self.backend.is_current(group) {
            return Ok(());
        }
        self.backend.check_local(group)?;
        let why = format!("this node's replica of group {group} is being refilled: try again");
        Err(BackendError::Unavailable(why).into())
    }

    /// Returns when a stream is to move to another member.
    pub(crate) async fn evicted(&self, group: GroupId) -> Status {
        let (alarm, mut outage) = (self.alarm(group), Outage::default());
        let mut revision = None;
        loop {
            alarm.notified().await;
            // A slow replica keeps its streams while it applies entries, and no member is better.
            let applied = self.backend.machine().revision_now(group).or(revision);
            if std::mem::replace(&mut revision, applied) != applied
                && self.backend.condition() == NodeCondition::Stuck
                && self.backend.check_useful().is_ok()
            {
                outage = Outage::default();
            }
            if let Err(error) = outage.look(self.backend.check_news(group)) {
                return error.into();
            }
        }
    }

    /// The read barrier of a copy for an operator. The applied state stands in if the group elects no leader.
    pub(crate) async fn copy_point(&self, group: GroupId) -> Result<CopyPoint, Status> {
        let index = match tokio::time::timeout(ELECTION_PATIENCE, self.barrier(group, false)).await
        {
            Ok(index) => index?,
            Err(_) if self.backend.has_leader(group) => self.barrier(group, false).await?,
            Err(_) => {
                let index = self.backend.check_local(group)?;
                tracing::warn!(%group, "a group without a leader is copied: the copy may lack acknowledged writes");
                return Ok(CopyPoint {
                    index,
                    is_confirmed: false,
                });
            }
        };
        Ok(CopyPoint {
            index,
            is_confirmed: true,
        })
    }

    /// Whether a client is root by its certificate. No change of a group's access rules takes that right away.
    pub(crate) fn is_certified_root<T>(&self, request: &Request<T>) -> bool {
        let from = self.credentials(request.metadata(), request.extensions());
        matches!(from, Ok(Credentials::CommonName(name)) if name == "root")
    }
}
