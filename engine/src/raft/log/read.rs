//! Reads of entries from the cache or from storage, and the rules by which entries leave the cache.
//!
//! The cache holds the newest entries in *blocks*, which are encoded runs of consecutive entries.

use super::RaftLog;
use crate::block::{Block, chunks};
use crate::raft::effects::Source;
use crate::traits::LogError;
use crate::types::Index;

impl RaftLog {
    /// Returns entries from `first` up to at most `last`, from the cache or else from `source`.
    /// The result is limited by `max_bytes`, and is empty while a read from storage is in progress. See [`Source::blocks`].
    pub fn blocks(
        &mut self,
        first: Index,
        last: Index,
        max_bytes: usize,
        source: &mut dyn Source,
    ) -> Result<Vec<Block>, LogError> {
        self.seal(); // encodes a leader's newest entries as a block, which puts them into the cache
        let first_cached = self.cache.first().unwrap_or(self.last.next());
        if first < first_cached {
            return source.blocks(first, last.min(first_cached.prev()), max_bytes);
        }
        Ok(self.cache.read(first, last, max_bytes))
    }

    /// Returns the number of truncations and snapshot installations. If it has changed during a read, the entries may be stale.
    pub fn rewrites(&self) -> u64 {
        self.rewrites
    }

    /// Drops the oldest blocks while the cache exceeds its limit. Blocks stay until they are durable and queued for applying.
    pub(super) fn trim_cache(&mut self) {
        let last_droppable = self.durable.min(self.applying);
        while self.cache.bytes() > self.cache_limit && self.cache.drop_first(last_droppable) {}
    }

    /// Drops the cached entries up to `acknowledged` that are durable and queued for applying. Returns the bytes still cached.
    /// A leader uses `acknowledged` to keep the entries that its peers still need.
    ///
    /// An idle group would otherwise keep its last entries in memory forever. Later reads use the storage layer's shared cache.
    pub fn release(&mut self, acknowledged: Index) -> usize {
        let last_droppable = self.durable.min(self.applying).min(acknowledged);
        while self.cache.drop_first(last_droppable) {}
        self.cache.bytes()
    }

    /// Returns the memory that the cached blocks are assumed to take.
    pub(crate) fn cache_memory_bytes(&self) -> usize {
        self.cache.bytes() + self.cache.block_count() * chunks::OVERHEAD_BYTES
    }

    /// Drops all durable entries from the cache, so that later reads go to the source. Returns the bytes still cached.
    pub fn evict(&mut self) -> usize {
        while self.cache.drop_first(self.durable) {}
        self.cache.bytes()
    }
}
