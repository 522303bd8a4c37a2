//! Groups come into memory when somebody needs them first.
//!
//! ```text
//! entries ─▶ few rows: built at once ──────────────────────────────────────▶ in memory ─▶ applied
//!        └─▶ many: kept, while the loader or a reader's thread builds it ──────┘
//! ```
//! The apply stage does not wait for many rows: all groups of its shard would wait with it. Entries that come meanwhile
//! are applied before anybody sees the group, and whoever looks at it waits for that. To the engine they are applied;
//! the store's row says how far the group has really come, so that a restart applies them again. Only their outcomes are
//! lost: so requests wait for their group before they are proposed ([`KvMachine::load`]).

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use multiraft_engine::block::Entry;
use multiraft_engine::state_machine::GroupError;
use multiraft_engine::types::GroupId;
use parking_lot::{Condvar, Mutex, RwLockWriteGuard};

use super::apply::Halted;
use super::{Inner, KvMachine, Memory, Slot, absent};
use crate::error::{KvError, StoreError};
use crate::group::{Group, Loaded};
use crate::rows::RowKind;

/// Rows of a group for which others do not wait. To build as many takes some ten milliseconds.
pub(super) const MANY_ROWS: usize = 2_000;
/// How long the apply stage waits for a group that somebody looks at or builds.
const PATIENCE: Duration = Duration::from_millis(50);
/// Bytes of late entries of a group with which the apply stage waits after all.
const MOST_LATE_BYTES: usize = 64 << 20;
/// Between two tries to build a group while the store fails.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Entries that wait until their group is in memory.
#[derive(Default)]
pub(super) struct Late {
    /// `Some` while somebody builds it, or is to.
    entries: Option<Vec<Entry>>,
    bytes: usize,
    /// One of them could not be applied: the engine is told with the next entry, and replaces the group's state.
    error: Option<GroupError>,
}

impl Late {
    fn push(&mut self, run: &[(GroupId, Entry)]) {
        self.bytes += run.iter().map(|run| run.1.payload.len()).sum::<usize>();
        let entries = run.iter().map(|(_, entry)| entry.clone());
        self.entries.get_or_insert_default().extend(entries);
    }

    fn is_empty(&self) -> bool {
        self.entries.as_ref().is_none_or(Vec::is_empty)
    }
}

/// The groups that the loader is to build.
#[derive(Default)]
pub(super) struct Wanted {
    groups: Mutex<(VecDeque<GroupId>, bool)>,
    news: Condvar,
}

impl Wanted {
    fn add(&self, group: GroupId) {
        let wanted = &mut self.groups.lock().0;
        if !wanted.contains(&group) {
            wanted.push_back(group);
            self.news.notify_one();
        }
    }

    /// Entries wait for this one: it is next.
    fn add_first(&self, group: GroupId) {
        let wanted = &mut self.groups.lock().0;
        wanted.retain(|other| *other != group);
        wanted.push_front(group);
        self.news.notify_one();
    }

    /// The loader ends.
    pub fn close(&self) {
        self.groups.lock().1 = true;
        self.news.notify_all();
    }

    fn is_closed(&self) -> bool {
        self.groups.lock().1
    }

    /// Waits for the next one. `None`: the machine is closed.
    fn take(&self) -> Option<GroupId> {
        let mut groups = self.groups.lock();
        loop {
            match &mut *groups {
                (_, true) => return None,
                (wanted, false) => match wanted.pop_front() {
                    None => self.news.wait(&mut groups),
                    group => return group,
                },
            }
        }
    }
}

impl KvMachine {
    /// Whether a group is in memory. Never waits.
    pub fn is_loaded(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        let slot = slots.get(&group);
        slot.is_some_and(|slot| slot.is_loaded.load(Ordering::Relaxed))
    }

    /// Brings a group into memory, if there is anything of it. Takes as long as it is large.
    pub fn load(&self, group: GroupId) -> Result<(), KvError> {
        self.inner.look(group, |_| ())
    }
}

impl Inner {
    /// Looks at a group, of which nothing changes meanwhile. One of which there is nothing looks as if it had just begun,
    /// and nothing is kept of it: anybody may ask for any id.
    pub(super) fn look<T>(
        &self,
        id: GroupId,
        look: impl FnOnce(&Group) -> T,
    ) -> Result<T, KvError> {
        let Some(slot) = self.find_slot(id)? else {
            return Ok(look(&Group::begin(id, &self.cached)));
        };
        loop {
            match &*slot.memory.read() {
                Memory::Loaded(group) => return Ok(look(group)),
                Memory::Broken => return Err(KvError::BeingRestored(id)),
                Memory::Unknown => {}
            }
            self.load(id, &slot)?;
        }
    }

    /// `None`: there is nothing of the group.
    fn find_slot(&self, id: GroupId) -> Result<Option<Arc<Slot>>, KvError> {
        let known = self.slots.read().get(&id).map(Arc::clone);
        if known.is_some() {
            return Ok(known);
        }
        let row = self.store.insist_look(|| self.store.view().group(id))?;
        Ok(row.map(|_| self.slot(id)))
    }

    /// Builds a group's memory, if nobody has done it yet, and applies what came meanwhile.
    fn load(&self, id: GroupId, slot: &Slot) -> Result<(), KvError> {
        let mut memory = slot.memory.write();
        if !matches!(*memory, Memory::Unknown) {
            return Ok(());
        }
        slot.late.lock().entries.get_or_insert_default();
        let built = match self.build(id) {
            Ok(Loaded::Present(group)) => Ok(group),
            Ok(Loaded::Absent(row)) => Err(absent(id, row)),
            Err(error) => Err(error.into()),
        };
        match built {
            Ok(group) => *memory = Memory::Loaded(group),
            Err(error) => {
                let mut late = slot.late.lock();
                late.fail(&error);
                if !late.is_empty() {
                    self.wanted.add(id); // who asks for the group now may never do so again
                }
                return Err(error);
            }
        }
        let is_changed = self.catch_up(id, slot, &mut memory);
        slot.note(&memory);
        if let Memory::Loaded(group) = &*memory {
            self.note_name(group);
            self.sweep_soon(group);
        }
        if is_changed {
            self.tell(id, slot, memory);
        }
        Ok(())
    }

    pub(super) fn build(&self, id: GroupId) -> Result<Loaded, StoreError> {
        let load = || Group::load(id, &self.store, &self.cached);
        self.store.insist_look(load)
    }

    /// Applies the late entries; from then on entries wait for the memory again. Whether there were any. Nobody is told
    /// what they have read, so that there is no room for it.
    fn catch_up(&self, id: GroupId, slot: &Slot, memory: &mut Memory) -> bool {
        let mut halted = Halted::new();
        let mut is_changed = false;
        loop {
            let entries = {
                let mut late = slot.late.lock();
                let entries = late.entries.take().unwrap_or_default();
                if entries.is_empty() {
                    return is_changed;
                }
                late.entries = Some(Vec::new());
                late.bytes = 0;
                entries
            };
            is_changed = true;
            for entry in entries {
                let failed = match self.outcome(id, memory, &entry, &mut 0, &mut halted) {
                    Ok(Ok(_)) => continue,
                    Ok(Err(error)) => error,
                    Err(error) => GroupError::Damaged(error.to_string()),
                };
                tracing::error!(group = %id, index = %entry.index, error = %failed, "a late entry is not applied");
                slot.late.lock().error.get_or_insert(failed);
            }
        }
    }

    /// A group's memory, to apply entries to it. `None`: others would wait too long, and the entries are kept for it.
    pub(super) fn enter<'a>(
        &self,
        id: GroupId,
        slot: &'a Slot,
        run: &[(GroupId, Entry)],
    ) -> Option<RwLockWriteGuard<'a, Memory>> {
        let mut has_waited = false;
        loop {
            {
                let mut late = slot.late.lock();
                let is_built = late.entries.is_some() && (has_waited || !late.is_empty());
                if is_built && late.bytes < MOST_LATE_BYTES {
                    late.push(run);
                    return None;
                }
            }
            has_waited = true;
            let Some(memory) = slot.memory.try_write_for(PATIENCE) else {
                continue;
            };
            if !matches!(*memory, Memory::Unknown) {
                return Some(memory);
            }
            let mut late = slot.late.lock();
            if late.entries.is_some() {
                drop((late, memory));
                thread::sleep(PATIENCE); // too much is late, or the store fails
            } else if self.has_many_rows(id) {
                late.push(run);
                self.wanted.add_first(id);
                return None;
            } else {
                return Some(memory);
            }
        }
    }

    fn has_many_rows(&self, id: GroupId) -> bool {
        let view = self.store.view();
        let mut kinds = RowKind::ALL.into_iter();
        kinds.any(|kind| view.row_keys(id, kind.into()).nth(MANY_ROWS).is_some())
    }

    /// Brings a group into memory soon: at once, or by the loader if others would wait for it.
    pub(super) fn load_soon(&self, id: GroupId) -> Result<(), KvError> {
        if self.has_many_rows(id) {
            self.wanted.add(id);
            return Ok(());
        }
        self.look(id, |_| ())
    }

    pub(super) fn spawn_loader(self: &Arc<Self>) -> io::Result<JoinHandle<()>> {
        let inner = Arc::clone(self);
        let loader = thread::Builder::new().name("kv-loader".to_owned());
        loader.spawn(move || {
            while let Some(id) = inner.wanted.take() {
                inner.load_for_all(id);
            }
        })
    }

    /// A group of which nothing is here any more has no late entries either.
    fn load_for_all(&self, id: GroupId) {
        while let Err(error) = self.look(id, |_| ()) {
            tracing::error!(group = %id, %error, "the group does not come into memory");
            let slot = self.slots.read().get(&id).map(Arc::clone);
            let is_awaited = slot.is_some_and(|slot| !slot.late.lock().is_empty());
            if !is_awaited || self.wanted.is_closed() {
                return;
            }
            thread::sleep(RETRY_PERIOD);
        }
    }
}

impl Late {
    /// The group is not built. If that is the store's trouble it is tried again, else its state is replaced.
    fn fail(&mut self, error: &KvError) {
        let is_awaited = !self.is_empty();
        let is_the_nodes = matches!(error, KvError::Store(_)) && !error.is_damage();
        if is_awaited && is_the_nodes {
            return;
        }
        self.entries = None;
        self.bytes = 0;
        if is_awaited {
            self.error = Some(GroupError::Damaged(error.to_string()));
        }
    }

    /// Why the group goes no further.
    pub(super) fn error(&self) -> Option<GroupError> {
        self.error.clone()
    }
}
