//! The on-disk LSM tree of one group, built on the `lsm_tree` crate ("the library").
//!
//! A tree is a directory with sorted files, the *tables*, and with *value files* for long values. `Store` owns the trees.
//!
//! Three operations *update* a tree, each through `Tree::create_version`:
//! - A *write* adds a batch of rows as new tables.
//! - A *merge* (an LSM compaction) combines tables.
//! - A *rewrite* (`reclaim.rs`) frees the disk space of *garbage*, which is the data of deleted rows.
//!
//! Each update creates a new *version* of the tree, whose *manifest* lists its files. A version has two numbers: the id of its
//! manifest on disk, and a *sequence number* by which reads select it.
//!
//! A reader takes a [`View`], which pins the current version so that its files are not deleted. The library removes unreferenced
//! files when it opens a tree, so a tree is closed only while no view exists.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use lsm_tree::compaction::Leveled;
use lsm_tree::config::{FilterPolicy, PinningPolicy};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, KvSeparationOptions, SeqNo,
    SequenceNumberCounter,
};
use multiraft_engine::shortage::is_shortage;
use multiraft_engine::types::GroupId;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use rustix::process::{Resource, getrlimit};

use super::file::ListedFile;
use super::manifest::{self, catch_panic};
use super::reclaim::{Effort, GarbageStats};
use super::space::Space;
use super::syncs::{self, CountedFiles};
use super::{Batch, Device, View, storage_error, sync_dir};
use crate::error::StoreError;
use crate::rows::head::MAX_INLINE_BYTES;

/// The file that marks a tree as deleted.
const DELETED_MARKER: &str = "retired";
/// The library's subdirectories for tables and for value files.
pub(super) const TABLES: &str = "tables";
pub(super) const VALUES: &str = "blobs";
/// The extension of a directory that is being deleted.
const TRASH: &str = "trash";
/// The size of tables after a merge. A merge replaces only the tables that overlap.
pub(super) const TABLE_BYTES: u64 = 2 << 20;
/// The size of value files. Each is synced when it is full, so no sync is large enough to delay the Raft log's syncs for long.
pub(super) const VALUE_FILE_BYTES: u64 = 8 << 20;
/// The number of unmerged tables (those in level 0) at which a merge is due. Each write of a batch adds such tables.
const MERGE_THRESHOLD: u8 = 12;
/// The number of unmerged tables at which a write must merge first. A manifest can list at most 255 of them.
const MAX_UNMERGED_TABLES: usize = 100;

/// The caches, counters and other resources that all trees share.
pub(super) struct SharedResources {
    block_cache: Arc<Cache>,
    /// The open file descriptors of all trees.
    descriptors: Arc<DescriptorTable>,
    /// The directories of deleted trees whose removal has failed for lack of file descriptors.
    trash: Mutex<Vec<PathBuf>>,
    /// The health of the disk.
    pub device: Device,
    /// The number of `fsync` calls, for the metrics.
    pub syncs: Counter,
}

impl SharedResources {
    /// Creates the shared resources. The trees get only a sixteenth of the process's file descriptors, because the log, peers and clients
    /// need descriptors too.
    pub fn new(block_bytes: u64, device: Device) -> Self {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let max_open_files = usize::try_from((limit / 16).clamp(10, 8192)).expect("a small number");
        Self {
            block_cache: Arc::new(Cache::with_capacity_bytes(block_bytes)),
            descriptors: Arc::new(DescriptorTable::new(max_open_files)),
            trash: Mutex::default(),
            device,
            syncs: Counter::default(),
        }
    }

    pub fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.syncs.inc();
        sync_dir(dir)
    }

    /// Retries the removals that have failed for lack of file descriptors.
    pub fn empty_trash(&self) {
        let trash = std::mem::take(&mut *self.trash.lock());
        for dir in trash {
            self.remove_trash(dir);
        }
    }

    pub fn has_trash(&self) -> bool {
        !self.trash.lock().is_empty()
    }

    fn remove_trash(&self, dir: PathBuf) {
        let synced = dir.parent().map_or(Ok(()), |dir| self.sync_dir(dir));
        match synced.and_then(|()| fs::remove_dir_all(&dir)) {
            Ok(()) => {}
            Err(error) if is_shortage(&error) => self.trash.lock().push(dir),
            Err(error) => warn_of_leftover_files(&dir, &error),
        }
    }
}

/// A group's LSM tree. It is opened on demand, and closed when the group is idle.
pub(super) struct Tree {
    group: GroupId,
    dir: PathBuf,
    shared: Arc<SharedResources>,
    /// Whether the first manifest is written. A tree that a crash has left without one is empty, and is never opened.
    is_created: AtomicBool,
    /// Whether the tree is marked as deleted.
    is_deleted: AtomicBool,
    /// Whether an update has failed. Its manifest may already be the current one on disk, which `roll_back_manifest` corrects.
    has_failed_update: AtomicBool,
    disk_bytes: AtomicU64,
    /// Held for merges and for all of [`Self::collect_garbage`]. Locked before `writing` and `state`.
    pub(super) merging: Mutex<()>,
    /// Held while rows are written, which may overlap with a merge. Locked before `state`.
    writing: Mutex<()>,
    state: Mutex<State>,
    /// The damage that the background verification of the files (the scrub) has found.
    pub(super) damage_report: Mutex<Option<String>>,
}

#[derive(Default)]
struct State {
    /// `None` while the tree is closed.
    open: Option<OpenTree>,
    /// The garbage statistics; `None` until the tree is first opened.
    garbage_stats: Option<GarbageStats>,
}

/// The library's handle of an open tree, and the pins of its versions.
struct OpenTree {
    lsm: AnyTree,
    /// The files whose syncs the metrics have already counted. The library's syncs are counted from the files that it creates.
    counted_files: CountedFiles,
    /// The sequence number of the library's newest version. The library raises it with each update.
    visible_seqno: SequenceNumberCounter,
    /// The *pin* of the version that new views read. A pin is a version's sequence number in an `Arc`. Each view holds a clone, so the
    /// reference count shows whether the version is still read. `Tree::publish` replaces the pin after an update.
    pin: Arc<SeqNo>,
    /// The pins of the older versions that are still on disk, oldest first. A pin without strong references has no views left.
    old_pins: Vec<Weak<SeqNo>>,
}

impl OpenTree {
    fn has_old_views(&self) -> bool {
        self.old_pins.iter().any(|pin| pin.strong_count() > 0)
    }

    /// Whether the oldest version has no views left, so that it can be deleted.
    fn has_unpinned_version(&self) -> bool {
        let oldest = self.old_pins.first();
        oldest.is_some_and(|pin| pin.strong_count() == 0)
    }

    /// Returns the sequence number of the oldest version that a view still reads.
    fn oldest_read_seqno(&self) -> SeqNo {
        let oldest = self.old_pins.iter().find_map(Weak::upgrade);
        oldest.map_or(*self.pin, |pin| *pin)
    }
}

/// Returns the name of a tree's directory. Each restore from a snapshot creates a new tree, with a higher `generation`.
pub(super) fn name(group: GroupId, generation: u64) -> String {
    format!("{group}.{generation}")
}

/// Parses the name of a tree's directory into its group and generation.
pub(super) fn parse_name(dir: &Path) -> Option<(GroupId, u64)> {
    let (group, generation) = dir.file_name()?.to_str()?.split_once('.')?;
    Some((GroupId(group.parse().ok()?), generation.parse().ok()?))
}

pub(super) fn is_trash(dir: &Path) -> bool {
    dir.extension().is_some_and(|extension| extension == TRASH)
}

impl Tree {
    /// Returns a handle for the tree in an existing directory, without opening the tree.
    pub fn new(
        group: GroupId,
        dir: PathBuf,
        shared: &Arc<SharedResources>,
    ) -> Result<Arc<Self>, StoreError> {
        let has = |file: &str| dir.join(file).try_exists().map(AtomicBool::new);
        Ok(Arc::new(Self {
            group,
            shared: Arc::clone(shared),
            is_created: has(manifest::CURRENT)?,
            is_deleted: has(DELETED_MARKER)?,
            has_failed_update: AtomicBool::new(false),
            disk_bytes: AtomicU64::new(0),
            merging: Mutex::default(),
            writing: Mutex::default(),
            state: Mutex::default(),
            damage_report: Mutex::default(),
            dir,
        }))
    }

    /// Writes the first manifest.
    pub fn create(&self) -> Result<(), StoreError> {
        // The library would create this directory too, but only after its last sync of the parent, so a crash could lose it.
        fs::create_dir_all(self.dir.join(VALUES))
            .map_err(|error| self.classify_error(storage_error(error)))?;
        self.ensure_open(&mut self.state.lock())?;
        self.shared.syncs.inc_by(syncs::CREATION);
        self.is_created.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub fn is_created(&self) -> bool {
        self.is_created.load(Ordering::Relaxed)
    }

    /// Marks the tree as deleted, durably. Its directory is removed when the last reference is dropped.
    pub fn mark_deleted(&self) -> Result<(), StoreError> {
        let marker_path = self.dir.join(DELETED_MARKER);
        let marked = match File::create(&marker_path) {
            // A disk without a free inode cannot create the marker. The file `current`, which names the current manifest, then becomes
            // the marker. `is_shortage` excludes a lack of file descriptors or memory, which is transient.
            Err(error) if !is_shortage(&error) && !marker_path.exists() => {
                fs::rename(self.dir.join(manifest::CURRENT), marker_path)
            }
            created => created.map(drop),
        };
        let synced = marked.and_then(|()| self.shared.sync_dir(&self.dir));
        synced.map_err(|error| self.classify_error(storage_error(error)))?;
        self.is_deleted.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Relaxed)
    }

    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes.load(Ordering::Relaxed)
    }

    pub fn view(self: Arc<Self>) -> Result<View, StoreError> {
        if !self.is_created() {
            return Ok(View::empty(self.group));
        }
        let (lsm, pin) = {
            let mut state = self.state.lock();
            let open = self.ensure_open(&mut state)?;
            (open.lsm.clone(), Arc::clone(&open.pin))
        };
        Ok(View::new(self.group, lsm, pin, self))
    }

    /// Opens the tree if it is closed, after checking its files.
    fn ensure_open<'a>(&self, state: &'a mut State) -> Result<&'a mut OpenTree, StoreError> {
        if state.open.is_none() {
            if self.is_created() {
                self.read(|| {
                    let files = manifest::files(&self.dir)?;
                    // A damaged table of contents could make the library abort the process.
                    files
                        .iter()
                        .try_for_each(ListedFile::check_table_of_contents)
                })?;
            }
            let open = catch_panic(|| self.open()).map_err(|error| self.classify_error(error))?;
            let is_first_opening = state.garbage_stats.is_none();
            if is_first_opening {
                self.remove_temporaries()
                    .map_err(|error| self.classify_error(storage_error(error)))?;
                state.garbage_stats = Some(
                    GarbageStats::read(&open.lsm).map_err(|error| self.classify_error(error))?,
                );
            }
            let bytes = open.lsm.disk_space();
            self.disk_bytes.store(bytes, Ordering::Relaxed);
            state.open = Some(open);
        }
        Ok(state.open.as_mut().expect("opened above"))
    }

    /// Returns the files that the manifest on disk lists. Waits for any update in progress.
    pub fn files(&self) -> Result<Vec<ListedFile>, StoreError> {
        let _update_locks = (self.merging.lock(), self.writing.lock());
        self.read(|| manifest::files(&self.dir))
    }

    /// Deletes the temporary files that a crash has left from the library's atomic writes.
    fn remove_temporaries(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().as_encoded_bytes().starts_with(b".tmp") {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Adds this tree's path to an error. An I/O error that has persisted on a working disk becomes a damage error.
    pub fn classify_error(&self, error: impl Into<StoreError>) -> StoreError {
        let error = self
            .shared
            .device
            .classify_error(self.group, error.into().at(&self.dir));
        error.at(&self.dir)
    }

    /// Runs a short read of this tree's files. Its duration and outcome count towards the device's health.
    pub fn read<T, E: Into<StoreError>>(
        &self,
        read: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, StoreError> {
        let _read_guard = self.shared.device.begin_read();
        read().map_err(|error| self.classify_error(error))
    }

    fn open(&self) -> lsm_tree::Result<OpenTree> {
        let next_seqno = SequenceNumberCounter::default();
        let visible_seqno = SequenceNumberCounter::default();
        // By default any merge may rewrite value files, regardless of free space. The age cutoff of 0 disables that, and `reclaim.rs`
        // rewrites them in steps instead.
        let value_file_options = KvSeparationOptions::default()
            .separation_threshold(u32::try_from(MAX_INLINE_BYTES).expect("a small number"))
            .file_target_size(VALUE_FILE_BYTES)
            .age_cutoff(0.0);
        // The keys are revisions, which rise with time, so a table's key range filters better than a Bloom filter.
        let lsm = Config::new(&self.dir, next_seqno.clone(), visible_seqno.clone())
            .use_cache(Arc::clone(&self.shared.block_cache))
            .use_descriptor_table(Some(Arc::clone(&self.shared.descriptors)))
            .filter_policy(FilterPolicy::disabled())
            .index_block_pinning_policy(PinningPolicy::disabled())
            // A restore writes tables of 64 MiB. Their index must be partitioned: as a whole it would not fit the cache, and each
            // lookup would read all of it.
            .index_block_partitioning_policy(PinningPolicy::all(true))
            .with_kv_separation(Some(value_file_options))
            .open()?;
        let first_seqno = lsm.get_highest_persisted_seqno().unwrap_or(0) + 1;
        next_seqno.set(first_seqno);
        visible_seqno.set(first_seqno);
        self.shared.syncs.inc_by(syncs::OPENING);
        Ok(OpenTree {
            counted_files: CountedFiles::of(&lsm),
            lsm,
            visible_seqno,
            pin: Arc::new(first_seqno),
            old_pins: Vec::new(),
        })
    }

    /// Closes the tree unless it is being read or updated.
    pub fn close(&self) {
        let (Some(_merging), Some(_writing)) = (self.merging.try_lock(), self.writing.try_lock())
        else {
            return;
        };
        let mut state = self.state.lock();
        // The tree itself holds one reference to the newest pin, and each view holds another.
        let has_no_views =
            |open: &mut OpenTree| Arc::strong_count(&open.pin) == 1 && !open.has_old_views();
        let Some(open) = state.open.take_if(has_no_views) else {
            return;
        };
        // The shared descriptor table must drop this tree's files, or deleted ones would keep their disk space.
        let ids_in_directory = |folder: &str| {
            let files = fs::read_dir(self.dir.join(folder)).into_iter().flatten();
            files.filter_map(|file| file.ok()?.file_name().to_str()?.parse::<u64>().ok())
        };
        // The ids come both from the directory and from the current version. Only the directory has the files of failed updates,
        // but listing it may fail for lack of a descriptor.
        let version = open.lsm.current_version();
        let global_id = |id: u64| (open.lsm.id(), id).into();
        let tables = ids_in_directory(TABLES).chain(version.iter_tables().map(lsm_tree::Table::id));
        let values = ids_in_directory(VALUES).chain(version.blob_files.list_ids().copied());
        tables
            .map(global_id)
            .for_each(|id| self.shared.descriptors.remove_for_table(&id));
        values
            .map(global_id)
            .for_each(|id| self.shared.descriptors.remove_for_blob_file(&id));
    }

    /// Runs `update` to create a new version of the tree, publishes it to later views, and deletes the versions without readers.
    ///
    /// The caller holds `merging` or `writing`. `update` gets the tree and the sequence number of the oldest version that is still read.
    pub(super) fn create_version<T, E: From<StoreError>>(
        &self,
        update: impl FnOnce(&AnyTree, SeqNo) -> Result<T, E>,
    ) -> Result<T, E> {
        let (lsm, visible_seqno, oldest_read_seqno) = {
            let mut state = self.state.lock();
            let open = self.ensure_open(&mut state)?;
            (
                open.lsm.clone(),
                open.visible_seqno.clone(),
                open.oldest_read_seqno(),
            )
        };
        let result = self
            .roll_back_manifest(&lsm, &visible_seqno)
            .map_err(E::from)
            .and_then(|()| update(&lsm, oldest_read_seqno))
            .inspect_err(|_| self.has_failed_update.store(true, Ordering::Relaxed))?;
        let garbage_stats = GarbageStats::measure(&lsm);
        self.disk_bytes.store(lsm.disk_space(), Ordering::Relaxed);
        let oldest_read_seqno = self.publish(garbage_stats);
        // `maintenance` deletes the versions that are older than the oldest one still read.
        let mut versions = lsm.get_version_history_lock();
        versions
            .maintenance(&self.dir, oldest_read_seqno)
            .map_err(|error| self.classify_error(error))?;
        Ok(result)
    }

    /// Deletes the versions that no view pins any more. An empty update does that, because each update ends with this cleanup.
    pub(super) fn delete_unpinned_versions(&self) -> Result<(), StoreError> {
        self.create_version(|_, _| Ok(()))
    }

    /// After a failed update, points the file `current` back at the manifest of the version in memory. `current` holds the number and
    /// the checksum of the manifest to open. Without the rollback:
    ///
    /// 1. An update writes manifest N + 1, and points `current` at it. The update then fails, because it has no file descriptor for a
    ///    sync. The version in memory is still N.
    /// 2. The next update overwrites manifest N + 1, and fails too.
    /// 3. That manifest no longer matches the checksum in `current`.
    fn roll_back_manifest(
        &self,
        lsm: &AnyTree,
        visible_seqno: &SequenceNumberCounter,
    ) -> Result<(), StoreError> {
        if !self.has_failed_update.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        loop {
            // If a new version appears before the lock is taken, `manifest_number` is stale, and the loop reads it again.
            let (seqno, manifest_number) = (visible_seqno.get(), lsm.current_version().id());
            let _versions = lsm.get_version_history_lock();
            if visible_seqno.get() == seqno {
                return manifest::set_current(&self.dir, manifest_number)
                    .map_err(|error| self.classify_error(error));
            }
        }
    }

    /// Works like [`Self::create_version`], for writing new rows. Takes the `writing` lock.
    pub(super) fn ingest<T, E: From<StoreError>>(
        &self,
        ingest: impl FnOnce(&AnyTree) -> Result<T, E>,
    ) -> Result<T, E> {
        let _writing = self.writing.lock();
        self.create_version(|lsm, _| ingest(lsm))
    }

    /// Makes the newest version visible to new views. Returns the sequence number of the oldest version that is still read.
    fn publish(&self, garbage_stats: GarbageStats) -> SeqNo {
        let mut state = self.state.lock();
        // `deleted_bytes` is a running total that a measurement of the files does not give, so it is carried over.
        let deleted_bytes = state.garbage_stats.unwrap_or_default().deleted_bytes;
        state.garbage_stats = Some(garbage_stats.with_deleted(deleted_bytes));
        let open = state.open.as_mut().expect("a change keeps the tree open");
        self.shared
            .syncs
            .inc_by(open.counted_files.advance(&open.lsm));
        let newest = open.visible_seqno.get();
        if newest != *open.pin {
            let old = std::mem::replace(&mut open.pin, Arc::new(newest));
            open.old_pins.push(Arc::downgrade(&old));
        }
        open.old_pins.retain(|pin| pin.strong_count() > 0);
        open.oldest_read_seqno()
    }

    /// Returns `result` unchanged. If it is an error, first reopens the tree, which deletes the files of the failed update. The reopening
    /// works only while no view exists.
    fn reopen_if_failed<E>(&self, result: Result<(), E>) -> Result<(), E> {
        if result.is_err() && !self.is_deleted() {
            self.close();
            if let Err(error) = self.ensure_open(&mut self.state.lock()) {
                tracing::debug!(group = %self.group, %error, "the tree does not open after a failure");
            }
        }
        result
    }

    /// Writes one batch, and merges first if too many tables are unmerged; see [`super::Store::write`].
    pub fn write<E: From<StoreError>>(
        &self,
        space: &Space,
        fill: impl FnOnce(&mut Batch<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.garbage_stats().unmerged_tables >= MAX_UNMERGED_TABLES {
            let merged = {
                let _merging = self.merging.lock();
                self.merge(space)
            };
            self.reopen_if_failed(merged)
                .map_err(|error| self.classify_error(error))?;
        }
        self.reopen_if_failed(self.ingest(|lsm| {
            let mut batch = Batch::begin(lsm)?;
            fill(&mut batch)?;
            let deleted_bytes = batch.commit(self.garbage_stats().deleted_bytes)?;
            self.update_deleted_bytes(|total| total + deleted_bytes);
            Ok(())
        }))
    }

    /// Whether the tree has garbage to collect or tables to merge, or should be closed; see [`super::Store::needs_gc`].
    /// `effort` sets how much garbage justifies a rewrite.
    pub fn needs_gc(&self, effort: Effort, is_index_loaded: bool) -> bool {
        let Some(state) = self.state.try_lock() else {
            return false;
        };
        let open = state.open.as_ref();
        // A tree is idle if its group's index of keys is not in memory, and no view reads its newest version.
        let is_idle = |open: &OpenTree| !is_index_loaded && Arc::strong_count(&open.pin) == 1;
        let garbage_stats = state.garbage_stats.unwrap_or_default();
        let can_delete_version = open.is_some_and(OpenTree::has_unpinned_version);
        let is_merge_due = garbage_stats.unmerged_tables >= MERGE_THRESHOLD.into();
        let has_old_views = open.is_some_and(OpenTree::has_old_views);
        let should_close = open.is_some_and(is_idle);
        let should_rewrite = garbage_stats.justifies_rewrite(effort);
        // Closing and rewriting both have to wait until no view pins an old version.
        can_delete_version || is_merge_due || (!has_old_views && (should_close || should_rewrite))
    }

    /// Deletes unpinned versions, runs the merges that are due, and reclaims space; see [`super::Store::collect_garbage`].
    pub fn collect_garbage(&self, effort: Effort, space: &Space) -> Result<(), StoreError> {
        if !self.is_created() || self.is_deleted() {
            return Ok(());
        }
        let collect = || -> Result<(), StoreError> {
            let _merging = self.merging.lock();
            self.delete_unpinned_versions()?;
            if self.garbage_stats().unmerged_tables >= MERGE_THRESHOLD.into() {
                self.merge(space)?;
            }
            // While a view pins an old version, a rewrite would only add files.
            if effort == Effort::Complete || !self.has_old_views() {
                self.reclaim(effort, space)?;
            }
            Ok(())
        };
        self.reopen_if_failed(collect())
            .map_err(|error| self.classify_error(error))
    }

    /// Runs the merges that are due. Each replaces a few tables, and no value files. `space` accounts for the disk space of the output.
    fn merge(&self, space: &Space) -> Result<(), StoreError> {
        let strategy = Leveled::default()
            .with_l0_threshold(MERGE_THRESHOLD)
            .with_table_target_size(TABLE_BYTES);
        let strategy = Arc::new(strategy);
        // Each step returns whether it has merged anything.
        let step = |lsm: &AnyTree, oldest_read_seqno| {
            let old_version = lsm.current_version();
            // A merge replaces the unmerged tables and the next level of the tree. That level's size is an estimate.
            let next_level_bytes = 2 * TABLE_BYTES * u64::from(MERGE_THRESHOLD);
            let bytes =
                (old_version.l0().size() + next_level_bytes).min(self.garbage_stats().table_bytes);
            let _reserved = space.reserve_for_rewrite(bytes);
            space.check_free(bytes)?;
            catch_panic(|| lsm.compact(strategy.clone(), oldest_read_seqno))?;
            Ok::<_, StoreError>(lsm.current_version().id() != old_version.id())
        };
        while self.create_version(step)? && !space.is_stopping() {}
        Ok(())
    }

    /// Whether a view keeps an older version on disk.
    pub(super) fn has_old_views(&self) -> bool {
        self.state
            .lock()
            .open
            .as_ref()
            .is_some_and(OpenTree::has_old_views)
    }

    pub(super) fn garbage_stats(&self) -> GarbageStats {
        self.state.lock().garbage_stats.unwrap_or_default()
    }

    /// Replaces the count of deleted bytes by the result of `update`, which gets the current count.
    pub(super) fn update_deleted_bytes(&self, update: impl FnOnce(u64) -> u64) {
        if let Some(garbage_stats) = &mut self.state.lock().garbage_stats {
            garbage_stats.deleted_bytes = update(garbage_stats.deleted_bytes);
        }
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        if !self.is_deleted() {
            return;
        }
        self.close();
        // The directory is renamed before it is removed. Otherwise a crash during the removal could leave it without its deletion marker,
        // and the next start would take it for a live group.
        let mut trash = self.dir.clone().into_os_string();
        trash.push(format!(".{TRASH}"));
        match fs::rename(&self.dir, &trash) {
            Ok(()) => self.shared.remove_trash(trash.into()),
            Err(error) => warn_of_leftover_files(&self.dir, &error),
        }
    }
}

fn warn_of_leftover_files(dir: &Path, error: &io::Error) {
    tracing::warn!(dir = %dir.display(), %error, "files of a deleted group stay until the next start");
}
