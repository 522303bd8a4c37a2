//! Exports a group's state from a node, and imports it into another cluster.
//!
//! An import creates the group on one node, with its snapshot and membership in one log write. The other nodes join and receive the
//! state from that node. If each node imported its own file, two different files would produce replicas that differ for ever.

use std::io;
use std::sync::Arc;

use super::{Host, Inner};
use crate::error::{BootstrapError, ExportError, ImportError};
use crate::raft::effects::Snapshot;
use crate::raft::membership::Membership;
use crate::shard::ShardInput;
use crate::snapshot::{SnapshotError, SnapshotIn, SnapshotOut, SnapshotView};
use crate::state_machine::StateMachine;
use crate::types::{GroupId, Index, Term};

impl<M: StateMachine> Host<M> {
    /// Opens the newest snapshot of a group here, to copy it elsewhere. Later snapshots do not disturb who
    /// reads it. Blocks for a moment.
    ///
    /// # Errors
    /// See [`ExportError`].
    pub fn export(&self, group: GroupId) -> Result<(Snapshot, Box<dyn SnapshotIn>), ExportError> {
        let store = &self.inner.parts.snapshots;
        let newest = store.of(group).pop();
        let snapshot = newest.ok_or(ExportError::NoSnapshot(group))?;
        let file = store.load(group, snapshot.index)?;
        Ok((snapshot, file))
    }

    /// Starts a new group on this node alone with the state that `view` writes, as it was after the entry
    /// `index` of term `term` of the group that it comes from. Others can join it then: each gets the
    /// state from here, so all have the same. Returns when this node would go on with it after a crash.
    ///
    /// Dropping the future does not end the import: `view` decides whether the state is still wanted. It is dropped
    /// when the group has begun, or nothing is left of it. Two imports of one group at a time are the caller's mistake.
    ///
    /// # Errors
    /// See [`ImportError`]; nothing is left here then.
    pub async fn import(
        &self,
        group: GroupId,
        membership: Membership,
        position: (Index, Term),
        view: Box<dyn SnapshotView>,
    ) -> Result<(), ImportError> {
        membership.check().map_err(BootstrapError::from)?;
        let node = self.inner.config.node;
        if membership.members.len() != 1 || !membership.members.contains_key(&node) {
            return Err(ImportError::NotAlone);
        }
        self.import_as_founder(group, membership, position, view)
            .await
    }

    /// The same for one of several initial members. The caller guarantees that all of them import the same state.
    #[doc(hidden)]
    pub async fn import_as_founder(
        &self,
        group: GroupId,
        mut membership: Membership,
        (index, term): (Index, Term),
        view: Box<dyn SnapshotView>,
    ) -> Result<(), ImportError> {
        if index == Index::ZERO || term == Term::ZERO || index.0 >= u64::MAX / 2 {
            return Err(ImportError::NoPosition);
        }
        if !self.status(&[group]).await.is_empty() {
            return Err(BootstrapError::Exists(group).into());
        }
        membership.index = index;
        let snapshot = Snapshot {
            index,
            term,
            membership: Box::new(membership),
        };
        // A task of its own, which no caller can cut off. Else: 1. the caller leaves while the file is written; 2. nobody
        // starts the group, nor deletes the file; 3. the next import of this group begins with that old state.
        let importing = tokio::spawn(Arc::clone(&self.inner).save_and_start(group, snapshot, view));
        importing.await.map_err(|_| BootstrapError::Stopped)?
    }
}

impl<M: StateMachine> Inner<M> {
    async fn save_and_start(
        self: Arc<Self>,
        group: GroupId,
        snapshot: Snapshot,
        view: Box<dyn SnapshotView>,
    ) -> Result<(), ImportError> {
        let index = snapshot.index;
        let store = Arc::clone(&self.parts.snapshots);
        let (to_save, saving) = (snapshot.clone(), Arc::clone(&store));
        let saved = tokio::task::spawn_blocking(move || {
            let mut view = TrackedView {
                view,
                is_written: false,
            };
            (saving.save(group, &to_save, &mut view), view)
        });
        let (saved, view) = saved.await.map_err(|_| BootstrapError::Stopped)?;
        saved?;
        if !view.is_written {
            let what = "an earlier import has left it, and the next start of this node deletes it";
            return Err(SnapshotError::Damaged { group, index, what }.into());
        }
        let response = self.call_shard(group, |reply| ShardInput::Import(group, snapshot, reply));
        // Without an answer the host is stopping. The group may have begun with the file, and the next start deletes the
        // file if it has not.
        let started = response.await.ok_or(BootstrapError::Stopped)?;
        // Where the group is in the way, or was, the file is of no use; else it is the group's beginning.
        if started.is_err() && self.is_absent(group).await {
            let removed = tokio::task::spawn_blocking(move || store.remove(group, index));
            if !matches!(removed.await, Ok(Ok(()))) {
                tracing::warn!(%group, "the snapshot of a failed import stays until the next start");
            }
        }
        Ok(started?)
    }

    /// Whether the group is not here, for certain.
    async fn is_absent(&self, group: GroupId) -> bool {
        let moves = self.shard_map.moves();
        let response = self.call_shard(group, |reply| ShardInput::Status(vec![group], reply));
        let is_gone = response.await.is_some_and(|status| status.is_empty());
        is_gone && moves == self.shard_map.moves()
    }
}

/// A view that tells whether it was written. A store that has a snapshot already does not ask for it again.
struct TrackedView {
    view: Box<dyn SnapshotView>,
    is_written: bool,
}

impl SnapshotView for TrackedView {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        self.is_written = true;
        self.view.write_to(out)
    }
}
