//! The shard's memory budget for cached log entries, and the order of eviction.
//!
//! A group caches the entries that a peer still lacks, up to its own limit. With thousands of groups and one peer down, these
//! caches add up. Above the shared budget ([`crate::config::Config::entry_cache_bytes`]), the groups evict their durable entries
//! in round-robin order.

use std::collections::VecDeque;

use super::Shard;
use crate::types::GroupId;

/// The maximum number of eviction attempts that free nothing, in one turn (iteration of the shard's loop). Only durable entries can
/// be evicted. Without this limit, each turn would try all groups while their writes are pending.
const MAX_FAILED_EVICTIONS: usize = 64;

/// The bytes that all groups of a shard have cached, and their limit.
pub(super) struct CacheBudget {
    limit: usize,
    bytes: usize,
    /// The eviction queue: groups that have cached entries since their last eviction. Their caches may be empty by now.
    order: VecDeque<GroupId>,
}

/// The cache usage of one group.
#[derive(Debug, Default)]
pub(super) struct CacheUsage {
    bytes: usize,
    /// Whether the group is in the eviction queue.
    is_listed: bool,
}

impl CacheBudget {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            bytes: 0,
            order: VecDeque::new(),
        }
    }

    /// Records that the group now caches `bytes`.
    pub(super) fn note(&mut self, group: GroupId, kept: &mut CacheUsage, bytes: usize) {
        self.bytes = self.bytes - std::mem::replace(&mut kept.bytes, bytes) + bytes;
        if bytes > 0 && !std::mem::replace(&mut kept.is_listed, true) {
            self.order.push_back(group);
        }
    }

    /// Takes the next group from the eviction queue, if the budget is exceeded.
    fn take_over_budget(&mut self) -> Option<GroupId> {
        let is_over = self.bytes > self.limit;
        is_over.then(|| self.order.pop_front()).flatten()
    }
}

impl<P, R> Shard<P, R> {
    /// Evicts durable entries while the budget is exceeded.
    pub(super) fn evict_entries(&mut self) {
        let Self { groups, turn, .. } = self;
        let mut failed_attempts = 0;
        while failed_attempts < MAX_FAILED_EVICTIONS
            && let Some(group) = turn.cached.take_over_budget()
        {
            if let Some(replica) = groups.get_mut(&group) {
                replica.learn_durable(turn);
                let before = replica.kept.bytes;
                let after = replica.raft.evict_entries();
                replica.kept.is_listed = false;
                turn.cached.note(group, &mut replica.kept, after); // at the back of the queue
                failed_attempts += usize::from(after == before && before > 0); // an empty cache is no failure
            }
        }
    }
}
