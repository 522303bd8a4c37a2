//! Checks the invariants of a group's in-memory index of keys. Only tests use this.

use super::Keys;

impl Keys {
    /// Panics if one of these rules is broken:
    /// - The changes (puts and deletions) of each key are in order, and none is newer than `revision`, the group's newest revision.
    /// - No key has a change that a compaction up to `swept_revision` makes obsolete. A *sweep* has removed those changes.
    /// - A key's cached change is its newest change, and is not a deletion.
    /// - The index's totals match its changes.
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
