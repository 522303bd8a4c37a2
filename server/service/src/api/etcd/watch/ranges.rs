//! Represents etcd's key ranges as intervals, so that the watch service can find the watchers of a changed key in an interval tree.

use std::ops::Range;

use bytes::Bytes;

/// An end point of an interval. It lies just before a key, just after a key, or after all keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edge {
    /// Whether the point lies after all keys. This field comes first, so that it dominates the ordering.
    is_after_all_keys: bool,
    key: Bytes,
    /// Whether the point lies just after `key`, instead of just before it.
    is_after_key: bool,
}

/// A range of keys. A range contains a key if the range overlaps that key's own interval.
pub(super) type KeyRange = Range<Edge>;

fn edge(key: &Bytes, is_after_key: bool) -> Edge {
    Edge {
        is_after_all_keys: false,
        key: key.clone(),
        is_after_key,
    }
}

/// Returns the interval of one key.
pub(super) fn single(key: &Bytes) -> KeyRange {
    edge(key, false)..edge(key, true)
}

/// Returns the range of an etcd request. An empty `range_end` selects one key, and a single zero byte means no upper bound.
pub(super) fn of_request(key: &Bytes, range_end: &Bytes) -> KeyRange {
    match &range_end[..] {
        [] => single(key),
        [0] => {
            edge(key, false)..Edge {
                is_after_all_keys: true,
                ..edge(key, true)
            }
        }
        _ => edge(key, false)..edge(range_end, false),
    }
}
