//! How the machine divides its memory, and what it uses now.

use std::sync::atomic::Ordering;

use super::KvMachine;
use crate::check::MAX_DELETED_KEYS;

const MIB: usize = 1 << 20;
/// The machine's memory for each [`MAX_DELETED_KEYS`] of a deletion: its half of a GiB of `--memory`.
const DELETION_BYTES: u64 = 512 << 20;

/// Shares of the machine's memory, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    /// Indexes of keys. Idle groups are unloaded to stay below it.
    pub indexes: usize,
    /// The most that cached values may take.
    pub values: usize,
    /// Changes that wait for a checkpoint.
    pub unstored: usize,
    /// Entries that wait for the index of one group. Beyond it, the apply stage waits.
    pub deferred: usize,
    /// Stored changes that stay for watchers.
    pub recent: usize,
    /// Scans of stored history that watchers share.
    pub scans: usize,
    /// The store's block cache.
    pub blocks: usize,
    /// The number of keys that one request may delete.
    pub deleted_keys: u64,
    /// The memory that one deletion may take until its checkpoint.
    pub deletion_bytes: u64,
}

impl Budget {
    /// Unstored changes can take their share twice while checkpoints lag.
    pub fn of(memory: u64) -> Self {
        let deleted_keys =
            memory.max(DELETION_BYTES).saturating_mul(MAX_DELETED_KEYS) / DELETION_BYTES;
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

    /// The unstored bytes above which checkpoints begin. A checkpoint costs nine syncs, so more groups need more room.
    pub fn checkpoint_threshold(self, written_groups: usize) -> usize {
        self.unstored.min(8 * MIB + written_groups * (128 << 10))
    }

    /// The bytes of indexes above which a load does not wait for groups to become idle.
    pub fn index_limit(self) -> usize {
        self.indexes + self.indexes / 2
    }

    /// The limit of cached values. It grows with the bytes that readers have lately missed in the cache.
    pub fn value_limit(self, missed_bytes: usize) -> usize {
        self.values.min(8 * MIB + missed_bytes)
    }

    /// The unstored bytes above which the apply stage waits.
    pub fn apply_limit(self, checkpoint_threshold: usize) -> usize {
        checkpoint_threshold + self.unstored.min(56 * MIB)
    }
}

/// What the machine holds in memory and on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Usage {
    /// Groups whose index is in memory.
    pub loaded_groups: usize,
    /// An estimate for those indexes.
    pub index_bytes: usize,
    /// Cached values.
    pub value_bytes: usize,
    /// Changes that wait for a checkpoint.
    pub unstored_bytes: usize,
    /// The history, leases, users and roles of all groups, as their quotas count them.
    pub live_bytes: u64,
    /// The files of the store.
    pub disk_bytes: u64,
}

impl KvMachine {
    /// Never waits.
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
