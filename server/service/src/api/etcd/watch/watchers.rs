//! The watchers of one watch stream, and how far each has come in the group's history.
//!
//! Two tasks serve a watcher:
//! - The *session* is the stream's own task, and owns this collection. It reads events from the history, and sends them to the client.
//! - The group's *dispatcher* compares changed keys with the watched ranges of all streams. Its *position* is the last revision that it
//!   has processed.
//!
//! A watcher alternates between them:
//! 1. While the watcher is *active*, the session reads the history for it, and calls `advance`.
//! 2. Once the watcher has reached the dispatcher's position, `wait_at_dispatcher` registers a *wait* for it.
//! 3. The dispatcher ends the wait at the first matching change, and `collect_woken` makes the watcher active again.
//!
//! An operation on one watcher never iterates over the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use multiraft_engine::types::GroupId;
use multiraft_proto::etcdserverpb::WatchCreateRequest;
use tokio::time::Instant;

use super::dispatcher::Dispatcher;
use super::filter::WatchFilter;
use super::index::Inbox;
use crate::admission::WatchCount;
use crate::admission::budget::Reservation;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The session reads the history for the watcher.
    Active,
    /// The watcher has received all events up to the dispatcher's position, and waits for a new change. `serial` identifies its wait.
    Waiting { serial: u64 },
    /// The watcher starts at a past revision, and the dispatcher scans the history for its first event. `serial` identifies its wait.
    Searching { serial: u64 },
    /// The node has cancelled the watcher. The watch id stays in use until the client also cancels the watcher, as in etcd.
    Cancelled,
}

/// One watch that a client has created.
pub(super) struct Watcher {
    pub filter: Arc<WatchFilter>,
    /// The watcher has received all events before this revision.
    pub next: i64,
    state: State,
    /// Whether the client has requested periodic progress notifications.
    pub wants_progress: bool,
    pub last_response: Instant,
    /// Whether the client has requested a past start revision, and the watcher has not advanced from it yet. Such a watcher is
    /// cancelled if that revision is compacted.
    pub needs_compaction_check: bool,
    /// The watcher's event counter and memory reservation. The session sets the field when it creates the watcher, and
    /// refuses a watcher for which no memory is left.
    pub accounting: Option<(Arc<WatchCount>, Reservation<GroupId>)>,
}

impl Watcher {
    /// Creates a watcher that starts at the requested revision, or after the group's `newest` revision if the request names none.
    pub fn new(request: &WatchCreateRequest, newest: i64) -> Self {
        Self {
            filter: Arc::new(WatchFilter::of(request)),
            next: match request.start_revision {
                0 => newest + 1, // no revision is requested
                start_revision => start_revision,
            },
            state: State::Active,
            wants_progress: request.progress_notify,
            last_response: Instant::now(),
            needs_compaction_check: (1..=newest).contains(&request.start_revision),
            accounting: None,
        }
    }

    /// Returns whether the watcher has received all events up to `position`, and continues at `position + 1`. Only such a watcher may
    /// get a progress notification.
    ///
    /// A watcher that starts at a later revision does not qualify. Its client would resume from the notification's revision, and so
    /// receive events from before the requested start.
    pub fn is_at(&self, position: i64) -> bool {
        match self.state {
            State::Active => self.next - 1 == position,
            // A waiting watcher's `next` is not updated, but no change from there up to the position has matched.
            State::Waiting { .. } => self.next - 1 <= position,
            State::Searching { .. } | State::Cancelled => false,
        }
    }

    pub fn has_ended(&self) -> bool {
        self.state == State::Cancelled
    }
}

/// The watchers of one stream, by watch id.
pub(super) struct Watchers {
    dispatcher: Arc<Dispatcher>,
    /// Receives the waits that the dispatcher has ended.
    inbox: Arc<Inbox>,
    all: BTreeMap<i64, Watcher>,
    /// The `next` revision and the id of each active watcher.
    active: BTreeSet<(i64, i64)>,
}

impl Watchers {
    pub fn new(dispatcher: Arc<Dispatcher>) -> Self {
        Self {
            dispatcher,
            inbox: Arc::default(),
            all: BTreeMap::new(),
            active: BTreeSet::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn contains(&self, id: i64) -> bool {
        self.all.contains_key(&id)
    }

    pub fn get_mut(&mut self, id: i64) -> Option<&mut Watcher> {
        self.all.get_mut(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (i64, &Watcher)> {
        self.all.iter().map(|(id, watcher)| (*id, watcher))
    }

    /// Returns each active watcher whose `next` revision is in `first..=last`, with its id, ordered by that revision.
    pub fn active(
        &self,
        first: i64,
        last: i64,
    ) -> impl DoubleEndedIterator<Item = (i64, &Watcher)> {
        let range =
            (first <= last).then(|| self.active.range((first, i64::MIN)..=(last, i64::MAX)));
        range
            .into_iter()
            .flatten()
            .map(|(_, id)| (*id, &self.all[id]))
    }

    pub fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// Adds a watcher. If it starts at a past revision, the dispatcher first searches the history for its first event.
    pub fn insert(&mut self, id: i64, mut watcher: Watcher) {
        let starts_in_past = watcher.needs_compaction_check;
        if starts_in_past {
            // As in etcd, "unsynced" means behind the newest changes.
            let serial = self.dispatcher.add_unsynced_wait(
                watcher.filter.range(),
                id,
                watcher.next,
                &self.inbox,
            );
            watcher.state = State::Searching { serial };
        } else {
            self.active.insert((watcher.next, id));
        }
        self.all.insert(id, watcher);
    }

    /// Removes a watcher, and returns whether it existed.
    pub fn remove(&mut self, id: i64) -> bool {
        self.cancel(id);
        self.all.remove(&id).is_some()
    }

    /// Stops a watcher's events, but keeps its id in use.
    pub fn cancel(&mut self, id: i64) {
        let Some(watcher) = self.all.get_mut(&id) else {
            return;
        };
        match std::mem::replace(&mut watcher.state, State::Cancelled) {
            State::Active => drop(self.active.remove(&(watcher.next, id))),
            State::Waiting { serial } | State::Searching { serial } => {
                self.dispatcher.cancel_wait(&watcher.filter.range(), serial);
            }
            // The watcher was cancelled before.
            State::Cancelled => {}
        }
    }

    /// Records that an active watcher has received all events before revision `next`.
    pub fn advance(&mut self, id: i64, next: i64) {
        if let Some(watcher) = self.all.get_mut(&id)
            && self.active.remove(&(watcher.next, id))
        {
            (watcher.next, watcher.needs_compaction_check) = (next, false);
            self.active.insert((next, id));
        }
    }

    /// Completes when a wait may have ended.
    pub async fn woken(&self) {
        self.inbox.notify.notified().await;
    }

    /// Marks the watchers whose waits have ended as active, and returns the number of those waits.
    ///
    /// The caller must read the dispatcher's position first, so that all waits that ended up to that position are collected.
    pub fn collect_woken(&mut self) -> usize {
        let ended = std::mem::take(&mut *self.inbox.ended.lock());
        for wait in &ended {
            if let Some(watcher) = self.all.get_mut(&wait.watch_id)
                // The serial number filters out the result of an earlier wait with the same watch id.
                && matches!(watcher.state, State::Waiting { serial } | State::Searching { serial } if serial == wait.serial)
            {
                watcher.needs_compaction_check = wait.needs_compaction_check;
                (watcher.next, watcher.state) = (wait.next, State::Active);
                self.active.insert((wait.next, wait.watch_id));
            }
        }
        ended.len()
    }

    /// Registers a wait at the dispatcher for each active watcher that has reached the dispatcher's position. The other watchers
    /// stay active.
    pub fn wait_at_dispatcher(&mut self) {
        // The loop begins with the watcher that is furthest ahead. It stops at the first one that is behind the position, for which
        // `add_synced_wait` returns `None`.
        while let Some(&(next, id)) = self.active.last()
            && let Some(watcher) = self.all.get_mut(&id)
            && let Some(serial) =
                self.dispatcher
                    .add_synced_wait(watcher.filter.range(), id, next, &self.inbox)
        {
            watcher.state = State::Waiting { serial };
            self.active.pop_last();
        }
    }
}

impl Drop for Watchers {
    fn drop(&mut self) {
        while let Some((&id, _)) = self.all.first_key_value() {
            self.remove(id);
        }
    }
}
