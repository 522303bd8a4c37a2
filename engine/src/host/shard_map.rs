//! Maps each group to its shard, the event loop that runs it. The shard is the group id modulo the number of shards, unless the
//! group has been moved to another shard to balance the load.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::types::GroupId;

/// The shard of each group. A result can be out of date while a group moves; the old shard then forwards the group's inputs.
#[derive(Debug, Default)]
pub(super) struct ShardMap {
    /// The groups that are not on their default shard.
    moved: RwLock<BTreeMap<GroupId, usize>>,
    /// The number of moves so far.
    move_count: AtomicU64,
}

impl ShardMap {
    /// Returns a group's shard. It takes no lock as long as no group has ever moved.
    pub fn get(&self, group: GroupId, shard_count: usize) -> usize {
        let default_shard = group.0 as usize % shard_count;
        if self.move_count() == 0 {
            return default_shard;
        }
        self.with_shard_of(group, shard_count, |shard| shard)
    }

    /// Calls `push`, which queues an input, with the group's shard. The group cannot move meanwhile, so its inputs stay in order.
    pub fn with_shard_of<T>(
        &self,
        group: GroupId,
        shard_count: usize,
        push: impl FnOnce(usize) -> T,
    ) -> T {
        let moved = self.moved.read();
        let default_shard = group.0 as usize % shard_count;
        push(moved.get(&group).copied().unwrap_or(default_shard))
    }

    /// Assigns a group to `shard`. The callback `transfer` hands the group to that shard. It runs while the map is locked, so
    /// [`Self::with_shard_of`] queues no input in between.
    pub fn set(&self, group: GroupId, shard: usize, shard_count: usize, transfer: impl FnOnce()) {
        let mut moved = self.moved.write();
        transfer();
        if group.0 as usize % shard_count == shard {
            moved.remove(&group);
        } else {
            moved.insert(group, shard);
        }
        self.move_count.fetch_add(1, Ordering::Release);
    }

    /// Returns the number of moves so far. A query of all shards may have missed a group if this number changed meanwhile.
    pub fn move_count(&self) -> u64 {
        self.move_count.load(Ordering::Acquire)
    }
}
