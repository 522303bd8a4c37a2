//! The deletion of snapshot files.
//!
//! A *listed* file is a complete snapshot that readers can open. The removal of a whole group also covers its other files:
//!
//! - The unfinished files, which are still being written.
//! - The corrupt file that a reader has *set aside*: unlisted, and kept for diagnosis.
//! - The *stray* files, which have the name of a complete snapshot but were never listed.

use std::io;

use multiraft_engine::snapshot::SnapshotError;
use multiraft_engine::types::{GroupId, Index};

use super::Files;
use crate::snapshots::names::Name;

impl Files {
    /// Deletes one snapshot, if it exists. The deletion is not synced, so a crash may undo it.
    /// [`Files::remove_others`] explains why that is safe.
    pub(in crate::snapshots) fn remove_one(
        &self,
        group: GroupId,
        index: Index,
    ) -> Result<(), SnapshotError> {
        let _names = self.lock_names(group);
        if self.table.lock().listed_files.contains_key(&(group, index)) {
            self.delete_file(Name::Complete(group, index))?;
            self.table.lock().listed_files.remove(&(group, index));
        }
        Ok(())
    }

    /// Deletes all of a group's snapshots except the one at `keep`, and returns the deleted indexes. `None` deletes them all, for a
    /// group that is removed. Implements [`multiraft_engine::snapshot::SnapshotStore::remove_others`].
    ///
    /// Deletes nothing if the file at `keep` is not listed. A reader may have set that file aside after the caller chose it, and the
    /// group then needs its other snapshots.
    ///
    /// A crash can undo a deletion unless the directory is synced. It is synced in two cases:
    /// - `keep` is `None`. A new group with the same id could otherwise find a state that it never had.
    /// - A deleted snapshot is newer than `keep`. If it came back, it would be used as the newest.
    ///
    /// The return of an older snapshot is harmless, because a group uses its newest one, which is already durable. The next call deletes
    /// the older one again.
    pub(in crate::snapshots) fn remove_others(
        &self,
        group: GroupId,
        keep: Option<Index>,
    ) -> Result<Vec<Index>, SnapshotError> {
        let _names = self.lock_names(group);
        let mut to_delete = self.table.lock().indexes(group);
        if let Some(keep) = keep {
            let Some(at) = to_delete.iter().position(|index| *index == keep) else {
                return Ok(Vec::new());
            };
            to_delete.remove(at);
        }
        for index in &to_delete {
            self.delete_file(Name::Complete(group, *index))?;
            self.table.lock().listed_files.remove(&(group, *index));
        }
        if keep.is_none() {
            self.purge_group(group)?;
        }
        // A group that never had a complete snapshot's file needs no sync, because a crash has no such file to bring back.
        let has_had_files = self.table.lock().groups_with_files.contains(&group);
        let must_be_durable = match keep {
            None => true,
            Some(keep) => to_delete.last().is_some_and(|newest| *newest > keep),
        };
        if has_had_files && must_be_durable {
            self.disk.sync_dir()?;
        }
        if keep.is_none() {
            self.table.lock().groups_with_files.remove(&group);
        }
        Ok(to_delete)
    }

    /// Cancels the group's unfinished files, and deletes its corrupt and stray ones.
    fn purge_group(&self, group: GroupId) -> io::Result<()> {
        let (damaged, stray) = {
            let mut table = self.table.lock();
            let files = table.unfinished.values_mut();
            for file in files.filter(|file| file.group == group) {
                file.is_cancelled = true;
            }
            let stray = table.stray.iter().copied();
            let stray: Vec<_> = stray.filter(|(owner, _)| *owner == group).collect();
            (table.damaged.get(&group).copied(), stray)
        };
        for (group, index) in stray {
            self.delete_file(Name::Complete(group, index))?;
            self.table.lock().stray.remove(&(group, index));
        }
        if let Some(index) = damaged {
            self.delete_file(Name::Damaged(group, index))?;
            self.table.lock().damaged.remove(&group);
        }
        Ok(())
    }

    /// Deletes a file. A missing file is not an error.
    fn delete_file(&self, name: Name) -> io::Result<()> {
        match self.disk.remove(&name.file_name()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}
