//! The in-memory index, which locates each group's current state and entries in the log.
//!
//! The log is a sequence of numbered *batches* in segment files. A batch holds *items*, each of which is one change of one group.
//! An item appends a block of entries, or sets a part of the group's other state.
//! Recovery applies the same items in the same order as the original writes, and thus rebuilds the same index.
//!
//! An item is *live* until a later item supersedes it, and is then *dead*. The index counts the live bytes of each segment, so that
//! a segment without any can be reused.
//!
//! [`Index`] holds a [`Group`] for each Raft group. The module [`group`] applies the items to one group, and answers queries about it.
//! The Raft index of an entry is called `LogIndex` in both files.

mod group;
mod node;

pub(crate) use group::{Group, Position, Span};

use std::collections::BTreeSet;

use multiraft_engine::prefetch;
use multiraft_engine::traits::{GroupWrite, StoredGroup};
use multiraft_engine::types::{GroupId, Index as LogIndex, Term};
use rustc_hash::FxHashMap;

use crate::format::{Checkpoint, Item, NodeItem};
use crate::reclaim::Reclaiming;
use crate::segment::SegmentTable;
use node::Node;

/// The index of all groups. It does not own the [`SegmentTable`], which holds each segment's count of live bytes.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// Groups are boxed, so that an unused bucket costs only two words. The map has no order, so iteration uses `ids` instead.
    groups: FxHashMap<GroupId, Box<Group>>,
    /// The keys of `groups`, in order.
    ids: BTreeSet<GroupId>,
    /// The node record.
    pub(crate) node: Node,
    /// Tracks compacted entries that still take disk space, so that the engine can be notified when that space is freed.
    pub(crate) reclaiming: Reclaiming,
}

impl Index {
    pub(crate) fn group(&self, group: GroupId) -> Option<&Group> {
        self.groups.get(&group).map(Box::as_ref)
    }

    /// Prefetches into the CPU cache what the writes after `writes[nth]` will need: each write's blocks, its group, and that group's newest
    /// *span* (the index's record of a run of entries). The method is called once for each write, in order.
    pub(crate) fn prefetch(&self, writes: &[GroupWrite], nth: usize) {
        /// The number of groups that are looked up in a row, so that their cache misses overlap.
        const LOOKAHEAD_GROUPS: usize = 8;
        let group_ahead = |distance: usize| self.group(writes.get(nth + distance)?.group);
        // Once in each run of `LOOKAHEAD_GROUPS` writes, the groups of the following run are prefetched.
        if nth.is_multiple_of(LOOKAHEAD_GROUPS) {
            (LOOKAHEAD_GROUPS..2 * LOOKAHEAD_GROUPS)
                .filter_map(group_ahead)
                .for_each(prefetch::value);
        }
        // The group of the write three places ahead is cached by now, so its span can be located cheaply.
        if let Some(span) = group_ahead(3).and_then(|group| group.spans.back()) {
            prefetch::value(span);
        }
        prefetch::blocks(|distance| Some(&writes.get(nth + distance)?.blocks));
    }

    pub(crate) fn groups_from(&self, first: GroupId) -> impl Iterator<Item = (GroupId, &Group)> {
        self.ids.range(first..).map(|id| (*id, &*self.groups[id]))
    }

    /// Applies one item of batch `sequence`. If the item has a block, `offset` is its position in the batch.
    pub(crate) fn apply(
        &mut self,
        id: GroupId,
        item: &Item,
        (sequence, offset): (u64, u32),
        table: &mut SegmentTable,
    ) {
        if let Item::Node(item) = item {
            return self.apply_to_node(item, sequence, table);
        }
        // A replay can meet a flag before its group, if the group's older items were moved. The move has then repeated the flag.
        if *item == Item::Forgotten && !self.groups.contains_key(&id) {
            return;
        }
        if *item == Item::Remove {
            if let Some(mut removed) = self.groups.remove(&id) {
                removed.release_all(sequence, table);
            }
            self.ids.remove(&id);
            self.reclaiming.forget(id);
            return;
        }
        let group = self.groups.entry(id).or_insert_with(|| {
            self.ids.insert(id);
            Box::default()
        });
        let previous_last_dead_entry = group.last_dead_entry;
        group.apply(item, sequence, offset, table);
        // If more compacted entries have become dead, the engine must be notified once their batches are freed. A group that has never
        // had a dead block has no space to reclaim.
        if group.last_dead_entry > previous_last_dead_entry && group.newest_dead_batch > 0 {
            self.reclaiming
                .add(id, group.last_dead_entry, group.newest_dead_batch, sequence);
        }
    }

    fn apply_to_node(&mut self, item: &NodeItem, sequence: u64, table: &mut SegmentTable) {
        match item {
            NodeItem::Record(record) => self.node.set_record(record.clone(), sequence, table),
            NodeItem::Forgotten => self.node.set_forgotten(sequence, table),
            NodeItem::AllForgotten => {
                self.node.set_forgotten(sequence, table);
                for group in self.groups.values_mut() {
                    group.may_have_forgotten = true;
                }
            }
        }
    }

    /// Checks that no group has a gap after recovery. The error names the first group and entry that is missing.
    pub(crate) fn check_gapless(&self) -> Result<(), (GroupId, LogIndex)> {
        let mut gaps = self.groups_from(GroupId(0));
        let gap = gaps.find_map(|(id, group)| Some((id, group.gap()?)));
        gap.map_or(Ok(()), Err)
    }

    /// Returns all groups in the form that the engine loads at its start.
    pub(crate) fn stored_groups(&self) -> Vec<StoredGroup> {
        let groups = self.groups_from(GroupId(0));
        groups.map(|(id, group)| stored_group(id, group)).collect()
    }
}

fn stored_group(id: GroupId, group: &Group) -> StoredGroup {
    // The runs of entries with the same term, each as (first index, last index, term).
    let mut terms: Vec<(LogIndex, LogIndex, Term)> = Vec::new();
    for span in &group.spans {
        match terms.last_mut() {
            Some((_, last, term)) if *term == span.term => *last = span.last,
            _ => terms.push((span.first, span.last, span.term)),
        }
    }
    let Checkpoint {
        meta,
        hard_state,
        compacted,
    } = group.state.clone();
    StoredGroup {
        group: id,
        meta: meta.into(),
        hard_state,
        compacted,
        terms,
        may_have_forgotten: group.may_have_forgotten,
    }
}
