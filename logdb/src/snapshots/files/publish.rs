//! The creation of a snapshot file.
//!
//! [`Files::begin`] reserves disk space (a *claim*), and creates the file under a temporary name. Once the file is complete and synced,
//! [`Files::publish`] gives it its final name and *lists* it, so that readers can open it.

use std::sync::Arc;

use multiraft_engine::snapshot::SnapshotError;

use super::{Files, Unfinished, check_same};
use crate::snapshots::format::Header;
use crate::snapshots::names::Name;
use crate::snapshots::to_snapshot_error;
use crate::snapshots::write::Temporary;

impl Files {
    /// Creates a file under a temporary name, if the volume has space for it. `announced_bytes` is the file's length if a peer sends
    /// it, and `None` if this node writes its own snapshot.
    pub(in crate::snapshots) fn begin(
        self: &Arc<Self>,
        header: &Header,
        announced_bytes: Option<u64>,
    ) -> Result<Temporary, SnapshotError> {
        let group = header.group;
        let claim = match announced_bytes {
            Some(bytes) => self.claims.claim_received(group, bytes),
            None => self.claims.claim_own(group),
        };
        let claim = claim.map_err(|error| SnapshotError::NoRoom {
            bytes: error.needed_bytes,
        })?;
        let number = {
            let mut table = self.table.lock();
            let number = table.new_number();
            let unfinished = Unfinished {
                group,
                is_cancelled: false,
            };
            table.unfinished.insert(number, unfinished);
            number
        };
        let name = Name::Temporary(group, header.snapshot.index, number).file_name();
        match self.disk.create_growing(&name) {
            Ok(file) => Ok(Temporary::new(Arc::clone(self), number, name, file, claim)),
            Err(error) => {
                self.unregister_temporary(number);
                // The error for a full disk reports the file's size, or 0 if that size is unknown.
                let needed_bytes = announced_bytes.unwrap_or(0);
                Err(to_snapshot_error(error, needed_bytes))
            }
        }
    }

    pub(in crate::snapshots) fn unregister_temporary(&self, number: u64) {
        self.table.lock().unfinished.remove(&number);
    }

    /// Durably renames a complete, synced file to its final name. Deletes it instead if this snapshot is already stored.
    /// Fails with `NotFound` if the group was removed while the file was written.
    pub(in crate::snapshots) fn publish(
        &self,
        mut temporary: Temporary,
        header: Header,
    ) -> Result<(), SnapshotError> {
        let (group, index) = (header.group, header.snapshot.index);
        temporary.check_not_failed()?;
        // This lock keeps other threads from publishing a file of the same group meanwhile.
        let _names = self.lock_names(group);
        {
            let table = self.table.lock();
            let unfinished = table.unfinished.get(&temporary.number);
            if unfinished.is_none_or(|file| file.is_cancelled) {
                return Err(SnapshotError::NotFound { group, index });
            }
            if let Some(listed) = table.listed_files.get(&(group, index)) {
                // Another thread has published and verified this snapshot meanwhile. Dropping `temporary` deletes this copy.
                return check_same(&listed.snapshot, &header);
            }
        }
        let from = temporary.name.as_deref().expect("published once");
        let name = Name::Complete(group, index).file_name();
        // The group is marked as having files before the rename, because the final name may reach the disk even if a later step fails.
        self.table.lock().groups_with_files.insert(group);
        self.disk.rename(from, &name)?;
        // The temporary name is gone, so dropping `temporary` must delete nothing.
        temporary.name = None;
        // Without this sync: 1. the log compacts the entries; 2. power fails; 3. the snapshot is gone too.
        if let Err(error) = self.disk.sync_dir() {
            // If the deletion fails too, the next start may find a complete and valid snapshot, which is harmless.
            if let Err(error) = self.disk.remove(&name) {
                tracing::warn!(%error, name, "a snapshot stays whose name may not be durable");
                self.table.lock().stray.insert((group, index));
            }
            return Err(error.into());
        }
        temporary.claim.on_finished(); // releases the unused part of the reserved space
        self.add_listed(header, Some(Arc::clone(&temporary.claim)));
        Ok(())
    }
}
