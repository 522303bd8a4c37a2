//! How much of their logs the groups of a shard keep in memory, and whose goes first.
//!
//! A group keeps what a peer still lacks, up to a limit of its own; with thousands of groups and a peer that
//! is away these add up. Beyond the budget ([`crate::config::Config::entry_cache_bytes`]) groups give back
//! what is durable, by turns.

use std::collections::VecDeque;

use super::Shard;
use crate::types::GroupId;

/// Groups that a turn asks in vain to give entries back: when all that is left is not durable yet, asking
/// everybody would be a walk over all groups in each turn.
const VAIN_EVICTIONS: usize = 64;

/// See the module's documentation.
pub(super) struct Cached {
    limit: usize,
    bytes: usize,
    /// Groups that have kept something since they were asked last, and perhaps nothing now.
    order: VecDeque<GroupId>,
}

/// What one group keeps.
#[derive(Debug, Default)]
pub(super) struct Kept {
    bytes: usize,
    /// It has its place in the order.
    is_listed: bool,
}

impl Cached {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            bytes: 0,
            order: VecDeque::new(),
        }
    }

    /// The group keeps so many bytes now.
    pub(super) fn note(&mut self, group: GroupId, kept: &mut Kept, bytes: usize) {
        self.bytes = self.bytes - std::mem::replace(&mut kept.bytes, bytes) + bytes;
        if bytes > 0 && !std::mem::replace(&mut kept.is_listed, true) {
            self.order.push_back(group);
        }
    }

    /// Whose entries go next.
    fn take_over_budget(&mut self) -> Option<GroupId> {
        let is_over = self.bytes > self.limit;
        is_over.then(|| self.order.pop_front()).flatten()
    }
}

impl<P, R> Shard<P, R> {
    /// Entries beyond the budget leave the memory, as far as they are durable.
    pub(super) fn evict_entries(&mut self) {
        let Self { groups, turn, .. } = self;
        let mut in_vain = 0;
        while in_vain < VAIN_EVICTIONS
            && let Some(group) = turn.cached.take_over_budget()
        {
            if let Some(replica) = groups.get_mut(&group) {
                replica.learn_durable(turn);
                let before = replica.kept.bytes;
                let after = replica.raft.evict_entries();
                replica.kept.is_listed = false;
                turn.cached.note(group, &mut replica.kept, after); // behind all others
                in_vain += usize::from(after == before && before > 0); // who has nothing is asked once
            }
        }
    }
}
