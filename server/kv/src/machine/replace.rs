//! Whole groups: taking over a snapshot's state, and removal.
//!
//! Both first put a mark in place of the group's row, which makes its other rows mean nothing, then
//! work in bounded batches, and replace the mark last:
//! ```text
//!           ┌─ Restoring ── old rows deleted, new rows put ── Present(applied, term, revision)
//! Present ──┤       └────── the snapshot is bad: rows deleted ── Emptied
//!           └─ Removing ─── rows deleted ── no row
//! ```
//! A crash leaves all batches up to one. Before the mark that is the old state; after it [`finish`]
//! deletes the rows when the store is opened, and the group counts as empty. Were rows deleted
//! without a mark: 1. the newest deletions are lost in a crash; 2. the group's row still says that
//! all up to its index is applied; 3. keys are missing on this replica for ever.
//!
//! With the mark the group's memory is gone, and what the store lacked of it: an apply call refuses the group from then
//! on, and the keeper has nothing of it.
//!
//! [`finish`]: Inner::finish

use std::collections::BTreeSet;

use multiraft_engine::snapshot::SnapshotIn;
use multiraft_engine::state_machine::{GroupError, RestoreError, StateError};
use multiraft_engine::types::{GroupId, Index, Term};
use parking_lot::{Condvar, Mutex};

use super::load::Late;
use super::{Inner, KvMachine, Memory};
use crate::error::{KvError, StoreError};
use crate::rows::GroupRow;
use crate::snapshot::{Reader, check_position, is_newer};
use crate::store::Place;

impl KvMachine {
    /// Deletes all state of a group, durably when it returns. The caller applies nothing to it
    /// meanwhile. Takes as long as the group is large.
    pub fn remove_group(&self, group: GroupId) -> Result<(), KvError> {
        let inner = &self.inner;
        let _claim = inner.claims.claim(group);
        // Of a group that is new the store may have nothing, and is to get nothing.
        let mut pause = inner.queue.pause();
        if inner.store.view().has_rows(group) {
            drop(pause);
            inner.mark(group, GroupRow::Removing)?; // also in place of a row that is damaged
            inner.finish(group, GroupRow::Removing)?;
            pause = inner.queue.pause();
        }
        inner.slots.write().remove(&group);
        inner.names.forget(group);
        drop(pause);
        Ok(())
    }

    /// Replaces all state of a group by a snapshot's, durably when it returns; see
    /// [`multiraft_engine::state_machine::StateMachine::restore`]. Reads of the group are refused
    /// meanwhile, and after a snapshot that was not taken over.
    pub fn restore_group(
        &self,
        group: GroupId,
        index: Index,
        term: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<KvError>> {
        let inner = &self.inner;
        let _claim = inner.claims.claim(group);
        let mut reader = Reader::open(from).map_err(|error| {
            if is_newer(&error) {
                RestoreError::Group(GroupError::NewerVersion(error.to_string()))
            } else {
                RestoreError::Snapshot(error)
            }
        })?;
        let state = reader.state();
        check_position(state, index, term)?;
        inner.mark(group, GroupRow::Restoring).map_err(fatal)?;
        inner.remove_rows(group).map_err(fatal)?;
        match inner.put_rows(group, &mut reader) {
            Ok(()) => {
                let mut batch = inner.store.batch();
                batch.put_state(group, state, reader.digest());
                batch.commit().map_err(fatal)?;
                inner.store.flush().map_err(fatal)?;
                inner.slot(group).news.send_replace(state.revision);
                // The load checks the stored rows against the snapshot's. Here nobody waits for it; where entries are applied, all groups would.
                inner.look(group, |_| ()).map_err(fatal)
            }
            Err(RestoreError::Snapshot(error)) => {
                inner.finish(group, GroupRow::Restoring).map_err(fatal)?;
                Err(RestoreError::Snapshot(error))
            }
            Err(error) => Err(error),
        }
    }
}

impl Inner {
    /// Finishes what the group's row says was begun, by deleting the rows that mean nothing.
    pub(super) fn finish(&self, group: GroupId, row: GroupRow) -> Result<(), KvError> {
        if !matches!(row, GroupRow::Present(_)) {
            self.names.forget(group);
        }
        match row {
            GroupRow::Present(_) | GroupRow::Emptied => return Ok(()),
            GroupRow::Removing => {
                self.remove_rows(group)?;
                let mut batch = self.store.batch();
                batch.remove_group(group);
                batch.commit()?;
            }
            GroupRow::Restoring => {
                self.remove_rows(group)?;
                let mut batch = self.store.batch();
                batch.put_group(group, GroupRow::Emptied);
                batch.commit()?;
            }
        }
        Ok(self.store.flush()?)
    }

    /// Puts a mark in place of a group's row, and forgets what is in memory. The keeper could put the old row back.
    pub(super) fn mark(&self, group: GroupId, row: GroupRow) -> Result<(), StoreError> {
        let slot = self.slot(group);
        drop(slot.memory.write()); // it may be being built, and the keeper must not wait for that
        let _pause = self.queue.pause();
        let mut memory = slot.memory.write();
        let mut batch = self.store.batch();
        batch.put_group(group, row);
        batch.commit()?;
        *memory = Memory::Unknown;
        *slot.late.lock() = Late::default();
        slot.note(&memory);
        self.names.forget(group);
        Ok(())
    }

    /// Deletes the rows of a marked group. One view of all of them: a scan from the group's first
    /// row for each batch would pass all that was deleted before, again and again.
    fn remove_rows(&self, group: GroupId) -> Result<(), StoreError> {
        let view = self.store.view();
        let mut batch = self.store.batch();
        for place in Place::OF_GROUPS {
            for row_key in view.row_keys(group, place) {
                batch.remove_row(place, row_key?);
                if batch.is_full() {
                    batch.commit()?;
                    batch = self.store.batch();
                }
            }
        }
        batch.commit()
    }

    /// Puts a snapshot's rows into a marked group that has none.
    fn put_rows(
        &self,
        group: GroupId,
        reader: &mut Reader<'_>,
    ) -> Result<(), RestoreError<KvError>> {
        let mut batch = self.store.batch();
        while let Some(row) = reader.next()? {
            batch.put_row(group, row.kind, row.key, row.value);
            if batch.is_full() {
                batch.commit().map_err(fatal)?;
                batch = self.store.batch();
            }
        }
        batch.commit().map_err(fatal)
    }
}

/// Not the snapshot's fault: that of the group's rows here, or of the store.
fn fatal(error: impl Into<KvError>) -> RestoreError<KvError> {
    StateError::from(error.into()).into()
}

/// The groups that are being replaced or removed: each by one call at a time. Otherwise the second
/// call could delete the rows of a group that began anew when the first returned.
#[derive(Default)]
pub(super) struct Claims {
    groups: Mutex<BTreeSet<GroupId>>,
    released: Condvar,
}

impl Claims {
    /// Waits until nobody else has the group.
    fn claim(&self, group: GroupId) -> Claim<'_> {
        let mut groups = self.groups.lock();
        while !groups.insert(group) {
            self.released.wait(&mut groups);
        }
        Claim {
            claims: self,
            group,
        }
    }
}

/// A claimed group; dropping it lets the next one have it.
struct Claim<'a> {
    claims: &'a Claims,
    group: GroupId,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.claims.groups.lock().remove(&self.group);
        self.claims.released.notify_all();
    }
}
