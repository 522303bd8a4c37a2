//! Finds the first matching change for each unsynced watcher, which is a watcher that starts at a past revision.
//!
//! 1. The watcher's *session* (the task that serves its stream) registers a [`Wait`]: a request to be woken at the first change in
//!    the watcher's key range.
//! 2. The group's dispatcher task reads a chunk of the history at the revision that `next_scan` returns. It passes the changed keys
//!    to `scan`, so all waits in that chunk share one read.
//! 3. A wait with a matching change *ends*: it moves to its session's [`Inbox`]. The session then reads the events and sends them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;

use super::index::{Inbox, Index, Wait};
use super::ranges::KeyRange;

/// A wait, with its watcher's key range and its session's inbox.
type Entry = (KeyRange, Wait, Arc<Inbox>);

/// The waits of a group's unsynced watchers.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    /// The waits, keyed by `(next, serial)`. `next` is the first revision that is not yet scanned for the wait, and `serial` is
    /// the wait's unique id.
    waits: BTreeMap<(i64, u64), Entry>,
    /// The `next` revision of each wait in `waits`.
    next_by_serial: HashMap<u64, i64>,
}

impl Unsynced {
    pub fn insert(&mut self, range: KeyRange, wait: Wait, inbox: Arc<Inbox>) {
        self.next_by_serial.insert(wait.serial, wait.next);
        self.waits
            .insert((wait.next, wait.serial), (range, wait, inbox));
    }

    pub fn remove(&mut self, serial: u64) {
        if let Some(next) = self.next_by_serial.remove(&serial) {
            self.waits.remove(&(next, serial));
        }
    }

    /// Returns the revision at which the next scan starts: the highest `next` of any wait if `serves_least_behind`, and otherwise the
    /// lowest. The caller alternates between the two, so that a watcher that is slightly behind never waits for a long scan.
    pub fn next_scan(&self, serves_least_behind: bool) -> Option<i64> {
        let mut revisions = self.waits.keys().map(|(next, _)| *next);
        if serves_least_behind {
            revisions.next_back()
        } else {
            revisions.next()
        }
    }

    /// Removes and returns the first wait whose `next` revision is in `first..=last`.
    fn pop(&mut self, first: i64, last: i64) -> Option<Entry> {
        let (&(next, serial), _) = self.waits.range((first, 0)..).next()?;
        if next > last {
            return None;
        }
        self.next_by_serial.remove(&serial);
        self.waits.remove(&(next, serial))
    }

    /// Ends the waits at revision `from`, because the history cannot be read there. Each session then repeats the read, and so gets
    /// the error itself.
    pub fn wake_at(&mut self, from: i64) {
        while let Some((_, wait, inbox)) = self.pop(from, from) {
            inbox.end(wait);
        }
    }

    /// Scans the revisions `from..until`. `changed` lists their changes in order, as `(revision, key)`. `dispatcher_position` is the
    /// last revision that the dispatcher has processed for the up-to-date watchers.
    ///
    /// Each wait whose `next` revision is in `from..until` takes part, and the number of those waits is returned:
    ///
    /// - A wait with a matching change ends at its first match.
    /// - A wait without a match also ends if the scan includes `dispatcher_position` or lies after it. Its watcher has caught up.
    /// - Any other wait stays, and continues at `until`.
    pub fn scan(
        &mut self,
        from: i64,
        changed: &[(i64, Bytes)],
        until: i64,
        dispatcher_position: i64,
    ) -> usize {
        // An `Index` finds waits by key. Its `wake` methods end the waits and remove them.
        let (mut participating, mut count) = (Index::default(), 0);
        let keys = changed.iter().map(|(revision, key)| (*revision, Some(key)));
        // Each wait joins `participating` when the loop reaches its revision, so that it matches no earlier change. The final item has
        // no key, and only adds the waits that start after the last change.
        for (revision, key) in keys.chain([(until - 1, None)]) {
            while let Some((range, wait, inbox)) = self.pop(from, revision) {
                // The dispatcher has just read the wait's `next` revision, so the session need not check that it is uncompacted.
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
        let has_caught_up = until > dispatcher_position;
        if has_caught_up {
            participating.wake_all(until);
        } else {
            for (range, wait, inbox) in participating.into_waits() {
                self.insert(
                    range,
                    Wait {
                        next: until,
                        ..wait
                    },
                    inbox,
                );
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
    fn a_scan_matches_only_the_waits_in_its_revision_range() {
        let (mut unsynced, inbox) = (Unsynced::default(), Arc::<Inbox>::default());
        // The key and the start revision of each wait. The position in the list is its serial number.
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

        // The wait that is least behind can be scanned before the wait that is most behind.
        assert_eq!(
            [true, false].map(|serves_least_behind| unsynced.next_scan(serves_least_behind)),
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
