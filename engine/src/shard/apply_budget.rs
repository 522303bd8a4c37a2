//! Limits the memory of the committed entries that wait to be applied.
//!
//! A **shard** is an event loop that runs many groups, and a **turn** is one iteration of that loop. The groups submit their
//! committed entries to the shard's **apply stage**, the worker that applies them.
//!
//! Each group has its own limit for these entries ([`crate::raft::Limits::apply_bytes`]). That is not enough, because a node may
//! start far behind in thousands of groups. A shard's groups therefore also share a budget, which is the shard's part of
//! [`crate::config::Config::apply_bytes`]. While the budget is used up, they submit no more entries. When it has capacity again,
//! a few groups resume in each turn.

use std::collections::BTreeSet;

use super::Shard;
use super::replica::Replica;
use crate::types::GroupId;

/// The maximum number of waiting groups that resume in one turn.
const MAX_RESUMED_PER_TURN: usize = 64;

/// The bytes that all groups of a shard have in the apply stage, and their limit.
pub(super) struct ApplyBudget {
    limit: usize,
    bytes: usize,
    /// Groups that had more entries to apply when the budget was used up.
    waiting: BTreeSet<GroupId>,
}

impl ApplyBudget {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            bytes: 0,
            waiting: BTreeSet::new(),
        }
    }

    /// Whether a group may submit more entries. An empty apply stage always accepts some.
    pub(super) fn has_capacity(&self) -> bool {
        self.bytes == 0 || self.bytes < self.limit
    }

    pub(super) fn is_almost_unused(&self) -> bool {
        self.bytes < self.limit / 8
    }

    /// Records that a group now has `bytes` in the apply stage, and whether the group waits for the budget.
    ///
    /// `recorded_bytes` holds the value of `bytes` from the group's previous call. The group stores it, and this call updates it.
    pub(super) fn update_usage(
        &mut self,
        group: GroupId,
        recorded_bytes: &mut usize,
        bytes: usize,
        waits_for_budget: bool,
    ) {
        self.bytes = self.bytes - std::mem::replace(recorded_bytes, bytes) + bytes;
        if waits_for_budget {
            self.waiting.insert(group);
        } else if !self.waiting.is_empty() {
            self.waiting.remove(&group);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Resumes waiting groups, if the budget allows it.
    pub(super) fn resume_applying(&mut self) {
        for _ in 0..MAX_RESUMED_PER_TURN {
            let budget = &mut self.turn.apply_budget;
            if !budget.has_capacity() {
                return;
            }
            let Some(group) = budget.waiting.pop_first() else {
                return;
            };
            // Marking the replica as dirty makes the shard process it at the end of the turn. It submits its entries then.
            self.with_replica(group, Replica::mark_dirty);
        }
    }

    /// Whether a waiting group could resume. The shard must then request a turn, because no input may arrive to start one.
    pub(super) fn can_resume_applying(&self) -> bool {
        let budget = &self.turn.apply_budget;
        budget.has_capacity() && !budget.waiting.is_empty()
    }
}
