//! A *span* is the key range of a request, parsed from etcd's `key` and `range_end` fields. Reads and writes look up their keys by it.

use std::ops::Bound;

/// The lower and the upper bound of a key range.
pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The keys of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Span<'a> {
    /// One key.
    One(&'a [u8]),
    /// All keys from this one on, inclusive.
    From(&'a [u8]),
    /// The keys from the first one, inclusive, to the second one, exclusive.
    Between(&'a [u8], &'a [u8]),
}

impl<'a> Span<'a> {
    /// Parses a request's range. An empty `range_end` means a single key, and a single zero byte means no upper bound.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One(key),
            [0] => Self::From(key),
            _ => Self::Between(key, range_end),
        }
    }

    /// Returns the remainder of the span from `key` on. The key must be within the span.
    pub fn starting_at(self, key: &'a [u8]) -> Self {
        match self {
            Self::One(_) => Self::One(key),
            Self::From(_) => Self::From(key),
            Self::Between(_, end) => Self::Between(key, end),
        }
    }

    /// Returns the bounds of the span, or `None` if it is empty.
    pub fn bounds(self) -> Option<Bounds<'a>> {
        match self {
            Self::One(key) => Some((Bound::Included(key), Bound::Included(key))),
            Self::From(key) => Some((Bound::Included(key), Bound::Unbounded)),
            Self::Between(key, end) if key < end => {
                Some((Bound::Included(key), Bound::Excluded(end)))
            }
            Self::Between(..) => None,
        }
    }
}
