//! Decides which Raft groups may have lost data in a corrupt log. These groups are *affected*, and all others are *intact*.
//!
//! All groups share the log. It consists of *batches*, one for each write, with rising sequence numbers. A batch has a header, blocks
//! of entries, and a list of each group's changes. A batch is *lost* if its header or that list is corrupt.
//!
//! A group is affected in each of these cases:
//!
//! - A block of entries is corrupt, and the group still needs that block.
//! - A batch is lost. Even its group ids may be wrong, so it may have changed any group. A group is exempt only if all its current data
//!   comes from later batches, and one of those has appended to its log.
//! - The group's entries have a gap.
//! - The group's *description* is missing. That is the metadata that the Raft engine stores for the group, such as its membership.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::types::GroupId;

use super::Survey;
use crate::damage::{BlockLocation, Evidence};
use crate::index::Span;
use crate::repair_file::Loss;

impl Survey<'_> {
    /// Adds each group to `self.intact` or `self.affected`. `self.index` has the readable data of each group, and `self.regions` has the
    /// corrupt parts of the log.
    ///
    /// `evidence` has, for each group, the last readable batches that appended to it and that removed it.
    pub(super) fn classify_groups(
        &mut self,
        evidence: &BTreeMap<GroupId, Evidence>,
        corrupt_blocks: &BTreeSet<BlockLocation>,
    ) {
        let last_lost_batch = self.last_lost_batch();
        for (id, group) in self.index.groups_from(GroupId(0)) {
            let last_append_batch = evidence.get(&id).map_or(0, |seen| seen.appended_in);
            // All current data of the group must be newer than the lost batch. That batch may also have appended or truncated entries,
            // so only a later append shows where the group's log ends.
            let is_unaffected_by =
                |lost_batch| group.is_newer_than(lost_batch) && last_append_batch > lost_batch;
            // A span is a run of the group's entries that lies in one block, and `span.at` locates that block.
            let is_in_corrupt_block = |span: &Span| {
                corrupt_blocks.contains(&BlockLocation {
                    sequence: span.at.sequence,
                    offset: span.at.offset,
                })
            };
            let is_intact = last_lost_batch.is_none_or(is_unaffected_by)
                && !group.spans().any(is_in_corrupt_block)
                && group.gap().is_none()
                && !group.state.meta.is_empty(); // `meta` is the description
            let set = if is_intact {
                &mut self.intact
            } else {
                &mut self.affected
            };
            set.insert(id);
        }
        // The remains of a lost batch may name groups that are not in the index. Such a group is affected too, unless it was removed
        // after the last lost batch.
        //
        // A region is either a valid batch with some corrupt blocks, which `damage.blocks` lists, or a run of lost batches.
        let lost_regions = self
            .regions
            .iter()
            .filter(|region| region.damage.blocks.is_empty());
        for id in lost_regions.flat_map(|region| &region.damage.groups) {
            let removal_batch = evidence.get(id).map_or(0, |seen| seen.removed_in);
            let is_removed_later = last_lost_batch.is_some_and(|lost| lost < removal_batch);
            if self.index.group(*id).is_none() && !is_removed_later {
                self.affected.insert(*id);
            }
        }
    }

    /// Returns the sequence number of the newest lost batch. Data that is newer than this batch is also newer than all other lost ones.
    fn last_lost_batch(&self) -> Option<u64> {
        let regions = self.regions.iter();
        let last_batches = regions.filter_map(|region| match region.hole.loss {
            // `next_sequence` is the first batch after the region.
            Loss::Bytes { next_sequence, .. } => Some(next_sequence - 1),
            Loss::Blocks { .. } => None,
        });
        last_batches.max()
    }
}
