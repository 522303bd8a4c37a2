//! Which shard has a group: by its id, until it was moved.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::types::GroupId;

/// See the module's documentation. A group may just be on its way: the shard that had it sends what comes after it.
#[derive(Debug, Default)]
pub(super) struct ShardMap {
    /// Groups that are not where their ids say.
    moved: RwLock<BTreeMap<GroupId, usize>>,
    /// How often a group has moved.
    moves: AtomicU64,
}

impl ShardMap {
    /// Where a group is, of so many shards.
    pub fn get(&self, group: GroupId, shards: usize) -> usize {
        let home = group.0 as usize % shards;
        if self.moves() == 0 {
            return home;
        }
        self.with(group, shards, |shard| shard)
    }

    /// Calls `push` with the group's shard. The group does not move meanwhile, so that its inputs keep their order.
    pub fn with<T>(&self, group: GroupId, shards: usize, push: impl FnOnce(usize) -> T) -> T {
        let moved = self.moved.read();
        push(
            moved
                .get(&group)
                .copied()
                .unwrap_or(group.0 as usize % shards),
        )
    }

    /// The group is in this shard once `carry` has brought it there.
    pub fn set(&self, group: GroupId, shard: usize, shards: usize, transfer: impl FnOnce()) {
        let mut moved = self.moved.write();
        transfer();
        if group.0 as usize % shards == shard {
            moved.remove(&group);
        } else {
            moved.insert(group, shard);
        }
        self.moves.fetch_add(1, Ordering::Release);
    }

    /// Changes whenever a group has moved: who asked all shards meanwhile may have missed it.
    pub fn moves(&self) -> u64 {
        self.moves.load(Ordering::Acquire)
    }
}
