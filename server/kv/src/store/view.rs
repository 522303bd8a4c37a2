//! [`View`] reads one group's stored rows as they were at one point in time. All reads of a group's rows go through a view.
//!
//! Range reads, watchers and snapshots keep reading while newer rows are written and files are merged. A view therefore *pins* one
//! version of the group's LSM tree, and the tree keeps that version's files until the view is dropped.
//!
//! The tree has one row for each *change* (a put or a deletion of a key), sorted by revision. That row is the change's *head*. A
//! short value is part of the head. A long value is in a second row, so that a scan of the heads need not read it.

use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, Guard, SeqNo, Slice};
use multiraft_engine::types::GroupId;

use super::damaged_row;
use super::manifest::damaged_file;
use super::tree::Tree;
use crate::change::Change;
use crate::error::StoreError;
use crate::lease::checkpoint::LeaseCheckpoint;
use crate::rows::head::{has_separate_value, join_change};
use crate::rows::key::{self, Part};
use crate::rows::{MAX_ROW_VALUE_BYTES, Revision, RowKind, Summary};

/// A consistent view of a group's tree. It keeps its files on disk, even after the group is restored or removed.
pub(crate) struct View {
    group: GroupId,
    /// `None` if the group has no rows.
    pinned: Option<PinnedVersion>,
}

/// A pinned version of a tree. The order of the fields is their drop order, and must not change: `lsm` must be dropped before `pin`,
/// because the tree may be closed once the pin is gone.
struct PinnedVersion {
    /// The LSM library's handle, which performs the reads.
    lsm: AnyTree,
    /// The version's sequence number. The tree keeps the version's files while this reference exists.
    pin: Arc<SeqNo>,
    /// The owner of the files. Each read runs through `Tree::read`, which detects a failing disk.
    tree: Arc<Tree>,
}

impl View {
    pub(super) fn new(group: GroupId, lsm: AnyTree, pin: Arc<SeqNo>, tree: Arc<Tree>) -> Self {
        let pinned = Some(PinnedVersion { lsm, pin, tree });
        Self { group, pinned }
    }

    pub(super) fn empty(group: GroupId) -> Self {
        Self {
            group,
            pinned: None,
        }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let Some(pinned) = &self.pinned else {
            return Ok(None);
        };
        let value = pinned.tree.read(|| pinned.lsm.get(key, *pinned.pin))?;
        value.map(|value| pinned.copy_value(&value)).transpose()
    }

    /// Returns the rows from `first` up to `end` whose keys `is_wanted` accepts. The values of other rows are not read.
    fn scan(
        &self,
        first: &[u8],
        end: &[u8],
        is_wanted: fn(&Slice) -> bool,
    ) -> impl Iterator<Item = Result<(Slice, Bytes), StoreError>> + use<'_> {
        let rows = self.pinned.as_ref().map(|pinned| {
            let mut rows = pinned
                .lsm
                .range(first..end, *pinned.pin, None)
                .map(move |row| row.into_inner_if(is_wanted));
            let read_next_row = move || pinned.tree.read(|| rows.next().transpose()).transpose();
            std::iter::from_fn(read_next_row).filter_map(|row| match row {
                Ok((key, Some(value))) => Some(pinned.copy_value(&value).map(|value| (key, value))),
                Ok((_, None)) => None, // `is_wanted` has rejected the key
                Err(error) => Some(Err(error)),
            })
        });
        rows.into_iter().flatten()
    }

    /// Returns the row with the group's applied index, revisions, checksums and totals, or `None` if nothing was stored yet.
    pub fn summary(&self) -> Result<Option<Summary>, StoreError> {
        let damaged = StoreError::Damaged {
            group: self.group,
            keyspace: "groups",
        };
        let decode = |row: Bytes| Summary::decode(&row).ok_or(damaged);
        self.get(&key::SUMMARY)?.map(decode).transpose()
    }

    /// Returns the *lease checkpoint*: the time since each lease's last renewal, as the leader last recorded it in the Raft log. Returns
    /// `None` if its row is missing or damaged.
    pub fn lease_checkpoint(&self) -> Result<Option<LeaseCheckpoint>, StoreError> {
        let row = self.get(&key::LEASE_CHECKPOINT)?;
        Ok(row.and_then(|row| LeaseCheckpoint::from_row(&row)))
    }

    /// Returns the keys and values of the *settings*, in key order. They are the leases, users, roles, alarms, options and the name.
    pub fn settings(&self) -> impl Iterator<Item = Result<(Vec<u8>, Bytes), StoreError>> {
        // The settings end where the row of the lease checkpoint begins.
        let rows = self.scan(&settings_start(), &key::LEASE_CHECKPOINT, |_| true);
        rows.map(|row| {
            let (row_key, value) = row?;
            Ok((key::of_setting(&row_key).to_vec(), value))
        })
    }

    /// Returns the change at this revision, or `None` if the store does not have it.
    pub fn change(&self, revision: Revision) -> Result<Option<Arc<Change>>, StoreError> {
        let head = self.get(&key::change(revision, Part::Head))?;
        head.map(|head| self.read_whole_change(revision, head))
            .transpose()
    }

    /// Returns a change that must exist, because the in-memory key index lists it. A missing change is reported as corruption.
    pub fn required_change(&self, revision: Revision) -> Result<Arc<Change>, StoreError> {
        self.change(revision)?.ok_or_else(|| self.damaged())
    }

    /// Returns the heads of the changes from the revision `first` on.
    pub fn heads(
        &self,
        first: Revision,
    ) -> impl Iterator<Item = Result<(Revision, Bytes), StoreError>> {
        let first_key = key::change(first, Part::Head);
        // The changes end where the settings begin.
        let rows = self.scan(&first_key, &settings_start(), |row_key| {
            !key::is_value(row_key)
        });
        rows.map(|row| {
            let (row_key, head) = row?;
            let revision = key::of_change(&row_key).ok_or_else(|| self.damaged())?;
            Ok((revision, head))
        })
    }

    /// Works like [`Self::heads`], and stops before `end`.
    pub fn heads_between(
        &self,
        first: Revision,
        end: Revision,
    ) -> impl Iterator<Item = Result<(Revision, Bytes), StoreError>> {
        self.heads(first).take_while(move |row| match row {
            Ok((revision, _)) => *revision < end,
            Err(_) => true, // the caller must see the error
        })
    }

    /// Decodes a head into its change, and reads the long value if there is one.
    pub fn read_whole_change(
        &self,
        revision: Revision,
        head: Bytes,
    ) -> Result<Arc<Change>, StoreError> {
        let row = if has_separate_value(&head) {
            let value = self.get(&key::change(revision, Part::Value))?;
            let joined = value.and_then(|value| join_change(&head, value));
            joined.ok_or_else(|| self.damaged())?
        } else {
            head
        };
        let change = Change::decode(revision, row).ok_or_else(|| self.damaged())?;
        Ok(Arc::new(change))
    }

    /// Returns the changes from `first` up to, but excluding, `end`.
    pub fn changes(
        &self,
        first: Revision,
        end: Revision,
    ) -> impl Iterator<Item = Result<Arc<Change>, StoreError>> {
        let heads = self.heads_between(first, end);
        heads.map(|row| row.and_then(|(revision, head)| self.read_whole_change(revision, head)))
    }

    /// Returns the error for a change that is missing or does not decode.
    fn damaged(&self) -> StoreError {
        damaged_row(self.group, RowKind::Revision)
    }
}

/// Returns the lowest row key that a setting can have.
fn settings_start() -> Vec<u8> {
    key::setting(&[])
}

impl PinnedVersion {
    /// Copies a value that the library has returned. Keeping the slice would keep the whole file block around it in memory.
    ///
    /// The stored length of a long value has no checksum. It is checked here, so that a corrupt length cannot cause a huge copy.
    fn copy_value(&self, value: &Slice) -> Result<Bytes, StoreError> {
        if value.len() > MAX_ROW_VALUE_BYTES {
            let error = damaged_file("a value is longer than any row");
            return Err(self.tree.classify_error(error));
        }
        Ok(Bytes::copy_from_slice(value))
    }
}
