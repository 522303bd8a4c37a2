//! Reclaims the disk space of deleted rows ("garbage") in a group's LSM tree. The store's garbage collection calls it.
//!
//! The tree keeps its rows in sorted files, the *tables*, and its long values in separate *value files* ("blob files" in `lsm_tree`).
//! A *checkpoint* writes the group's in-memory changes to the tree as new files. `Tree::reclaim` has two stages:
//!
//! 1. A merge of all tables (a major compaction) drops the deleted rows, and the value files without live values.
//! 2. If the other value files hold too much garbage, their live values are rewritten in *rounds*. A round copies as many values into
//!    new files as the free space allows, and ends with a merge that frees the old files. This stage thus works on a nearly full disk.
//!
//! The first stage and each round reserve their space first, so the rewrites of several groups do not count on the same free bytes.
//! A replaced file stays on disk while a *view* (a point-in-time reader) still uses it.

use std::thread;
use std::time::{Duration, Instant};

use lsm_tree::{AbstractTree, AnyTree, Guard, SeqNo, Slice};

use super::Batch;
use super::manifest::{catch_panic, damaged_file};
use super::space::Space;
use super::tree::{TABLE_BYTES, Tree, VALUE_FILE_BYTES};
use crate::error::StoreError;
use crate::rows::head::MAX_INLINE_BYTES;
use crate::rows::key;

/// A round copies its values in batches of at most this size. A batch blocks the group's checkpoints.
const MAX_BATCH_BYTES: u64 = if cfg!(test) { 256 << 10 } else { 128 << 20 };
/// How long a rewrite waits for the readers of the files that it has replaced.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);
/// Less garbage than this is not reclaimed, except with [`Effort::Complete`].
const MIN_GARBAGE_BYTES: u64 = 64 << 10;

/// How much garbage justifies a rewrite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    /// Garbage must be at least a third of the tree. At most two bytes are thus rewritten for each deleted byte.
    Amortized,
    /// Garbage must be at least a sixteenth of the tree. This applies while the disk is nearly full.
    Eager,
    /// Any amount of garbage is reclaimed.
    Complete,
}

/// Statistics of a tree's garbage, and of its size for comparison.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GarbageStats {
    /// The garbage that awaits a merge: the size, before compression, of the rows deleted since the last merge of all tables.
    pub deleted_bytes: u64,
    /// The number of tables that checkpoints have written and no merge has combined yet.
    pub unmerged_tables: usize,
    /// The garbage in value files: the size of the values that no table refers to.
    dead_value_bytes: u64,
    /// The size of all tables on disk.
    pub table_bytes: u64,
    /// The size of all value files on disk.
    value_file_bytes: u64,
    /// The number of value files.
    value_file_count: u64,
}

impl GarbageStats {
    /// Reads the statistics of a tree that was just opened.
    pub fn read(lsm: &AnyTree) -> Result<Self, StoreError> {
        // The tree stores `deleted_bytes` in a row of its own.
        let row = lsm.get(key::DELETED_BYTES, SeqNo::MAX)?;
        let stored_count = row.and_then(|row| <[u8; 8]>::try_from(&*row).ok());
        // A merge drops the tombstones (the markers of deleted rows), but does not reset the stored count of deleted bytes. A tree without
        // tombstones has thus been merged, and its stored count is outdated.
        let valid_count = stored_count.filter(|_| lsm.tombstone_count() > 0);
        Ok(Self::measure(lsm).with_deleted(valid_count.map_or(0, u64::from_le_bytes)))
    }

    /// Measures everything but `deleted_bytes`, which `lsm_tree` does not track.
    pub fn measure(lsm: &AnyTree) -> Self {
        let version = lsm.current_version();
        Self {
            deleted_bytes: 0,
            unmerged_tables: version.l0().table_count(),
            dead_value_bytes: version.gc_stats().stale_bytes(),
            table_bytes: (0..version.level_count())
                .filter_map(|level| Some(version.level(level)?.size()))
                .sum(),
            value_file_bytes: version.blob_files.on_disk_size(),
            value_file_count: version.blob_file_count() as u64,
        }
    }

    pub fn with_deleted(self, deleted_bytes: u64) -> Self {
        Self {
            deleted_bytes,
            ..self
        }
    }

    /// Whether there is enough garbage to reclaim it at this effort.
    pub fn justifies_rewrite(self, effort: Effort) -> bool {
        let garbage = self.deleted_bytes + self.dead_value_bytes;
        let total = self.table_bytes + self.value_file_bytes;
        match effort {
            Effort::Complete => garbage > 0 || self.unmerged_tables > 0,
            Effort::Eager => garbage >= MIN_GARBAGE_BYTES.max(total / 16),
            Effort::Amortized => {
                garbage >= MIN_GARBAGE_BYTES.max(total / 3) || self.is_fragmented()
            }
        }
    }

    /// Whether there are too many small value files. Each checkpoint adds one, and opening the tree reads the end of each.
    fn is_fragmented(self) -> bool {
        let full_files = self.value_file_bytes / VALUE_FILE_BYTES;
        let pages_of_4_kib = self.value_file_bytes >> 12;
        self.value_file_count > 64 + 2 * full_files + pages_of_4_kib.isqrt()
    }
}

impl Tree {
    /// Runs both stages, as far as the garbage justifies them at this effort.
    pub(super) fn reclaim(&self, effort: Effort, space: &Space) -> Result<(), StoreError> {
        if !self.garbage_stats().justifies_rewrite(effort) {
            return Ok(());
        }
        // The first stage.
        let reserved = space.reserve_for_rewrite(self.garbage_stats().table_bytes);
        self.merge_all_tables(space)?;
        drop(reserved);
        // The merge has dealt with the tables, so only the garbage in value files can justify the second stage.
        let values_only = GarbageStats {
            deleted_bytes: 0,
            unmerged_tables: 0,
            ..self.garbage_stats()
        };
        if !values_only.justifies_rewrite(effort) {
            return Ok(());
        }
        let mut next_key = Some(Slice::empty());
        // Each iteration is one round of the second stage.
        while next_key.is_some() && !self.is_deleted() && !space.is_stopping() {
            let _reserved = space.reserve_for_rewrite(self.disk_bytes());
            // The minimum of 1 makes each round copy at least one value.
            let mut round_bytes_left = space.account.room_to_rewrite().max(1);
            while round_bytes_left > 0
                && let Some(first) = next_key.take()
            {
                let batch_bytes = round_bytes_left.min(MAX_BATCH_BYTES);
                next_key = self.ingest(|lsm| copy_values(lsm, &first, batch_bytes))?;
                // The free space is measured again, because other writers also use it.
                round_bytes_left =
                    (round_bytes_left - batch_bytes).min(space.account.room_to_rewrite());
            }
            self.merge_all_tables(space)?;
            if next_key.is_some() && !self.wait_for_old_views() {
                break; // a long reader, such as a backup, keeps the old files, so further rounds would only fill the disk
            }
        }
        Ok(())
    }

    /// Waits briefly for the views that still use replaced files to close. Returns whether they have closed and those files are deleted.
    fn wait_for_old_views(&self) -> bool {
        let started_at = Instant::now();
        while self.has_old_views() && started_at.elapsed() < VIEW_TIMEOUT {
            thread::sleep(VIEW_TIMEOUT / 100);
        }
        !self.has_old_views() && self.delete_unpinned_versions().is_ok()
    }

    /// Merges all tables. If value files have garbage, it merges twice: the first merge only finds the files without live values,
    /// and the second deletes them.
    fn merge_all_tables(&self, space: &Space) -> Result<(), StoreError> {
        let merge = || {
            self.create_version(|lsm, oldest_read_seqno| {
                let garbage_stats = self.garbage_stats();
                // The size of the merged tables is estimated. `row_count` includes the tombstones, and each tombstone disappears
                // together with the row that it deletes. For example, a `row_count` of 100 with 30 tombstones leaves 40 rows.
                let (row_count, tombstones) = (lsm.approximate_len() as u64, lsm.tombstone_count());
                let bytes_per_row =
                    garbage_stats.table_bytes / row_count.saturating_sub(tombstones).max(1);
                let remaining_rows = row_count.saturating_sub(2 * tombstones);
                // The merge fails early if the disk lacks the space for the merged tables.
                space.check_free(bytes_per_row * remaining_rows)?;
                catch_panic(|| lsm.major_compact(TABLE_BYTES, oldest_read_seqno))?;
                // The merge keeps the deleted rows that an old view can still read. The count of garbage is lowered only if no such
                // rows can remain.
                if lsm.tombstone_count() == 0 || !self.has_old_views() {
                    self.update_deleted_bytes(|deleted| {
                        deleted.saturating_sub(garbage_stats.deleted_bytes)
                    });
                }
                Ok::<_, StoreError>(())
            })
        };
        merge()?;
        if self.garbage_stats().dead_value_bytes > 0 {
            merge()?;
        }
        Ok(())
    }
}

/// Rewrites about `bytes_left` of the long values in one batch, from the key `first` on. Returns the key at which to continue, or
/// `None` after the last row.
fn copy_values(
    lsm: &AnyTree,
    first: &Slice,
    mut bytes_left: u64,
) -> Result<Option<Slice>, StoreError> {
    let mut batch = Batch::begin(lsm)?;
    let mut next_key = None;
    for row in lsm.range(first.clone().., SeqNo::MAX, None) {
        if bytes_left == 0 {
            next_key = Some(row.key()?);
            break;
        }
        let (key, value) = row.into_inner()?;
        if value.len() >= MAX_INLINE_BYTES {
            // A value file stores each value's length without a checksum, so the length is compared with the one in the table.
            // Otherwise the copy would give a damaged value a valid checksum.
            if lsm.size_of(&key, SeqNo::MAX)? != u32::try_from(value.len()).ok() {
                return Err(damaged_file(
                    "a value has another length than its table says",
                ));
            }
            bytes_left = bytes_left.saturating_sub(value.len() as u64);
            batch.put_raw(&key, Some(&value))?;
        }
    }
    batch.finish()?;
    Ok(next_key)
}
