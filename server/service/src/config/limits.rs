//! Limits on the resources that clients and groups may use on a node.

use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_server_client::GroupRef;

/// The budgets that all clients share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientLimits {
    /// The maximum number of open calls on one connection. As in etcd, the default is no limit.
    pub concurrent_streams: u32,
    /// The maximum number of open calls of all clients together.
    pub calls: usize,
    /// The memory budget for requests, in bytes.
    pub request_bytes: usize,
    /// The memory budget for responses, in bytes.
    pub answer_bytes: usize,
    /// How long a client may leave a response unread.
    pub timeout: Duration,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            concurrent_streams: u32::MAX,
            calls: 32_768,
            request_bytes: 256 << 20,
            answer_bytes: 256 << 20,
            timeout: Duration::from_secs(60),
        }
    }
}

/// The storage quota and the rate limit of each group. 0 means no limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quotas {
    /// The storage quota for keys and their history, in bytes.
    pub bytes: Quota<u64>,
    /// The rate limit, in request units per second. One unit is about one small put.
    pub rate: Quota<u32>,
    /// The lowest rate to which a saturated node throttles a busy group, in request units per second.
    pub guaranteed_rate: u32,
}

impl Default for Quotas {
    fn default() -> Self {
        Self {
            bytes: Quota {
                all: 2 << 30,
                own: Vec::new(),
            },
            rate: Quota::default(),
            guaranteed_rate: 500,
        }
    }
}

/// A limit for all groups, with overrides for individual groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quota<T> {
    /// The limit for each group without an override.
    pub all: T,
    /// The overrides. If several match a group, the last one applies.
    pub own: Vec<(GroupRef, T)>,
}

impl<T: Copy> Quota<T> {
    /// Returns the limit of a group. `name` is called only if an override selects its group by name.
    pub fn of(&self, group: GroupId, name: impl FnOnce() -> Option<String>) -> T {
        let name = std::cell::LazyCell::new(name);
        let matching_override = self.own.iter().rfind(|(selector, _)| match selector {
            GroupRef::Id(id) => *id == group,
            GroupRef::Name(wanted) => name.as_ref() == Some(wanted),
        });
        matching_override.map_or(self.all, |(_, quota)| *quota)
    }
}

/// Whether a group uses four fifths of its quota or more.
pub(crate) fn is_near_quota(bytes: u64, quota: u64) -> bool {
    quota > 0 && bytes >= quota - quota / 5
}

/// Whether a group has reached its quota, and so refuses new data.
pub(crate) fn is_at_quota(bytes: u64, quota: u64) -> bool {
    quota > 0 && bytes >= quota
}
