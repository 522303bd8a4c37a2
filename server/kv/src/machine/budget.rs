//! Divides the state machine's memory limit among its uses, and reports the current usage.
//!
//! The state machine (`KvMachine`) holds the keys of all groups on a node, so each share is for all groups together, unless its
//! description says otherwise.
//!
//! A *checkpoint* writes a group's in-memory changes to the on-disk store; until then they are *unstored*. A group's *index* is its
//! in-memory map from keys to revisions, which is loaded on demand.
//!
//! Two of the uses have a soft and a hard limit:
//!
//! | Use | Above the soft limit | Above the hard limit |
//! |---|---|---|
//! | Indexes | `indexes`: idle indexes are unloaded sooner. | `index_hard_limit`: a load evicts other indexes, idle or not. |
//! | Unstored changes | `checkpoint_threshold`: checkpoints begin. | `unstored_hard_limit`: the applying of entries pauses. |

use std::sync::atomic::Ordering;

use super::KvMachine;
use crate::check::MAX_DELETED_KEYS;

const MIB: usize = 1 << 20;
/// Up to this memory limit, one request may delete [`MAX_DELETED_KEYS`] keys. Above it, the number grows in proportion: twice the
/// memory allows twice the keys. The state machine has this limit on a node with `--memory 1GiB`.
const MEMORY_FOR_MAX_DELETION: u64 = 512 << 20;

/// The shares of the state machine's memory, in bytes, and two limits for a request that deletes keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    /// Indexes of keys. The indexes of idle groups are unloaded to stay below this share.
    pub indexes: usize,
    /// Cached values.
    pub values: usize,
    /// Unstored changes. The soft limit is at most this share, and the hard limit is at most twice this share.
    pub unstored: usize,
    /// One group's committed entries that wait for its index to load. Above this share, the applying of entries pauses.
    pub deferred: usize,
    /// Stored changes that stay in memory for watchers.
    pub recent: usize,
    /// History that was read from the store, and is cached so that lagging watchers can share it.
    pub scans: usize,
    /// The store's block cache.
    pub blocks: usize,
    /// The number of keys that one request may delete.
    pub deleted_keys: u64,
    /// The memory that the deleted keys of one request may take while they are unstored.
    pub deletion_bytes: u64,
}

impl Budget {
    /// Divides a memory limit: half goes to the indexes, and several other shares have fixed upper bounds.
    pub fn of(memory: u64) -> Self {
        let deleted_keys = memory
            .max(MEMORY_FOR_MAX_DELETION)
            .saturating_mul(MAX_DELETED_KEYS)
            / MEMORY_FOR_MAX_DELETION;
        let deletion_bytes = memory;
        let memory = usize::try_from(memory).unwrap_or(usize::MAX);
        Self {
            indexes: memory / 2,
            values: memory / 8,
            unstored: memory / 8,
            deferred: (memory / 4).min(64 * MIB),
            recent: (memory / 32).min(16 * MIB),
            scans: (memory / 32).min(32 * MIB),
            blocks: (memory / 16).min(4 * MIB + memory / 1024),
            deleted_keys,
            deletion_bytes,
        }
    }

    /// Returns the number of unstored bytes above which checkpoints begin.
    ///
    /// Each group needs its own checkpoint, which costs nine disk syncs. The threshold therefore grows with `written_groups`, the
    /// number of groups with unstored changes.
    pub fn checkpoint_threshold(self, written_groups: usize) -> usize {
        self.unstored.min(8 * MIB + written_groups * (128 << 10))
    }

    /// Returns the hard limit for all indexes together. Above it, loading an index evicts other indexes even if they are not idle.
    pub fn index_hard_limit(self) -> usize {
        self.indexes + self.indexes / 2
    }

    /// Returns the limit for cached values. The limit grows with `missed_bytes`, the size of the values that recent reads have not
    /// found in the cache.
    pub fn value_limit(self, missed_bytes: usize) -> usize {
        self.values.min(8 * MIB + missed_bytes)
    }

    /// Returns the number of unstored bytes above which the applying of entries pauses.
    pub fn unstored_hard_limit(self, checkpoint_threshold: usize) -> usize {
        checkpoint_threshold + self.unstored.min(56 * MIB)
    }
}

/// The state machine's use of memory and disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Usage {
    /// The number of groups whose index is in memory.
    pub loaded_groups: usize,
    /// The estimated size of those indexes.
    pub index_bytes: usize,
    /// The size of the cached values.
    pub value_bytes: usize,
    /// The size of the changes that wait for a checkpoint.
    pub unstored_bytes: usize,
    /// The size of all groups' history, leases, users and roles, as their quotas count it.
    pub live_bytes: u64,
    /// The size of the store's files.
    pub disk_bytes: u64,
}

impl KvMachine {
    /// Returns the current use of memory and disk space. Never waits.
    pub fn usage(&self) -> Usage {
        let inner = &self.inner;
        let mut usage = Usage {
            value_bytes: inner.cached.bytes(),
            unstored_bytes: inner.unstored_bytes.load(Ordering::Relaxed),
            disk_bytes: inner.store.disk_bytes(),
            ..Usage::default()
        };
        for slot in inner.slots.read().values() {
            usage.loaded_groups += usize::from(slot.is_loaded.load(Ordering::Relaxed));
            usage.index_bytes += slot.index_bytes.load(Ordering::Relaxed);
            usage.live_bytes += slot.bytes.load(Ordering::Relaxed);
        }
        usage
    }
}
