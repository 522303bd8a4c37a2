//! What watchers are told: the changes of a group from a revision on.

use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::types::GroupId;
use tokio::sync::watch;

use super::KvMachine;
use super::scans::Stored;
use crate::change::Change;
use crate::error::KvError;
use crate::group::Group;

/// About so many bytes of changes are told by a call that must not take long.
const NOW_BYTES: usize = 4 << 20;

/// Changes in their order, all of each revision.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Changes {
    /// Each change is allocated once, and all watchers share it.
    pub changes: Vec<Arc<Change>>,
    /// All changes before this revision are told: ask for it next.
    pub next: i64,
}

/// Why there is no history from a revision on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactedAt(
    /// Where it begins.
    pub i64,
);

type Told = Result<Changes, CompactedAt>;

impl KvMachine {
    /// Changes whenever something of the group does: the newest revision, or one that is no longer there. Ends when
    /// the group is taken off this node.
    pub fn news(&self, group: GroupId) -> watch::Receiver<i64> {
        self.inner.slot(group).news.subscribe()
    }

    /// The newest revision of a group.
    pub fn revision(&self, group: GroupId) -> Result<i64, KvError> {
        self.inner.peek(group, |group| group.state.revision)
    }

    /// As [`Self::revision`], but never waits: `None` while the group is being changed or loaded.
    pub fn revision_now(&self, id: GroupId) -> Option<i64> {
        let slot = self.inner.slots.read().get(&id).map(Arc::clone)?;
        Some(slot.memory.try_read()?.current()?.state.revision)
    }

    /// The changes from a revision on, if they are all in memory; the first few MiB of them. Never waits: `None` also while the group is being
    /// changed.
    pub fn changes_now(&self, id: GroupId, from: i64) -> Option<Told> {
        self.told_now(id, |group| begin(group, from, NOW_BYTES))
    }

    /// As [`Self::changes_now`], for a watcher that was told all before: what was compacted meanwhile is told as long as it
    /// is in memory.
    pub fn rest_now(&self, id: GroupId, from: i64) -> Option<Told> {
        self.told_now(id, |group| go_on(group, from, NOW_BYTES))
    }

    fn told_now(&self, id: GroupId, recent: impl Fn(&Group) -> Option<Told>) -> Option<Told> {
        let slot = self.inner.slots.read().get(&id).map(Arc::clone)?;
        let memory = slot.memory.try_read()?;
        let group = memory.current()?;
        self.inner.check_sound(group).ok()?;
        recent(group)
    }

    /// The changes from a revision on, about so many bytes of them.
    pub fn changes(&self, id: GroupId, from: i64, most_bytes: usize) -> Result<Told, KvError> {
        self.changes_where(id, from, true, most_bytes, &mut |_, _, _| true)
    }

    /// As [`Self::changes`], for a watcher as in [`Self::rest_now`].
    pub fn rest(&self, id: GroupId, from: i64, most_bytes: usize) -> Result<Told, KvError> {
        self.changes_where(id, from, false, most_bytes, &mut |_, _, _| true)
    }

    /// As [`Self::changes`] for a new watcher, or else as [`Self::rest`], with only the changes that `wants` accepts.
    ///
    /// `wants` gets the revision, the key and the size of each change before [`Changes::next`], in order. The long values of
    /// the other changes are not read.
    pub fn changes_where(
        &self,
        id: GroupId,
        from: i64,
        is_new: bool,
        most_bytes: usize,
        wants: &mut dyn FnMut(i64, &Bytes, usize) -> bool,
    ) -> Result<Told, KvError> {
        let recent = if is_new { begin } else { go_on };
        let store = &self.inner.store;
        let source = self.inner.peek(id, |group| {
            self.inner.check_sound(group)?;
            Ok::<_, KvError>(match recent(group, from, most_bytes) {
                Some(told) => Ok(told),
                None => Err(Stored::new(group, store.view(id)?)),
            })
        })??;
        let stored = match source {
            Ok(mut told) => {
                if let Ok(Changes { changes, .. }) = &mut told {
                    changes.retain(|change| {
                        wants(change.revision.main, &change.kv.key, change.row().len())
                    });
                }
                return Ok(told);
            }
            Err(stored) => stored,
        };
        let mut told = Changes {
            changes: Vec::new(),
            next: from,
        };
        let slot = self.inner.find(id).ok_or(KvError::BeingRestored(id))?;
        let mut bytes = 0;
        while told.next < stored.end && bytes < most_bytes.max(1) {
            let scan = slot.scans.at(&stored, told.next, &self.inner.scan_budget)?;
            for row in scan.rows_from(told.next) {
                let revision = row.revision.main;
                if bytes >= most_bytes.max(1) && revision >= told.next {
                    return Ok(Ok(told));
                }
                told.next = revision + 1;
                if wants(revision, &row.key, row.bytes) {
                    let change = stored.view.complete(row.revision, row.head.clone())?;
                    bytes += change.bytes();
                    told.changes.push(change);
                } else {
                    bytes += row.memory();
                }
            }
            told.next = scan.revisions.end;
        }
        Ok(Ok(told))
    }

    /// As [`Self::before`], but never waits for the disk: `None` if it would have to.
    pub fn before_now(&self, id: GroupId, change: &Change) -> Option<Option<Arc<Change>>> {
        if change.is_creation() {
            return Some(None);
        }
        let slot = self.inner.slots.read().get(&id).map(Arc::clone)?;
        let memory = slot.memory.try_read()?;
        let group = memory.current()?;
        if is_first(group, change) {
            return Some(None);
        }
        let before = group.before(change)?;
        if before.revision.main == change.revision.main {
            return None;
        }
        Some(Some(Arc::clone(before)).filter(|before| !before.is_deletion()))
    }

    /// The key before a change, as watchers may want it; `None`: there was none, or its history is gone. A key that comes
    /// into being had nothing before, as in etcd, also where a transaction has just deleted it.
    pub fn before(&self, id: GroupId, change: &Change) -> Result<Option<Arc<Change>>, KvError> {
        if change.is_creation() {
            return Ok(None);
        }
        let mut before = self.previous(id, change)?;
        // A transaction may put a key and delete it again.
        while let Some(same) = before.take_if(|b| b.revision.main == change.revision.main) {
            before = self.previous(id, &same)?;
        }
        Ok(before.filter(|change| !change.is_deletion()))
    }

    fn previous(&self, id: GroupId, change: &Change) -> Result<Option<Arc<Change>>, KvError> {
        let previous = change.previous;
        let store = &self.inner.store;
        let found = self.inner.peek(id, |group| match group.before(change) {
            _ if is_first(group, change) => Ok(None),
            Some(before) => Ok(Some(Arc::clone(before))),
            None => Err(store.view(id)),
        })?;
        match found {
            Ok(known) => Ok(known),
            Err(view) => Ok(view?.change(previous)?),
        }
    }
}

/// Whether a group knows nothing of a key before a change: of what is compacted nothing is told, as in etcd, also if it is still in
/// memory.
fn is_first(group: &Group, change: &Change) -> bool {
    change.previous.main == 0 || change.revision.main <= group.state.compacted
}

/// What a new watcher is told, which asks for a revision. `None`: only the store has it all.
fn begin(group: &Group, from: i64, most_bytes: usize) -> Option<Told> {
    let gone = gone(group, from).map(Err);
    gone.or_else(|| recent(group, from, most_bytes).map(Ok))
}

/// What a watcher under way is told. `None`: only the store has it all.
fn go_on(group: &Group, from: i64, most_bytes: usize) -> Option<Told> {
    let recent = recent(group, from, most_bytes).map(Ok);
    recent.or_else(|| gone(group, from).map(Err))
}

fn gone(group: &Group, from: i64) -> Option<CompactedAt> {
    let compacted = group.state.compacted;
    (from < compacted).then_some(CompactedAt(compacted))
}

/// `None`: not all of them are in memory.
fn recent(group: &Group, from: i64, most_bytes: usize) -> Option<Changes> {
    let newest = group.state.revision;
    let mut told = Changes {
        changes: Vec::new(),
        next: from,
    };
    if from > newest {
        return Some(told);
    }
    let mut bytes = 0;
    for change in group.recent.since(from)? {
        if bytes >= most_bytes.max(1) && change.revision.main >= told.next {
            return Some(told);
        }
        bytes += change.bytes();
        told.next = change.revision.main + 1;
        told.changes.push(Arc::clone(change));
    }
    told.next = newest + 1;
    Some(told)
}
