//! An in-memory queue of a group's newest changes (puts and deletions of keys). Watchers, reads and writes to the store all use it.
//!
//! The queue has every *unstored* change, which is one that is not yet written to the on-disk store. It also keeps some stored
//! changes, so that watchers need not read the disk. Each change is queued with its key's previous value, for watchers that
//! request `prev_kv`. A periodic call of `release_previous_values` frees those values once watchers have had time to send them.
//!
//! A revision's `main` part numbers a write request, and its `sub` part numbers the changes within that request.

use std::collections::VecDeque;
use std::sync::Arc;

use super::change::Change;
use super::rows::Revision;

/// A queue of changes in revision order. The stored ones come first.
#[derive(Debug)]
pub(crate) struct Recent {
    changes: VecDeque<ChangeWithPrevious>,
    /// The number of stored changes, which are at the front of the queue.
    stored_count: usize,
    /// The memory of the stored changes, in bytes.
    stored_bytes: usize,
    /// The memory of the unstored changes, in bytes.
    unstored_bytes: usize,
    /// The changes up to this revision no longer hold their previous values.
    released_up_to: Revision,
    /// The newest revision at the last call of [`Self::release_previous_values`]. The next call frees the previous values up to here.
    next_release_up_to: Revision,
    /// The queue has every change after this revision.
    complete_after: Revision,
}

/// A change and its key's previous state. Most watchers want both.
#[derive(Debug)]
struct ChangeWithPrevious {
    change: Arc<Change>,
    /// The previous change of the same key, if it was in memory. It is never a deletion.
    previous: Option<Arc<Change>>,
}

impl ChangeWithPrevious {
    fn bytes(&self) -> usize {
        let previous = self.previous.as_ref();
        self.change.bytes() + previous.map_or(0, |previous| previous.bytes())
    }
}

impl Recent {
    /// Creates an empty queue for the changes after `revision`.
    pub fn starting_after(revision: i64) -> Self {
        Self {
            changes: VecDeque::new(),
            stored_count: 0,
            stored_bytes: 0,
            unstored_bytes: 0,
            released_up_to: Revision::default(),
            next_release_up_to: Revision::default(),
            complete_after: Revision {
                main: revision,
                sub: u32::MAX,
            },
        }
    }

    /// Appends an unstored change, with the previous change of its key.
    pub fn push(&mut self, change: Arc<Change>, previous: Option<Arc<Change>>) {
        let item = ChangeWithPrevious { change, previous };
        self.unstored_bytes += item.bytes();
        self.changes.push_back(item);
    }

    /// Returns the memory of the unstored changes, in bytes. It cannot be freed before they are stored.
    pub fn unstored_bytes(&self) -> usize {
        self.unstored_bytes
    }

    /// Returns the memory of the stored changes, in bytes.
    pub fn stored_bytes(&self) -> usize {
        self.stored_bytes
    }

    /// Whether any change may still hold a previous value that [`Self::release_previous_values`] would free.
    pub fn has_previous_values_to_free(&self) -> bool {
        let newest = self.changes.back();
        newest.is_some_and(|newest| newest.change.revision > self.released_up_to)
    }

    /// Frees the previous values that watchers no longer need. A background thread calls this periodically. A call frees only values
    /// that were already queued at the preceding call, so watchers have a full period to send them.
    pub fn release_previous_values(&mut self) {
        let count_up_to = |revision| {
            self.changes
                .partition_point(|item| item.change.revision <= revision)
        };
        let first = count_up_to(self.released_up_to);
        let end = count_up_to(self.next_release_up_to);
        for (position, item) in (first..).zip(self.changes.range_mut(first..end)) {
            let bytes = item.previous.take().map_or(0, |previous| previous.bytes());
            if position < self.stored_count {
                self.stored_bytes -= bytes;
            } else {
                self.unstored_bytes -= bytes;
            }
        }
        let newest = self.changes.back().map(|newest| newest.change.revision);
        self.released_up_to = self.next_release_up_to;
        self.next_release_up_to = newest.unwrap_or(self.released_up_to);
    }

    /// Returns the change at this revision, if it is in the queue.
    pub fn get(&self, revision: Revision) -> Option<&Arc<Change>> {
        Some(&self.find(revision)?.change)
    }

    /// Returns the previous change of the key that changed at `revision`, if it is in memory.
    pub fn previous(&self, revision: Revision) -> Option<&Arc<Change>> {
        self.find(revision)?.previous.as_ref()
    }

    fn find(&self, revision: Revision) -> Option<&ChangeWithPrevious> {
        let revision_of = |item: &ChangeWithPrevious| item.change.revision;
        let found = self.changes.binary_search_by_key(&revision, revision_of);
        self.changes.get(found.ok()?)
    }

    /// Returns the unstored changes, oldest first.
    pub fn unstored(&self) -> impl ExactSizeIterator<Item = &Arc<Change>> {
        let unstored = self.changes.range(self.stored_count..);
        unstored.map(|item| &item.change)
    }

    /// Marks the oldest `count` unstored changes as stored.
    pub fn on_stored(&mut self, count: usize) {
        let newly_stored = self
            .changes
            .range(self.stored_count..self.stored_count + count);
        let bytes = newly_stored.map(ChangeWithPrevious::bytes).sum::<usize>();
        self.stored_bytes += bytes;
        self.unstored_bytes -= bytes;
        self.stored_count += count;
    }

    /// Drops the oldest stored changes until they take at most `kept_bytes`.
    pub fn trim(&mut self, kept_bytes: usize) {
        while self.stored_bytes > kept_bytes
            && let Some(item) = self.changes.pop_front()
        {
            self.stored_count -= 1;
            self.stored_bytes -= item.bytes();
            self.complete_after = item.change.revision;
        }
        // The queue's buffer is freed once it is mostly empty. A small buffer is not worth reallocating.
        if self.changes.capacity() > 4 * self.changes.len() + 64 {
            self.changes.shrink_to_fit();
        }
    }

    /// Returns all changes from `first_revision` on, or `None` if some of them are only in the store.
    pub fn since(&self, first_revision: i64) -> Option<impl Iterator<Item = &Arc<Change>>> {
        if first_revision <= self.complete_after.main {
            return None;
        }
        let first = self
            .changes
            .partition_point(|item| item.change.revision.main < first_revision);
        let requested = self.changes.range(first..);
        Some(requested.map(|item| &item.change))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use bytes::Bytes;
    use multiraft_proto::mvccpb::KeyValue;

    use super::*;

    fn change(main: i64) -> Arc<Change> {
        let kv = KeyValue {
            key: Bytes::from_static(b"k"),
            value: vec![0; 10_000].into(),
            mod_revision: main,
            version: 1,
            ..KeyValue::default()
        };
        Change::new(Revision { main, sub: 0 }, Revision::default(), &kv)
    }

    #[test]
    fn previous_values_are_freed_by_the_second_release() {
        let mut recent = Recent::starting_after(1);
        let at = |main| Revision { main, sub: 0 };
        recent.push(change(2), Some(change(1)));
        recent.release_previous_values();
        recent.push(change(3), Some(change(2)));
        assert_eq!(recent.unstored_bytes(), 4 * change(2).bytes());
        recent.release_previous_values();
        assert!(recent.previous(at(2)).is_none() && recent.previous(at(3)).is_some());
        recent.on_stored(2);
        assert!(recent.has_previous_values_to_free());
        recent.release_previous_values();
        assert!(!recent.has_previous_values_to_free());
        let bytes = (recent.unstored_bytes(), recent.stored_bytes());
        assert_eq!(bytes, (0, 2 * change(2).bytes()));
    }

    #[test]
    fn trim_drops_only_stored_changes() {
        let mut recent = Recent::starting_after(1);
        for main in 2..12 {
            recent.push(change(main), None);
        }
        assert_eq!(recent.unstored().len(), 10);
        assert_eq!(recent.since(2).unwrap().count(), 10);
        assert!(recent.since(1).is_none());
        recent.on_stored(6);
        assert!(recent.since(2).is_some());
        recent.trim(40_000);
        assert_eq!(recent.unstored().next().unwrap().revision.main, 8);
        assert!(recent.since(4).is_none(), "some are let go");
        let kept: Vec<i64> = recent.since(5).unwrap().map(|c| c.revision.main).collect();
        assert_eq!(kept, (5..12).collect::<Vec<_>>());
        let at = |main| {
            recent
                .get(Revision { main, sub: 0 })
                .map(|c| c.revision.main)
        };
        assert_eq!(
            (at(4), at(5), at(11), at(12)),
            (None, Some(5), Some(11), None)
        );
    }
}
