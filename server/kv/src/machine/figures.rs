//! Collects the statistics ("figures") of one group for its metrics page: operation counters, the number of keys, and the range of
//! revisions.

use std::sync::atomic::Ordering;
use std::time::Duration;

use multiraft_engine::types::GroupId;

use super::KvMachine;

/// A batch of entries counts as slow if applying it takes longer than this. etcd uses the same limit for one entry.
pub(super) const SLOW_APPLY: Duration = Duration::from_millis(100);

/// A group's operation counters. They start at zero whenever this node creates the group or reads it from the store.
#[derive(Debug, Clone, Copy, Default)]
pub struct Activity {
    /// The number of applied puts.
    pub puts: u64,
    /// The number of deleted keys.
    pub deletions: u64,
    /// The number of batches of entries that took longer than `SLOW_APPLY` to apply.
    pub slow_applies: u64,
}

/// A group's counters, number of keys, and range of readable revisions.
#[derive(Debug, Clone, Copy)]
pub struct Figures {
    /// The group's counters.
    pub activity: Activity,
    /// The number of keys, including deleted ones until their compaction; `None` if the group's index of keys is not in memory.
    pub keys: Option<u64>,
    /// The newest revision.
    pub revision: i64,
    /// The revision of the last compaction, which is the oldest readable one.
    pub compacted: i64,
}

impl KvMachine {
    /// Returns a group's statistics. Returns `None` if its state is not available, or stays locked for a second.
    pub fn figures(&self, id: GroupId) -> Option<Figures> {
        let slot = self.inner.find_slot(id)?;
        let memory = slot.memory.try_read_for(Duration::from_secs(1))?;
        let group = memory.up_to_date_group()?;
        Some(Figures {
            activity: group.activity,
            keys: slot
                .is_loaded
                .load(Ordering::Acquire)
                .then(|| group.keys.count()),
            revision: group.state.revision,
            compacted: group.state.compacted,
        })
    }
}
