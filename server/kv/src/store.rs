//! The on-disk store of the key-value state machine: one LSM tree for each group, without a write-ahead log of its own.
//!
//! ```text
//! version                  the format version
//! groups/GROUP.GENERATION  one tree; a restore begins a new generation
//! ```
//! Entries are applied in memory, and an occasional *checkpoint* writes a group's changes here. A checkpoint is a sorted [`Batch`] that
//! becomes new files of the tree, atomically and durably. After a crash, the entries since the last checkpoint are replayed from the
//! Raft log. Reads go through a point-in-time [`View`], which *pins* (keeps on disk) only the files of its own group.
//!
//! Each tree has a *summary* row with its group's applied index, revisions, checksums and totals. A tree without that row counts
//! as empty, and its group rejects reads until its state is restored.
//!
//! Restoring a snapshot creates a new tree for the group, with a higher *generation* number. The new tree supersedes the old one
//! as soon as its directory exists.
//!
//! `docs/internals/store.md` explains why each group has a tree of its own, and which checks find damage.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) use batch::Batch;
pub(crate) use device::Device;
pub use device::probe;
pub(crate) use file::SCRUB_READ_BYTES;
#[cfg(any(test, feature = "testing"))]
pub use migrate::convert_to_old_store;
use multiraft_engine::shortage::is_shortage;
use multiraft_engine::space::Priority;
use multiraft_engine::types::GroupId;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
pub(crate) use reclaim::Effort;
use space::Space;
use tree::{SharedResources, Tree};
pub(crate) use view::View;

use super::change::Change;
use super::error::StoreError;
use super::rows::{Revision, RowKind};

mod batch;
mod device;
mod file;
mod format;
mod manifest;
mod migrate;
mod reclaim;
mod scrub;
mod space;
mod syncs;
mod tree;
mod view;

const GROUPS: &str = "groups";

/// The trees of a node.
pub(crate) struct Store {
    dir: PathBuf,
    shared: Arc<SharedResources>,
    /// The newest generation of each group. Never locked during I/O.
    trees: RwLock<BTreeMap<GroupId, Arc<Tree>>>,
    /// The next generation number. It only rises, so no directory name is reused while an older tree may still be read.
    next_generation: AtomicU64,
    /// The disk space reservations, and the retries after transient errors.
    pub space: Space,
    /// Keeps other processes out of the directory.
    _lock: format::Lock,
}

impl Store {
    /// Opens or creates the store in `dir`, and migrates it if necessary. `cache_bytes` bounds the block cache.
    pub fn open(dir: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        match Self::open_or_migrate(dir, cache_bytes) {
            // If a store is too damaged to migrate, it is renamed, and an empty store takes its place.
            Err(error) if error.is_damage() && migrate::is_unmigrated(dir) => {
                migrate::move_aside(dir, &error)?;
                Self::open_or_migrate(dir, cache_bytes)
            }
            opened => opened,
        }
    }

    /// Works like [`Self::open`], but neither creates nor migrates a store.
    pub fn open_existing(dir: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        if format::read(dir)? != format::Format::Current {
            return Err(
                io::Error::other(format!("{} is no store of this version", dir.display())).into(),
            );
        }
        Self::open_trees(dir, cache_bytes)
    }

    fn open_or_migrate(dir: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        let store = Self::open_trees(dir, cache_bytes)?;
        migrate::remove_leftovers(dir)?;
        match format::read(dir)? {
            format::Format::Current => {}
            format::Format::Missing => format::write(dir)?,
            format::Format::Unmigrated => migrate::copy_groups(&store)?,
        }
        migrate::remove_files(dir)?;
        Ok(store)
    }

    /// Finds the newest tree of each group, and finishes the deletions that a crash has interrupted.
    ///
    /// A crash can interrupt a deletion after either of its first two steps:
    ///
    /// 1. A marker file in the tree's directory makes the deletion durable.
    /// 2. The directory gets the extension `.trash`.
    /// 3. The directory is removed.
    fn open_trees(dir: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        fs::create_dir_all(dir)?;
        let lock = format::lock(dir)?;
        format::read(dir)?; // fails for a newer format, before any data is changed
        let groups = dir.join(GROUPS);
        fs::create_dir_all(&groups)?;
        let shared = Arc::new(SharedResources::new(
            cache_bytes,
            Device::new(groups.clone()),
        ));
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(&groups)? {
            let path = entry?.path();
            if let Some(name) = tree::parse_name(&path) {
                found.insert(name, path);
            } else if tree::is_trash(&path) {
                fs::remove_dir_all(path)?;
            }
        }
        let newest_generation = found.keys().map(|&(_, generation)| generation).max();
        let mut trees = BTreeMap::<GroupId, Arc<Tree>>::new();
        // `found` is sorted by group and generation, so each tree supersedes the preceding one of its group. Dropping a tree that is
        // marked as deleted removes its directory.
        for ((group, _), path) in found {
            if let Some(older) = trees.remove(&group) {
                older.mark_deleted()?;
            }
            let tree = Tree::new(group, path, &shared)?;
            if !tree.is_deleted() {
                trees.insert(group, tree);
            }
        }
        Ok(Self {
            dir: dir.to_owned(),
            shared,
            trees: RwLock::new(trees),
            next_generation: AtomicU64::new(newest_generation.map_or(0, |newest| newest + 1)),
            space: Space::new(dir),
            _lock: lock,
        })
    }

    /// Returns the tracker of the disk's health.
    pub fn device(&self) -> &Device {
        &self.shared.device
    }

    /// Returns the counter of the syncs of all trees.
    pub fn sync_counter(&self) -> Counter {
        self.shared.syncs.clone()
    }

    fn tree(&self, group: GroupId) -> Option<Arc<Tree>> {
        self.trees.read().get(&group).map(Arc::clone)
    }

    /// Returns the groups that have a tree, in order.
    pub fn groups(&self) -> Vec<GroupId> {
        self.trees.read().keys().copied().collect()
    }

    /// Whether a group has a tree, which may be empty.
    pub fn has(&self, group: GroupId) -> bool {
        self.trees.read().contains_key(&group)
    }

    /// Returns a view of a group's current rows. Opens its tree if that is closed.
    pub fn view(&self, group: GroupId) -> Result<View, StoreError> {
        self.tree(group).map_or(Ok(View::empty(group)), Tree::view)
    }

    /// Reads a stored change (a put or a deletion) while a Raft entry is being applied. A partly applied entry cannot be abandoned, so
    /// transient errors are retried.
    pub fn fetch(&self, group: GroupId, revision: Revision) -> Result<Arc<Change>, StoreError> {
        self.space
            .retry_transient(|| self.view(group)?.required_change(revision))
    }

    /// Writes the rows that `fill` adds to a batch, atomically and durably. `bytes` estimates their size.
    ///
    /// A failed batch may have reached the disk nevertheless, so the next batch must write or delete all its rows again. The caller
    /// must not run this call concurrently with [`Self::clear`] or [`Self::remove`] of the same group.
    pub fn write<E: From<StoreError>>(
        &self,
        group: GroupId,
        bytes: u64,
        fill: impl FnOnce(&mut Batch<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let _reserved = self.space.reserve_for_write(bytes)?;
        let tree = match self.tree(group).filter(|tree| tree.is_created()) {
            Some(tree) => tree,
            None => self.begin_generation(group)?,
        };
        tree.write(&self.space, fill)
    }

    /// Replaces a group's tree by an empty one, durably.
    pub fn clear(&self, group: GroupId) -> Result<(), StoreError> {
        self.begin_generation(group).map(drop)
    }

    /// Creates a new, empty generation of a group's tree. Its directory supersedes older generations as soon as it exists.
    fn begin_generation(&self, group: GroupId) -> Result<Arc<Tree>, StoreError> {
        let generation = self.next_generation.fetch_add(1, Ordering::Relaxed);
        let dir = self.dir.join(GROUPS).join(tree::name(group, generation));
        fs::create_dir(&dir).map_err(storage_error)?;
        let tree = Tree::new(group, dir, &self.shared)?;
        let older = self.trees.write().insert(group, Arc::clone(&tree));
        // Transient errors are retried here. The older tree has already left `trees`, so a later call could not delete it.
        self.space.retry_transient(|| {
            self.shared
                .sync_dir(&self.dir.join(GROUPS))
                .map_err(|error| tree.classify_error(storage_error(error)))?;
            older
                .as_ref()
                .map_or(Ok(()), |older| older.mark_deleted())?;
            tree.create()
        })?;
        Ok(tree)
    }

    /// Deletes a group's tree, durably. Its files are removed when its last view is dropped.
    pub fn remove(&self, group: GroupId) -> Result<(), StoreError> {
        if let Some(tree) = self.tree(group) {
            self.space.retry_transient(|| tree.mark_deleted())?;
            self.trees.write().remove(&group);
        }
        Ok(())
    }

    /// Whether directories of deleted trees remain for [`Self::empty_trash`] to remove. Never blocks.
    pub fn has_trash(&self) -> bool {
        self.shared.has_trash()
    }

    /// Removes the directories of deleted trees, where an earlier attempt has failed for lack of file descriptors.
    pub fn empty_trash(&self) {
        self.shared.empty_trash();
    }

    /// Closes a group's tree unless it is in use. The next view opens it again.
    pub fn close(&self, group: GroupId) {
        if let Some(tree) = self.tree(group) {
            tree.close();
        }
    }

    /// Whether [`Self::collect_garbage`] has work for a group, or its tree should be closed. A tree need not stay open unless its
    /// group's index of keys is in memory (`is_index_loaded`). Never blocks.
    pub fn needs_gc(&self, group: GroupId, is_index_loaded: bool) -> bool {
        let tree = self.tree(group);
        tree.is_some_and(|tree| tree.needs_gc(self.effort(), is_index_loaded))
    }

    /// Deletes the files that views no longer pin, and reclaims the space of deleted rows as far as `effort` allows.
    pub fn collect_garbage(&self, group: GroupId, effort: Effort) -> Result<(), StoreError> {
        self.tree(group)
            .map_or(Ok(()), |tree| tree.collect_garbage(effort, &self.space))
    }

    /// Returns how eagerly garbage should be collected, given the current free space.
    pub fn effort(&self) -> Effort {
        // Collection becomes eager once the disk is too full for clients' puts.
        if self.space.admits(Priority::Puts) {
            Effort::Amortized
        } else {
            Effort::Eager
        }
    }

    /// Returns the size of all trees on disk, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        let trees = self.trees.read();
        trees.values().map(|tree| tree.disk_bytes()).sum()
    }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all().map_err(|error| {
        // Callers retry after a *shortage* of memory or file descriptors. If a shortage fails the sync itself, a second sync could succeed
        // although the first has lost pages. The shortage is therefore converted into an error that callers do not retry.
        //
        // Other I/O errors need no conversion. A local file system accepts no further writes after it has failed to write a directory,
        // so their retry cannot report a false success.
        if is_shortage(&error) {
            return io::Error::other(format!("a sync has failed: {error}"));
        }
        error
    })
}

/// Converts an I/O error in a tree's files, which may mean a full disk or damage.
fn storage_error(error: io::Error) -> StoreError {
    lsm_tree::Error::Io(error).into()
}

/// Returns the error for a row that does not decode, or is inconsistent with its group.
pub(crate) fn damaged_row(group: GroupId, kind: RowKind) -> StoreError {
    let keyspace = match kind {
        RowKind::Revision => "revisions",
        RowKind::Setting => "settings",
    };
    StoreError::Damaged { group, keyspace }
}

#[cfg(test)]
pub(crate) mod tests;
