//! The list of snapshot files, and all operations that create, rename or delete one.
//!
//! A file is written under a temporary name, and is *published* by a rename to its final name. It is then *listed*, which means that
//! readers can open it. A corrupt ("damaged") file is *set aside*: it is unlisted, renamed and kept for diagnosis. Each new file
//! holds a *claim*, which is its reservation of disk space.
//!
//! The diagram shows the snapshot of group 7 at index 90. The number 3 makes the temporary name unique.
//!
//! ```text
//! begin ─▶ 7-90-3.snap.tmp ─ write, sync ─▶ publish: rename, sync the directory ─▶ listed
//!              │ any error, or dropped                                               │ remove_others
//!              ▼                                                                     │ set_aside (the file is corrupt)
//!           deleted                                deleted, or 7-90.snap.damaged ◀───┘
//! ```
//! Invariants:
//! - A listed file is synced, its name is durable, and its header and trailer were valid when it was listed.
//! - A group's lock in `name_locks` is held while a file of that group gets or loses a final name.
//! - `table` is locked only briefly. A thread that needs both locks takes the one in `name_locks` first.
//! - Neither lock is held while file content is read or written.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::snapshot::SnapshotError;
use multiraft_engine::space::Claim;
use multiraft_engine::types::{GroupId, Index};
use parking_lot::{Mutex, MutexGuard};

use super::claims::SpaceClaims;
use super::format::{FormatError, Header};
use super::names::Name;
use super::read::{Opened, ReadError};
use super::write::Temporary;
use super::{Limits, SnapshotMetrics, to_snapshot_error};
use crate::disk::Disk;

/// A complete and durable snapshot, which readers can open.
#[derive(Clone)]
pub(super) struct Listed {
    pub(super) snapshot: Snapshot,
    /// A unique number that distinguishes this file from a later one with the same name. A reader that finds corruption in a replaced
    /// file must not set the new file aside.
    file_id: u64,
    /// The file's reservation of disk space. A file from an earlier process has none.
    claim: Option<Arc<Claim>>,
}

/// A temporary file that is being written.
struct Unfinished {
    group: GroupId,
    /// Whether the group was removed meanwhile, so that the file must not be published.
    is_cancelled: bool,
}

/// The in-memory metadata of the files.
#[derive(Default)]
struct Table {
    listed_files: BTreeMap<(GroupId, Index), Listed>,
    /// The index of each group's corrupt file, which was renamed and kept for diagnosis.
    damaged: BTreeMap<GroupId, Index>,
    /// The temporary files, by the number in their names.
    unfinished: BTreeMap<u64, Unfinished>,
    /// The files that have a final name, but are not listed. `publish` leaves such a file behind if it has renamed the file, and then
    /// both the directory's sync and the file's deletion fail.
    stray: BTreeSet<(GroupId, Index)>,
    /// The groups that have had a file with a final name since all their files were last deleted. The removal of such a group must
    /// sync the directory, because a crash could otherwise bring that file back.
    groups_with_files: BTreeSet<GroupId>,
    /// The last result of `new_number`.
    last_number: u64,
}

impl Table {
    /// Returns a new unique number, for a temporary name or a `file_id`.
    fn new_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns the indexes of the group's listed files, in ascending order.
    fn indexes(&self, group: GroupId) -> Vec<Index> {
        let range = (group, Index::ZERO)..=(group, Index(u64::MAX));
        self.listed_files
            .range(range)
            .map(|((_, index), _)| *index)
            .collect()
    }
}

/// The files of all groups.
pub(super) struct Files {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) limits: Limits,
    pub(super) claims: SpaceClaims,
    pub(super) metrics: SnapshotMetrics,
    /// Striped locks, selected by group id modulo a prime. Groups with different locks can publish concurrently, so that one sync of
    /// the directory can serve several of them.
    name_locks: [Mutex<()>; 61],
    table: Mutex<Table>,
}

/// Identifies the file that a reader has open, so that it can be set aside if the reader finds corruption.
pub(super) struct Origin {
    files: Arc<Files>,
    group: GroupId,
    index: Index,
    file_id: u64,
    pub(super) claim: Option<Arc<Claim>>,
}

impl Origin {
    /// Converts a read error into a `SnapshotError`, and sets the file aside if it is corrupt. A file with a newer format version is
    /// also reported as `Damaged`, but stays listed.
    pub(super) fn on_read_error(&self, error: ReadError) -> SnapshotError {
        let (group, index) = (self.group, self.index);
        let what = match error {
            ReadError::Format(FormatError::Damaged(what)) => {
                self.files.set_aside(group, index, self.file_id, what);
                what
            }
            ReadError::Format(FormatError::Newer(_)) => NEWER_FORMAT,
            ReadError::Io(error) => return error.into(),
        };
        SnapshotError::Damaged { group, index, what }
    }

    /// Handles a read error as [`Self::on_read_error`] does, and returns an `io::Error` for an `io::Read` implementation.
    pub(super) fn on_stream_error(&self, error: ReadError) -> io::Error {
        match self.on_read_error(error) {
            SnapshotError::Io(error) => error,
            damage => io::Error::new(io::ErrorKind::InvalidData, damage),
        }
    }
}

/// The error text for a file with a newer format version. Such a file is intact, so it is not set aside.
const NEWER_FORMAT: &str = "a newer program wrote it";

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>, limits: Limits, claims: SpaceClaims) -> Self {
        Self {
            disk,
            limits,
            claims,
            metrics: SnapshotMetrics::default(),
            name_locks: std::array::from_fn(|_| Mutex::new(())),
            table: Mutex::default(),
        }
    }

    fn lock_names(&self, group: GroupId) -> MutexGuard<'_, ()> {
        self.name_locks[group.0 as usize % self.name_locks.len()].lock()
    }

    /// Adds a complete and durable file to the list.
    pub(super) fn add_listed(&self, header: Header, claim: Option<Arc<Claim>>) {
        let mut table = self.table.lock();
        let file_id = table.new_number();
        let key = (header.group, header.snapshot.index);
        let snapshot = header.snapshot;
        table.groups_with_files.insert(header.group);
        table.stray.remove(&key);
        table.listed_files.insert(
            key,
            Listed {
                snapshot,
                file_id,
                claim,
            },
        );
    }

    /// Returns the newest snapshot of each group.
    pub(super) fn newest(&self) -> Vec<(GroupId, Snapshot)> {
        let table = self.table.lock();
        let all = table.listed_files.iter();
        // The indexes ascend, so the map keeps each group's newest file.
        let newest: BTreeMap<_, _> = all.map(|((group, _), listed)| (*group, listed)).collect();
        let newest = newest.into_iter();
        newest
            .map(|(group, listed)| (group, listed.snapshot.clone()))
            .collect()
    }

    /// Returns all snapshots of a group, by ascending index.
    pub(super) fn of(&self, group: GroupId) -> Vec<Snapshot> {
        let range = (group, Index::ZERO)..=(group, Index(u64::MAX));
        let table = self.table.lock();
        let found = table.listed_files.range(range);
        found.map(|(_, listed)| listed.snapshot.clone()).collect()
    }

    /// Deletes one snapshot, if it exists. The deletion is not synced, so a crash may undo it.
    /// [`Files::remove_others`] explains why that is safe.
    pub(super) fn remove_one(&self, group: GroupId, index: Index) -> Result<(), SnapshotError> {
        let _names = self.lock_names(group);
        if self.table.lock().listed_files.contains_key(&(group, index)) {
            self.delete_file(Name::Complete(group, index))?;
            self.table.lock().listed_files.remove(&(group, index));
        }
        Ok(())
    }

    /// Opens a listed file, and verifies that its header and trailer still match the list.
    pub(super) fn open(
        self: &Arc<Self>,
        group: GroupId,
        index: Index,
    ) -> Result<(Opened, Origin), SnapshotError> {
        let not_found = || SnapshotError::NotFound { group, index };
        let listed = self.table.lock().listed_files.get(&(group, index)).cloned();
        let listed = listed.ok_or_else(not_found)?;
        let origin = Origin {
            files: Arc::clone(self),
            group,
            index,
            file_id: listed.file_id,
            claim: listed.claim,
        };
        let file = match self.disk.open(&Name::Complete(group, index).file_name()) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // The file was deleted or renamed, by another thread or from outside this process.
                self.unlist(group, index, listed.file_id);
                return Err(not_found());
            }
            Err(error) => return Err(origin.on_read_error(error.into())),
        };
        let opened = Opened::read(file).and_then(|opened| {
            let is_same = opened.header.group == group && opened.header.snapshot == listed.snapshot;
            let error = FormatError::Damaged("it says that it is another snapshot");
            is_same.then_some(opened).ok_or(error.into())
        });
        match opened {
            Ok(opened) => Ok((opened, origin)),
            Err(error) => Err(origin.on_read_error(error)),
        }
    }

    /// Returns whether this snapshot is already stored and intact, so that it need not be written again. Verifies every byte, and
    /// sets a corrupt file aside. Fails if the intact file at this index has a different term or membership.
    pub(super) fn has_intact_copy(
        self: &Arc<Self>,
        header: &Header,
    ) -> Result<bool, SnapshotError> {
        let opened = self.open(header.group, header.snapshot.index);
        let checked = opened.and_then(|(opened, origin)| {
            let found = opened.header.clone();
            opened
                .verify()
                .map_err(|error| origin.on_read_error(error))?;
            Ok(found)
        });
        match checked {
            Ok(found) => check_same(&found.snapshot, header).map(|()| true),
            Err(SnapshotError::NotFound { .. } | SnapshotError::Damaged { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Creates a file under a temporary name, if the volume has space for it. `announced_bytes` is the file's length if a peer sends
    /// it, and `None` if this node writes its own snapshot.
    pub(super) fn begin(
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

    pub(super) fn unregister_temporary(&self, number: u64) {
        self.table.lock().unfinished.remove(&number);
    }

    /// Durably renames a complete, synced file to its final name. Deletes it instead if this snapshot is already stored.
    /// Fails with `NotFound` if the group was removed while the file was written.
    pub(super) fn publish(
        &self,
        mut temporary: Temporary,
        header: Header,
    ) -> Result<(), SnapshotError> {
        let (group, index) = (header.group, header.snapshot.index);
        temporary.check_not_failed()?;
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
        // The group is recorded first, because the final name may reach the disk even if one of the next steps fails.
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

    /// Removes a file from the list, unless another file with the same name has replaced it. Returns whether it was removed.
    fn unlist(&self, group: GroupId, index: Index, file_id: u64) -> bool {
        let listed_files = &mut self.table.lock().listed_files;
        let is_same_file = |listed: &Listed| listed.file_id == file_id;
        listed_files.get(&(group, index)).is_some_and(is_same_file)
            && listed_files.remove(&(group, index)).is_some()
    }

    /// Unlists and renames a listed file that has turned out to be corrupt.
    fn set_aside(&self, group: GroupId, index: Index, file_id: u64, what: &'static str) {
        let _names = self.lock_names(group);
        if self.unlist(group, index, file_id) {
            self.rename_damaged(group, index, what);
        }
    }

    /// Sets aside a corrupt file that was found at startup, and was therefore never listed.
    pub(super) fn set_aside_found(&self, group: GroupId, index: Index, what: &'static str) {
        let _names = self.lock_names(group);
        self.rename_damaged(group, index, what);
    }

    /// Renames a corrupt file to keep it for diagnosis. A group keeps only its latest corrupt file. The rename need not be durable:
    /// under its old name, the file is detected as corrupt again.
    fn rename_damaged(&self, group: GroupId, index: Index, what: &'static str) {
        self.metrics.damaged.inc();
        let (from, to) = (Name::Complete(group, index), Name::Damaged(group, index));
        let to = to.file_name();
        tracing::error!(%group, %index, what, set_aside_as = to, "a snapshot is damaged");
        match self.disk.rename(&from.file_name(), &to) {
            Ok(()) => self.replace_damaged(group, index),
            Err(error) => tracing::warn!(%error, "a damaged snapshot keeps its name"),
        }
    }

    /// Records that the group's file at `index` was set aside. Deletes the group's previous corrupt file, because only one is kept.
    pub(super) fn replace_damaged(&self, group: GroupId, index: Index) {
        self.table.lock().groups_with_files.insert(group);
        let previous = self.table.lock().damaged.insert(group, index);
        if let Some(previous) = previous.filter(|previous| *previous != index) {
            let name = Name::Damaged(group, previous).file_name();
            if let Err(error) = self.disk.remove(&name) {
                tracing::warn!(%error, name, "an older damaged snapshot stays");
            }
        }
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
    pub(super) fn remove_others(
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
        // A group that has had no file with a final name needs no sync, because a crash cannot bring a snapshot of it back.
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

/// Checks that two snapshots of a group at the same index are equal. If they differ, one of them is not the committed state.
fn check_same(found: &Snapshot, header: &Header) -> Result<(), SnapshotError> {
    if *found == header.snapshot {
        return Ok(());
    }
    Err(SnapshotError::Damaged {
        group: header.group,
        index: header.snapshot.index,
        what: "it is not the snapshot that is stored at this index",
    })
}
