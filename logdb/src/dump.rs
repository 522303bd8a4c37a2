//! Read-only access to the entries in a stopped node's log, for tools that print them.

use std::path::Path;
use std::sync::Arc;

use multiraft_engine::block::Block;
use multiraft_engine::traits::{LogError, StoredGroup};
use multiraft_engine::types::{GroupId, Index};

use crate::directory::{self, DirectoryLock};
use crate::disk::{Access, FsDisk};
use crate::error::Error;
use crate::inspect::scanner;
use crate::state::{self, State};

/// A log that is open for reading only. It holds the directory's lock, so no node can start on it meanwhile.
pub struct StoppedLog {
    state: State,
    _lock: Arc<DirectoryLock>,
}

impl StoppedLog {
    /// Scans the log in `dir` as a starting node would, without changing it.
    ///
    /// # Errors
    /// [`Error::Locked`] while a node runs. [`Error::Corrupt`] and the other errors that would prevent a node's start.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let (lock, _, seeds) = directory::open_existing(dir)?;
        let disk = FsDisk::new(dir, Access::ReadOnly);
        let mut scan = scanner(&disk, seeds).scan()?;
        let lock = Arc::new(lock);
        // `scan.table` lists the log's segment files, and reads them from `disk` through memory maps. Returned blocks point into
        // these maps and may outlive `self`, so each map keeps the directory locked.
        scan.table.set_disk(Arc::new(disk));
        scan.table.set_dir_lock(Arc::<DirectoryLock>::clone(&lock));
        Ok(Self {
            state: State::new(scan.index, scan.table, scan.last_sequence, scan.oldest),
            _lock: lock,
        })
    }

    /// Returns the stored groups, in order of their ids.
    pub fn groups(&self) -> &[StoredGroup] {
        &self.state.stored
    }

    /// Returns the group's entries `first..=last`, as blocks (encoded runs of entries) that are trimmed to that range. The result
    /// stops early at `max_bytes`, but has at least one block.
    ///
    /// # Errors
    /// As [`Log::read`](multiraft_engine::traits::Log::read).
    pub fn read(
        &self,
        group: GroupId,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError> {
        let found = self.state.find(group, first, last, max_bytes)?;
        state::load_all(group, &found)
    }
}
