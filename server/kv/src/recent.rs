//! The newest changes of a group, in their order: those that the store lacks, and more for watchers.

use std::collections::VecDeque;
use std::sync::Arc;

use super::change::Change;
use super::rows::Revision;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Recent {
    changes: VecDeque<Recorded>,
    /// How many of them, from the oldest on, the store has.
    stored: usize,
    /// Of the stored ones.
    stored_bytes: usize,
    /// Of the others.
    unstored_bytes: usize,
    /// The newest changes at the last two calls of [`Self::age`], the earlier one first.
    marks: [Revision; 2],
    /// All changes behind this one are here.
    floor: Revision,
}

/// A change, and what its key was before: most watchers want both.
#[derive(Debug)]
struct Recorded {
    change: Arc<Change>,
    /// The change before of the same key, if that was in memory. Never a deletion.
    before: Option<Arc<Change>>,
}

impl Recorded {
    fn bytes(&self) -> usize {
        let before = self.before.as_ref();
        self.change.bytes() + before.map_or(0, |before| before.bytes())
    }
}

impl Recent {
    /// No change is in memory up to this revision.
    pub fn starting_after(main: i64) -> Self {
        Self {
            changes: VecDeque::new(),
            stored: 0,
            stored_bytes: 0,
            unstored_bytes: 0,
            marks: Default::default(),
            floor: Revision {
                main,
                sub: u32::MAX,
            },
        }
    }

    pub fn push(&mut self, change: Arc<Change>, before: Option<Arc<Change>>) {
        let recorded = Recorded { change, before };
        self.unstored_bytes += recorded.bytes();
        self.changes.push_back(recorded);
    }

    /// The memory that only a checkpoint can free.
    pub fn unstored_bytes(&self) -> usize {
        self.unstored_bytes
    }

    /// The memory of the stored changes.
    pub fn stored_bytes(&self) -> usize {
        self.stored_bytes
    }

    /// Whether [`Self::age`] has work left.
    pub fn needs_aging(&self) -> bool {
        let newest = self.changes.back();
        newest.is_some_and(|newest| newest.change.revision > self.marks[0])
    }

    /// Drops the previous values of the changes from before the last call. Watchers that keep up have sent those.
    pub fn age(&mut self) {
        let up_to = |mark| (self.changes).partition_point(|at| at.change.revision <= mark);
        let (first, end) = (up_to(self.marks[0]), up_to(self.marks[1]));
        for (at, recorded) in (first..).zip(self.changes.range_mut(first..end)) {
            let bytes = recorded.before.take().map_or(0, |before| before.bytes());
            if at < self.stored {
                self.stored_bytes -= bytes;
            } else {
                self.unstored_bytes -= bytes;
            }
        }
        let newest = self.changes.back().map(|newest| newest.change.revision);
        self.marks = [self.marks[1], newest.unwrap_or(self.marks[1])];
    }

    pub fn get(&self, revision: Revision) -> Option<&Arc<Change>> {
        Some(&self.find(revision)?.change)
    }

    /// The change of a key before the one of this revision.
    pub fn before(&self, revision: Revision) -> Option<&Arc<Change>> {
        self.find(revision)?.before.as_ref()
    }

    fn find(&self, revision: Revision) -> Option<&Recorded> {
        let at = |recorded: &Recorded| recorded.change.revision;
        let found = self.changes.binary_search_by_key(&revision, at);
        self.changes.get(found.ok()?)
    }

    /// What the store lacks.
    pub fn unstored(&self) -> impl ExactSizeIterator<Item = &Arc<Change>> {
        let unstored = self.changes.range(self.stored..);
        unstored.map(|recorded| &recorded.change)
    }

    /// The store has `count` more.
    pub fn on_stored(&mut self, count: usize) {
        let new = self.changes.range(self.stored..self.stored + count);
        let bytes = new.map(Recorded::bytes).sum::<usize>();
        self.stored_bytes += bytes;
        self.unstored_bytes -= bytes;
        self.stored += count;
    }

    /// Lets go of the oldest stored changes until no more than so many bytes are left of them.
    pub fn trim(&mut self, kept_bytes: usize) {
        while self.stored_bytes > kept_bytes
            && let Some(recorded) = self.changes.pop_front()
        {
            self.stored -= 1;
            self.stored_bytes -= recorded.bytes();
            self.floor = recorded.change.revision;
        }
        if self.changes.capacity() > 4 * self.changes.len() + 64 {
            self.changes.shrink_to_fit();
        }
    }

    /// All changes from revision `main` on; `None`: some are only in the store.
    pub fn since(&self, main: i64) -> Option<impl Iterator<Item = &Arc<Change>>> {
        if main <= self.floor.main {
            return None;
        }
        let first = self
            .changes
            .partition_point(|recorded| recorded.change.revision.main < main);
        let rest = self.changes.range(first..);
        Some(rest.map(|recorded| &recorded.change))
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
    fn previous_values_are_dropped_at_the_second_aging() {
        let mut recent = Recent::starting_after(1);
        let at = |main| Revision { main, sub: 0 };
        recent.push(change(2), Some(change(1)));
        recent.age();
        recent.push(change(3), Some(change(2)));
        assert_eq!(recent.unstored_bytes(), 4 * change(2).bytes());
        recent.age();
        assert!(recent.before(at(2)).is_none() && recent.before(at(3)).is_some());
        recent.on_stored(2);
        assert!(recent.needs_aging());
        recent.age();
        assert!(!recent.needs_aging());
        let bytes = (recent.unstored_bytes(), recent.stored_bytes());
        assert_eq!(bytes, (0, 2 * change(2).bytes()));
    }

    #[test]
    fn only_stored_changes_are_let_go() {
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
