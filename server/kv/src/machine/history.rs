//! Serves watchers, which read the changes (puts and deletions) of a group from a given revision on.
//!
//! The state machine keeps no list of watchers. Each watcher subscribes to the group's newest revision, and asks for the next batch
//! of changes when that revision rises. Recent changes come from memory, and older ones from the store. A method whose name ends in
//! `_now` reads only memory, and never blocks.
//!
//! A *new* watcher fails if its start revision is compacted. An *existing* watcher, which has received all earlier changes, still
//! gets compacted changes as long as they are in memory.
//!
//! A watcher can also ask for a change's *previous state* (etcd's `prev_kv`): the key's value before the change's transaction. That
//! state is found through *predecessors*: a change's predecessor is the previous change of the same key. For example, a key has the
//! value A, and one transaction puts B and then deletes the key. The deletion's predecessor is the put of B, but its previous state is A.
//!
//! As in etcd, all changes of one transaction share one `revision.main`.

use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::types::GroupId;
use tokio::sync::watch;

use super::KvMachine;
use super::scans::StoredHistory;
use crate::change::Change;
use crate::error::KvError;
use crate::group::Group;

/// The approximate bytes of changes that a non-blocking call returns.
const MAX_NONBLOCKING_BYTES: usize = 4 << 20;

/// A batch of changes in revision order. A revision is never split between batches.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Changes {
    /// Each change is allocated once, and all watchers share it.
    pub changes: Vec<Arc<Change>>,
    /// The revision to request next. All earlier changes have been returned.
    pub next: i64,
}

/// The error for a watcher whose start revision has been compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactedAt(
    /// The compacted revision, at which readable history begins.
    pub i64,
);

/// The result for a watcher. A method that can also fail on this node wraps it in a second `Result`, with a `KvError`.
type ChangesResult = Result<Changes, CompactedAt>;

/// Either a result that was found in memory, or the view of the store from which it must be read.
enum Source<T, V> {
    Memory(T),
    Store(V),
}

impl KvMachine {
    /// Subscribes to the group's newest revision. The value may be stale after the group's state is discarded. The channel closes
    /// when the group is removed from this node.
    pub fn subscribe_to_revisions(&self, group: GroupId) -> watch::Receiver<i64> {
        // A group's *slot* holds its in-memory state and its locks.
        self.inner
            .find_or_create_slot(group)
            .newest_revision
            .subscribe()
    }

    /// Returns the newest revision of a group.
    pub fn revision(&self, group: GroupId) -> Result<i64, KvError> {
        // The revision needs no index of keys, so this read does not load the index of an idle group.
        self.inner
            .read_without_index(group, |group| group.state.revision)
    }

    /// Works like [`Self::revision`], but never waits: returns `None` while the group is being changed or loaded.
    pub fn revision_now(&self, id: GroupId) -> Option<i64> {
        let slot = self.inner.find_slot(id)?;
        Some(slot.memory.try_read()?.up_to_date_group()?.state.revision)
    }

    /// Returns the first few MiB of the changes from a revision on, for a new watcher. Never waits: returns `None` if they are
    /// not all in memory, or while the group is being changed.
    pub fn changes_now(&self, id: GroupId, from: i64) -> Option<ChangesResult> {
        self.try_read_memory(id, |group| {
            read_memory_for_new_watcher(group, from, MAX_NONBLOCKING_BYTES)
        })
    }

    /// Works like [`Self::changes_now`], for an existing watcher.
    pub fn changes_for_existing_watcher_now(
        &self,
        id: GroupId,
        from: i64,
    ) -> Option<ChangesResult> {
        self.try_read_memory(id, |group| {
            read_memory_for_existing_watcher(group, from, MAX_NONBLOCKING_BYTES)
        })
    }

    /// Runs `read_from_memory` on a group. Returns `None` if the group is not available at once, or this member has the CORRUPT
    /// alarm.
    fn try_read_memory(
        &self,
        id: GroupId,
        read_from_memory: impl Fn(&Group) -> Option<ChangesResult>,
    ) -> Option<ChangesResult> {
        let slot = self.inner.find_slot(id)?;
        let memory = slot.memory.try_read()?;
        let group = memory.up_to_date_group()?;
        self.inner.check_not_corrupt(group).ok()?;
        read_from_memory(group)
    }

    /// Returns about `max_bytes` of the changes from a revision on, for a new watcher.
    pub fn changes(
        &self,
        id: GroupId,
        from: i64,
        max_bytes: usize,
    ) -> Result<ChangesResult, KvError> {
        let is_new = true;
        self.changes_where(id, from, is_new, max_bytes, &mut |_, _, _| true)
    }

    /// Works like [`Self::changes`], for an existing watcher.
    pub fn changes_for_existing_watcher(
        &self,
        id: GroupId,
        from: i64,
        max_bytes: usize,
    ) -> Result<ChangesResult, KvError> {
        let is_new = false;
        self.changes_where(id, from, is_new, max_bytes, &mut |_, _, _| true)
    }

    /// Works like [`Self::changes`], but returns only the changes that `is_wanted` accepts. `is_new` is true for a new watcher,
    /// and false for an existing one.
    ///
    /// `is_wanted` gets the revision, the key and the size of every change that the batch covers, in order. The store keeps a long
    /// value in a separate row, which is not read for a rejected change.
    pub fn changes_where(
        &self,
        id: GroupId,
        from: i64,
        is_new: bool,
        max_bytes: usize,
        is_wanted: &mut dyn FnMut(i64, &Bytes, usize) -> bool,
    ) -> Result<ChangesResult, KvError> {
        let read_from_memory = if is_new {
            read_memory_for_new_watcher
        } else {
            read_memory_for_existing_watcher
        };
        let store = &self.inner.store;
        let source = self.inner.read_without_index(id, |group| {
            self.inner.check_not_corrupt(group)?;
            Ok::<_, KvError>(match read_from_memory(group, from, max_bytes) {
                Some(batch) => Source::Memory(batch),
                None => Source::Store(StoredHistory::new(group, store.view(id)?)),
            })
        })??;
        let stored = match source {
            Source::Memory(mut batch) => {
                if let Ok(Changes { changes, .. }) = &mut batch {
                    changes.retain(|change| {
                        is_wanted(change.revision.main, &change.kv.key, change.row().len())
                    });
                }
                return Ok(batch);
            }
            Source::Store(stored) => stored,
        };
        let mut batch = Changes {
            changes: Vec::new(),
            next: from,
        };
        let slot = self.inner.find_slot(id).ok_or(KvError::BeingRestored(id))?;
        // A batch has at least one whole revision, even if `max_bytes` is 0.
        let max_bytes = max_bytes.max(1);
        let mut bytes = 0;
        // `stored.end` is the first revision that is not in the store yet. A later call reads the changes from there on.
        while batch.next < stored.end && bytes < max_bytes {
            // A scan is a cached list of stored changes without their long values. Watchers that lag behind share the scans.
            let scan = slot
                .scans
                .get_or_scan(&stored, batch.next, &self.inner.scan_budget)?;
            for row in scan.rows_from(batch.next) {
                let revision = row.revision.main;
                let starts_new_revision = revision >= batch.next;
                if bytes >= max_bytes && starts_new_revision {
                    return Ok(Ok(batch));
                }
                batch.next = revision + 1;
                if is_wanted(revision, &row.key, row.change_bytes) {
                    // `head` is the part of the change that the scan has cached. This call adds the value if it is long.
                    let change = stored
                        .view
                        .read_whole_change(row.revision, row.head.clone())?;
                    bytes += change.bytes();
                    batch.changes.push(change);
                } else {
                    // A rejected change counts too, so that the work for one batch stays bounded.
                    bytes += row.memory_bytes();
                }
            }
            batch.next = scan.revisions.end;
        }
        Ok(Ok(batch))
    }

    /// Works like [`Self::previous_state`], but never waits. The result is one of these:
    /// - `Some(Some(state))`: the previous state.
    /// - `Some(None)`: the change has no previous state.
    /// - `None`: the answer is not available at once, so the caller must use `previous_state`.
    pub fn previous_state_now(&self, id: GroupId, change: &Change) -> Option<Option<Arc<Change>>> {
        if change.is_creation() {
            return Some(None);
        }
        let slot = self.inner.find_slot(id)?;
        let memory = slot.memory.try_read()?;
        let group = memory.up_to_date_group()?;
        if lacks_readable_predecessor(group, change) {
            return Some(None);
        }
        let predecessor = group.previous_change(change)?;
        // A predecessor in the same transaction is not the previous state. Only `previous_state` searches further back.
        if predecessor.revision.main == change.revision.main {
            return None;
        }
        Some(Some(Arc::clone(predecessor)).filter(|predecessor| !predecessor.is_deletion()))
    }

    /// Returns the key's state before a change, for a watcher's `prev_kv`. Returns `None` if the key did not exist, or its
    /// history is compacted. As in etcd, a creation has no previous state, even if the same transaction has just deleted the key.
    pub fn previous_state(
        &self,
        id: GroupId,
        change: &Change,
    ) -> Result<Option<Arc<Change>>, KvError> {
        if change.is_creation() {
            return Ok(None);
        }
        let mut predecessor = self.fetch_predecessor(id, change)?;
        // A transaction may put a key and delete it again. Changes of the same transaction are skipped.
        let is_same_txn = |other: &mut Arc<Change>| other.revision.main == change.revision.main;
        while let Some(skipped) = predecessor.take_if(is_same_txn) {
            predecessor = self.fetch_predecessor(id, &skipped)?;
        }
        Ok(predecessor.filter(|change| !change.is_deletion()))
    }

    /// Returns a change's predecessor, from memory or else from the store.
    fn fetch_predecessor(
        &self,
        id: GroupId,
        change: &Change,
    ) -> Result<Option<Arc<Change>>, KvError> {
        let source = self.inner.read_without_index(id, |group| {
            if lacks_readable_predecessor(group, change) {
                return Source::Memory(None);
            }
            match group.previous_change(change) {
                Some(predecessor) => Source::Memory(Some(Arc::clone(predecessor))),
                None => Source::Store(self.inner.store.view(id)),
            }
        })?;
        match source {
            Source::Memory(predecessor) => Ok(predecessor),
            Source::Store(view) => Ok(view?.change(change.previous)?),
        }
    }
}

/// Whether a change has no readable predecessor. As in etcd, a compacted predecessor is not returned, even if it is still in
/// memory.
fn lacks_readable_predecessor(group: &Group, change: &Change) -> bool {
    // A `previous` revision of 0 means that the key has no earlier change.
    change.previous.main == 0 || change.revision.main <= group.state.compacted
}

/// Returns the changes for a new watcher. A compacted start revision is an error, even if the changes are in memory. Returns `None`
/// if the store must be read.
fn read_memory_for_new_watcher(
    group: &Group,
    from: i64,
    max_bytes: usize,
) -> Option<ChangesResult> {
    let error = compaction_error(group, from).map(Err);
    error.or_else(|| changes_in_memory(group, from, max_bytes).map(Ok))
}

/// Returns the changes for an existing watcher. A compacted start revision is an error only if the changes are not in memory.
/// Returns `None` if the store must be read.
fn read_memory_for_existing_watcher(
    group: &Group,
    from: i64,
    max_bytes: usize,
) -> Option<ChangesResult> {
    let in_memory = changes_in_memory(group, from, max_bytes).map(Ok);
    in_memory.or_else(|| compaction_error(group, from).map(Err))
}

/// Returns the error for a watcher that starts at `from`, if that revision is compacted.
fn compaction_error(group: &Group, from: i64) -> Option<CompactedAt> {
    let compacted = group.state.compacted;
    (from < compacted).then_some(CompactedAt(compacted))
}

/// Returns the changes from a revision on, or `None` if some of them are not in memory.
fn changes_in_memory(group: &Group, from: i64, max_bytes: usize) -> Option<Changes> {
    let newest = group.state.revision;
    let mut batch = Changes {
        changes: Vec::new(),
        next: from,
    };
    if from > newest {
        return Some(batch);
    }
    let mut bytes = 0;
    for change in group.recent.since(from)? {
        let starts_new_revision = change.revision.main >= batch.next;
        if bytes >= max_bytes.max(1) && starts_new_revision {
            return Some(batch);
        }
        bytes += change.bytes();
        batch.next = change.revision.main + 1;
        batch.changes.push(Arc::clone(change));
    }
    batch.next = newest + 1;
    Some(batch)
}
