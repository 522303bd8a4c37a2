//! Unsynced watchers: those that start at a past revision.
//!
//! They share one scan of the history, which finds the first match of each watcher whose start revision it passes.
//!
//! A [`Wait`] is a watcher's registration for its next match. When it ends, it is put into the [`Inbox`] of the session that
//! serves the watcher's stream.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;

use super::index::{Inbox, Index, Wait};
use super::ranges::KeyRange;

/// The waits of a group's unsynced watchers.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    /// The waits, keyed by the revision that each has reached and by its serial number.
    waits: BTreeMap<(i64, u64), (KeyRange, Wait, Arc<Inbox>)>,
    /// The revision of each wait in `waits`, by serial number.
    revisions: HashMap<u64, i64>,
}

impl Unsynced {
    pub fn insert(&mut self, range: KeyRange, wait: Wait, inbox: Arc<Inbox>) {
        self.revisions.insert(wait.serial, wait.next);
        self.waits
            .insert((wait.next, wait.serial), (range, wait, inbox));
    }

    pub fn remove(&mut self, serial: u64) {
        if let Some(next) = self.revisions.remove(&serial) {
            self.waits.remove(&(next, serial));
        }
    }

    /// Returns the revision of the watcher that is least behind if `is_newest`, and otherwise of the one that is most behind.
    pub fn next_scan(&self, is_newest: bool) -> Option<i64> {
        let mut revisions = self.waits.keys().map(|(next, _)| *next);
        if is_newest {
            revisions.next_back()
        } else {
            revisions.next()
        }
    }

    /// Removes and returns the first wait whose revision is in `first..=last`.
    fn pop(&mut self, first: i64, last: i64) -> Option<(KeyRange, Wait, Arc<Inbox>)> {
        let (&key, _) = self
            .waits
            .range((first, 0)..)
            .next()
            .filter(|((next, _), _)| *next <= last)?;
        self.revisions.remove(&key.1);
        self.waits.remove(&key)
    }

    /// Ends the waits at revision `from`, from which the history cannot be read. Each session then gets the error from its own
    /// read.
    pub fn wake_at(&mut self, from: i64) {
        while let Some((_, wait, inbox)) = self.pop(from, from) {
            inbox.end(wait);
        }
    }

    /// Matches the keys of the revisions `from..next`, and returns the number of waits that took part.
    ///
    /// A wait ends at its first match, or when it has passed the revision `dispatcher_position`.
    pub fn scan(
        &mut self,
        from: i64,
        changed: &[(i64, Bytes)],
        next: i64,
        dispatcher_position: i64,
    ) -> usize {
        let (mut participating, mut count) = (Index::default(), 0);
        let keys = changed.iter().map(|(revision, key)| (*revision, Some(key)));
        // The final item has no key. It adds the waits that start after the last change.
        for (revision, key) in keys.chain([(next - 1, None)]) {
            while let Some((range, wait, inbox)) = self.pop(from, revision) {
                participating.insert(
                    range,
                    Wait {
                        needs_compaction_check: false,
                        ..wait
                    },
                    &inbox,
                );
                count += 1;
            }
            if let Some(key) = key {
                participating.wake(revision, key);
            }
        }
        if next > dispatcher_position {
            participating.wake_all(next);
        } else {
            for (range, wait, inbox) in participating.into_waits() {
                self.insert(range, Wait { next, ..wait }, inbox);
            }
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::etcd::watch::ranges::single;

    #[test]
    fn a_scan_serves_the_waits_that_it_passes_and_no_others() {
        let (mut unsynced, inbox) = (Unsynced::default(), Arc::<Inbox>::default());
        let starts = [
            ("a", 1),
            ("a", 10),
            ("a", 12),
            ("b", 11),
            ("b", 13),
            ("a", 90),
        ];
        for (serial, (key, next)) in (0..).zip(starts) {
            let wait = Wait {
                serial,
                watch_id: 0,
                next,
                needs_compaction_check: true,
            };
            unsynced.insert(single(&key.into()), wait, Arc::clone(&inbox));
        }
        let ended = || -> Vec<_> {
            let ended = std::mem::take(&mut *inbox.ended.lock());
            ended
                .iter()
                .map(|wait| (wait.serial, wait.next, wait.needs_compaction_check))
                .collect()
        };
        unsynced.remove(4);
        let changed = [(11, "a".into()), (14, "a".into())];
        assert_eq!(unsynced.scan(10, &changed, 20, 99), 3);
        assert_eq!(ended(), [(1, 11, false), (2, 14, false)]);

        // The newest one need not wait for the oldest.
        assert_eq!(
            [true, false].map(|is_newest| unsynced.next_scan(is_newest)),
            [Some(90), Some(1)]
        );
        unsynced.scan(90, &[], 100, 99);
        unsynced.wake_at(1);
        assert_eq!(ended(), [(5, 100, false), (0, 1, true)]);

        assert_eq!(unsynced.next_scan(false), Some(20));
        unsynced.remove(3);
        assert_eq!(unsynced.next_scan(false), None);
    }
}
