//! A cache of scans of a group's stored history, which lagging watchers share.
//!
//! A watcher that lags behind must read old changes (puts and deletions) from the on-disk store. A stored change after the compacted
//! revision is immutable, so one scan of a revision range serves every watcher that passes that range soon afterwards.
//!
//! The store keeps a long value apart from the rest of its change, which is called the *head*. A short value is part of the head. A
//! scan reads only the heads, and each watcher then reads the long values that it needs.
//!
//! A revision's `main` part numbers a write request, and its `sub` part numbers the changes within that request.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use multiraft_engine::types::GroupId;
use parking_lot::Mutex;

use crate::error::StoreError;
use crate::group::Group;
use crate::rows::head::Head;
use crate::rows::{Revision, RowKind};
use crate::store::{View, damaged_row};

/// A scan ends at the first revision boundary after this many bytes. Tests use a small size.
const SCAN_BYTES: usize = if cfg!(test) { 1 << 10 } else { 256 << 10 };

/// A point-in-time view of a group's stored history.
pub(super) struct StoredHistory {
    pub view: View,
    /// The first revision that was not yet stored when the view was taken.
    pub end: i64,
    id: GroupId,
    /// The [`Group::instance_id`] when the view was taken. The group gets a new one if a snapshot replaces its state.
    instance_id: u64,
    /// The revision up to which the history is compacted.
    compacted: i64,
}

/// A change without its long value.
pub(super) struct Row {
    pub revision: Revision,
    pub key: Bytes,
    /// The size of the whole change, including a long value.
    pub change_bytes: usize,
    /// The stored row, which omits a long value.
    pub head: Bytes,
}

/// The result of one scan: a row for every change in a range of revisions.
pub(super) struct Scan {
    pub revisions: Range<i64>,
    rows: Vec<Row>,
    /// The `instance_id` of the history that was scanned.
    instance_id: u64,
    /// The memory of `rows`.
    memory_bytes: usize,
    /// The counter of the `ScanBudget`. Dropping the scan subtracts `memory_bytes` from it.
    budget_used_bytes: Arc<AtomicUsize>,
}

/// The latest scans of one group. The lock is held during a scan, so that other readers wait for its result.
#[derive(Default)]
pub(super) struct Scans {
    oldest_first: Mutex<VecDeque<Arc<Scan>>>,
}

/// The memory that the scans of all groups use, and its limit.
pub(super) struct ScanBudget {
    used_bytes: Arc<AtomicUsize>,
    limit: usize,
}

impl StoredHistory {
    pub fn new(group: &Group, view: View) -> Self {
        Self {
            view,
            end: group.first_unstored().main,
            id: group.id,
            instance_id: group.instance_id,
            compacted: group.state.compacted,
        }
    }

    /// Reads about [`SCAN_BYTES`] of whole revisions, from the revision `from` on.
    fn scan(&self, from: i64, budget: &ScanBudget) -> Result<Scan, StoreError> {
        let mut rows = Vec::<Row>::new();
        let (mut bytes, mut end) = (0, self.end);
        let first = Revision {
            main: from.max(0), // the row key of a negative revision would sort after all others
            sub: 0,
        };
        for row in self.view.heads(first) {
            let (revision, head) = row?;
            let starts_new_revision = rows
                .last()
                .is_some_and(|last| last.revision.main < revision.main);
            // The scan stops at the end of the stored history, or between two revisions once it is large enough.
            if revision.main >= self.end || (starts_new_revision && bytes >= SCAN_BYTES) {
                end = end.min(revision.main);
                break;
            }
            let decoded = Head::decode(&head);
            let decoded = decoded.ok_or_else(|| damaged_row(self.id, RowKind::Revision))?;
            let row = Row {
                revision,
                key: decoded.kv.key,
                change_bytes: decoded.bytes,
                head,
            };
            bytes += row.memory_bytes();
            rows.push(row);
        }
        budget.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(Scan {
            revisions: from..end,
            rows,
            instance_id: self.instance_id,
            memory_bytes: bytes,
            budget_used_bytes: Arc::clone(&budget.used_bytes),
        })
    }
}

impl Row {
    /// Returns the row's size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.head.len()
    }
}

impl Scan {
    /// Returns the rows from this revision on.
    pub fn rows_from(&self, revision: i64) -> &[Row] {
        let start = self
            .rows
            .partition_point(|row| row.revision.main < revision);
        &self.rows[start..]
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        self.budget_used_bytes
            .fetch_sub(self.memory_bytes, Ordering::Relaxed);
    }
}

impl ScanBudget {
    pub fn new(limit: usize) -> Self {
        Self {
            used_bytes: Arc::default(),
            limit,
        }
    }
}

impl Scans {
    /// Returns a cached or new scan that includes the revision `from`, and ends at or before `stored.end`.
    pub fn get_or_scan(
        &self,
        stored: &StoredHistory,
        from: i64,
        budget: &ScanBudget,
    ) -> Result<Arc<Scan>, StoreError> {
        let mut scans = self.oldest_first.lock();
        // A scan is reused only above the compacted revision. Up to that revision, the compaction may still be removing rows.
        let is_reusable = |scan: &&Arc<Scan>| {
            scan.instance_id == stored.instance_id
                && from > stored.compacted
                && scan.revisions.contains(&from)
                && scan.revisions.end <= stored.end
        };
        if let Some(scan) = scans.iter().rev().find(is_reusable) {
            return Ok(Arc::clone(scan));
        }
        let scan = Arc::new(stored.scan(from, budget)?);
        scans.push_back(Arc::clone(&scan));
        // Evict this group's oldest scans until the scans of all groups fit the budget.
        while budget.used_bytes.load(Ordering::Relaxed) > budget.limit
            && scans.pop_front().is_some()
        {}
        Ok(scan)
    }

    /// Drops the older half of the scans, unless a scan is in progress. A background thread calls this periodically to free memory.
    pub fn drop_older_half(&self) {
        if let Some(mut scans) = self.oldest_first.try_lock() {
            let kept_count = scans.len() / 2;
            let dropped_count = scans.len() - kept_count;
            *scans = scans.split_off(dropped_count);
        }
    }
}
