//! Wakes watchers when their keys change. Each watched group has one dispatcher task.
//!
//! A session, which serves one client's watch stream, registers a [`Wait`] for each watcher that needs its next event. The
//! dispatcher matches changed keys against the ranges of these waits. At the first match, the wait *ends*: the dispatcher puts
//! the wait and the matching revision into the session's inbox. The session then reads the events itself, so a client that does not
//! read costs the dispatcher nothing.
//!
//! The dispatcher's *position* is the last revision whose changes it has compared with the waits. As in etcd, there are two kinds of waits:
//! - A *synced* wait starts after the position, and is compared with each new change.
//! - An *unsynced* wait starts at a past revision, and is served by a separate scan of the history.
//!
//! The task runs one loop for each kind: `match_new_changes` and `scan_for_unsynced`.
//!
//! Invariant: a synced wait has no matching change from its start revision up to the position.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use multiraft_engine::types::GroupId;
use parking_lot::Mutex;
use tokio::sync::{Notify, SetOnce, watch};
use tokio::task::AbortHandle;

use super::CHUNK_BYTES;
use super::backlog::Backlogs;
use super::index::{Inbox, Index, Wait};
use super::ranges::KeyRange;
use super::unsynced::Unsynced;
use crate::admission::{Cost, Lane, PendingCost};
use crate::groups::{Backend, Gate};

/// The dispatchers of a node. Each dispatcher lives as long as its group has a session.
#[derive(Debug, Default)]
pub(super) struct Dispatchers {
    by_group: Mutex<HashMap<GroupId, Weak<Dispatcher>>>,
    backlogs: Arc<Backlogs>,
}

/// The handle of one group's dispatcher task. Dropping it ends the task.
#[derive(Debug)]
pub(super) struct Dispatcher {
    /// The unread responses of the watch streams of all groups. All groups share one memory budget for them.
    pub backlogs: Arc<Backlogs>,
    shared: Arc<Shared>,
    task: AbortHandle,
}

/// The state that the dispatcher's task shares with the sessions.
#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// The dispatcher's position. The value changes only while `state` is locked. The receivers are notified whenever the
    /// state machine announces a revision, even if the position stays the same.
    position: watch::Sender<i64>,
    /// Notified when a wait is added to `State::unsynced`.
    unsynced_added: Notify,
    /// Set when the group has left this node.
    closed: SetOnce<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The waits for changes after the position, indexed by key range.
    synced: Index,
    /// The waits that start at a past revision.
    unsynced: Unsynced,
    /// The serial number of the newest wait. A serial number identifies a wait within its group.
    last_serial: u64,
}

/// The keys that changed in a run of consecutive, complete revisions.
struct ChangedKeys {
    /// Each changed key with its revision, in the order of the changes.
    changed: Vec<(i64, Bytes)>,
    /// The first revision after the run.
    next: i64,
}

impl Dispatchers {
    /// Returns a group's dispatcher, and starts one if none is running.
    pub fn of<B: Backend>(&self, gate: &Gate<B>, group: GroupId) -> Arc<Dispatcher> {
        let mut dispatchers = self.by_group.lock();
        let existing = dispatchers.get(&group).and_then(Weak::upgrade);
        if let Some(existing) = existing.filter(|existing| !existing.shared.closed.initialized()) {
            return existing;
        }
        // Remove the entries of ended dispatchers before the map has to grow.
        if dispatchers.len() == dispatchers.capacity() {
            dispatchers.retain(|_, dispatcher| dispatcher.strong_count() > 0);
        }
        let shared = Arc::<Shared>::default();
        // This channel announces each new revision of the group.
        let revisions = gate.backend().machine().subscribe_to_revisions(group);
        let task = tokio::spawn(Arc::clone(&shared).run(gate.clone(), group, revisions));
        let new = Arc::new(Dispatcher {
            backlogs: Arc::clone(&self.backlogs),
            shared,
            task: task.abort_handle(),
        });
        dispatchers.insert(group, Arc::downgrade(&new));
        new
    }
}

impl Drop for Dispatcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Dispatcher {
    /// Subscribes to the position. The waits that end at a revision are in their inboxes before that revision is published.
    pub fn position(&self) -> watch::Receiver<i64> {
        self.shared.position.subscribe()
    }

    /// Reports that the group has reached `revision`. The position skips to it if there is no synced wait.
    pub fn observe(&self, revision: i64) {
        if revision > *self.shared.position.borrow() {
            self.shared.try_skip_to(revision);
        }
    }

    /// Adds a synced wait for the first change from revision `next` on, and returns the wait's serial number. Returns `None` if the
    /// position has already reached `next`.
    pub fn add_synced_wait(
        &self,
        range: KeyRange,
        watch_id: i64,
        next: i64,
        inbox: &Arc<Inbox>,
    ) -> Option<u64> {
        let mut state = self.shared.state.lock();
        (next > *self.shared.position.borrow()).then(|| {
            let needs_compaction_check = false;
            let wait = state.new_wait(watch_id, next, needs_compaction_check);
            state.synced.insert(range, wait, inbox);
            wait.serial
        })
    }

    /// Adds an unsynced wait, which starts at the past revision `next`, and returns its serial number. Without a match, the wait ends
    /// when the scan of the history has passed the position.
    pub fn add_unsynced_wait(
        &self,
        range: KeyRange,
        watch_id: i64,
        next: i64,
        inbox: &Arc<Inbox>,
    ) -> u64 {
        let mut state = self.shared.state.lock();
        let needs_compaction_check = true; // a past revision may be compacted
        let wait = state.new_wait(watch_id, next, needs_compaction_check);
        state.unsynced.insert(range, wait, Arc::clone(inbox));
        self.shared.unsynced_added.notify_one();
        wait.serial
    }

    /// Cancels a wait.
    pub fn cancel_wait(&self, range: &KeyRange, serial: u64) {
        let mut state = self.shared.state.lock();
        state.synced.remove(range, serial);
        state.unsynced.remove(serial);
    }

    /// Completes when the group has left this node.
    pub async fn closed(&self) {
        self.shared.closed.wait().await;
    }
}

impl State {
    /// Creates a wait with the next serial number.
    fn new_wait(&mut self, watch_id: i64, next: i64, needs_compaction_check: bool) -> Wait {
        self.last_serial += 1;
        Wait {
            serial: self.last_serial,
            watch_id,
            next,
            needs_compaction_check,
        }
    }
}

impl Shared {
    /// Runs the dispatcher's task until the group leaves this node. `revisions` announces each new revision of the group.
    async fn run<B: Backend>(
        self: Arc<Self>,
        gate: Gate<B>,
        group: GroupId,
        revisions: watch::Receiver<i64>,
    ) {
        let new_reader = || Reader {
            gate: &gate,
            group,
            pending_cost: PendingCost::default(),
        };
        let (mut new_changes_reader, mut history_reader) = (new_reader(), new_reader());
        tokio::select! {
            () = self.match_new_changes(&mut new_changes_reader, revisions) => {}
            () = self.scan_for_unsynced(&mut history_reader) => {}
        }
        self.closed.set(()).ok(); // cannot fail, because only this task sets `closed`
    }

    /// Advances the position without reading the changes, if there is no synced wait. Returns whether it has done so.
    fn try_skip_to(&self, revision: i64) -> bool {
        let state = self.state.lock();
        let is_unwatched = state.synced.is_empty();
        if is_unwatched {
            self.advance(revision);
        }
        is_unwatched
    }

    /// Raises the position to at least `revision`. The caller must hold the lock of `state`.
    fn advance(&self, revision: i64) {
        self.position
            .send_modify(|position| *position = revision.max(*position));
    }

    /// Matches each new change, until the group leaves this node.
    async fn match_new_changes<B: Backend>(
        &self,
        reader: &mut Reader<'_, B>,
        mut revisions: watch::Receiver<i64>,
    ) {
        loop {
            let newest = *revisions.borrow_and_update();
            while !self.try_skip_to(newest) {
                let from = *self.position.borrow() + 1;
                // Each synced watcher has all its events up to the position, so it may also get changes that are compacted but still
                // in memory.
                let needs_compaction_check = false;
                let keys = reader.read(from, needs_compaction_check).await;
                let should_read_again = self.dispatch(keys, from, newest);
                if !should_read_again {
                    break;
                }
            }
            if revisions.changed().await.is_err() {
                return;
            }
        }
    }

    /// Wakes the watchers that match `keys`, which were read from revision `from` on, and advances the position. Returns whether
    /// the caller should read again: this read has made progress, and changes up to `newest` remain.
    ///
    /// `keys` is `None` if the read has failed.
    fn dispatch(&self, keys: Option<ChangedKeys>, from: i64, newest: i64) -> bool {
        let mut state = self.state.lock();
        let position = *self.position.borrow();
        let Some(ChangedKeys { changed, next }) = keys else {
            // The read failed. Each woken session then gets the same error from its own read, and reports it to its client.
            state.synced.wake_all(position + 1);
            self.advance(newest);
            return false;
        };
        // `observe` may have moved the position during the read.
        for (revision, key) in changed.iter().filter(|(revision, _)| *revision > position) {
            state.synced.wake(*revision, key);
        }
        self.advance(next - 1);
        let (has_progressed, has_more_changes) = (from < next, next <= newest);
        has_progressed && has_more_changes
    }

    /// Scans the history for the unsynced watchers, one chunk at a time. The scan alternates between the watcher that is least
    /// behind and the one that is most behind, so a resuming client never waits for a long scan.
    async fn scan_for_unsynced<B: Backend>(&self, reader: &mut Reader<'_, B>) {
        for serves_least_behind in [true, false].into_iter().cycle() {
            let from = self.state.lock().unsynced.next_scan(serves_least_behind);
            let Some(from) = from else {
                self.unsynced_added.notified().await;
                continue;
            };
            let position = *self.position.borrow();
            let needs_compaction_check = true;
            if let Some(keys) = reader
                .read(from, needs_compaction_check)
                .await
                .filter(|keys| keys.next > from)
            {
                // `scan` ends each wait that matches a key or has caught up with `position`. It returns how many waits it has examined.
                let wait_count =
                    self.state
                        .lock()
                        .unsynced
                        .scan(from, &keys.changed, keys.next, position);
                reader.charge(Cost::of_waking(wait_count)).await;
            } else {
                // The read has failed, or revision `from` is compacted or not on this replica yet. The woken sessions learn the cause
                // from their own reads.
                self.state.lock().unsynced.wake_at(from);
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Reads changed keys, and charges the work to the group's rate limit.
struct Reader<'a, B> {
    /// Gives access to the state machine, and to the group's rate limit.
    gate: &'a Gate<B>,
    group: GroupId,
    /// The cost of work that has not been charged to the rate limit yet.
    pending_cost: PendingCost,
}

impl<B: Backend> Reader<'_, B> {
    /// Reads the keys changed from revision `from` on. Returns `None` if the read fails, or if that revision is compacted. Without
    /// `needs_compaction_check`, compacted changes are still returned as long as they are in memory.
    async fn read(&mut self, from: i64, needs_compaction_check: bool) -> Option<ChangedKeys> {
        let (gate, group) = (self.gate, self.group);
        let machine = gate.backend().machine();
        // Both calls read only memory, and return `None` if the store is needed. `changes_now` refuses a compacted revision.
        // An existing watcher continues an earlier read, and may get a compacted revision whose changes are still in memory.
        let in_memory = if needs_compaction_check {
            machine.changes_now(group, from)
        } else {
            machine.changes_for_existing_watcher_now(group, from)
        };
        let keys = if let Some(recent) = in_memory {
            let recent = recent.ok()?;
            let changes = recent.changes.iter();
            ChangedKeys {
                changed: changes
                    .map(|change| (change.revision.main, change.kv.key.clone()))
                    .collect(),
                next: recent.next,
            }
        } else {
            // The changes are not in memory, so read them from the store on a blocking thread.
            let read = gate.ask_on(Lane::Watches, group, move |machine| {
                let mut changed = Vec::new();
                // Only the keys are needed, so return false to skip each value.
                let mut record = |revision, key: &Bytes, _size| {
                    changed.push((revision, key.clone()));
                    false
                };
                let read = machine.changes_where(
                    group,
                    from,
                    needs_compaction_check,
                    CHUNK_BYTES,
                    &mut record,
                )?;
                Ok(read.ok().map(|read| ChangedKeys {
                    changed,
                    next: read.next,
                }))
            });
            // The first `?` handles a failed read, and the second a compacted revision.
            read.await.ok()??
        };
        self.charge(Cost::of_waking(keys.changed.len())).await;
        Some(keys)
    }

    async fn charge(&mut self, cost: Cost) {
        self.pending_cost
            .add(&self.gate.tenant(self.group), cost)
            .await;
    }
}
