//! Tracks compacted entries until their disk space is reclaimed, so that the log's observer can be notified.
//!
//! Only the oldest segment is ever freed. The space of a group's entries is therefore reclaimed when the segment with the newest
//! of their batches is freed. The notification also waits until the compaction is durable, because entries that were truncated
//! long ago may have lost their space before that.

use std::collections::{BTreeMap, VecDeque};

use multiraft_engine::types::{GroupId, Index};

/// The maximum number of a group's compactions that are tracked separately. Later ones are merged into the newest.
const MAX_WAITING: usize = 8;

/// Entries that were compacted and still take space.
#[derive(Debug)]
struct Waiting {
    /// The newest batch that holds any of the entries.
    batch: u64,
    /// The batch that compacts them.
    superseded_by: u64,
    /// The index of the last entry.
    last: Index,
}

/// The compactions of each group whose space is not reclaimed yet, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Reclaiming {
    groups: BTreeMap<GroupId, VecDeque<Waiting>>,
    /// Whether some entries' space is already free, but their compaction is not durable yet.
    pub(crate) is_early: bool,
}

impl Reclaiming {
    /// Records that batch `superseded_by` compacts a group's entries up to `last`, none of which is in a batch after
    /// `batch`. None of these values decreases from call to call.
    pub(crate) fn add(&mut self, group: GroupId, last: Index, batch: u64, superseded_by: u64) {
        let waiting = self.groups.entry(group).or_default();
        let is_full = waiting.len() == MAX_WAITING;
        let new = Waiting {
            batch,
            superseded_by,
            last,
        };
        match waiting.back_mut().filter(|w| is_full || w.batch == batch) {
            Some(newest) => *newest = new,
            None => waiting.push_back(new),
        }
    }

    /// Drops the group's pending notifications.
    pub(crate) fn forget(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// Removes the compactions that are durable and whose entries were all in batches before `first`, the oldest remaining batch.
    /// Returns the last reclaimed entry of each group.
    pub(crate) fn take_before(&mut self, first: u64, durable: u64) -> Vec<(GroupId, Index)> {
        let mut reclaimed = Vec::new();
        let mut is_early = false;
        self.groups.retain(|&group, waiting| {
            let is_due = |w: &&Waiting| w.batch < first && w.superseded_by <= durable;
            let gone = waiting.iter().take_while(is_due).count();
            is_early |= waiting.get(gone).is_some_and(|w| w.batch < first);
            if let Some(newest) = waiting.drain(..gone).next_back() {
                reclaimed.push((group, newest.last));
            }
            !waiting.is_empty()
        });
        self.is_early = is_early;
        reclaimed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(7);

    #[test]
    fn each_is_told_once_when_its_batch_is_gone_and_never_too_early() {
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
        assert_eq!(take_before(20), [(GROUP, Index(71))]);
        assert_eq!(take_before(21), [(GROUP, Index(201))]);
        assert!(reclaiming.groups.is_empty());
    }

    #[test]
    fn a_compaction_that_is_not_durable_is_told_later_though_its_space_is_free() {
        let mut reclaiming = Reclaiming::default();
        reclaiming.add(GROUP, Index(26), 10, 19);
        reclaiming.add(GROUP, Index(27), 11, 24);
        assert_eq!(reclaiming.take_before(16, 23), [(GROUP, Index(26))]);
        assert!(reclaiming.is_early);
        assert_eq!(reclaiming.take_before(16, 24), [(GROUP, Index(27))]);
        assert!(!reclaiming.is_early);
    }
}
