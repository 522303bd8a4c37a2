//! Replaces a group's state by a snapshot (a *restore*), or removes the group from this node. The Raft engine calls both operations.
//!
//! Both first discard the group's in-memory state. From then on reads and entries are refused, and no checkpoint (a write of the
//! group's changes to the on-disk store) happens. A restore then creates an empty LSM tree for the group's rows, and writes the
//! snapshot into it as one batch. A crash leaves the old state, the empty tree or the new state.
//!
//! A *slot* holds one group's in-memory state and its locks.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::snapshot::SnapshotIn;
use multiraft_engine::state_machine::{GroupError, RestoreError, StateError};
use multiraft_engine::types::{GroupId, Index, Term};
use parking_lot::{Condvar, Mutex};

use super::load::Deferred;
use super::{Inner, KvMachine, Memory, Slot};
use crate::error::{KvError, StoreError};
use crate::rows::Summary;
use crate::snapshot::{Reader, check_position, is_from_newer_version};

impl KvMachine {
    /// Deletes all state of a group. The deletion is durable on return. The caller must not apply entries to the group meanwhile.
    pub fn remove_group(&self, group: GroupId) -> Result<(), KvError> {
        let inner = &self.inner;
        let _guard = inner.replace_locks.lock_group(group);
        inner.discard(group);
        inner.store.remove(group)?;
        inner.slots.write().remove(&group);
        // Port 0 means that the group no longer has a dedicated client port.
        inner.ports.update(group, 0);
        Ok(())
    }

    /// Replaces all state of a group by that of a snapshot, durably; see
    /// [`multiraft_engine::state_machine::StateMachine::restore`]. Reads of the group are refused meanwhile, and after a failed
    /// restore.
    pub fn restore_group(
        &self,
        group: GroupId,
        index: Index,
        term: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<KvError>> {
        let inner = &self.inner;
        let _guard = inner.replace_locks.lock_group(group);
        let mut reader = Reader::open(from).map_err(|error| {
            if is_from_newer_version(&error) {
                RestoreError::Group(GroupError::NewerVersion(error.to_string()))
            } else {
                RestoreError::Snapshot(error)
            }
        })?;
        let state = reader.state();
        // The snapshot's last applied entry must have this index and term.
        check_position(state, index, term)?;
        let slot = inner.discard(group);
        inner.store.clear(group).map_err(local_error)?;
        // The summary row holds the group's applied index, revisions, checksums and totals. Each written row is added to it.
        let mut summary = Summary::without_rows(state);
        // The snapshot's size is unknown, so only the fixed overhead of a write is reserved in advance.
        let estimated_bytes = 0;
        let written = inner.store.write(group, estimated_bytes, |batch| {
            while let Some(row) = reader.next().map_err(Failure::Snapshot)? {
                batch.put_row(row.kind, row.key, row.value, &mut summary)?;
            }
            Ok(batch.put_summary(summary)?)
        });
        // `discard` has set `Memory::Discarded`, which forbids loading the group from the store. `Absent` permits it again.
        *slot.memory.write() = Memory::Absent;
        written.map_err(|failure| match failure {
            Failure::Snapshot(error) => RestoreError::Snapshot(error),
            Failure::Store(error) => local_error(inner.store.device().classify_error(group, error)),
        })?;
        slot.newest_revision.send_replace(state.revision);
        // Other groups' in-memory indexes of keys are evicted until there is room for this group's index.
        inner.evict_indexes(summary.changes);
        // Loading verifies the stored rows against the checksums in the summary. It also builds the index, so the next
        // entry need not wait for that.
        let loaded = inner.store.space.retry_transient(|| self.load(group));
        loaded.map_err(local_error)
    }
}

/// The reason why a snapshot could not be written to the store.
enum Failure {
    Snapshot(std::io::Error),
    Store(StoreError),
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl Inner {
    /// Discards a group's in-memory state, after waiting for any checkpoint in progress. Returns the group's slot.
    fn discard(&self, group: GroupId) -> Arc<Slot> {
        let slot = self.find_or_create_slot(group);
        let discarded = {
            let _checkpoint_lock = slot.checkpoint_lock.lock();
            let mut memory = slot.memory.write();
            let discarded = std::mem::replace(&mut *memory, Memory::Discarded);
            // This drops the entries that waited for the group to load.
            *slot.deferred.lock() = Deferred::default();
            // The slot keeps copies of some fields of `memory`, which must match the new value.
            slot.refresh_copies(&memory);
            discarded
        };
        self.names.mark_discarded(group);
        drop(discarded);
        slot
    }
}

/// Converts an error in the group's local rows or in the store, as opposed to an error in the snapshot.
fn local_error(error: impl Into<KvError>) -> RestoreError<KvError> {
    StateError::from(error.into()).into()
}

/// Locks for the groups that are being replaced or removed, so that only one such call runs for each group. Otherwise a second
/// call could delete the rows of a group that was created again after the first call returned.
#[derive(Default)]
pub(super) struct ReplaceLocks {
    groups: Mutex<BTreeSet<GroupId>>,
    released: Condvar,
}

impl ReplaceLocks {
    /// Locks a group, and waits while another call holds it.
    fn lock_group(&self, group: GroupId) -> ReplaceGuard<'_> {
        let mut groups = self.groups.lock();
        while !groups.insert(group) {
            self.released.wait(&mut groups);
        }
        ReplaceGuard {
            replace_locks: self,
            group,
        }
    }
}

/// The guard of a locked group. Dropping it releases the lock.
struct ReplaceGuard<'a> {
    replace_locks: &'a ReplaceLocks,
    group: GroupId,
}

impl Drop for ReplaceGuard<'_> {
    fn drop(&mut self) {
        self.replace_locks.groups.lock().remove(&self.group);
        self.replace_locks.released.notify_all();
    }
}
