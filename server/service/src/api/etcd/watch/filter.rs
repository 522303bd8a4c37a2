//! Which changes a watcher wants.

use std::sync::Arc;

use bytes::Bytes;
use multiraft_kv::Change;
use multiraft_proto::etcdserverpb::WatchCreateRequest;
use multiraft_proto::etcdserverpb::watch_create_request::FilterType;

use super::ranges::{self, Edge, KeyRange};

/// Which changes a watcher wants, and how. Watchers with equal filters get the same events.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "a client asks for each of these on its own"
)]
pub(super) struct WatchFilter {
    pub key: Bytes,
    /// As in a range; empty: one key.
    pub range_end: Bytes,
    without_puts: bool,
    without_deletions: bool,
    pub prev_kv: bool,
    pub fragments: bool,
}

impl WatchFilter {
    pub fn of(request: &WatchCreateRequest) -> Self {
        let has = |filter: FilterType| request.filters.contains(&(filter as i32));
        Self {
            without_puts: has(FilterType::Noput),
            without_deletions: has(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragments: request.fragment,
            // The smallest key stands for none. The copies let go of the request's buffer.
            key: Bytes::copy_from_slice(if request.key.is_empty() {
                &[0]
            } else {
                &request.key
            }),
            range_end: Bytes::copy_from_slice(&request.range_end),
        }
    }

    /// Whether there is no key that it could be about.
    pub fn is_empty(&self) -> bool {
        self.range().is_empty()
    }

    pub fn range(&self) -> KeyRange {
        ranges::of_request(&self.key, &self.range_end)
    }

    /// The part of these changes, which are sorted by key, that is in its range.
    pub fn within<'a>(&self, by_key: &'a [Arc<Change>]) -> &'a [Arc<Change>] {
        let range = self.range();
        let before = |edge: &Edge| {
            by_key.partition_point(|change| ranges::single(&change.kv.key).start < *edge)
        };
        &by_key[before(&range.start)..before(&range.end)]
    }

    /// Whether it wants this kind of change.
    pub fn accepts(&self, change: &Change) -> bool {
        if change.is_deletion() {
            !self.without_deletions
        } else {
            !self.without_puts
        }
    }
}
