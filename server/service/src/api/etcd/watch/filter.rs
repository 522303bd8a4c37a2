//! The filter that selects a watcher's events. A watch stream applies it to each batch of changes that it reads from the history.

use std::sync::Arc;

use bytes::Bytes;
use multiraft_kv::Change;
use multiraft_proto::etcdserverpb::WatchCreateRequest;
use multiraft_proto::etcdserverpb::watch_create_request::FilterType;

use super::ranges::{self, Edge, KeyRange};

/// A watcher's key range and options. Watchers with equal filters get the same events.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "a client asks for each of these on its own"
)]
pub(super) struct WatchFilter {
    pub key: Bytes,
    /// The exclusive end of the range, as in a `RangeRequest`. It is empty for a single key.
    pub range_end: Bytes,
    without_puts: bool,
    without_deletions: bool,
    /// Whether each event includes the key's previous version.
    pub prev_kv: bool,
    /// Whether the events of one revision may be split among several responses.
    pub fragments: bool,
}

impl WatchFilter {
    pub fn of(request: &WatchCreateRequest) -> Self {
        let has_filter = |filter: FilterType| request.filters.contains(&(filter as i32));
        Self {
            without_puts: has_filter(FilterType::Noput),
            without_deletions: has_filter(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragments: request.fragment,
            // An empty key means the smallest key. `key` and `range_end` are copied, so that they do not keep the request's buffer alive.
            key: Bytes::copy_from_slice(if request.key.is_empty() {
                &[0]
            } else {
                &request.key
            }),
            range_end: Bytes::copy_from_slice(&request.range_end),
        }
    }

    /// Returns whether the range contains no key.
    pub fn is_empty(&self) -> bool {
        self.range().is_empty()
    }

    pub fn range(&self) -> KeyRange {
        ranges::of_request(&self.key, &self.range_end)
    }

    /// Returns the changes that are in the filter's range. `by_key` must be sorted by key.
    pub fn within<'a>(&self, by_key: &'a [Arc<Change>]) -> &'a [Arc<Change>] {
        let range = self.range();
        // An `Edge` is a point between keys. `single(key).start` is the point just before `key`.
        let count_before = |edge: &Edge| {
            by_key.partition_point(|change| ranges::single(&change.kv.key).start < *edge)
        };
        &by_key[count_before(&range.start)..count_before(&range.end)]
    }

    /// Returns whether the filter accepts this kind of change, a put or a deletion.
    pub fn accepts(&self, change: &Change) -> bool {
        if change.is_deletion() {
            !self.without_deletions
        } else {
            !self.without_puts
        }
    }
}
