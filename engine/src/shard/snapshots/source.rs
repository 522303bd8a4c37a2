//! Supplies the **core**, a replica's Raft logic, with stored entries and snapshots. The core does no I/O itself.

use super::Snapshots;
use crate::block::Block;
use crate::raft::effects::{Snapshot, Source};
use crate::shard::fetches::Fetches;
use crate::traits::LogError;
use crate::types::{GroupId, Index};

/// Supplies the core with stored entries and snapshots.
pub(in crate::shard) struct ReplicaSource<'a> {
    pub group: GroupId,
    /// The log's count of truncations and snapshot installations. A background read that began at a lower count is stale.
    pub rewrites: u64,
    /// The reads of log entries that run in the background, and their results.
    pub fetches: &'a mut Fetches,
    pub snapshots: &'a mut Snapshots,
    /// Whether an entry without its payload counts as damaged. This is false only on a witness, a voter that stores no payloads.
    pub needs_payloads: bool,
}

impl Source for ReplicaSource<'_> {
    fn blocks(
        &mut self,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError> {
        let (group, range) = (self.group, (first, last));
        let blocks = (self.fetches).blocks(group, range, max_bytes, self.rewrites)?;
        let lacks_payloads = |block: &&Block| self.needs_payloads && block.is_headers_only();
        match blocks.iter().rfind(lacks_payloads).map(Block::last) {
            Some(index) => Err(LogError::Damaged { group, index }),
            None => Ok(blocks),
        }
    }

    /// Returns the newest snapshot if it reaches the index `from`. Otherwise records that a peer needs such a snapshot, so that
    /// `Replica::maybe_save` creates one.
    fn snapshot(&mut self, from: Index) -> Option<Snapshot> {
        let newest = self.snapshots.newest().cloned();
        let found = newest.filter(|snapshot| snapshot.index >= from);
        if found.is_none() {
            self.snapshots.min_index_for_peer = self.snapshots.min_index_for_peer.max(from);
        }
        found
    }
}
