//! The watchers of one stream, and their positions in the history.
//!
//! A watcher is either due, and its session reads the history for it, or it waits at the group's dispatcher. No operation for one
//! watcher looks at the others.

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
    Due,
    /// It has had all events up to the dispatcher's position. The number is that of its wait.
    Waiting(u64),
    /// The dispatcher scans the past for its first event.
    Searching(u64),
    /// It was cancelled by the node. Its id is taken until the client cancels it too, as in etcd.
    Ended,
}

pub(super) struct Watcher {
    pub filter: Arc<WatchFilter>,
    /// It has had all events before this revision.
    pub next: i64,
    state: State,
    pub wants_progress: bool,
    pub last_response: Instant,
    /// It is still at the past revision that its client named, which is refused if it is compacted.
    pub is_new: bool,
    /// Its events and its memory, once it is created.
    pub counted: Option<(Arc<WatchCount>, Reservation<GroupId>)>,
}

impl Watcher {
    /// From the revision that a client wants, or from what comes after `newest`.
    pub fn new(request: &WatchCreateRequest, newest: i64) -> Self {
        Self {
            filter: Arc::new(WatchFilter::of(request)),
            next: match request.start_revision {
                0 => newest + 1,
                first => first,
            },
            state: State::Due,
            wants_progress: request.progress_notify,
            last_response: Instant::now(),
            is_new: (1..=newest).contains(&request.start_revision),
            counted: None,
        }
    }

    /// Whether it has had all events up to the position, and waits for the next revision. Only then may it get a progress
    /// notification: a client that watches from a later revision would resume before that one.
    pub fn is_at(&self, position: i64) -> bool {
        match self.state {
            State::Due => self.next - 1 == position,
            State::Waiting(_) => self.next - 1 <= position,
            State::Searching(_) | State::Ended => false,
        }
    }

    pub fn has_ended(&self) -> bool {
        self.state == State::Ended
    }
}

/// See the module's documentation.
pub(super) struct Watchers {
    dispatcher: Arc<Dispatcher>,
    inbox: Arc<Inbox>,
    all: BTreeMap<i64, Watcher>,
    /// The revision and the id of each watcher that is due.
    due: BTreeSet<(i64, i64)>,
}

impl Watchers {
    pub fn new(dispatcher: Arc<Dispatcher>) -> Self {
        Self {
            dispatcher,
            inbox: Arc::default(),
            all: BTreeMap::new(),
            due: BTreeSet::new(),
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

    /// The due watchers at these revisions, by revision.
    pub fn due(&self, first: i64, last: i64) -> impl DoubleEndedIterator<Item = (i64, &Watcher)> {
        let range = (first <= last).then(|| self.due.range((first, i64::MIN)..=(last, i64::MAX)));
        range
            .into_iter()
            .flatten()
            .map(|(_, id)| (*id, &self.all[id]))
    }

    pub fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub fn insert(&mut self, id: i64, mut watcher: Watcher) {
        if watcher.is_new {
            let serial =
                self.dispatcher
                    .search(watcher.filter.range(), id, watcher.next, &self.inbox);
            watcher.state = State::Searching(serial);
        } else {
            self.due.insert((watcher.next, id));
        }
        self.all.insert(id, watcher);
    }

    /// Returns whether there was such a watcher.
    pub fn remove(&mut self, id: i64) -> bool {
        self.end(id);
        self.all.remove(&id).is_some()
    }

    /// The watcher gets no more events.
    pub fn end(&mut self, id: i64) {
        let Some(watcher) = self.all.get_mut(&id) else {
            return;
        };
        match std::mem::replace(&mut watcher.state, State::Ended) {
            State::Due => drop(self.due.remove(&(watcher.next, id))),
            State::Waiting(serial) | State::Searching(serial) => {
                self.dispatcher.cancel_wait(&watcher.filter.range(), serial);
            }
            State::Ended => {}
        }
    }

    /// A due watcher has had all events before this revision.
    pub fn advance(&mut self, id: i64, next: i64) {
        if let Some(watcher) = self.all.get_mut(&id)
            && self.due.remove(&(watcher.next, id))
        {
            (watcher.next, watcher.is_new) = (next, false);
            self.due.insert((next, id));
        }
    }

    /// Returns when a wait may have ended.
    pub async fn woken(&self) {
        self.inbox.notify.notified().await;
    }

    /// Makes the watchers due whose waits have ended, and returns how many. The caller has read the dispatcher's position before.
    pub fn collect_woken(&mut self) -> usize {
        let ended = std::mem::take(&mut *self.inbox.ended.lock());
        for wait in &ended {
            if let Some(watcher) = self.all.get_mut(&wait.watch_id)
                && matches!(watcher.state, State::Waiting(serial) | State::Searching(serial) if serial == wait.serial)
            {
                watcher.is_new = wait.is_new;
                (watcher.next, watcher.state) = (wait.next, State::Due);
                self.due.insert((wait.next, wait.watch_id));
            }
        }
        ended.len()
    }

    /// Lets the due watchers wait that the dispatcher has not passed.
    pub fn park(&mut self) {
        while let Some(&(next, id)) = self.due.last()
            && let Some(watcher) = self.all.get_mut(&id)
            && let Some(serial) =
                self.dispatcher
                    .wait(watcher.filter.range(), id, next, &self.inbox)
        {
            watcher.state = State::Waiting(serial);
            self.due.pop_last();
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
