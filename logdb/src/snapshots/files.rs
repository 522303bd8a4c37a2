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
//!
//! This file has the list. [`publish`] creates files, [`open`] opens them for readers, [`damaged`] sets them aside, and [`remove`]
//! deletes them.

mod damaged;
mod open;
mod publish;
mod remove;

pub(super) use open::Origin;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::snapshot::SnapshotError;
use multiraft_engine::space::Claim;
use multiraft_engine::types::{GroupId, Index};
use parking_lot::{Mutex, MutexGuard};

use super::claims::SpaceClaims;
use super::format::Header;
use super::{Limits, SnapshotMetrics};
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

    /// Removes a file from the list, unless another file with the same name has replaced it. Returns whether it was removed.
    fn unlist(&self, group: GroupId, index: Index, file_id: u64) -> bool {
        let listed_files = &mut self.table.lock().listed_files;
        let is_same_file = |listed: &Listed| listed.file_id == file_id;
        listed_files.get(&(group, index)).is_some_and(is_same_file)
            && listed_files.remove(&(group, index)).is_some()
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
