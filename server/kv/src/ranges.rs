//! A set of keys, represented as a union of key ranges. Access control uses it for the keys that a user may read or write, and request
//! validation for the keys that a transaction deletes.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

/// Ranges that neither overlap nor touch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges {
    /// The exclusive end of each range. `None` means that the range has no upper bound.
    end_by_start: BTreeMap<Bytes, Option<Bytes>>,
}

impl Ranges {
    /// Adds the range of a request. An empty `range_end` means a single key, and a single zero byte means no upper bound.
    pub fn add(&mut self, key: &Bytes, range_end: &Bytes) {
        let end = match &**range_end {
            [] => Some([&**key, &[0]].concat().into()), // the smallest greater key
            [0] => None,
            _ => Some(range_end.clone()),
        };
        self.merge(key.clone(), end);
    }

    /// Adds all keys of another set.
    pub fn join(&mut self, other: Self) {
        for (start, end) in other.end_by_start {
            self.merge(start, end);
        }
    }

    /// Adds a range, and merges it with all ranges that it overlaps or touches.
    fn merge(&mut self, mut start: Bytes, mut end: Option<Bytes>) {
        if end.as_ref().is_some_and(|end| *end <= start) {
            return;
        }
        // If an earlier range reaches `start`, the new range is extended back to that range's start.
        if let Some((earlier_start, earlier_end)) = self.last_range_starting_at_or_before(&start)
            && earlier_end
                .as_ref()
                .is_none_or(|earlier_end| start <= *earlier_end)
        {
            start = earlier_start.clone();
        }
        // Each range that starts within the new range, or at its end, is absorbed. The later of the two ends is kept, and
        // `zip` yields `None` (no upper bound) if either end is `None`.
        while let Some((absorbed_start, _)) = self.end_by_start.range(start.clone()..).next()
            && end.as_ref().is_none_or(|end| absorbed_start <= end)
        {
            let absorbed_start = absorbed_start.clone();
            let absorbed_end = self.end_by_start.remove(&absorbed_start).flatten();
            end = end.zip(absorbed_end).map(|(one, other)| one.max(other));
        }
        self.end_by_start.insert(start, end);
    }

    /// Whether the set contains every key of a request's range, which has the form that [`Self::add`] takes. For an empty range,
    /// whose end is not after `key`, only `key` is checked.
    pub fn contains(&self, key: &[u8], range_end: &[u8]) -> bool {
        let Some((_, end)) = self.last_range_starting_at_or_before(key) else {
            return false;
        };
        let Some(end) = end else {
            return true; // the set's range has no upper bound
        };
        let is_request_unbounded = matches!(range_end, [0]);
        !is_request_unbounded && key < &**end && range_end <= &**end
    }

    /// Returns the start and the end of the only range that can contain `key`.
    fn last_range_starting_at_or_before(&self, key: &[u8]) -> Option<(&Bytes, &Option<Bytes>)> {
        let bounds = (Bound::Unbounded, Bound::Included(key));
        self.end_by_start.range::<[u8], _>(bounds).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_meet_become_one() {
        let mut ranges = Ranges::default();
        for (key, end) in [
            ("b", "d"),
            ("x", ""),
            ("f", "h"),
            ("m", "m"), // is empty
            ("h", "k"), // touches the previous range
            ("c", "g"), // fills the gap
            ("x\0", "y"),
            ("z", "\0"),
            ("zz", "zzz"),
        ] {
            ranges.add(&key.into(), &end.into());
        }
        let merged = [("b", Some("k")), ("x", Some("y")), ("z", None)];
        let merged = merged.map(|(start, end)| (start.into(), end.map(Bytes::from)));
        assert_eq!(ranges.end_by_start, BTreeMap::from(merged));
        let mut all = Ranges::default();
        all.add(&"a".into(), &"c".into());
        all.join(ranges);
        assert!(all.contains(b"a", b"k") && !all.contains(b"a", b"l"));
    }
}
