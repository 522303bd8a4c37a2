//! Tracks compacted entries until their disk space is reclaimed, so that the log can then notify the Raft engine.
//!
//! All groups share one log, which is a sequence of numbered batches in segment files. Only the oldest segment is ever freed, so
//! compacting a group's entries does not free their space at once. A compaction is reported when both of these conditions hold:
//!
//! - The newest batch that holds any of its entries has been freed.
//! - The batch that records the compaction is durable. This condition can be the later one, if a truncation made the entries
//!   obsolete long before the compaction.

use std::collections::{BTreeMap, VecDeque};

use multiraft_engine::types::{GroupId, Index};

/// The maximum number of a group's compactions that are tracked separately. Later ones are merged into the newest.
const MAX_WAITING: usize = 8;

/// A compaction that has not been reported yet.
#[derive(Debug)]
struct PendingCompaction {
    /// The sequence number of the newest batch that holds any of the compacted entries.
    batch: u64,
    /// The sequence number of the batch that records the compaction.
    superseded_by: u64,
    /// The index of the last compacted entry.
    last: Index,
}

/// The compactions of each group whose space is not reclaimed yet, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Reclaiming {
    groups: BTreeMap<GroupId, VecDeque<PendingCompaction>>,
    /// Whether some compaction's space is free, but the batch that records it is not durable yet. The caller must then call
    /// [`Self::take_before`] again later.
    pub(crate) awaits_durability: bool,
}

impl Reclaiming {
    /// Records a compaction of a group's entries up to `last`. `batch` is the newest batch that holds any of them, and
    /// `superseded_by` is the batch that records the compaction. For one group, none of these values decreases from call to call.
    pub(crate) fn add(&mut self, group: GroupId, last: Index, batch: u64, superseded_by: u64) {
        let waiting = self.groups.entry(group).or_default();
        let is_full = waiting.len() == MAX_WAITING;
        let new = PendingCompaction {
            batch,
            superseded_by,
            last,
        };
        // The new compaction covers all earlier ones, so it can replace the newest. It does so if both wait for the same batch, or if
        // the queue is full.
        match waiting.back_mut().filter(|w| is_full || w.batch == batch) {
            Some(newest) => *newest = new,
            None => waiting.push_back(new),
        }
    }

    /// Drops the group's pending compactions without reporting them.
    pub(crate) fn forget(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// Removes the compactions that can be reported, and returns the last reclaimed entry of each group. `first` is the oldest
    /// batch that has not been freed, and `durable` is the newest durable batch.
    pub(crate) fn take_before(&mut self, first: u64, durable: u64) -> Vec<(GroupId, Index)> {
        let mut reclaimed = Vec::new();
        let mut awaits_durability = false;
        self.groups.retain(|&group, waiting| {
            let is_due = |w: &&PendingCompaction| w.batch < first && w.superseded_by <= durable;
            let due_count = waiting.iter().take_while(is_due).count();
            awaits_durability |= waiting.get(due_count).is_some_and(|w| w.batch < first);
            if let Some(newest) = waiting.drain(..due_count).next_back() {
                reclaimed.push((group, newest.last));
            }
            !waiting.is_empty()
        });
        self.awaits_durability = awaits_durability;
        reclaimed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(7);

    #[test]
    fn a_compaction_is_reported_once_after_its_batch_is_freed() {
        let mut reclaiming = Reclaiming::default();
        for step in 1..=20 {
            reclaiming.add(GROUP, Index(10 * step), step, 20 + step);
            reclaiming.add(GROUP, Index(10 * step + 1), step, 20 + step);
        }
        reclaiming.add(GroupId(8), Index(1), 1, 40);
        reclaiming.add(GroupId(9), Index(1), 1, 40);
        reclaiming.forget(GroupId(9));
        let mut take_before = |first| reclaiming.take_before(first, 40);
        assert_eq!(take_before(1), []);
        let both = [(GROUP, Index(11)), (GroupId(8), Index(1))];
        assert_eq!(take_before(2), both);
        assert_eq!(take_before(2), []);
        assert_eq!(take_before(5), [(GROUP, Index(41))]);
        // Batch 7 has the last separate compaction. Those of batches 8 to 20 were merged (`MAX_WAITING`).
        assert_eq!(take_before(20), [(GROUP, Index(71))]);
        assert_eq!(take_before(21), [(GROUP, Index(201))]);
        assert!(reclaiming.groups.is_empty());
    }

    #[test]
    fn a_compaction_is_not_reported_until_it_is_durable() {
        let mut reclaiming = Reclaiming::default();
        reclaiming.add(GROUP, Index(26), 10, 19);
        reclaiming.add(GROUP, Index(27), 11, 24);
        assert_eq!(reclaiming.take_before(16, 23), [(GROUP, Index(26))]);
        assert!(reclaiming.awaits_durability);
        assert_eq!(reclaiming.take_before(16, 24), [(GROUP, Index(27))]);
        assert!(!reclaiming.awaits_durability);
    }
}
