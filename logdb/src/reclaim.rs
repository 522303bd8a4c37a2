//! Tracks compacted entries until their disk space is reclaimed, so that the log can then notify the Raft engine.
//!
//! A *compaction* here is Raft's log compaction, by which one group discards its old entries.
//!
//! All groups share one log, which is a sequence of numbered batches in segment files. Only the oldest segment is ever freed, so
//! compacting a group's entries does not free their space at once. A compaction is reported when both of these conditions hold:
//!
//! 1. The newest batch that holds any of the compacted entries has been freed.
//! 2. The batch that records the compaction is durable.
//!
//! The first condition normally implies the second, because a segment is freed only after the batches that discard its entries
//! are durable. The exception arises when a truncation, and not the compaction, has discarded the entries:
//!
//! 1. A truncation discards a group's only entries, which are in batch 10.
//! 2. The segment of batch 10 is freed.
//! 3. The group compacts its log up to a later index. Batch 24 records that compaction, and is not durable yet.
//! 4. The space is already free, but the report must wait for batch 24, because a crash could still undo the compaction.

use std::collections::{BTreeMap, VecDeque};

use multiraft_engine::types::{GroupId, Index};

/// The maximum number of a group's compactions that are tracked separately. Later ones are merged into the newest.
const MAX_PENDING: usize = 8;

/// A compaction that has not been reported yet.
#[derive(Debug)]
struct PendingCompaction {
    /// The sequence number of the newest batch that holds any of the compacted entries.
    entries_in: u64,
    /// The sequence number of the batch that records the compaction.
    recorded_in: u64,
    /// The index of the last compacted entry.
    last_entry: Index,
}

/// The compactions of each group that have not been reported yet, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Reclaiming {
    groups: BTreeMap<GroupId, VecDeque<PendingCompaction>>,
    /// Whether some compaction's space is free, but the batch that records it is not durable yet. The caller must then call
    /// [`Self::take_reclaimed`] again later.
    pub(crate) awaits_durability: bool,
}

impl Reclaiming {
    /// Adds a compaction of a group's entries up to `last_entry`. `entries_in` is the newest batch that holds any of them, and
    /// `recorded_in` is the batch that records the compaction. For one group, none of these values decreases from call to call.
    pub(crate) fn add(
        &mut self,
        group: GroupId,
        last_entry: Index,
        entries_in: u64,
        recorded_in: u64,
    ) {
        let pending = self.groups.entry(group).or_default();
        let is_full = pending.len() == MAX_PENDING;
        let new = PendingCompaction {
            entries_in,
            recorded_in,
            last_entry,
        };
        // The new compaction covers all earlier ones, so it can replace the newest. It does so if both wait for the same batch to be
        // freed, or if the queue is full.
        match pending.back_mut() {
            Some(newest) if is_full || newest.entries_in == entries_in => *newest = new,
            _ => pending.push_back(new),
        }
    }

    /// Drops the group's pending compactions without reporting them.
    pub(crate) fn forget(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// Removes the compactions that can be reported, and returns the last reclaimed entry of each group. `oldest_batch` is the oldest
    /// batch that has not been freed, and `durable_through` is the newest durable batch.
    pub(crate) fn take_reclaimed(
        &mut self,
        oldest_batch: u64,
        durable_through: u64,
    ) -> Vec<(GroupId, Index)> {
        let is_freed = |compaction: &PendingCompaction| compaction.entries_in < oldest_batch;
        let is_durable = |compaction: &PendingCompaction| compaction.recorded_in <= durable_through;
        let mut reclaimed = Vec::new();
        let mut awaits_durability = false;
        self.groups.retain(|&group, pending| {
            let due = pending.iter().take_while(|c| is_freed(c) && is_durable(c));
            let due_count = due.count();
            // If the first remaining compaction has been freed, it lacks only durability.
            awaits_durability |= pending.get(due_count).is_some_and(is_freed);
            if let Some(newest) = pending.drain(..due_count).next_back() {
                reclaimed.push((group, newest.last_entry));
            }
            !pending.is_empty()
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
        let mut take_reclaimed = |first| reclaiming.take_reclaimed(first, 40);
        assert_eq!(take_reclaimed(1), []);
        let both = [(GROUP, Index(11)), (GroupId(8), Index(1))];
        assert_eq!(take_reclaimed(2), both);
        assert_eq!(take_reclaimed(2), []);
        assert_eq!(take_reclaimed(5), [(GROUP, Index(41))]);
        // Batch 7 has the last separate compaction. Those of batches 8 to 20 were merged (`MAX_PENDING`).
        assert_eq!(take_reclaimed(20), [(GROUP, Index(71))]);
        assert_eq!(take_reclaimed(21), [(GROUP, Index(201))]);
        assert!(reclaiming.groups.is_empty());
    }

    #[test]
    fn a_compaction_is_not_reported_until_it_is_durable() {
        let mut reclaiming = Reclaiming::default();
        reclaiming.add(GROUP, Index(26), 10, 19);
        reclaiming.add(GROUP, Index(27), 11, 24);
        assert_eq!(reclaiming.take_reclaimed(16, 23), [(GROUP, Index(26))]);
        assert!(reclaiming.awaits_durability);
        assert_eq!(reclaiming.take_reclaimed(16, 24), [(GROUP, Index(27))]);
        assert!(!reclaiming.awaits_durability);
    }
}
