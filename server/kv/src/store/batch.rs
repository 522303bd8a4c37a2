//! One atomic write of a group's rows, which goes straight into new files of its LSM tree.
//!
//! A batch writes these rows, in this order:
//!
//! 1. The *changes*, which are the puts and deletions of keys. A long change is split into a *head* row and a value row.
//! 2. The *settings*: leases, users, roles, the group's name, alarms and options.
//! 3. The *lease checkpoint*, which has the time since each lease's last renewal, so that a new leader does not restart the TTLs.
//! 4. The *summary*, which has the group's applied index, revisions, checksums and totals.
//! 5. The running total of the bytes of deleted changes (`DELETED_BYTES`), for garbage collection. `commit` adds this row itself.

use lsm_tree::{AbstractTree, AnyIngestion, AnyTree};

use crate::digest::Sum;
use crate::error::StoreError;
use crate::keys::ObsoleteChange;
use crate::lease::checkpoint::LeaseCheckpoint;
use crate::rows::head::{MAX_INLINE_BYTES, split_change};
use crate::rows::key::{self, Part};
use crate::rows::{Revision, RowKind, Summary, revision_of};

/// An atomic write to a tree. Rows must be added in key order: changes by revision, settings by key, the lease checkpoint, and
/// then the summary.
pub(crate) struct Batch<'a> {
    /// The LSM library's writer of sorted rows.
    rows: AnyIngestion<'a>,
    lsm: &'a AnyTree,
    /// The size of the changes that this batch deletes, in bytes.
    deleted_bytes: u64,
}

impl<'a> Batch<'a> {
    pub(super) fn begin(lsm: &'a AnyTree) -> Result<Self, StoreError> {
        let rows = with_tree_path(lsm, lsm.ingestion())?;
        Ok(Self {
            rows,
            lsm,
            deleted_bytes: 0,
        })
    }

    /// Writes a change. A long change is split into a head row and a value row.
    pub fn put_change(&mut self, revision: Revision, row: &[u8]) -> Result<(), StoreError> {
        let head_key = key::change(revision, Part::Head);
        let Some((head, value)) = split_change(row) else {
            return self.put_raw(&head_key, Some(row));
        };
        self.put_raw(&head_key, Some(&head))?;
        let value_key = key::change(revision, Part::Value);
        self.put_raw(&value_key, Some(&value))
    }

    /// Writes a validated row of a snapshot, and adds it to the summary.
    pub fn put_row(
        &mut self,
        kind: RowKind,
        key: &[u8],
        value: &[u8],
        summary: &mut Summary,
    ) -> Result<(), StoreError> {
        match kind {
            RowKind::Revision => {
                let revision = revision_of(key).expect("the row is sound");
                summary.add(revision, value);
                self.put_change(revision, value)
            }
            RowKind::Setting => {
                summary.digest.settings += Sum::of_setting(key, value);
                self.put_setting(key, Some(value))
            }
        }
    }

    /// Deletes the rows of a change that a compaction has made obsolete.
    pub fn remove_change(&mut self, change: ObsoleteChange) -> Result<(), StoreError> {
        self.deleted_bytes += u64::from(change.bytes);
        self.put_raw(&key::change(change.revision, Part::Head), None)?;
        if change.bytes as usize > MAX_INLINE_BYTES {
            self.put_raw(&key::change(change.revision, Part::Value), None)?;
        }
        Ok(())
    }

    /// Writes a setting, or deletes it if `value` is `None`.
    pub fn put_setting(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        self.put_raw(&key::setting(key), value)
    }

    /// Writes a row of any kind, or deletes it if `value` is `None`.
    pub fn put_raw(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        let written = match value {
            Some(value) => self.rows.write(key, value),
            None => self.rows.write_tombstone(key),
        };
        with_tree_path(self.lsm, written)
    }

    /// Writes the group's latest lease checkpoint.
    pub fn put_lease_checkpoint(&mut self, checkpoint: &LeaseCheckpoint) -> Result<(), StoreError> {
        self.put_raw(&key::LEASE_CHECKPOINT, Some(&checkpoint.to_row()))
    }

    /// Writes the summary of the group as it is after this batch.
    pub fn put_summary(&mut self, summary: Summary) -> Result<(), StoreError> {
        self.put_raw(&key::SUMMARY, Some(&summary.encode()))
    }

    /// Commits the batch, and returns the size of the changes that it has deleted, in bytes.
    ///
    /// The tree stores a running total of deleted bytes for garbage collection. `deleted_before` is that total before this batch.
    pub(super) fn commit(mut self, deleted_before: u64) -> Result<u64, StoreError> {
        let deleted_bytes = self.deleted_bytes;
        let total = (deleted_before + deleted_bytes).to_le_bytes();
        self.put_raw(&key::DELETED_BYTES, Some(&total))?;
        self.finish().map(|()| deleted_bytes)
    }

    /// Makes the rows durable and adds them to the tree, without updating the total of deleted bytes.
    pub(super) fn finish(self) -> Result<(), StoreError> {
        with_tree_path(self.lsm, self.rows.finish())
    }
}

/// Converts a result of the library, and adds the tree's directory to its error.
fn with_tree_path<T>(lsm: &AnyTree, result: lsm_tree::Result<T>) -> Result<T, StoreError> {
    result.map_err(|error| StoreError::from(error).at(&lsm.tree_config().path))
}
