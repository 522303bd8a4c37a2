//! The keeper: a thread that carries what is new in the groups' memory into the store.
//!
//! ```text
//! apply ─▶ queue of groups ─▶ keeper ── all that is new of a group, and how far it is applied, as one batch ─▶ store
//!   ▲ waits while too much is new      └── then: forgets compacted history, and values beyond their limit
//! ```
//! Rows of one batch are never of half an entry: they are taken with the group locked.
//!
//! Locks are taken in this order: the keeper's (`storing`), a group's memory, the queue's own. Whoever waits for room
//! on the disk holds none of them, but for an apply call whose store is opened anew: it waits for that alone.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use multiraft_engine::types::{GroupId, Index};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::Inner;
use crate::change::Change;
use crate::digest::Digest;
use crate::error::{KvError, StoreError};
use crate::group::Group;
use crate::keys::Dropped;
use crate::lease::checkpoint::Checkpoint;
use crate::rows::{GroupState, Revision};
use crate::store::Batch;

/// How long what is new may wait, so that many changes share a batch.
const STORE_PERIOD: Duration = Duration::from_millis(100);
/// New bytes that do not wait.
const SOON_BYTES: usize = 4 << 20;
/// New bytes with which the apply stage waits.
const MOST_BYTES: usize = 64 << 20;
/// Bytes of stored changes that stay in memory for watchers, of all groups together.
const RECENT_BYTES: usize = 16 << 20;
/// The same for one group at most.
const MOST_RECENT_BYTES: usize = 1 << 20;
/// Steps of tidying in one round.
const TIDY_STEPS: usize = 64;
/// Dropped changes of a group with which their rows are deleted before more are dropped.
const MOST_DROPPED: usize = 16 << 10;

/// What the keeper has to do.
#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    news: Condvar,
    room: Condvar,
    /// One batch at a time; held also by whoever replaces a group's rows.
    storing: Mutex<()>,
    /// The last group whose values were let go.
    evicted: Mutex<Option<GroupId>>,
}

#[derive(Default)]
struct Waiting {
    /// The groups of which something is new.
    groups: BTreeSet<GroupId>,
    bytes: usize,
    /// The groups of which history is to be forgotten.
    unswept: BTreeSet<GroupId>,
    /// There are more values in memory than may be.
    is_crowded: bool,
    has_failed: bool,
    is_closed: bool,
}

impl Waiting {
    fn is_idle(&self) -> bool {
        self.groups.is_empty() && self.unswept.is_empty() && !self.is_crowded
    }
}

impl Queue {
    /// Something of a group is new.
    pub fn note(&self, group: GroupId, bytes: usize) {
        self.tell(|waiting| {
            waiting.groups.insert(group);
            waiting.bytes += bytes;
        });
    }

    /// There is something to do.
    fn tell(&self, change: impl FnOnce(&mut Waiting)) {
        let mut waiting = self.waiting.lock();
        let (was_idle, were_few) = (waiting.is_idle(), waiting.bytes < SOON_BYTES);
        change(&mut waiting);
        if was_idle || (were_few && waiting.bytes >= SOON_BYTES) {
            self.news.notify_one();
        }
    }

    /// The keeper ends.
    pub fn close(&self) {
        self.waiting.lock().is_closed = true;
        self.news.notify_all();
        self.room.notify_all();
    }

    /// While this is held, the store gets nothing of what is new.
    pub fn pause(&self) -> MutexGuard<'_, ()> {
        self.storing.lock()
    }

    /// Waits until there is something to do and it is time for it. False: the machine is closed.
    fn wait(&self) -> bool {
        let mut waiting = self.waiting.lock();
        while waiting.is_idle() && !waiting.is_closed {
            self.news.wait(&mut waiting);
        }
        let deadline = Instant::now() + STORE_PERIOD;
        while waiting.bytes < SOON_BYTES && !waiting.is_closed {
            if self.news.wait_until(&mut waiting, deadline).timed_out() {
                break;
            }
        }
        !waiting.is_closed
    }
}

/// What is new of a group.
struct News {
    id: GroupId,
    state: GroupState,
    changes: Vec<Arc<Change>>,
    digest: Digest,
    settings: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    dropped: Vec<Dropped>,
    checkpoint: Option<Checkpoint>,
}

impl News {
    /// `None`: a reader has found no such group.
    fn take(group: &mut Group) -> Option<Self> {
        let is_begun = group.state.applied > Index::ZERO;
        is_begun.then(|| Self {
            id: group.id,
            state: group.state,
            changes: group.recent.unstored().cloned().collect(),
            digest: group.digest(),
            settings: group.settings.take_unstored(),
            dropped: group.dropped.clone(),
            checkpoint: group.leases.clock.take_unstored(),
        })
    }

    fn add_to(&self, batch: &mut Batch<'_>) {
        let dropped = self.dropped.iter().map(|dropped| dropped.revision);
        let dropped: BTreeSet<Revision> = dropped.collect();
        let kept = |change: &&Arc<Change>| !dropped.contains(&change.revision);
        for change in self.changes.iter().filter(kept) {
            batch.put_change(self.id, change);
        }
        for &dropped in &self.dropped {
            batch.remove_change(self.id, dropped);
        }
        for (key, value) in &self.settings {
            batch.put_setting(self.id, key, value.as_deref());
        }
        if let Some(checkpoint) = &self.checkpoint {
            batch.put_checkpoint(self.id, checkpoint);
        }
        batch.put_state(self.id, self.state, self.digest);
    }

    /// The store has not taken it: it is new again.
    fn give_back(self, group: &mut Group) {
        let keys = self.settings.into_iter().map(|(key, _)| key);
        group.settings.mark_unstored(keys);
        if self.checkpoint.is_some() {
            group.leases.clock.mark_unstored();
        }
    }
}

impl Inner {
    pub(super) fn spawn_keeper(self: &Arc<Self>) -> io::Result<JoinHandle<()>> {
        let inner = Arc::clone(self);
        let keeper = std::thread::Builder::new().name("kv-keeper".to_owned());
        keeper.spawn(move || inner.keep())
    }

    /// What compaction has left to do of a group is done soon.
    pub(super) fn sweep_soon(&self, group: &Group) {
        if group.is_unswept() {
            self.queue.tell(|waiting| {
                waiting.unswept.insert(group.id);
            });
        }
    }

    /// Values are let go soon, if there are too many.
    pub(super) fn evict_soon(&self) {
        if self.is_crowded() {
            self.queue.tell(|waiting| waiting.is_crowded = true);
        }
    }

    fn is_crowded(&self) -> bool {
        self.cached.bytes() > self.cached_limit
    }

    /// Until the machine is closed, or the store fails.
    fn keep(&self) {
        while self.queue.wait() {
            if let Err(error) = self.keep_once() {
                tracing::error!(%error, "the key-value store takes nothing more");
                let mut waiting = self.queue.waiting.lock();
                waiting.has_failed = true;
                self.queue.room.notify_all();
                return;
            }
        }
    }

    /// All that there is to do now, but for what takes long.
    pub(super) fn keep_once(&self) -> Result<(), KvError> {
        self.store_news()?;
        self.sweep();
        self.evict();
        Ok(())
    }

    /// The apply stage waits while too much is new. If the store has failed, this says why, or does what the keeper did.
    pub(super) fn wait_for_room(&self) -> Result<(), KvError> {
        let mut waiting = self.queue.waiting.lock();
        while waiting.bytes > MOST_BYTES && !waiting.has_failed && !waiting.is_closed {
            self.queue.room.wait(&mut waiting);
        }
        let has_failed = waiting.has_failed;
        drop(waiting);
        if has_failed {
            self.keep_once()?;
        }
        Ok(())
    }

    /// Puts all that is new now into the store, without a sync. Waits for a disk that is full.
    pub(super) fn store_news(&self) -> Result<(), KvError> {
        self.insist(|| Ok(self.try_to_store()?))
    }

    fn try_to_store(&self) -> Result<(), StoreError> {
        let _storing = self.queue.storing.lock();
        let (groups, bytes) = {
            let mut waiting = self.queue.waiting.lock();
            let groups = std::mem::take(&mut waiting.groups);
            (groups, std::mem::take(&mut waiting.bytes))
        };
        let mut left = groups.into_iter().peekable();
        let mut result = Ok(());
        while left.peek().is_some() && result.is_ok() {
            let mut batch = self.store.batch();
            let mut taken = Vec::new();
            while !batch.is_full()
                && let Some(id) = left.next()
            {
                if let Some(news) = self.with_loaded(id, News::take).flatten() {
                    news.add_to(&mut batch);
                    taken.push(news);
                }
            }
            result = batch.commit();
            let kept_bytes = RECENT_BYTES / self.slots.read().len().max(1);
            for news in taken {
                let id = news.id;
                if result.is_ok() {
                    self.with_loaded(id, |group| {
                        group.dropped = group.dropped.split_off(news.dropped.len());
                        group.recent.on_stored(news.changes.len());
                        group.recent.trim(kept_bytes.min(MOST_RECENT_BYTES));
                    });
                } else {
                    self.with_loaded(id, |group| news.give_back(group));
                    self.queue.waiting.lock().groups.insert(id);
                }
            }
        }
        let mut waiting = self.queue.waiting.lock();
        waiting.groups.extend(left);
        if result.is_err() {
            waiting.bytes += bytes;
            self.queue.news.notify_one(); // the keeper may have found nothing in between
        }
        self.queue.room.notify_all();
        result
    }

    /// Forgets what compaction has left to forget, in short steps.
    fn sweep(&self) {
        let unswept = std::mem::take(&mut self.queue.waiting.lock().unswept);
        for id in unswept {
            let mut is_done = false;
            for _ in 0..TIDY_STEPS {
                let step = |group: &mut Group| {
                    group.sweep();
                    (!group.is_unswept(), group.dropped.len() >= MOST_DROPPED)
                };
                let (done, is_enough) = self.with_loaded(id, step).unwrap_or((true, true));
                is_done = done;
                if is_done || is_enough {
                    break;
                }
            }
            self.queue.tell(|waiting| {
                waiting.groups.insert(id);
                if !is_done {
                    waiting.unswept.insert(id);
                }
            });
        }
    }

    /// Lets go of values beyond their limit, in short steps: those of one group after the other that has any.
    pub(super) fn evict(&self) {
        let mut evicted = self.queue.evicted.lock();
        for _ in 0..TIDY_STEPS {
            if !self.is_crowded() {
                break;
            }
            let slots = self.slots.read();
            let after = (
                evicted.map_or(Bound::Unbounded, Bound::Excluded),
                Bound::Unbounded,
            );
            let mut next = slots.range(after).chain(slots.iter());
            let next = next.find(|(_, slot)| slot.has_values.load(Ordering::Relaxed));
            let Some(id) = next.map(|(&id, _)| id) else {
                break;
            };
            drop(slots);
            // A group with many keys is gone through in steps.
            if self.with_loaded(id, Group::evict).unwrap_or(true) {
                *evicted = Some(id);
            }
        }
        self.queue.waiting.lock().is_crowded = self.is_crowded();
    }
}
