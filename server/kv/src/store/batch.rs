//! The rows of one checkpoint, written straight into new files of a tree.

use lsm_tree::{AnyIngestion, AnyTree};

use crate::digest::Sum;
use crate::error::StoreError;
use crate::keys::Dropped;
use crate::lease::checkpoint::Checkpoint;
use crate::rows::head::{MOST_WHOLE_BYTES, take_apart};
use crate::rows::key::{self, Part};
use crate::rows::{Revision, RowKind, Summary, revision_of};

/// Rows must come in the order of their keys: changes by revision, settings by key, the lease checkpoint, the summary.
pub(crate) struct Batch<'a> {
    rows: AnyIngestion<'a>,
    /// Bytes of the rows that were deleted and are still in files.
    deleted_bytes: u64,
}

impl<'a> Batch<'a> {
    pub(super) fn begin(lsm: &'a AnyTree, deleted_bytes: u64) -> Result<Self, StoreError> {
        let rows = lsm.ingestion()?;
        Ok(Self {
            rows,
            deleted_bytes,
        })
    }

    /// Writes a change. A long one becomes a head and a value.
    pub fn put_change(&mut self, revision: Revision, row: &[u8]) -> Result<(), StoreError> {
        let head_key = key::change(revision, Part::Head);
        let Some((head, value)) = take_apart(row) else {
            return Ok(self.rows.write(head_key, row)?);
        };
        self.rows.write(head_key, &*head)?;
        let value_key = key::change(revision, Part::Value);
        Ok(self.rows.write(value_key, &*value)?)
    }

    /// Writes a sound row of a snapshot, and counts it in the summary.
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

    /// Deletes a change.
    pub fn remove_change(&mut self, change: Dropped) -> Result<(), StoreError> {
        self.deleted_bytes += u64::from(change.bytes);
        (self.rows).write_tombstone(key::change(change.revision, Part::Head))?;
        if change.bytes as usize > MOST_WHOLE_BYTES {
            (self.rows).write_tombstone(key::change(change.revision, Part::Value))?;
        }
        Ok(())
    }

    /// Writes a setting, or deletes it.
    pub fn put_setting(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        self.put_raw(&key::setting(key), value)
    }

    /// Writes any row, or deletes it.
    pub fn put_raw(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        Ok(match value {
            Some(value) => self.rows.write(key, value),
            None => self.rows.write_tombstone(key),
        }?)
    }

    /// Writes the last checkpoint of the group's leases.
    pub fn put_lease_checkpoint(&mut self, checkpoint: &Checkpoint) -> Result<(), StoreError> {
        Ok((self.rows).write(key::LEASE_CHECKPOINT, checkpoint.to_row())?)
    }

    /// Writes the summary of the group as it is after this batch.
    pub fn put_summary(&mut self, summary: Summary) -> Result<(), StoreError> {
        Ok(self.rows.write(key::SUMMARY, summary.encode())?)
    }

    /// Gives the deleted bytes.
    pub(super) fn commit(mut self) -> Result<u64, StoreError> {
        (self.rows).write(key::DELETED_BYTES, self.deleted_bytes.to_le_bytes())?;
        self.rows.finish()?;
        Ok(self.deleted_bytes)
    }
}
