//! Reads of one group's rows as they were at one moment.

use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, Guard, SeqNo, Slice};
use multiraft_engine::types::GroupId;

use super::damaged_row;
use super::manifest::invalid;
use super::tree::Tree;
use crate::change::Change;
use crate::error::StoreError;
use crate::lease::checkpoint::Checkpoint;
use crate::rows::head::{is_head, join_change};
use crate::rows::key::{self, Part};
use crate::rows::{MAX_ROW_VALUE_BYTES, Revision, RowKind, Summary};

/// Keeps the files that it shows on disk, also after the group is restored or removed.
pub(crate) struct View {
    group: GroupId,
    /// `None`: the group has no rows.
    pinned: Option<Pinned>,
}

/// The fields are dropped in this order: the tree may be closed once the pin is gone.
struct Pinned {
    lsm: AnyTree,
    pin: Arc<SeqNo>,
    tree: Arc<Tree>,
}

impl View {
    pub(super) fn new(group: GroupId, lsm: AnyTree, pin: Arc<SeqNo>, tree: Arc<Tree>) -> Self {
        let pinned = Some(Pinned { lsm, pin, tree });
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

    /// The rows from `first` up to `end` whose keys `wants` accepts. The values of the others are not read.
    fn scan(
        &self,
        first: &[u8],
        end: &[u8],
        wants: fn(&Slice) -> bool,
    ) -> impl Iterator<Item = Result<(Slice, Bytes), StoreError>> + use<'_> {
        let rows = self.pinned.as_ref().map(|pinned| {
            let rows = pinned.lsm.range(first..end, *pinned.pin, None);
            let mut rows = rows.map(move |row| row.into_inner_if(wants));
            let next = move || pinned.tree.read(|| rows.next().transpose()).transpose();
            std::iter::from_fn(next).filter_map(|row| match row {
                Ok((key, value)) => Some(pinned.copy(&value?).map(|value| (key, value))),
                Err(error) => Some(Err(error)),
            })
        });
        rows.into_iter().flatten()
    }

    /// `None`: no checkpoint was written.
    pub fn summary(&self) -> Result<Option<Summary>, StoreError> {
        let (group, keyspace) = (self.group, "groups");
        let decode =
            |row: Bytes| Summary::decode(&row).ok_or(StoreError::Damaged { group, keyspace });
        self.get(&key::SUMMARY)?.map(decode).transpose()
    }

    /// The last checkpoint of the group's leases, unless it is missing or damaged.
    pub fn lease_checkpoint(&self) -> Result<Option<Checkpoint>, StoreError> {
        let row = self.get(&key::LEASE_CHECKPOINT)?;
        Ok(row.and_then(|row| Checkpoint::from_row(&row)))
    }

    /// All settings, by key.
    pub fn settings(&self) -> impl Iterator<Item = Result<(Vec<u8>, Bytes), StoreError>> {
        let rows = self.scan(&key::setting(&[]), &key::LEASE_CHECKPOINT, |_| true);
        rows.map(|row| row.map(|(key, value)| (key::of_setting(&key).to_vec(), value)))
    }

    /// `None`: the change is not stored, or not any more.
    pub fn change(&self, revision: Revision) -> Result<Option<Arc<Change>>, StoreError> {
        let head = self.get(&key::change(revision, Part::Head))?;
        head.map(|head| self.complete(revision, head)).transpose()
    }

    /// A change of which the index says that it is there.
    pub fn expect_change(&self, revision: Revision) -> Result<Arc<Change>, StoreError> {
        self.change(revision)?.ok_or_else(|| self.damaged())
    }

    /// The rows of the changes from a revision on, without long values.
    pub fn heads(
        &self,
        first: Revision,
    ) -> impl Iterator<Item = Result<(Revision, Bytes), StoreError>> {
        let first = key::change(first, Part::Head);
        let rows = self.scan(&first, &key::setting(&[]), |key| !key::is_value(key));
        rows.map(|row| {
            let (key, head) = row?;
            Ok((key::of_change(&key).ok_or_else(|| self.damaged())?, head))
        })
    }

    /// As [`Self::heads`], up to `end`.
    pub fn heads_between(
        &self,
        first: Revision,
        end: Revision,
    ) -> impl Iterator<Item = Result<(Revision, Bytes), StoreError>> {
        self.heads(first)
            .take_while(move |row| !matches!(row, Ok((at, _)) if *at >= end))
    }

    /// The change of a row of [`Self::heads`].
    pub fn complete(&self, revision: Revision, mut row: Bytes) -> Result<Arc<Change>, StoreError> {
        if is_head(&row) {
            let value = self.get(&key::change(revision, Part::Value))?;
            let whole = value.and_then(|value| join_change(&row, value));
            row = whole.ok_or_else(|| self.damaged())?;
        }
        let change = Change::decode(revision, row).ok_or_else(|| self.damaged())?;
        Ok(Arc::new(change))
    }

    /// The changes from `first` up to `end`.
    pub fn changes(
        &self,
        first: Revision,
        end: Revision,
    ) -> impl Iterator<Item = Result<Arc<Change>, StoreError>> {
        let heads = self.heads_between(first, end);
        heads.map(|row| row.and_then(|(revision, head)| self.complete(revision, head)))
    }

    fn damaged(&self) -> StoreError {
        damaged_row(self.group, RowKind::Revision)
    }
}

impl Pinned {
    /// A slice would keep its whole block in memory.
    ///
    /// The length of a long value has no checksum. A wrong one takes no memory until the value is copied.
    fn copy(&self, value: &Slice) -> Result<Bytes, StoreError> {
        if value.len() > MAX_ROW_VALUE_BYTES {
            return Err(self.tree.failed(invalid("a value is longer than any row")));
        }
        Ok(Bytes::copy_from_slice(value))
    }
}
