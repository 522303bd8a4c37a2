//! The memory budget for the log entries that the groups of one shard (event loop) cache, and the order of eviction.
//!
//! A group caches the entries that a peer still lacks, up to a limit for each group. With thousands of groups and one peer down, these
//! caches add up. When their sum exceeds the shard's budget ([`crate::config::Config::entry_cache_bytes`]), the groups evict their
//! durable entries in round-robin order.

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
    /// The groups that have added entries to their caches since their last eviction. Their caches may be empty by now.
    eviction_queue: VecDeque<GroupId>,
}

/// The cache usage of one group.
#[derive(Debug, Default)]
pub(super) struct CacheUsage {
    bytes: usize,
    /// Whether the group is in the eviction queue.
    is_queued: bool,
}

impl CacheBudget {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            bytes: 0,
            eviction_queue: VecDeque::new(),
        }
    }

    /// Records that the group now caches `bytes`.
    pub(super) fn update_usage(
        &mut self,
        group: GroupId,
        cache_usage: &mut CacheUsage,
        bytes: usize,
    ) {
        self.bytes = self.bytes - std::mem::replace(&mut cache_usage.bytes, bytes) + bytes;
        if bytes > 0 && !std::mem::replace(&mut cache_usage.is_queued, true) {
            self.eviction_queue.push_back(group);
        }
    }

    /// Takes the next group from the eviction queue, if the budget is exceeded.
    fn next_to_evict(&mut self) -> Option<GroupId> {
        if self.bytes > self.limit {
            self.eviction_queue.pop_front()
        } else {
            None
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Evicts durable entries while the budget is exceeded.
    pub(super) fn evict_entries(&mut self) {
        let Self { groups, turn, .. } = self;
        let mut failed_attempts = 0;
        while failed_attempts < MAX_FAILED_EVICTIONS
            && let Some(group) = turn.cache_budget.next_to_evict()
        {
            if let Some(replica) = groups.get_mut(&group) {
                replica.poll_write(turn); // marks the entries of a completed log write as durable, so that they can be evicted
                let old_bytes = replica.cache_usage.bytes;
                replica.raft.evict_entries();
                let new_bytes = replica.raft.log().cache_memory_bytes();
                replica.cache_usage.is_queued = false;
                turn.cache_budget
                    .update_usage(group, &mut replica.cache_usage, new_bytes); // queues the group again if entries remain
                // A cache that was already empty is no failure, because its group leaves the queue.
                let has_failed = old_bytes > 0 && new_bytes == old_bytes;
                if has_failed {
                    failed_attempts += 1;
                }
            }
        }
    }
}
