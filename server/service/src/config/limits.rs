//! What clients and groups may take of a node.

use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_server_client::GroupRef;

/// The budgets that all clients share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientLimits {
    /// Calls that one connection may have open; default as in etcd, no limit of its own.
    pub concurrent_streams: u32,
    /// Open calls.
    pub calls: usize,
    /// Bytes of requests.
    pub request_bytes: usize,
    /// Bytes of answers.
    pub answer_bytes: usize,
    /// How long an answer may wait for its client.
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

/// What each group may take; 0 is no limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quotas {
    /// Bytes of keys with their history.
    pub bytes: Quota<u64>,
    /// Request units a second.
    pub rate: Quota<u32>,
    /// The rate below which no group is slowed for the sake of the others.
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

/// One quota.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quota<T> {
    /// Of all groups but those below.
    pub all: T,
    /// Of single groups; the last one counts.
    pub own: Vec<(GroupRef, T)>,
}

impl<T: Copy> Quota<T> {
    /// That of a group with this name.
    pub fn of(&self, group: GroupId, name: impl FnOnce() -> Option<String>) -> T {
        let name = std::cell::LazyCell::new(name);
        let own = self.own.iter().rfind(|(named, _)| match named {
            GroupRef::Id(id) => *id == group,
            GroupRef::Name(wanted) => name.as_ref() == Some(wanted),
        });
        own.map_or(self.all, |(_, quota)| *quota)
    }
}

/// Whether a group takes four fifths of its quota or more.
pub fn is_near_quota(bytes: u64, quota: u64) -> bool {
    quota > 0 && bytes >= quota - quota / 5
}

/// Whether a group has reached its quota, and so refuses new data.
pub(crate) fn is_at_quota(bytes: u64, quota: u64) -> bool {
    quota > 0 && bytes >= quota
}
