//! The index of a group's keys: where each one stands, and where it stood.
//!
//! In memory only. It is built from the group's rows when the group is first used, and follows each change from then
//! on. It knows of each change when it was, not its value: that is in the store, or still in memory as well.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use multiraft_proto::mvccpb::KeyValue;

use super::change::Change;
use super::digest::Sum;
use super::rows::{Revision, Summary};
use super::span::Span;

/// A key of a group, deleted ones included as long as history is kept.
#[derive(Debug)]
pub(crate) struct Key {
    /// The newest change.
    pub modified: Revision,
    /// The revision at which it came into being; 0 if it is deleted.
    pub created: i64,
    /// Puts since then; 0 if it is deleted.
    pub version: i64,
    /// The lease that it lives as long as; 0: none.
    pub lease: i64,
    /// The newest change itself, if it is in memory. Never a deletion: nobody reads one.
    pub change: Option<Arc<Change>>,
    /// Bytes of its newest change in the store.
    bytes: u32,
    /// The checksum of that change.
    checksum: u32,
    /// The changes before, oldest first.
    past: Vec<PastChange>,
}

/// An earlier change of a key, in 20 bytes: a group may have millions of them.
#[derive(Debug, Clone, Copy)]
#[repr(C, packed(4))]
struct PastChange {
    main: i64,
    sub: u32,
    /// The upper bit: whether it is a deletion. Below it its bytes in the store.
    packed: u32,
    checksum: u32,
}

const DELETION: u32 = 1 << 31;

impl PastChange {
    fn new(revision: Revision, is_deletion: bool, bytes: u32, checksum: u32) -> Self {
        let Revision { main, sub } = revision;
        let bytes = bytes.min(DELETION - 1);
        let packed = if is_deletion { bytes | DELETION } else { bytes };
        Self {
            main,
            sub,
            packed,
            checksum,
        }
    }

    fn digest_term(&self) -> Sum {
        Sum::of_change(self.revision(), self.checksum)
    }

    fn revision(&self) -> Revision {
        let Self { main, sub, .. } = *self;
        Revision { main, sub }
    }

    fn is_deletion(&self) -> bool {
        self.packed & DELETION != 0
    }

    fn bytes(&self) -> u32 {
        self.packed & !DELETION
    }
}

/// A change that nobody can read any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dropped {
    pub revision: Revision,
    /// Its bytes in the store.
    pub bytes: u32,
}

impl From<PastChange> for Dropped {
    fn from(past: PastChange) -> Self {
        Self {
            revision: past.revision(),
            bytes: past.bytes(),
        }
    }
}

impl Key {
    /// After a change whose row has so many bytes and this checksum; the value of `kv` does not matter.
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

    /// Whether it is there now.
    pub fn is_live(&self) -> bool {
        self.version > 0
    }

    /// The change that is seen at revision `at`; `None`: there was no such key.
    pub fn at(&self, at: i64) -> Option<Revision> {
        self.visible(at).map(|visible| visible.revision())
    }

    /// The bytes of that change in the store.
    pub fn bytes_at(&self, at: i64) -> Option<u64> {
        self.visible(at).map(|visible| visible.bytes().into())
    }

    fn visible(&self, at: i64) -> Option<PastChange> {
        let visible = if self.modified.main <= at {
            self.newest()
        } else {
            *self.past[..self.past.partition_point(|past| past.main <= at)].last()?
        };
        (!visible.is_deletion()).then_some(visible)
    }

    /// The change that the next one has before it; zero once compaction has forgotten it, whether it is still here or not:
    /// replicas compact at their own pace, and store the same.
    pub fn previous(&self, compacted: i64) -> Revision {
        if self.obsolete_count(compacted) > self.past.len() {
            return Revision::default();
        }
        self.modified
    }

    fn newest(&self) -> PastChange {
        PastChange::new(self.modified, !self.is_live(), self.bytes, self.checksum)
    }

    /// How many of its changes, from the oldest on, nobody needs who reads at `compacted` or later, or is told what has
    /// happened since: a deletion at `compacted` itself is still told, as in etcd v3.6.
    fn obsolete_count(&self, compacted: i64) -> usize {
        let is_before = |past: &PastChange| past.main < compacted;
        let change = |at: usize| self.past.get(at).copied().unwrap_or(self.newest());
        let mut before = self.past.partition_point(is_before);
        if before == self.past.len() && is_before(&self.newest()) {
            before += 1;
        }
        // The last one before is what is read at `compacted`, if it is a put and nothing happened right then.
        let is_read = before > 0
            && !change(before - 1).is_deletion()
            && (before > self.past.len() || change(before).main > compacted);
        before - usize::from(is_read)
    }

    /// Whether somebody sees a change who reads at `compacted` or later, or is told what has happened since.
    pub fn is_visible(&self, change: Revision, compacted: i64) -> bool {
        let at = if change == self.modified {
            Some(self.past.len())
        } else {
            let found = (self.past).binary_search_by_key(&change, PastChange::revision);
            found.ok()
        };
        at.is_some_and(|at| at >= self.obsolete_count(compacted))
    }

    /// All changes up to `at` that it shows, each found in the other way.
    #[cfg(test)]
    pub fn history(&self, compacted: i64, at: i64) -> impl Iterator<Item = Revision> {
        let all = self.past.iter().copied().chain([self.newest()]);
        let revisions = all.map(|past| past.revision());
        revisions
            .skip(self.obsolete_count(compacted))
            .inspect(move |revision| assert!(self.is_visible(*revision, compacted)))
            .take_while(move |revision| revision.main <= at)
    }

    /// The digest's terms of the changes that compaction at this revision drops.
    fn obsolete_sum(&self, compacted: i64) -> Sum {
        let all = self.past.iter().copied().chain([self.newest()]);
        let mut sum = Sum::default();
        for change in all.take(self.obsolete_count(compacted)) {
            sum += change.digest_term();
        }
        sum
    }

    /// Drops the changes that nobody sees any more. Gives their bytes, and whether nothing is left of the key.
    fn compact(&mut self, compacted: i64, dropped: &mut Vec<Dropped>) -> (u64, bool) {
        let obsolete = self.obsolete_count(compacted);
        let is_obsolete = obsolete > self.past.len();
        let mut bytes = 0;
        for past in self.past.drain(..obsolete.min(self.past.len())) {
            bytes += u64::from(past.bytes());
            dropped.push(past.into());
        }
        if obsolete > 0 {
            self.past.shrink_to_fit();
        }
        if is_obsolete {
            bytes += u64::from(self.bytes);
            dropped.push(self.newest().into());
        }
        (bytes, is_obsolete)
    }
}

/// All keys of a group, in order.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    by_name: BTreeMap<Box<[u8]>, Key>,
    /// Of all changes that are kept.
    bytes: u64,
    /// The digest's sum over the same changes.
    sum: Sum,
    /// Their number.
    changes: u64,
    /// Bytes of the keys' names.
    name_bytes: usize,
}

impl Keys {
    /// The totals of an index that is not in memory. It has no keys.
    pub fn unloaded(summary: Summary) -> Self {
        Self {
            bytes: summary.bytes,
            sum: summary.digest.changes,
            changes: summary.changes,
            ..Self::default()
        }
    }

    /// The number of changes that are kept.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Estimates the memory of a loaded index. The nodes of its B-tree are little more than half full.
    pub fn memory_bytes(&self) -> usize {
        let per_key = 2 * size_of::<(Box<[u8]>, Key)>();
        let changes = usize::try_from(self.changes).unwrap_or(usize::MAX);
        self.name_bytes + self.by_name.len() * per_key + changes * size_of::<PastChange>()
    }

    /// The digest's sum over all changes in the index.
    pub fn sum(&self) -> Sum {
        self.sum
    }

    /// The same once [`Self::compact`] has passed all keys after `start`. Looks at each of those keys.
    pub fn sum_when_compacted(&self, start: Option<&[u8]>, compacted: i64) -> Sum {
        let mut sum = self.sum;
        for (_, key) in self.by_name.range::<[u8], _>(after(start)) {
            sum -= key.obsolete_sum(compacted);
        }
        sum
    }

    /// Bytes that their history takes in the store.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// How many there are, deleted ones too.
    pub fn count(&self) -> u64 {
        self.by_name.len() as u64
    }

    pub fn get(&self, key: &[u8]) -> Option<&Key> {
        self.by_name.get(key)
    }

    /// The key, to note that its newest change is in memory or no longer is.
    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut Key> {
        self.by_name.get_mut(key)
    }

    /// All keys of a span, deleted ones too.
    pub fn range<'a>(&'a self, span: Span<'a>) -> impl Iterator<Item = (&'a [u8], &'a Key)> {
        let (one, many) = match span {
            Span::One(name) => (self.by_name.get_key_value(name), None),
            Span::From(_) | Span::Between(..) => (None, span.bounds()),
        };
        let many = many.map(|bounds| self.by_name.range::<[u8], _>(bounds));
        let found = one.into_iter().chain(many.into_iter().flatten());
        found.map(|(key, at)| (&**key, at))
    }

    /// The keys of a span that are not deleted.
    pub(crate) fn live<'a>(&'a self, span: Span<'a>) -> impl Iterator<Item = (&'a [u8], &'a Key)> {
        self.range(span).filter(|(_, key)| key.is_live())
    }

    /// Notes a change, newer than all before. `make` makes of the key as it is what it is then; gives what it was, without
    /// its past.
    ///
    /// The key is looked for once: among ten thousand that costs more than all else that a put does to them.
    pub fn record(&mut self, name: &[u8], make: impl FnOnce(Option<&Key>) -> Key) -> Option<Key> {
        self.changes += 1;
        let Some(key) = self.by_name.get_mut(name) else {
            let new = make(None);
            self.name_bytes += name.len();
            self.bytes += u64::from(new.bytes);
            self.sum += new.newest().digest_term();
            self.by_name.insert(name.into(), new);
            return None;
        };
        let mut new = make(Some(key));
        self.bytes += u64::from(new.bytes);
        self.sum += new.newest().digest_term();
        new.past = std::mem::take(&mut key.past);
        if new.past.len() == new.past.capacity() {
            new.past.reserve_exact(new.past.len() / 4 + 1); // twice as many would be empty for long
        }
        new.past.push(key.newest());
        Some(std::mem::replace(key, new))
    }

    /// Forgets what nobody sees at `compacted` or later, of `count` keys from the one after `start` on. Tells the last
    /// key that it has looked at, if there may be more. What is dropped of a key is in its order.
    pub fn compact(
        &mut self,
        start: Option<&[u8]>,
        count: usize,
        compacted: i64,
        dropped: &mut Vec<Dropped>,
    ) -> Option<Box<[u8]>> {
        let mut obsolete_keys = Vec::new();
        let (mut last, mut bytes, known) = (None, 0, dropped.len());
        for (at, (name, key)) in self
            .by_name
            .range_mut::<[u8], _>(after(start))
            .take(count)
            .enumerate()
        {
            self.sum -= key.obsolete_sum(compacted);
            let (dropped_bytes, is_obsolete) = key.compact(compacted, dropped);
            bytes += dropped_bytes;
            if is_obsolete {
                obsolete_keys.push(name.clone());
            }
            if at + 1 == count {
                last = Some(name.clone());
            }
        }
        for name in obsolete_keys {
            self.by_name.remove(&name);
            self.name_bytes -= name.len();
        }
        self.changes -= (dropped.len() - known) as u64;
        self.bytes -= bytes;
        last
    }

    /// Takes the values out of `count` keys from the one after `start` on. Tells the last key that it has looked at, if
    /// there may be more.
    pub fn take_changes(
        &mut self,
        start: Option<&[u8]>,
        count: usize,
    ) -> (Option<Box<[u8]>>, Vec<Arc<Change>>) {
        let (mut last, mut taken) = (None, Vec::new());
        for (at, (name, key)) in self
            .by_name
            .range_mut::<[u8], _>(after(start))
            .take(count)
            .enumerate()
        {
            taken.extend(key.change.take());
            if at + 1 == count {
                last = Some(name.clone());
            }
        }
        (last, taken)
    }
}

/// The keys after `start`, or all keys.
fn after(start: Option<&[u8]>) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let start = start.map_or(Bound::Unbounded, Bound::Excluded);
    (start, Bound::Unbounded)
}

#[cfg(any(test, feature = "model"))]
mod invariants;
#[cfg(test)]
mod tests;
