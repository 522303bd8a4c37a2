//! Serves the reads of a group: key ranges and sizes for clients, and point-in-time views of its whole state for snapshots and backups.
//!
//! A range read first finds its keys in the group's *index*, an in-memory map from keys to revisions that is loaded on demand. It
//! then fetches the values that are not in memory from the on-disk store, which keeps each put or deletion as a *change*.
//!
//! `KvMachine::range_while` runs both phases. The other `range` methods are variants of it.
//!
//! A *slot* holds one group's in-memory state behind a lock. It also has copies of a few values, such as the group's size, that can be
//! read without that lock.
//!
//! A method whose name ends in `_now` never blocks. The parameter `needed` is the Raft log index that the group must have applied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use multiraft_engine::snapshot::SnapshotView;
use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use super::load::KeyIndex;
use super::{Inner, KvMachine, Memory};
use crate::auth::Credentials;
use crate::backup::Backup;
use crate::backup::slice::{Cut, Streams, Version};
use crate::change::Change;
use crate::error::{KvError, Refusal, StoreError};
use crate::group::Group;
use crate::read::{FoundKeys, Part};
use crate::snapshot::GroupView;
use crate::store::View;

/// The number of keys that a read visits in one step, after which it releases the group's lock. A step may block the thread that
/// applies entries, which also serves other groups. Tests use a small number, so that they cross step boundaries.
pub(super) const STEP_KEYS: usize = if cfg!(test) { 2 } else { 2_000 };
/// The maximum number of keys that a non-blocking read visits.
const MAX_NONBLOCKING_KEYS: usize = 1_000;
/// A search reports the growth of its response to the caller in steps of this size.
const REPORT_STEP_BYTES: usize = 1 << 20;
/// The values that a read fetches from the store are cached only if there are at most this many.
const MAX_CACHED_VALUES: usize = 16;

/// The first phase of a range read: the search for its keys in the index.
pub(super) struct Search {
    pub found_keys: FoundKeys,
    header: ResponseHeader,
    /// The [`Group::instance_id`] at the start of the search. It changes if a snapshot replaces the group's state.
    instance_id: u64,
}

impl Search {
    /// Starts a search without checking permissions. The revision in `header` is the newest one that the reader may see.
    pub fn begin_unchecked(
        group: &Group,
        header: ResponseHeader,
        request: &RangeRequest,
    ) -> Result<Self, Refusal> {
        Ok(Self {
            found_keys: FoundKeys::begin(group, request, header.revision)?,
            header,
            instance_id: group.instance_id,
        })
    }

    /// Checks the applied index and the caller's permission, and starts a search that may see the group's newest revision.
    fn begin(
        group: &Group,
        needed: Index,
        credentials: &Credentials,
        request: &RangeRequest,
    ) -> Result<Self, KvError> {
        check_applied(group, needed)?;
        if group.auth.is_enabled() {
            let caller = group.auth.caller(credentials).map_err(Refusal::from)?;
            let allowed = group
                .auth
                .check_read(&caller, &request.key, &request.range_end);
            allowed.map_err(Refusal::from)?;
        }
        Ok(Self::begin_unchecked(group, group.header(), request)?)
    }

    /// Whether the search can continue: the group was neither replaced, nor compacted beyond the revision that is read.
    fn is_valid_for(&self, group: &Group) -> bool {
        self.instance_id == group.instance_id && self.found_keys.is_revision_readable(group)
    }
}

impl KvMachine {
    /// Reads a range from a consistent state of a group, between two entries.
    ///
    /// The header has the newest revision, and its cluster and member ids are zero. A group without state reads as empty, so the caller
    /// must know whether the group is on this node. A group that waits for a snapshot fails with [`KvError::BeingRestored`].
    pub fn range(&self, group: GroupId, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        self.range_after(group, Index::ZERO, &Credentials::None, request)
    }

    /// Works like [`Self::range`], but checks the sender's permission, and that the group has applied the entry `needed`.
    ///
    /// Without the check of `needed`, a removed group could read as empty:
    /// 1. The leader confirms a linearizable read, and returns the log index `needed`.
    /// 2. This node leaves the group, and deletes the group's data.
    /// 3. The read finds no key.
    pub fn range_after(
        &self,
        id: GroupId,
        needed: Index,
        credentials: &Credentials,
        request: &RangeRequest,
    ) -> Result<RangeResponse, KvError> {
        self.range_while(id, needed, credentials, request, &mut |_| true)
    }

    /// Works like [`Self::range_after`], but lets the caller limit the response's memory.
    ///
    /// `should_continue` gets the bytes by which the response grows, and cancels the read by returning false. It is called in two phases:
    /// 1. While the keys are found in the index, it gets the minimum size of the response, in increments.
    /// 2. While the values are read, it is called for each key. It then gets only the bytes that the first phase has not reported.
    ///
    /// For example, three keys take 60 bytes each, and the first phase has reported 100 bytes. The second phase then reports 0, 20 and
    /// 60 bytes, which brings the total to 180.
    pub fn range_while(
        &self,
        id: GroupId,
        needed: Index,
        credentials: &Credentials,
        request: &RangeRequest,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<RangeResponse, KvError> {
        // The list of found keys takes memory too, so an oversized range must be cancelled before all its keys are found.
        let mut reported_bytes = 0;
        let on_step = |found_keys: &FoundKeys| {
            let unreported_bytes = found_keys
                .min_memory_so_far(request)
                .saturating_sub(reported_bytes);
            if unreported_bytes < REPORT_STEP_BYTES {
                return Ok(());
            }
            reported_bytes += unreported_bytes;
            should_continue(unreported_bytes)
                .then_some(())
                .ok_or(KvError::Interrupted)
        };
        let (search, view) = self.inner.search(id, request, on_step, |group| {
            self.inner.check_not_corrupt(group)?;
            Search::begin(group, needed, credentials, request)
        })?;
        let Search {
            found_keys,
            header,
            instance_id,
        } = search;
        // All keys are found, so the sizes of their values give a better minimum. This report ends the first phase.
        let unreported_bytes = found_keys
            .min_response_bytes(request)
            .saturating_sub(reported_bytes);
        reported_bytes += unreported_bytes;
        if unreported_bytes > 0 && !should_continue(unreported_bytes) {
            return Err(KvError::Interrupted);
        }
        // The second phase uses up the bytes that the first has reported, and reports only the rest.
        let mut reported_in_advance = reported_bytes;
        let report_growth = |_: &Change, added_bytes: usize| {
            let already_reported = added_bytes.min(reported_in_advance);
            reported_in_advance -= already_reported;
            should_continue(added_bytes - already_reported)
        };
        let mut fetched = Vec::new();
        let fetch = |revision| {
            let change = view.required_change(revision)?;
            // One change beyond the limit is kept, so that `cache_values` can tell that the read was too large to cache.
            if fetched.len() <= MAX_CACHED_VALUES {
                fetched.push(Arc::clone(&change));
            }
            Ok(change)
        };
        let response = found_keys.build_response_while(report_growth, request, header, fetch)?;
        self.cache_values(id, instance_id, &fetched);
        response.ok_or(KvError::Interrupted)
    }

    /// Works like [`Self::range_while`], for a request [in key order](crate::is_in_key_order). Returns the first keys, up to a size
    /// of about `bytes`, and a request for the remaining keys at the same revision.
    pub fn range_part(
        &self,
        id: GroupId,
        needed: Index,
        credentials: &Credentials,
        request: &RangeRequest,
        bytes: usize,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Part, KvError> {
        let (found_keys, view) = self.inner.read_with_index(id, |group| {
            self.inner.check_not_corrupt(group)?;
            let mut found_keys = Search::begin(group, needed, credentials, request)?.found_keys;
            found_keys.advance(group, request, STEP_KEYS);
            Ok::<_, KvError>((found_keys, self.inner.store.view(id)?))
        })??;
        let part = found_keys.part(request, bytes, should_continue, |revision| {
            view.required_change(revision)
        })?;
        part.ok_or(KvError::Interrupted)
    }

    /// Works like [`Self::range_after`], but never blocks: returns `None` if it would have to wait, or to visit many keys.
    pub fn range_now(
        &self,
        id: GroupId,
        needed: Index,
        credentials: &Credentials,
        request: &RangeRequest,
    ) -> Option<Result<RangeResponse, KvError>> {
        let slot = self.inner.find_slot(id)?;
        slot.mark_index_used();
        let memory = slot.memory.try_read()?;
        let Memory::Loaded(group) = &*memory else {
            return None;
        };
        let checked = self.inner.check_not_corrupt(group);
        let started = checked.and_then(|()| Search::begin(group, needed, credentials, request));
        let Search {
            mut found_keys,
            header,
            ..
        } = match started {
            Ok(search) => search,
            Err(error) => return Some(Err(error)),
        };
        let is_done = found_keys.advance(group, request, MAX_NONBLOCKING_KEYS);
        if !is_done || !found_keys.is_in_memory() {
            return None;
        }
        drop(memory);
        // All values are in memory, so the function that fetches a value from the store is never called.
        let response = found_keys.build_response(request, header, |_| unreachable!("all is here"));
        Some(response.map_err(KvError::from))
    }

    /// Returns a key's create and mod revisions from the index, or zeros if the key is absent or the index is not loaded. Never waits:
    /// returns `None` while the group is being changed.
    ///
    /// This method serves etcd's `Lock` call: while a client waits for a lock, the node checks the key of the lock's holder.
    pub fn key_revisions_now(&self, id: GroupId, key: &[u8]) -> Option<(i64, i64)> {
        let Some(slot) = self.inner.find_slot(id) else {
            return Some((0, 0));
        };
        match &*slot.memory.try_read()? {
            Memory::Loaded(group) => {
                let live = group.keys.get(key).filter(|key| key.is_live());
                Some(live.map_or((0, 0), |key| (key.created, key.modified.main)))
            }
            _ => Some((0, 0)),
        }
    }

    /// Caches the values that a small read has fetched from the store. Large reads are not cached, so that a scan does not evict
    /// frequently read keys. Nothing is cached if the group's `instance_id` has changed, because a snapshot has then replaced its state.
    fn cache_values(&self, id: GroupId, instance_id: u64, fetched: &[Arc<Change>]) {
        if fetched.is_empty() || fetched.len() > MAX_CACHED_VALUES {
            return;
        }
        let bytes = fetched.iter().map(|change| change.bytes()).sum();
        // The cache's size limit grows with the recent misses.
        self.inner
            .scheduler
            .missed_bytes
            .fetch_add(bytes, Ordering::Relaxed);
        self.inner.with_loaded_group(id, |group| {
            if group.instance_id == instance_id {
                for change in fetched {
                    group.cache(change);
                }
            }
        });
        if self.inner.is_cache_overfull() {
            self.inner.scheduler.wake();
        }
    }

    /// Takes a view of a group's current state, which any thread can later write out as a snapshot. Until it is dropped, the view pins
    /// the memory of the changes that are not yet stored, and the disk space of any data that this group deletes.
    pub fn snapshot_group(&self, group: GroupId) -> Result<impl SnapshotView + use<>, KvError> {
        let store = &self.inner.store;
        let view = |group: &Group| Ok(GroupView::new(store.view(group.id)?, group));
        self.inner.capture_state(group, KeyIndex::NotNeeded, view)?
    }

    /// Prepares a backup of a group as an etcd database. The group must have applied the entry `needed`. Reads the whole state,
    /// and fails early once `is_wanted` returns false.
    pub fn backup(
        &self,
        group: GroupId,
        needed: Index,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Backup, KvError> {
        let store = &self.inner.store;
        let view = self
            .inner
            .capture_state(group, KeyIndex::NotNeeded, |group| {
                check_applied(group, needed)?;
                Ok::<_, KvError>(GroupView::new(store.view(group.id)?, group))
            })??;
        Backup::new(view, is_wanted).map_err(|error| {
            let error = error.downcast::<StoreError>();
            error.unwrap_or_else(StoreError::Directory).into()
        })
    }

    /// Takes a [`Cut`]: a point-in-time view of a group, from which the continuous backup writes its uploads. The group's index is
    /// not loaded for this.
    ///
    /// An incremental upload, called a *slice*, has the changes whose revisions are above `after`. `streams` says whether the backup
    /// wants only the slice, or also a full copy of the group.
    pub fn cut(&self, id: GroupId, after: Option<i64>, streams: Streams) -> Result<Cut, KvError> {
        self.inner.capture_state(id, KeyIndex::NotNeeded, |group| {
            self.inner.check_not_corrupt(group)?;
            Ok(Cut::new(group, &self.inner.store, after, streams)?)
        })?
    }

    /// Works like [`Self::cut`] for a slice, but always includes the digest (a checksum of the group's changes).
    ///
    /// The result of `cut` has no digest while a compaction is still removing obsolete changes. This method then loads the index of
    /// keys, and computes the digest that the group will have after the compaction.
    pub fn cut_with_digest(&self, id: GroupId, after: Option<i64>) -> Result<Cut, KvError> {
        let cut = self.cut(id, after, Streams::Slice)?;
        if cut.digest.is_some() {
            return Ok(cut);
        }
        self.inner.capture_state(id, KeyIndex::Needed, |group| {
            let mut cut = Cut::new(group, &self.inner.store, after, Streams::Slice)?;
            // `swept_digest` omits the obsolete changes that the compaction has yet to remove.
            cut.digest = Some(group.swept_digest().changes.0);
            Ok(cut)
        })?
    }

    /// Returns the group's [`Version`], by which the backup detects that nothing has changed since its last upload. Never waits:
    /// returns `None` while the group is being changed or loaded.
    pub fn version_now(&self, id: GroupId) -> Option<Version> {
        let slot = self.inner.find_slot(id)?;
        let memory = slot.memory.try_read()?;
        Some(Version::of(memory.up_to_date_group()?))
    }

    /// Returns a group's newest revision, and the bytes of its history, leases, users and roles.
    pub fn size(&self, id: GroupId) -> Result<(i64, u64), KvError> {
        self.inner
            .read_without_index(id, |group| (group.state.revision, group.bytes()))
    }

    /// Returns the newest revision published to watchers, for each group that has applied an entry since the node started. Never
    /// waits.
    pub fn revisions_now(&self) -> BTreeMap<GroupId, i64> {
        let slots = self.inner.slots.read();
        let newest = slots
            .iter()
            .map(|(&id, slot)| (id, *slot.newest_revision.borrow()));
        newest.filter(|&(_, revision)| revision > 0).collect()
    }

    /// Returns each group's id, its size in bytes, and whether etcd's CORRUPT alarm is raised for this replica. Never waits.
    pub fn sizes_and_alarms(&self) -> Vec<(GroupId, u64, bool)> {
        let slots = self.inner.slots.read();
        slots
            .iter()
            .map(|(&id, slot)| {
                (
                    id,
                    slot.bytes.load(Ordering::Relaxed),
                    slot.is_corrupt.load(Ordering::Relaxed),
                )
            })
            .collect()
    }

    /// Returns a group's size in bytes as [`Self::size`] does, or 0 if it is unknown. Never waits.
    pub fn bytes_now(&self, id: GroupId) -> u64 {
        let slots = self.inner.slots.read();
        slots
            .get(&id)
            .map_or(0, |slot| slot.bytes.load(Ordering::Relaxed))
    }
}

impl Inner {
    /// Finds the keys of a range in the index, and releases the group's lock between steps. Also returns a view of the store,
    /// from which the caller fetches the values that are not in memory.
    ///
    /// `begin` starts the search, and is called again if a compaction or a snapshot invalidates it. `on_step` is called between two
    /// steps, and cancels the search by returning an error.
    pub(super) fn search<E: From<KvError>>(
        &self,
        id: GroupId,
        request: &RangeRequest,
        mut on_step: impl FnMut(&FoundKeys) -> Result<(), E>,
        begin: impl Fn(&Group) -> Result<Search, E>,
    ) -> Result<(Search, View), E> {
        // The pin keeps the index in memory between the steps.
        let _pin = self.pin(id);
        let mut paused_search = None;
        loop {
            let step = self.read_with_index(id, |group| {
                let resumed = paused_search
                    .take()
                    .filter(|search: &Search| search.is_valid_for(group));
                let mut search = resumed.map_or_else(|| begin(group), Ok)?;
                let is_done = search.found_keys.advance(group, request, STEP_KEYS);
                // The view is taken under the group's lock, so it has every change that the index has just listed.
                let view = is_done.then(|| self.store.view(id)).transpose();
                let view = view.map_err(KvError::from)?;
                Ok::<_, E>((search, view))
            });
            // A step returns a view only if it has finished the search.
            match step?? {
                (done, Some(view)) => return Ok((done, view)),
                (unfinished, None) => {
                    on_step(&unfinished.found_keys)?;
                    paused_search = Some(unfinished);
                }
            }
        }
    }
}

/// Checks that a group has applied the entry that a read needs. `KvMachine::range_after` gives the reason.
pub(super) fn check_applied(group: &Group, needed: Index) -> Result<(), KvError> {
    let applied = group.state.applied;
    if applied < needed {
        return Err(KvError::Behind {
            group: group.id,
            applied,
            needed,
        });
    }
    Ok(())
}
