//! Exports a group's state from a node, and imports it into another cluster.
//!
//! An import creates the group on one node only. The other nodes then join, and receive the state from that node. If each node
//! imported its own file, two different files would produce replicas that differ for ever.

use std::io;
use std::sync::Arc;

use super::{Host, Inner};
use crate::error::{BootstrapError, ExportError, ImportError};
use crate::raft::effects::Snapshot;
use crate::raft::membership::{MAX_FIRST_POSITION, Membership};
use crate::shard::ShardInput;
use crate::snapshot::{SnapshotError, SnapshotIn, SnapshotOut, SnapshotView};
use crate::state_machine::StateMachine;
use crate::types::{GroupId, Index, Term};

impl<M: StateMachine> Host<M> {
    /// Opens a group's newest local snapshot, so that the caller can copy it. The reader stays valid when later snapshots
    /// replace this one. Blocks briefly.
    ///
    /// # Errors
    /// See [`ExportError`].
    pub fn export(&self, group: GroupId) -> Result<(Snapshot, Box<dyn SnapshotIn>), ExportError> {
        let store = &self.inner.parts.snapshots;
        // `of` lists the group's snapshots, oldest first.
        let newest = store.of(group).pop();
        let snapshot = newest.ok_or(ExportError::NoSnapshot(group))?;
        let file = store.load(group, snapshot.index)?;
        Ok((snapshot, file))
    }

    /// Creates a group from an exported state, with this node as its only member. Returns when the group is durable.
    ///
    /// The state machine restores the state after the call returns, so only a successful read shows that the state was accepted.
    ///
    /// Other nodes can join afterwards. They receive the state from this node, so all replicas are equal.
    ///
    /// - `view` supplies the exported state: the import calls its `write_to` to fill a snapshot file.
    /// - `position` is the index and term of the last entry that the original group had applied to that state.
    ///
    /// Dropping the future does not cancel the import. To cancel it, make `view` return an error. `view` is dropped when the group has
    /// started, or when a failed import has been cleaned up. The caller must not run two imports of the same group at once.
    ///
    /// # Errors
    /// See [`ImportError`]. A failed import leaves no data behind.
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

    /// Like [`Host::import`], for one of several initial members ("founders"). The caller guarantees that they all import the same
    /// state.
    #[doc(hidden)]
    pub async fn import_as_founder(
        &self,
        group: GroupId,
        mut membership: Membership,
        (index, term): (Index, Term),
        view: Box<dyn SnapshotView>,
    ) -> Result<(), ImportError> {
        let valid = 1..MAX_FIRST_POSITION;
        if !valid.contains(&index.0) || !valid.contains(&term.0) {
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
        // The import runs in its own task, so that the caller cannot cancel it. Otherwise:
        // 1. The caller drops the future while the file is written.
        // 2. The group is not started, and the file is not deleted.
        // 3. A later import of this group finds that leftover file, and could start from it instead of from its own state.
        let importing = tokio::spawn(Arc::clone(&self.inner).save_and_start(group, snapshot, view));
        importing.await.map_err(|_| BootstrapError::Stopped)?
    }
}

impl<M: StateMachine> Inner<M> {
    /// Writes the imported state as a snapshot file, and starts the group from it.
    async fn save_and_start(
        self: Arc<Self>,
        group: GroupId,
        snapshot: Snapshot,
        view: Box<dyn SnapshotView>,
    ) -> Result<(), ImportError> {
        let index = snapshot.index;
        let store = Arc::clone(&self.parts.snapshots);
        let (to_save, writer_store) = (snapshot.clone(), Arc::clone(&store));
        let saving = tokio::task::spawn_blocking(move || {
            let mut view = TrackedView {
                view,
                is_written: false,
            };
            let saved = writer_store.save(group, &to_save, &mut view);
            (saved, view)
        });
        let (saved, view) = saving.await.map_err(|_| BootstrapError::Stopped)?;
        saved?;
        if !view.is_written {
            // The store has skipped the write, because an earlier import has left a file with this index. That file may hold a
            // different state, so the import fails. `what` describes the file.
            let what = "an earlier import has left it, and the next start of this node deletes it";
            return Err(SnapshotError::Damaged { group, index, what }.into());
        }
        // The group's shard (the event loop that will run it) starts the group from the file.
        let response = self.call_shard(group, |reply| ShardInput::Import(group, snapshot, reply));
        // A missing response means that the host is stopping. The file stays, because the group may have started from it. If the
        // group has not started, the node deletes the file when it restarts.
        let started = response.await.ok_or(BootstrapError::Stopped)?;
        // A failed import deletes its file. The exception is a group that exists on this node by now, because that group may have
        // started from the file.
        if started.is_err() && self.is_absent(group).await {
            let removed = tokio::task::spawn_blocking(move || store.remove(group, index));
            if !matches!(removed.await, Ok(Ok(()))) {
                tracing::warn!(%group, "the snapshot of a failed import stays until the next start");
            }
        }
        Ok(started?)
    }

    /// Returns true only if the group is certainly not on this node.
    async fn is_absent(&self, group: GroupId) -> bool {
        // A group can move from one shard of this node to another. The query can miss it during such a move, so an empty result is
        // trusted only if no group has moved meanwhile.
        let moves_before = self.shard_map.move_count();
        let response = self.call_shard(group, |reply| ShardInput::Status(vec![group], reply));
        let is_gone = response.await.is_some_and(|status| status.is_empty());
        is_gone && moves_before == self.shard_map.move_count()
    }
}

/// Wraps a view, and records whether the store has called `write_to`. The store skips that if it has a snapshot at the same index.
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
