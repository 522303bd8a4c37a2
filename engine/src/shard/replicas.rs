//! The map of the replicas that one shard (an event loop for many Raft groups) runs.
//!
//! It counts look-ups, so that tests can check the cost of a turn (one iteration of the shard's loop). That cost must depend on
//! the turn's inputs, and not on the number of idle groups.

use std::cell::Cell;

use rustc_hash::FxHashMap;

use super::postponed::Postponed;
use super::replica::Replica;
use super::turn::Turn;
use crate::prefetch;
use crate::types::GroupId;

/// All replicas of a shard, by group. `P` and `R` are the handles of clients that wait for a proposal and for a read.
pub(super) struct Replicas<P, R> {
    by_group: FxHashMap<GroupId, Slot<P, R>>,
    /// The number of look-ups since the previous turn ended.
    lookups: Cell<u64>,
}

/// One entry of the table.
pub(super) struct Slot<P, R> {
    /// The replica is boxed, which keeps the table small for look-ups.
    pub replica: Box<Replica<P, R>>,
    /// The inputs that wait until the shard next runs the replica ([`super::postponed`]).
    pub postponed: Postponed,
}

impl<P, R> Default for Replicas<P, R> {
    fn default() -> Self {
        Self {
            by_group: FxHashMap::default(),
            lookups: Cell::new(0),
        }
    }
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "the methods have the signatures of a map"
)]
impl<P, R> Replicas<P, R> {
    fn count_lookup(&self) {
        self.lookups.set(self.lookups.get() + 1);
    }

    /// Returns the number of look-ups, and resets it.
    pub(super) fn take_lookup_count(&self) -> u64 {
        self.lookups.take()
    }

    pub(super) fn contains_key(&self, group: &GroupId) -> bool {
        self.count_lookup();
        self.by_group.contains_key(group)
    }

    pub(super) fn get(&self, group: &GroupId) -> Option<&Replica<P, R>> {
        self.slot(*group).map(|slot| &*slot.replica)
    }

    pub(super) fn slot(&self, group: GroupId) -> Option<&Slot<P, R>> {
        self.count_lookup();
        self.by_group.get(&group)
    }

    /// Warms the CPU cache for later look-ups of these groups. Looking up a whole batch in a row overlaps the cache misses.
    pub(super) fn prefetch_table_entries(&self, groups: impl Iterator<Item = GroupId>) {
        for group in groups {
            if let Some(slot) = self.by_group.get(&group) {
                prefetch::value(&slot.replica.group);
            }
        }
    }

    /// Prefetches the first three replicas of `groups` into the CPU cache. A loop over replicas calls this before each one, with the
    /// groups that come next.
    ///
    /// Following a pointer needs the data that holds it, so each replica is loaded in steps, over three consecutive calls:
    /// 1. While it is third in `groups`, its own struct is loaded.
    /// 2. While it is second, the data that the struct points to is loaded (`prefetch_near`).
    /// 3. While it is first, the data that is two pointers away is loaded (`prefetch_far`).
    pub(super) fn prefetch(&self, mut groups: impl Iterator<Item = GroupId>) {
        let mut next = || Some(&self.by_group.get(&groups.next()?)?.replica);
        let (first, second, third) = (next(), next(), next());
        if let Some(replica) = first {
            replica.raft.prefetch_far();
        }
        if let Some(replica) = second {
            replica.raft.prefetch_near();
        }
        if let Some(replica) = third {
            prefetch::value(&**replica);
        }
    }

    pub(super) fn get_mut(&mut self, group: &GroupId) -> Option<&mut Replica<P, R>> {
        self.slot_mut(*group).map(|slot| &mut *slot.replica)
    }

    /// Like [`Self::get_mut`], but first passes the replica its postponed inputs.
    pub(super) fn get_current(
        &mut self,
        group: GroupId,
        turn: &mut Turn<P, R>,
    ) -> Option<&mut Replica<P, R>> {
        let Slot { replica, postponed } = self.slot_mut(group)?;
        postponed.deliver(replica, turn);
        Some(replica)
    }

    pub(super) fn slot_mut(&mut self, group: GroupId) -> Option<&mut Slot<P, R>> {
        self.count_lookup();
        self.by_group.get_mut(&group)
    }

    /// Returns the inputs that wait for a replica. This counts as no look-up, because it does not touch the replica.
    pub(super) fn postponed_mut(&mut self, group: GroupId) -> Option<&mut Postponed> {
        Some(&mut self.by_group.get_mut(&group)?.postponed)
    }

    pub(super) fn insert(&mut self, group: GroupId, replica: Replica<P, R>) {
        let slot = Slot {
            replica: Box::new(replica),
            postponed: Postponed::default(),
        };
        self.by_group.insert(group, slot);
    }

    pub(super) fn remove(&mut self, group: &GroupId) -> Option<Replica<P, R>> {
        self.by_group.remove(group).map(|slot| *slot.replica)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (GroupId, &Replica<P, R>)> {
        let all = sorted_by_group(&self.by_group);
        all.map(|(&group, slot)| (group, &*slot.replica))
            .inspect(|_| self.count_lookup())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (GroupId, &mut Replica<P, R>)> {
        let Self { by_group, lookups } = self;
        let all = sorted_by_group(by_group);
        all.map(|(&group, slot)| (group, &mut *slot.replica))
            .inspect(|_| lookups.set(lookups.get() + 1))
    }
}

/// Sorts by group id, so that the shard's output does not depend on the order of a hash map.
fn sorted_by_group<'a, T>(
    all: impl IntoIterator<Item = (&'a GroupId, T)>,
) -> impl Iterator<Item = (&'a GroupId, T)> {
    let mut all: Vec<_> = all.into_iter().collect();
    all.sort_unstable_by_key(|(group, _)| **group);
    all.into_iter()
}
