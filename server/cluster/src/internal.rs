//! A node's cluster logic without I/O, which the server and the simulator share. This module is not part of the public API.

pub mod follow;
pub mod health;
pub mod leader;
pub mod leading;
mod moves;
pub mod names;
pub mod recovery;
pub mod route;
pub mod seats;
pub mod steward;

use multiraft_engine::types::GroupId;
use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;

pub use crate::directory::replacement::{is_import, lacks_tenant};
use crate::is_directory;

/// The lowest of the group ids that are reserved for the directory, which is the Raft group that stores the records of all nodes and
/// groups. Each recovery of the directory starts a group with a new id.
pub const FIRST_DIRECTORY: GroupId = GroupId(crate::record::FIRST_DIRECTORY_ID);

/// Returns a group's tenant, which is the identity in its client certificates, as a directory id and a tenant id.
///
/// `directory` is the id of the directory that holds the record. A tenant that was restored from another cluster keeps that
/// cluster's directory id. For all other tenants, `tenant_directory_id` is 0.
pub fn tenant_of(group: &GroupRecord, directory: u64) -> (u64, u32) {
    match group.tenant_directory_id {
        0 => (directory, group.tenant_id),
        other => (other, group.tenant_id),
    }
}

/// Whether the continuous backup covers a group. A deleted group is covered too, because its last writes may not be uploaded yet.
/// The directory is omitted, and so is a group that is still being restored and does not serve its tenant yet.
pub fn is_backed_up(group: &GroupRecord) -> bool {
    matches!(group.state(), State::Active | State::Deleted)
        && !is_directory(group.group_id)
        && !is_import(group)
}
