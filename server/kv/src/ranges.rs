//! A set of keys, represented as a union of key ranges. Access control uses it for the keys that a user may read or write, and request
//! validation for the keys that a transaction deletes.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

/// Ranges that neither overlap nor touch, as a map from each start to its exclusive end. `None` means that a range is unbounded.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges(BTreeMap<Bytes, Option<Bytes>>);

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
        for (start, end) in other.0 {
            self.merge(start, end);
        }
    }

    /// Adds a range, and merges it with all ranges that it overlaps or touches.
    fn merge(&mut self, mut start: Bytes, mut end: Option<Bytes>) {
        if end.as_ref().is_some_and(|end| *end <= start) {
            return;
        }
        // If an earlier range reaches `start`, the new range is extended back to that range's start.
        if let Some((earlier_start, other_end)) = self.last_range_starting_by(&start)
            && other_end
                .as_ref()
                .is_none_or(|other_end| start <= *other_end)
        {
            start = earlier_start.clone();
        }
        // Each range that starts within the new range, or at its end, is absorbed. The later of the two ends is kept.
        while let Some((next, _)) = self.0.range(start.clone()..).next()
            && end.as_ref().is_none_or(|end| next <= end)
        {
            let next = next.clone();
            let other_end = self.0.remove(&next).flatten();
            end = end.zip(other_end).map(|(one, other)| one.max(other));
        }
        self.0.insert(start, end);
    }

    /// Whether the set contains every key of a request's range, which has the form that [`Self::add`] takes. If `range_end` is not
    /// after `key`, only `key` is checked.
    pub fn contains(&self, key: &[u8], range_end: &[u8]) -> bool {
        match (range_end, self.last_range_starting_by(key)) {
            // No range of the set starts at or before `key`, or the request has no upper bound while the set's range has one.
            (_, None) | ([0], Some((_, Some(_)))) => false,
            // The set's range has no upper bound.
            (_, Some((_, None))) => true,
            (request_end, Some((_, Some(end)))) => key < &**end && request_end <= &**end,
        }
    }

    /// Returns the last range that starts at or before this key.
    fn last_range_starting_by(&self, key: &[u8]) -> Option<(&Bytes, &Option<Bytes>)> {
        let bounds = (Bound::Unbounded, Bound::Included(key));
        self.0.range::<[u8], _>(bounds).next_back()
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
        assert_eq!(ranges, Ranges(merged.into()));
        let mut all = Ranges::default();
        all.add(&"a".into(), &"c".into());
        all.join(ranges);
        assert!(all.contains(b"a", b"k") && !all.contains(b"a", b"l"));
    }
}
