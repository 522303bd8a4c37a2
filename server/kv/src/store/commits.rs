//! Commits and views in one order, so that a view shows whole batches.
//!
//! The database numbers a batch and then inserts its rows one by one. A flush or merge that ends meanwhile publishes a
//! higher number. A snapshot of the database taken at that moment sees the batch arrive:
//! 1. a batch deletes a key's put and its deletion after a compaction;
//! 2. a scan reads the put, which is still there;
//! 3. the scan misses the deletion, which is gone by then, and the key is back.
//!
//! So no snapshot is taken during a commit. A reader that comes then shares the snapshot from just before the commit,
//! and does not wait for the disk.

use fjall::{Database, OwnedWriteBatch, Snapshot};
use parking_lot::Mutex;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Commits {
    /// Held for the whole of a commit.
    writer: Mutex<()>,
    /// The database before the commit in progress. Between commits none is kept: it would hold merged tables on disk.
    before: Mutex<Option<Snapshot>>,
}

impl Commits {
    /// A snapshot with all batches whose commit has returned, and no part of another one.
    pub fn snapshot(&self, database: &Database) -> Snapshot {
        let before = self.before.lock();
        before.clone().unwrap_or_else(|| database.snapshot())
    }

    /// Commits a batch of this database.
    pub fn commit(&self, database: &Database, batch: OwnedWriteBatch) -> fjall::Result<()> {
        let _writer = self.writer.lock();
        *self.before.lock() = Some(database.snapshot());
        let result = batch.commit();
        *self.before.lock() = None;
        result
    }
}
