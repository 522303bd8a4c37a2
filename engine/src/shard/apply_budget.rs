//! The shard's memory budget for committed entries that wait in the **apply stage**, the worker that applies them.
//!
//! Each group has its own limit ([`crate::raft::Limits::apply_bytes`]). That is not enough, because a node may start far behind
//! in thousands of groups. While the shared budget ([`crate::config::Config::apply_bytes`]) is used up, groups submit no more
//! entries to the apply stage. They resume when it has capacity again, a few in each turn (iteration of the shard's loop).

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

    /// Updates a group's usage, and records whether the group waits for the budget. `recorded_bytes` is the group's own record of
    /// its previous usage, and is set to `bytes`.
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
            // A dirty replica is processed at the end of the turn, and submits its entries then.
            self.with_replica(group, Replica::mark_dirty);
        }
    }

    /// Whether a waiting group could resume. The shard must then request a turn, because no input may arrive to start one.
    pub(super) fn can_resume_applying(&self) -> bool {
        let budget = &self.turn.apply_budget;
        budget.has_capacity() && !budget.waiting.is_empty()
    }
}
