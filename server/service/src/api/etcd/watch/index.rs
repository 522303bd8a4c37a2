//! An index, by key range, of the watchers that wait for a change. The group's dispatcher task looks up each changed key in it.
//!
//! A watcher that has received all its events registers a [`Wait`] here. A change in the watcher's range ends the wait, which then
//! moves to the [`Inbox`] of the watcher's session. A session serves one client's watch stream.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use interavl::IntervalTree;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::ranges::{Edge, KeyRange, single};

/// A watcher's registration for its next matching change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Wait {
    /// An id that is unique in the group. A wait can end just before its session cancels it, and so still reach the inbox. The
    /// session recognizes such a stale wait by this id.
    pub serial: u64,
    pub watch_id: i64,
    /// The watcher has received all its events before this revision.
    pub next: i64,
    /// Whether the session must still check that revision `next` is not compacted, because no read has confirmed this yet.
    pub needs_compaction_check: bool,
}

/// The ended waits that one session has not collected yet.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    pub ended: Mutex<Vec<Wait>>,
    pub notify: Notify,
}

/// The waits for one key range, by serial number, each with its session's inbox.
type Waits = BTreeMap<u64, (Wait, Arc<Inbox>)>;

/// The waits by key range. A wait leaves the index when it ends, so a batch of changes visits each watcher at most once.
#[derive(Debug, Default)]
pub(super) struct Index(IntervalTree<Edge, Waits>);

impl Inbox {
    /// Delivers an ended wait, and wakes the session.
    pub fn end(&self, wait: Wait) {
        self.ended.lock().push(wait);
        self.notify.notify_one();
    }
}

impl Index {
    pub fn is_empty(&self) -> bool {
        // Only an empty tree has no highest end point.
        self.0.max_interval_end().is_none()
    }

    pub fn insert(&mut self, range: KeyRange, wait: Wait, inbox: &Arc<Inbox>) {
        let waits = self.0.entry(range).or_default();
        waits.insert(wait.serial, (wait, Arc::clone(inbox)));
    }

    pub fn remove(&mut self, range: &KeyRange, serial: u64) {
        if let Some(waits) = self.0.get_mut(range)
            && waits.remove(&serial).is_some()
            && waits.is_empty()
        {
            self.0.remove(range);
        }
    }

    /// Returns the waits that have not ended.
    pub fn into_waits(self) -> impl Iterator<Item = (KeyRange, Wait, Arc<Inbox>)> {
        self.0.into_iter().flat_map(|(range, waits)| {
            waits
                .into_values()
                .map(move |(wait, inbox)| (range.clone(), wait, inbox))
        })
    }

    /// Ends the waits for a key that changed at `revision`. The caller must pass keys in the order of their changes.
    pub fn wake(&mut self, revision: i64, key: &Bytes) {
        let key = single(key);
        let matching = self.0.iter_overlaps(&key).map(|(range, _)| range.clone());
        for range in matching.collect::<Vec<_>>() {
            end_waits(self.0.remove(&range).unwrap_or_default(), revision);
        }
    }

    /// Ends all waits. The caller guarantees that none of them has a matching change before `revision`.
    pub fn wake_all(&mut self, revision: i64) {
        for (_, waits) in std::mem::take(&mut self.0) {
            end_waits(waits, revision);
        }
    }
}

/// Delivers `waits` to their inboxes. Each watcher continues at `revision`, or at its own start revision if that is later.
fn end_waits(waits: Waits, revision: i64) {
    for (wait, inbox) in waits.into_values() {
        let next = wait.next.max(revision);
        inbox.end(Wait { next, ..wait });
    }
}
