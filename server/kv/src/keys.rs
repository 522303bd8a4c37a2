//! The in-memory index of a group's keys, with the revisions of each key's current and earlier changes (puts and deletions).
//!
//! The index is built from the group's rows in the on-disk store when the group is first used, and is updated by each later change.
//! It holds revisions, not values. Values are in the store, and a key's newest value may also be cached here. A key's bytes are called
//! its `name`, and its entry in the index is a `Key`.
//!
//! `compacted` is the first revision that a compaction has left readable. A change is *obsolete* if no reader or watcher at that
//! revision or later needs it. An obsolete change stays in the index until `Keys::compact` removes it.
//!
//! A revision's `main` part numbers a write request, and its `sub` part numbers the changes within that request. The *digest* is a
//! checksum of a group's state: a sum of the hashes of its rows.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use multiraft_proto::mvccpb::KeyValue;

use super::change::Change;
use super::digest::Sum;
use super::rows::{Revision, Summary};
use super::span::Span;

/// The index entry of one key. A deleted key keeps its entry until its history is compacted.
#[derive(Debug)]
pub(crate) struct Key {
    /// The revision of the newest change.
    pub modified: Revision,
    /// The revision at which the key was created; 0 if it is deleted.
    pub created: i64,
    /// The number of puts since its creation; 0 if it is deleted.
    pub version: i64,
    /// The id of the key's lease; 0 if it has none.
    pub lease: i64,
    /// The newest change, if it is cached. Deletions are not cached, because no read returns them.
    pub change: Option<Arc<Change>>,
    /// The size of the newest change in the store, in bytes.
    bytes: u32,
    /// The checksum of that change.
    checksum: u32,
    /// The earlier changes, oldest first.
    past: Vec<PastChange>,
}

/// A change of a key, without its value. The type is packed into 20 bytes, because a group may have millions of them.
#[derive(Debug, Clone, Copy)]
#[repr(C, packed(4))]
struct PastChange {
    /// `main` and `sub` are the two parts of the change's [`Revision`].
    main: i64,
    sub: u32,
    /// The top bit marks a deletion. The other bits hold the change's size in the store, in bytes.
    packed: u32,
    checksum: u32,
}

/// The bit of `PastChange::packed` that marks a deletion.
const DELETION_BIT: u32 = 1 << 31;

impl PastChange {
    fn new(revision: Revision, is_deletion: bool, bytes: u32, checksum: u32) -> Self {
        let Revision { main, sub } = revision;
        let bytes = bytes.min(DELETION_BIT - 1);
        let packed = if is_deletion {
            bytes | DELETION_BIT
        } else {
            bytes
        };
        Self {
            main,
            sub,
            packed,
            checksum,
        }
    }

    /// Returns the hash that this change adds to the digest.
    fn digest_hash(&self) -> Sum {
        Sum::of_change(self.revision(), self.checksum)
    }

    fn revision(&self) -> Revision {
        let Self { main, sub, .. } = *self;
        Revision { main, sub }
    }

    fn is_deletion(&self) -> bool {
        self.packed & DELETION_BIT != 0
    }

    fn bytes(&self) -> u32 {
        self.packed & !DELETION_BIT
    }
}

/// A change that a compaction has removed from the index, and whose row is still to be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ObsoleteChange {
    pub revision: Revision,
    /// Its size in the store, in bytes.
    pub bytes: u32,
}

impl From<PastChange> for ObsoleteChange {
    fn from(past: PastChange) -> Self {
        Self {
            revision: past.revision(),
            bytes: past.bytes(),
        }
    }
}

impl Key {
    /// Creates the entry for a change whose row has this size and checksum. The value in `kv` is ignored.
    pub fn new(revision: Revision, kv: &KeyValue, bytes: usize, checksum: u32) -> Self {
        Self {
            modified: revision,
            created: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
            change: None,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            checksum,
            past: Vec::new(),
        }
    }

    /// Whether the key currently exists.
    pub fn is_live(&self) -> bool {
        self.version > 0
    }

    /// Returns the revision of the change that a read at revision `at` sees, or `None` if the key did not exist then.
    pub fn revision_at(&self, at: i64) -> Option<Revision> {
        self.put_at(at).map(|put| put.revision())
    }

    /// Returns the stored size of the change that a read at revision `at` sees.
    pub fn bytes_at(&self, at: i64) -> Option<u64> {
        self.put_at(at).map(|put| put.bytes().into())
    }

    /// Returns the put that a read at revision `at` sees, or `None` if the key did not exist then.
    fn put_at(&self, at: i64) -> Option<PastChange> {
        let change = if self.modified.main <= at {
            self.newest()
        } else {
            *self.past[..self.past.partition_point(|past| past.main <= at)].last()?
        };
        (!change.is_deletion()).then_some(change)
    }

    /// Returns the revision that the key's next change stores as its predecessor.
    ///
    /// The result is zero if the compaction at `compacted` has made all of the key's changes obsolete, even if they are still in
    /// the index. Replicas remove obsolete changes at different times, but must store identical rows.
    pub fn predecessor_for_next_change(&self, compacted: i64) -> Revision {
        if self.obsolete_count(compacted) > self.past.len() {
            return Revision::default();
        }
        self.modified
    }

    /// Returns the key's newest change, in the same form as its earlier changes.
    fn newest(&self) -> PastChange {
        PastChange::new(self.modified, !self.is_live(), self.bytes, self.checksum)
    }

    /// Returns the number of the key's obsolete changes, which are always its oldest. A result above `past.len()` means that the newest
    /// change is obsolete too. A deletion at `compacted` itself is not obsolete, because watchers still receive it, as in etcd v3.6.
    fn obsolete_count(&self, compacted: i64) -> usize {
        let is_older = |change: &PastChange| change.main < compacted;
        // The positions count the changes in `past`, followed by the newest change.
        let change_at = |position: usize| self.past.get(position).copied().unwrap_or(self.newest());
        let mut older_count = self.past.partition_point(is_older);
        if older_count == self.past.len() && is_older(&self.newest()) {
            older_count += 1;
        }
        if older_count == 0 {
            return 0;
        }
        // All changes before `compacted` are obsolete, with one exception. A read at `compacted` still sees the last of them, if that
        // is a put and the key has no change at `compacted`.
        let has_change_at_compacted =
            older_count <= self.past.len() && change_at(older_count).main <= compacted;
        let is_last_older_visible =
            !change_at(older_count - 1).is_deletion() && !has_change_at_compacted;
        older_count - usize::from(is_last_older_visible)
    }

    /// Whether the key has a change at this revision that is not obsolete.
    pub fn survives_compaction(&self, change: Revision, compacted: i64) -> bool {
        let position = if change == self.modified {
            Some(self.past.len())
        } else {
            self.past
                .binary_search_by_key(&change, PastChange::revision)
                .ok()
        };
        position.is_some_and(|position| position >= self.obsolete_count(compacted))
    }

    /// Returns the visible changes up to `at`, and cross-checks each with `Self::survives_compaction`.
    #[cfg(test)]
    pub fn history(&self, compacted: i64, at: i64) -> impl Iterator<Item = Revision> {
        let all = self.past.iter().copied().chain([self.newest()]);
        let revisions = all.map(|past| past.revision());
        revisions
            .skip(self.obsolete_count(compacted))
            .inspect(move |revision| assert!(self.survives_compaction(*revision, compacted)))
            .take_while(move |revision| revision.main <= at)
    }

    /// Returns the sum of the hashes of the obsolete changes, which a compaction subtracts from the digest.
    fn obsolete_sum(&self, compacted: i64) -> Sum {
        let all = self.past.iter().copied().chain([self.newest()]);
        let mut sum = Sum::default();
        for change in all.take(self.obsolete_count(compacted)) {
            sum += change.digest_hash();
        }
        sum
    }

    /// Moves the obsolete changes to `obsolete_changes`. Returns their size in bytes, and whether the key has no change left.
    fn compact(
        &mut self,
        compacted: i64,
        obsolete_changes: &mut Vec<ObsoleteChange>,
    ) -> (u64, bool) {
        let obsolete_count = self.obsolete_count(compacted);
        let is_key_obsolete = obsolete_count > self.past.len();
        let mut bytes = 0;
        for past in self.past.drain(..obsolete_count.min(self.past.len())) {
            bytes += u64::from(past.bytes());
            obsolete_changes.push(past.into());
        }
        if obsolete_count > 0 {
            self.past.shrink_to_fit();
        }
        if is_key_obsolete {
            bytes += u64::from(self.bytes);
            obsolete_changes.push(self.newest().into());
        }
        (bytes, is_key_obsolete)
    }
}

/// All keys of a group, in order.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    by_name: BTreeMap<Box<[u8]>, Key>,
    /// The stored size of all *retained* changes, in bytes. These are all changes in the index, including the obsolete ones.
    bytes: u64,
    /// The sum of the hashes of the retained changes, which is their part of the digest.
    sum: Sum,
    /// The number of retained changes.
    changes: u64,
    /// The total length of the keys' names, in bytes.
    name_bytes: usize,
}

impl Keys {
    /// Creates a placeholder for an index that is not in memory. It has the totals from the stored `summary` row, but no keys.
    pub fn unloaded(summary: Summary) -> Self {
        Self {
            bytes: summary.bytes,
            sum: summary.digest.changes,
            changes: summary.changes,
            ..Self::default()
        }
    }

    /// Returns the number of retained changes.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Estimates the memory of a loaded index. Each entry counts twice, because B-tree nodes are only about half full.
    pub fn memory_bytes(&self) -> usize {
        let per_key = 2 * size_of::<(Box<[u8]>, Key)>();
        let changes = usize::try_from(self.changes).unwrap_or(usize::MAX);
        self.name_bytes + self.by_name.len() * per_key + changes * size_of::<PastChange>()
    }

    /// Returns the sum of the hashes of all changes in the index.
    pub fn sum(&self) -> Sum {
        self.sum
    }

    /// Returns the value that [`Self::sum`] will have once [`Self::compact`] has processed all keys after `start`. The call
    /// visits each of those keys.
    pub fn sum_when_compacted(&self, start: Option<&[u8]>, compacted: i64) -> Sum {
        let mut sum = self.sum;
        for (_, key) in self.by_name.range::<[u8], _>(after(start)) {
            sum -= key.obsolete_sum(compacted);
        }
        sum
    }

    /// Returns the stored size of all retained changes, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of keys, including deleted ones.
    pub fn count(&self) -> u64 {
        self.by_name.len() as u64
    }

    pub fn get(&self, key: &[u8]) -> Option<&Key> {
        self.by_name.get(key)
    }

    /// Returns a key's entry, so that the caller can cache or evict its newest change.
    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut Key> {
        self.by_name.get_mut(key)
    }

    /// Returns all keys of a span (one key or a range), including deleted ones.
    pub fn range<'a>(&'a self, span: Span<'a>) -> impl Iterator<Item = (&'a [u8], &'a Key)> {
        // A single key is looked up directly, which is faster than a range.
        let (single_key, bounds) = match span {
            Span::One(name) => (self.by_name.get_key_value(name), None),
            Span::From(_) | Span::Between(..) => (None, span.bounds()),
        };
        let range = bounds.map(|bounds| self.by_name.range::<[u8], _>(bounds));
        let found = single_key.into_iter().chain(range.into_iter().flatten());
        found.map(|(name, key)| (&**name, key))
    }

    /// Returns the keys of a span that are not deleted.
    pub(crate) fn live<'a>(&'a self, span: Span<'a>) -> impl Iterator<Item = (&'a [u8], &'a Key)> {
        self.range(span).filter(|(_, key)| key.is_live())
    }

    /// Records a change that is newer than all earlier ones. `make_entry` maps the key's current entry to its new one. Returns the
    /// old entry, without its earlier changes.
    ///
    /// The key is looked up only once: among ten thousand keys, the lookup costs more than the rest of a put's work on the index.
    pub fn record(
        &mut self,
        name: &[u8],
        make_entry: impl FnOnce(Option<&Key>) -> Key,
    ) -> Option<Key> {
        self.changes += 1;
        let Some(key) = self.by_name.get_mut(name) else {
            let new = make_entry(None);
            self.name_bytes += name.len();
            self.bytes += u64::from(new.bytes);
            self.sum += new.newest().digest_hash();
            self.by_name.insert(name.into(), new);
            return None;
        };
        let mut new = make_entry(Some(key));
        self.bytes += u64::from(new.bytes);
        self.sum += new.newest().digest_hash();
        new.past = std::mem::take(&mut key.past);
        if new.past.len() == new.past.capacity() {
            new.past.reserve_exact(new.past.len() / 4 + 1); // doubling would waste memory
        }
        new.past.push(key.newest());
        Some(std::mem::replace(key, new))
    }

    /// Removes the changes that are obsolete at `compacted` from up to `count` keys after `start`. Each key's changes are
    /// appended to `obsolete_changes` in revision order. Returns the `start` for the next call, or `None` after the last key.
    pub fn compact(
        &mut self,
        start: Option<&[u8]>,
        count: usize,
        compacted: i64,
        obsolete_changes: &mut Vec<ObsoleteChange>,
    ) -> Option<Box<[u8]>> {
        let mut obsolete_keys = Vec::new();
        let already_listed = obsolete_changes.len();
        let (mut last_key, mut bytes) = (None, 0);
        for (position, (name, key)) in self
            .by_name
            .range_mut::<[u8], _>(after(start))
            .take(count)
            .enumerate()
        {
            self.sum -= key.obsolete_sum(compacted);
            let (removed_bytes, is_key_obsolete) = key.compact(compacted, obsolete_changes);
            bytes += removed_bytes;
            if is_key_obsolete {
                obsolete_keys.push(name.clone());
            }
            if position + 1 == count {
                last_key = Some(name.clone());
            }
        }
        for name in obsolete_keys {
            self.by_name.remove(&name);
            self.name_bytes -= name.len();
        }
        self.changes -= (obsolete_changes.len() - already_listed) as u64;
        self.bytes -= bytes;
        last_key
    }

    /// Evicts the cached changes of up to `count` keys after `start`. The changes stay in the index and in the store. Returns the
    /// `start` for the next call (`None` after the last key), and the evicted changes.
    pub fn take_changes(
        &mut self,
        start: Option<&[u8]>,
        count: usize,
    ) -> (Option<Box<[u8]>>, Vec<Arc<Change>>) {
        let (mut last_key, mut evicted) = (None, Vec::new());
        for (position, (name, key)) in self
            .by_name
            .range_mut::<[u8], _>(after(start))
            .take(count)
            .enumerate()
        {
            evicted.extend(key.change.take());
            if position + 1 == count {
                last_key = Some(name.clone());
            }
        }
        (last_key, evicted)
    }
}

/// Returns the bounds of the keys after `start`, or of all keys.
fn after(start: Option<&[u8]>) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let start = start.map_or(Bound::Unbounded, Bound::Excluded);
    (start, Bound::Unbounded)
}

#[cfg(any(test, feature = "model"))]
mod invariants;
#[cfg(test)]
mod tests;
