//! Checks the invariants of a group's in-memory index of keys. Only tests use this.

use super::Keys;

impl Keys {
    /// Panics unless each key's history is ordered and has no obsolete change, and the index's totals match its changes.
    /// A change is obsolete if a compaction has made it unreadable. `revision` is the group's newest revision. `swept_revision` is
    /// the revision up to which obsolete changes were removed.
    pub(crate) fn check_invariants(&self, revision: i64, swept_revision: i64) {
        let mut counted = Self::default();
        for (name, key) in &self.by_name {
            assert!(key.modified.main <= revision, "from the future: {key:?}");
            assert_eq!(
                key.obsolete_count(swept_revision),
                0,
                "missed by a sweep: {key:?}"
            );
            if let Some(cached) = &key.change {
                assert!(key.is_live() && cached.revision == key.modified, "{key:?}");
            }
            let mut previous = None;
            for change in key.past.iter().chain([&key.newest()]) {
                assert!(previous < Some(change.revision()), "out of order: {key:?}");
                previous = Some(change.revision());
                counted.changes += 1;
                counted.bytes += u64::from(change.bytes());
                counted.sum += change.digest_hash();
            }
            counted.name_bytes += name.len();
        }
        let totals = |keys: &Self| (keys.changes, keys.bytes, keys.sum, keys.name_bytes);
        assert_eq!(totals(self), totals(&counted));
    }
}
