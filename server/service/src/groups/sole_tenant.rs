//! Decides whether a node knows exactly one tenant. Without `--default-group`, only then does it serve a call that selects no group.
//!
//! With several tenants, such a call may come from any of them:
//! 1. a client of `orders` has an IP address among its endpoints, or its library sends one in place of the host name;
//! 2. the node chooses a group for it;
//! 3. the client writes into another tenant's keys, and reads them.
//!
//! | The node | Knows the tenants of |
//! |---|---|
//! | Enrolled in a directory | All records, and its own groups that have none |
//! | Not enrolled | Its own groups, and those that its peers have told it of (`local/addresses.rs`) |
//!
//! A deleted tenant counts too. Its clients may still run, and would otherwise reach the tenant that remains or comes next.

use multiraft_engine::types::GroupId;
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_client::GROUP_METADATA;
use multiraft_server_client::refusal::Advice;
use multiraft_server_cluster::internal::{lacks_tenant, tenant_of};
use multiraft_server_cluster::{Catalog, is_directory, is_live};
use tonic::Status;

/// The number of groups that a node remembers and announces. Two suffice to tell one tenant from several.
pub(super) const FIRST_GROUPS: usize = 2;

/// Marks a forwarded call whose client has selected no group. It is stored in the request's extensions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ForSoleTenant;

/// How many tenants a node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KnownTenants {
    /// None yet.
    None,
    /// Exactly one, which has this group.
    One(GroupId),
    /// Two or more.
    Several,
}

impl KnownTenants {
    /// Counts the tenants in the directory's records. The walk ends at the second one.
    pub(super) fn in_records(catalog: &Catalog) -> Self {
        let directory = catalog.cluster().map_or(0, |cluster| cluster.directory_id);
        let has_tenant =
            |group: &&GroupRecord| !is_directory(group.group_id) && !lacks_tenant(group);
        let mut sole: Option<&GroupRecord> = None;
        for group in catalog.groups().filter(has_tenant) {
            match sole {
                Some(known) if tenant_of(known, directory) != tenant_of(group, directory) => {
                    return Self::Several;
                }
                // Each restore gives the tenant another group, and at most one of them is live.
                Some(known) if is_live(known) => {}
                Some(_) | None => sole = Some(group),
            }
        }
        sole.map_or(Self::None, |group| Self::One(GroupId(group.group_id)))
    }

    /// Adds groups without a record, each of which is a tenant. The walk ends at the second tenant.
    pub(super) fn and(mut self, mut groups: impl Iterator<Item = GroupId>) -> Self {
        while self != Self::Several
            && let Some(group) = groups.next()
        {
            self = if self == Self::None || self == Self::One(group) {
                Self::One(group)
            } else {
                Self::Several
            };
        }
        self
    }

    /// Returns the group of the only tenant, or the error for a call that selects no group.
    pub(crate) fn sole(self) -> Result<GroupId, Status> {
        match self {
            Self::One(group) => Ok(group),
            Self::None => Err(Advice::InMessage.attach(Status::not_found(
                "multiraft: the request selects no group, and this node knows none: `multiraft group create` starts one",
            ))),
            Self::Several => Err(no_group_error(
                "knows several tenants, and has no `serve --default-group`",
            )),
        }
    }
}

/// Returns the error for a call that selects no group. `cause` says why this node has no group for it.
pub(super) fn no_group_error(cause: &str) -> Status {
    Advice::InMessage.attach(Status::invalid_argument(format!(
        "multiraft: the request selects no group, and this node {cause}: use the group's own port, a host name such as \
         orders.localhost or g7.localhost, metadata {GROUP_METADATA}, or --group"
    )))
}
