//! Point-in-time reads of one group's rows in its LSM tree.
//!
//! The tree has a row for each change (a put or a deletion) of a key. A long value is stored in a second row, so that scans can
//! skip it. The change's first row is called its *head*.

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
    /// The pinned version; `None` if the group has no rows.
    pinned: Option<PinnedVersion>,
}

/// A pinned version of a tree. The fields must be dropped in this order, because the tree may be closed once the pin is gone.
struct PinnedVersion {
    lsm: AnyTree,
    /// The version's sequence number. The tree keeps the version's files while this reference exists.
    pin: Arc<SeqNo>,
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
        value.map(|value| pinned.copy(&value)).transpose()
    }

    /// Returns the rows from `first` up to `end` whose keys `is_wanted` accepts. The values of other rows are not read.
    fn scan(
        &self,
        first: &[u8],
        end: &[u8],
        is_wanted: fn(&Slice) -> bool,
    ) -> impl Iterator<Item = Result<(Slice, Bytes), StoreError>> + use<'_> {
        let rows = self.pinned.as_ref().map(|pinned| {
            let rows = pinned.lsm.range(first..end, *pinned.pin, None);
            let mut rows = rows.map(move |row| row.into_inner_if(is_wanted));
            let next = move || pinned.tree.read(|| rows.next().transpose()).transpose();
            std::iter::from_fn(next).filter_map(|row| match row {
                Ok((key, value)) => Some(pinned.copy(&value?).map(|value| (key, value))),
                Err(error) => Some(Err(error)),
            })
        });
        rows.into_iter().flatten()
    }

    /// Returns the row with the group's applied index, revisions, checksums and totals, or `None` if nothing was stored yet.
    pub fn summary(&self) -> Result<Option<Summary>, StoreError> {
        let (group, keyspace) = (self.group, "groups");
        let decode =
            |row: Bytes| Summary::decode(&row).ok_or(StoreError::Damaged { group, keyspace });
        self.get(&key::SUMMARY)?.map(decode).transpose()
    }

    /// Returns the last logged ages of the group's leases, or `None` if their row is missing or damaged.
    pub fn lease_checkpoint(&self) -> Result<Option<LeaseCheckpoint>, StoreError> {
        let row = self.get(&key::LEASE_CHECKPOINT)?;
        Ok(row.and_then(|row| LeaseCheckpoint::from_row(&row)))
    }

    /// Returns the rows for leases, users, roles, the group's name, alarms and options, in key order.
    pub fn settings(&self) -> impl Iterator<Item = Result<(Vec<u8>, Bytes), StoreError>> {
        // In the key order, the changes come first, then the settings, and then the lease checkpoint.
        let rows = self.scan(&key::setting(&[]), &key::LEASE_CHECKPOINT, |_| true);
        rows.map(|row| row.map(|(key, value)| (key::of_setting(&key).to_vec(), value)))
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

    /// Returns the rows of the changes from a revision on, without reading long values.
    pub fn heads(
        &self,
        first: Revision,
    ) -> impl Iterator<Item = Result<(Revision, Bytes), StoreError>> {
        let first = key::change(first, Part::Head);
        // The changes end where the settings begin.
        let rows = self.scan(&first, &key::setting(&[]), |key| !key::is_value(key));
        rows.map(|row| {
            let (key, head) = row?;
            Ok((key::of_change(&key).ok_or_else(|| self.damaged())?, head))
        })
    }

    /// Works like [`Self::heads`], and stops before `end`.
    pub fn heads_between(
        &self,
        first: Revision,
        end: Revision,
    ) -> impl Iterator<Item = Result<(Revision, Bytes), StoreError>> {
        self.heads(first)
            .take_while(move |row| !matches!(row, Ok((at, _)) if *at >= end))
    }

    /// Decodes a row from [`Self::heads`] into a whole change, and reads its long value if it has one.
    pub fn read_whole_change(
        &self,
        revision: Revision,
        mut row: Bytes,
    ) -> Result<Arc<Change>, StoreError> {
        // `has_separate_value` is true only if the value is in a separate row.
        if has_separate_value(&row) {
            let value = self.get(&key::change(revision, Part::Value))?;
            let whole = value.and_then(|value| join_change(&row, value));
            row = whole.ok_or_else(|| self.damaged())?;
        }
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

    fn damaged(&self) -> StoreError {
        damaged_row(self.group, RowKind::Revision)
    }
}

impl PinnedVersion {
    /// Copies a value, because a slice would keep its whole block in memory.
    ///
    /// The stored length of a long value has no checksum. It is checked here, so that a corrupt length cannot cause a huge copy.
    fn copy(&self, value: &Slice) -> Result<Bytes, StoreError> {
        if value.len() > MAX_ROW_VALUE_BYTES {
            return Err(self
                .tree
                .classify_error(damaged_file("a value is longer than any row")));
        }
        Ok(Bytes::copy_from_slice(value))
    }
}
