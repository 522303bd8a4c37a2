//! Reads of a group: ranges, and its state as a whole.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use multiraft_engine::snapshot::SnapshotView;
use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use super::{Inner, KvMachine, Memory};
use crate::auth::Credentials;
use crate::backup::Backup;
use crate::backup::slice::{Cut, Streams, Version};
use crate::change::Change;
use crate::error::{KvError, Refusal, StoreError};
use crate::group::Group;
use crate::read::{Part, Selected};
use crate::snapshot::GroupView;
use crate::store::View;

/// Keys that are looked at before others have their turn with the group: an entry that is applied waits for so many, and
/// the entries of other groups with it. Tests have few keys, and are to meet the ends of steps.
pub(super) const STEP_KEYS: usize = if cfg!(test) { 2 } else { 2_000 };
/// Keys that are looked at where nothing may take long.
const MAX_NONBLOCKING_KEYS: usize = 1_000;
/// A search announces its answer in steps of this size.
const ANNOUNCED_STEP_BYTES: usize = 1 << 20;
/// Values of one read that stay in memory.
const MAX_CACHED_VALUES: usize = 16;

/// A range that is being read.
pub(super) struct Search {
    pub selected: Selected,
    header: ResponseHeader,
    /// The memory that it is read from.
    instance: u64,
}

impl Search {
    /// Nothing is found yet. The header says which revision is the newest to the reader.
    pub fn at(
        group: &Group,
        header: ResponseHeader,
        request: &RangeRequest,
    ) -> Result<Self, Refusal> {
        Ok(Self {
            selected: Selected::begin(group, request, header.revision)?,
            header,
            instance: group.instance,
        })
    }

    fn begin(
        group: &Group,
        needed: Index,
        from: &Credentials,
        request: &RangeRequest,
    ) -> Result<Self, KvError> {
        check_applied(group, needed)?;
        if group.auth.is_enabled() {
            let caller = group.auth.caller(from).map_err(Refusal::from)?;
            let allowed = (group.auth).check_read(&caller, &request.key, &request.range_end);
            allowed.map_err(Refusal::from)?;
        }
        Ok(Self::at(group, group.header(), request)?)
    }

    /// Whether it can go on. Else the group was replaced, or has forgotten what is read.
    fn is_valid_for(&self, group: &Group) -> bool {
        self.instance == group.instance && self.selected.is_kept(group)
    }
}

impl KvMachine {
    /// Reads a range of a group as it is between two entries.
    ///
    /// The header has the newest revision; ids are zero. A group without state reads as an
    /// empty store: whether the group is here is for the caller to know. One whose state waits for a
    /// snapshot is refused with [`KvError::BeingRestored`].
    pub fn range(&self, group: GroupId, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        self.range_after(group, Index::ZERO, &Credentials::None, request)
    }

    /// As [`Self::range`], of a group that has applied at least this entry, if who asks may read it.
    ///
    /// Without it a group that is left reads as an empty store: 1. the leader confirms the read; 2. the
    /// node leaves the group, and its rows are deleted; 3. the read finds no key.
    pub fn range_after(
        &self,
        id: GroupId,
        needed: Index,
        from: &Credentials,
        request: &RangeRequest,
    ) -> Result<RangeResponse, KvError> {
        self.range_while(id, needed, from, request, &mut |_| true)
    }

    /// As [`Self::range_after`]. `should_continue` is told by how many bytes the answer grows, and may end the read. It hears the
    /// size that the index knows before any value is read, and the rest key by key.
    pub fn range_while(
        &self,
        id: GroupId,
        needed: Index,
        from: &Credentials,
        request: &RangeRequest,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<RangeResponse, KvError> {
        // The list of found keys takes memory too, so a range that fits no answer must end before it has found them all.
        let mut announced = 0;
        let on_step = |selected: &Selected| {
            let more = selected.min_bytes_so_far(request).saturating_sub(announced);
            if more < ANNOUNCED_STEP_BYTES {
                return Ok(());
            }
            announced += more;
            should_continue(more)
                .then_some(())
                .ok_or(KvError::Interrupted)
        };
        let (search, view) = self.inner.search(id, request, on_step, |group| {
            self.inner.check_not_corrupt(group)?;
            Search::begin(group, needed, from, request)
        })?;
        let Search {
            selected,
            header,
            instance,
        } = search;
        let more = selected.min_bytes(request).saturating_sub(announced);
        announced += more;
        if more > 0 && !should_continue(more) {
            return Err(KvError::Interrupted);
        }
        let mut fetched = Vec::new();
        let response = selected.build_response_while(
            |_, kept| {
                let covered = kept.min(announced);
                announced -= covered;
                should_continue(kept - covered)
            },
            request,
            header,
            |revision| {
                let change = view.expect_change(revision)?;
                if fetched.len() <= MAX_CACHED_VALUES {
                    fetched.push(Arc::clone(&change));
                }
                Ok(change)
            },
        )?;
        self.cache(id, instance, &fetched);
        response.ok_or(KvError::Interrupted)
    }

    /// As [`Self::range_while`] for a request [in key order](crate::is_in_key_order): its first keys, of about so many bytes,
    /// and the request for the others at the same revision.
    pub fn range_part(
        &self,
        id: GroupId,
        needed: Index,
        from: &Credentials,
        request: &RangeRequest,
        bytes: usize,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Part, KvError> {
        let (selected, view) = self.inner.read_with_index(id, |group| {
            self.inner.check_not_corrupt(group)?;
            let mut selected = Search::begin(group, needed, from, request)?.selected;
            selected.advance(group, request, STEP_KEYS);
            Ok::<_, KvError>((selected, self.inner.store.view(id)?))
        })??;
        let part = selected.part(request, bytes, should_continue, |revision| {
            view.expect_change(revision)
        })?;
        part.ok_or(KvError::Interrupted)
    }

    /// As [`Self::range_after`], but never takes long: `None` if it would have to wait, or to look at many keys.
    pub fn range_now(
        &self,
        id: GroupId,
        needed: Index,
        from: &Credentials,
        request: &RangeRequest,
    ) -> Option<Result<RangeResponse, KvError>> {
        let slot = self.inner.find(id)?;
        slot.touch();
        let search = match &*slot.memory.try_read()? {
            Memory::Loaded(group) => {
                let checked = self.inner.check_not_corrupt(group);
                let begun = checked.and_then(|()| Search::begin(group, needed, from, request));
                begun.map(|mut search| {
                    let selected = &mut search.selected;
                    let is_done = selected.advance(group, request, MAX_NONBLOCKING_KEYS);
                    (is_done && selected.is_in_memory()).then_some(search)
                })
            }
            _ => return None,
        };
        match search {
            Ok(search) => {
                let Search {
                    selected, header, ..
                } = search?;
                let response =
                    selected.build_response(request, header, |_| unreachable!("all is here"));
                Some(response.map_err(KvError::from))
            }
            Err(error) => Some(Err(error)),
        }
    }

    /// When a key came into being and when it was changed last, as the index has it: zeros if it is not there. Never
    /// waits: `None` while the group is being changed.
    pub fn key_now(&self, id: GroupId, key: &[u8]) -> Option<(i64, i64)> {
        let slot = self.inner.slots.read().get(&id).map(Arc::clone);
        let Some(slot) = slot else {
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

    /// Values that were read from the store stay in memory for a while: few, so that a scan takes no room from keys that
    /// are read again. `instance` is the memory of the group for which they were read.
    fn cache(&self, id: GroupId, instance: u64, fetched: &[Arc<Change>]) {
        if fetched.is_empty() || fetched.len() > MAX_CACHED_VALUES {
            return;
        }
        let bytes = fetched.iter().map(|change| change.bytes()).sum();
        (self.inner.scheduler.missed_bytes).fetch_add(bytes, Ordering::Relaxed);
        self.inner.with_loaded(id, |group| {
            if group.instance == instance {
                for change in fetched {
                    group.cache(change);
                }
            }
        });
        if self.inner.is_cache_overfull() {
            self.inner.scheduler.wake();
        }
    }

    /// The state of a group as it is now, to be written later, on any thread. Costs the memory of what the store lacks,
    /// and the disk space of what this group deletes before it is dropped.
    pub fn snapshot_group(&self, group: GroupId) -> Result<impl SnapshotView + use<>, KvError> {
        let store = &self.inner.store;
        let view = |group: &Group| Ok(GroupView::new(store.view(group.id)?, group));
        self.inner.take_view(group, false, view)?
    }

    /// The state of a group that has applied at least this entry, as a file of etcd. Reads all of it, for as long as it is
    /// wanted.
    pub fn backup(
        &self,
        group: GroupId,
        needed: Index,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Backup, KvError> {
        let store = &self.inner.store;
        let view = self.inner.take_view(group, false, |group| {
            check_applied(group, needed)?;
            Ok::<_, KvError>(GroupView::new(store.view(group.id)?, group))
        })??;
        Backup::new(view, is_wanted).map_err(|error| {
            let error = error.downcast::<StoreError>();
            error.unwrap_or_else(StoreError::Directory).into()
        })
    }

    /// A group as it is now, for a slice of the revisions that follow `after`, or a base. An idle group stays unloaded.
    #[doc(hidden)]
    pub fn cut(&self, id: GroupId, after: Option<i64>, streams: Streams) -> Result<Cut, KvError> {
        self.inner.take_view(id, false, |group| {
            self.inner.check_not_corrupt(group)?;
            Ok(Cut::new(group, &self.inner.store, after, streams)?)
        })?
    }

    /// A cut for a slice that has its digest even during a sweep. Only that case needs the index of keys.
    #[doc(hidden)]
    pub fn cut_with_digest(&self, id: GroupId, after: Option<i64>) -> Result<Cut, KvError> {
        let cut = self.cut(id, after, Streams::Slice)?;
        if cut.digest.is_some() {
            return Ok(cut);
        }
        self.inner.take_view(id, true, |group| {
            let mut cut = Cut::new(group, &self.inner.store, after, Streams::Slice)?;
            cut.digest = Some(group.swept_digest().changes.0);
            Ok(cut)
        })?
    }

    /// The version that a cut would have. Never waits: `None` while the group is being changed or loaded.
    #[doc(hidden)]
    pub fn version_now(&self, id: GroupId) -> Option<Version> {
        Some(Version::of(
            self.inner.find(id)?.memory.try_read()?.current()?,
        ))
    }

    /// The newest revision of a group, and its bytes: of its history, leases, users and roles.
    pub fn size(&self, id: GroupId) -> Result<(i64, u64), KvError> {
        self.inner
            .read_without_index(id, |group| (group.state.revision, group.bytes()))
    }

    /// The newest revision that watchers were told of, of each group to which anything has happened since the start. Never
    /// waits.
    pub fn revisions_now(&self) -> BTreeMap<GroupId, i64> {
        let slots = self.inner.slots.read();
        let newest = slots
            .iter()
            .map(|(&id, slot)| (id, *slot.newest_revision.borrow()));
        newest.filter(|&(_, revision)| revision > 0).collect()
    }

    /// The bytes of each group, and whether its data differs from that of the other members. Never waits.
    pub fn survey(&self) -> Vec<(GroupId, u64, bool)> {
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

    /// As [`Self::size`], the bytes alone; 0 if they are not known. Never waits.
    pub fn bytes_now(&self, id: GroupId) -> u64 {
        let slots = self.inner.slots.read();
        slots
            .get(&id)
            .map_or(0, |slot| slot.bytes.load(Ordering::Relaxed))
    }
}

impl Inner {
    /// Finds the keys of a range, in steps between which others have their turn with the group, and gives where to fetch
    /// what is not in memory. `begin` is called again if the group has forgotten meanwhile what is read. `on_step` may end the search.
    pub(super) fn search<E: From<KvError>>(
        &self,
        id: GroupId,
        request: &RangeRequest,
        mut on_step: impl FnMut(&Selected) -> Result<(), E>,
        begin: impl Fn(&Group) -> Result<Search, E>,
    ) -> Result<(Search, View), E> {
        let _pin = self.pin(id);
        let mut search = None;
        loop {
            let step = self.read_with_index(id, |group| {
                let known = search
                    .take()
                    .filter(|known: &Search| known.is_valid_for(group));
                let mut search = known.map_or_else(|| begin(group), Ok)?;
                let is_done = search.selected.advance(group, request, STEP_KEYS);
                // Taken with the group locked: compaction cannot take from it what the index has just said.
                let view = is_done.then(|| self.store.view(id)).transpose();
                let view = view.map_err(KvError::from)?;
                Ok::<_, E>((search, view))
            });
            match step?? {
                (done, Some(view)) => return Ok((done, view)),
                (unfinished, None) => {
                    on_step(&unfinished.selected)?;
                    search = Some(unfinished);
                }
            }
        }
    }
}

/// Whether a group has come as far as whoever asks must see it. One that is being left looks empty.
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
