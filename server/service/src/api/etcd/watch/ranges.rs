//! Key ranges as intervals, for an interval tree.

use std::ops::Range;

use bytes::Bytes;

/// A point between keys: just before one, just after one, or after all.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edge {
    is_end: bool,
    key: Bytes,
    is_after: bool,
}

/// A set of keys. A key is in it if the two overlap.
pub(super) type KeyRange = Range<Edge>;

fn edge(key: &Bytes, is_after: bool) -> Edge {
    Edge {
        is_end: false,
        key: key.clone(),
        is_after,
    }
}

/// One key.
pub(super) fn single(key: &Bytes) -> KeyRange {
    edge(key, false)..edge(key, true)
}

/// The keys of a request: no `range_end` is one key, and a single zero byte is no end.
pub(super) fn of_request(key: &Bytes, range_end: &Bytes) -> KeyRange {
    match &range_end[..] {
        [] => single(key),
        [0] => {
            edge(key, false)..Edge {
                is_end: true,
                ..edge(key, true)
            }
        }
        _ => edge(key, false)..edge(range_end, false),
    }
}
