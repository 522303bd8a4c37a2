//! Refuses requests that would add data to a full group. A group is full if it has reached its quota, or lacks disk space or memory.

use multiraft_engine::types::GroupId;
use multiraft_kv::check::has_puts;
use multiraft_kv::command;
use multiraft_proto::kv_command::auth_change::Change;

use super::Gate;
use crate::admission::growth::policy::Stop;
use crate::config::is_at_quota;
use crate::error::BackendError;
use crate::groups::backend::Backend;

/// A request up to this size is still accepted while its group is slightly over its quota.
const SMALL_REQUEST_BYTES: usize = 1 << 10;

impl<B: Backend> Gate<B> {
    /// Whether the group has reached its quota, or lacks disk space or memory.
    /// Clients see all three as etcd's "database space exceeded".
    pub fn is_full(&self, group: GroupId) -> bool {
        let quota = self.backend.group_quota(group);
        let has_reached_quota = is_at_quota(self.backend.machine().bytes_now(group), quota);
        has_reached_quota
            || self.lacks_disk(group)
            // `stop_of` is `Some` while a member is short of memory, and has therefore forbidden the group to grow.
            || self.admission.growth.stop_of(group).is_some()
    }

    fn lacks_disk(&self, group: GroupId) -> bool {
        self.backend.lacks_room() || self.backend.quorum_lacks_room(group)
    }

    /// Refuses a request that would add data to a full group. The error is `DiskFull` for each cause that `is_full` lists.
    pub(super) fn check_space(
        &self,
        group: GroupId,
        request: &command::Request,
    ) -> Result<(), BackendError> {
        if may_add_data(request) && !self.has_space_for(group, request) {
            return Err(BackendError::DiskFull);
        }
        Ok(())
    }

    /// Whether a request that adds data is accepted.
    ///
    /// A small request may exceed the quota by up to a sixteenth. A client such as a Kubernetes API server writes a key before it
    /// compacts, so a full group would otherwise stay full until an operator compacts it.
    fn has_space_for(&self, group: GroupId, request: &command::Request) -> bool {
        if !self.is_full(group) {
            return true;
        }
        let quota = self.backend.group_quota(group);
        let quota_with_margin = quota.saturating_add(quota / 16);
        let used_bytes = self.backend.machine().bytes_now(group);
        // `Stop::All` means that a member is so short of memory that even small requests are refused.
        let accepts_small_requests = !is_at_quota(used_bytes, quota_with_margin)
            && self.admission.growth.stop_of(group) != Some(Stop::All);
        accepts_small_requests
            && request.encoded_len() <= SMALL_REQUEST_BYTES
            && !self.lacks_disk(group)
    }
}

/// Whether a request may add data.
fn may_add_data(request: &command::Request) -> bool {
    match request {
        command::Request::Put(_) | command::Request::LeaseGrant(_) => true,
        command::Request::Txn(txn) => has_puts(txn),
        command::Request::DeleteRange(_)
        | command::Request::Compact(_)
        | command::Request::AutoCompact(_)
        | command::Request::LeaseRevoke(_)
        | command::Request::LeaseRenew(_)
        | command::Request::LeaseExpire(_)
        | command::Request::Name(_)
        | command::Request::Check(_)
        | command::Request::Alarm(_) => false,
        command::Request::Auth(auth) => matches!(
            auth.change,
            Some(
                Change::UserAdd(_)
                    | Change::UserGrantRole(_)
                    | Change::RoleAdd(_)
                    | Change::RoleGrantPermission(_)
            )
        ),
    }
}
