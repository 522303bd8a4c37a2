//! The node's budget of disk space for log entries that only lagging peers need. All event loops ("shards") of a node share it.
//!
//! A leader delays the compaction of entries that a lagging peer still needs. These entries are the group's **backlog**. Without a
//! backlog, a peer that has just installed one snapshot could need the next one at once. When the backlogs of all groups exceed the
//! budget, some groups compact anyway, and their peers get a snapshot. See `docs/internals/state.md#entries-for-peers`.
//!
//! The budget depends on the **snapshot threshold**, the log size at which a group takes a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::space::{Account, Priority, Slots, Volume};
use crate::traits::Room;
use crate::types::GroupId;

/// The desired budget is this multiple of the snapshot threshold, plus the largest snapshot size among the groups with a backlog.
///
/// The added size covers the log's growth while that snapshot is sent, provided that the network is faster than the write rate.
const BUDGET_IN_SNAPSHOT_THRESHOLDS: u64 = 8;
/// The minimum budget is this size, or a quarter of the snapshot threshold if that is smaller. It applies even on a full disk, so
/// that a few appends in flight do not cause a snapshot.
const MIN_BUDGET_BYTES: u64 = 16 << 20;
/// The fixed cost of sending any snapshot, expressed in bytes. A snapshot's cost is its size plus this overhead.
const SNAPSHOT_OVERHEAD_BYTES: u64 = 1 << 20;
/// The factor by which a second snapshot to the same peer counts as more expensive, because it also wastes the first one.
const SECOND_SNAPSHOT_COST_FACTOR: u64 = 4;

/// The entries of one group that would be compacted if no peer needed them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Backlog {
    /// The number of entries.
    pub entries: u64,
    /// Their size in the log.
    pub bytes: u64,
    /// The estimated size of the snapshot that would replace the entries.
    pub(super) state_bytes: u64,
    /// Whether a peer has already been sent a snapshot, and has not caught up yet.
    pub(super) was_snapshot_sent: bool,
}

impl Backlog {
    /// Returns the backlog's size divided by the cost of the snapshot that it avoids. A small backlog that avoids a large snapshot has
    /// a low ratio, and is kept first. The result is a fixed-point number with 32 fractional bits.
    fn size_to_cost_ratio(&self) -> u128 {
        let weight = if self.was_snapshot_sent {
            SECOND_SNAPSHOT_COST_FACTOR
        } else {
            1
        };
        let snapshot_bytes = self.state_bytes.saturating_add(SNAPSHOT_OVERHEAD_BYTES);
        (u128::from(self.bytes) << 32) / u128::from(snapshot_bytes.saturating_mul(weight))
    }
}

/// The resources that a node spends on lagging peers: backlogs, disk space, and snapshot files.
#[derive(Debug)]
pub struct PeerBudget {
    /// Each shard's backlogs, as it last reported them.
    backlogs_by_shard: Mutex<BTreeMap<u32, Vec<(GroupId, Backlog)>>>,
    /// Each shard's groups that cannot write a snapshot file until disk space is free.
    waiting_for_space: Mutex<BTreeMap<u32, Vec<GroupId>>>,
    /// Tracks the node's free disk space, and grants it to work according to the work's [`Priority`].
    pub(super) account: Arc<Account>,
    /// Limits the number of snapshot files that wait to be sent to each peer.
    pub(super) slots: Arc<Slots>,
}

impl Default for PeerBudget {
    fn default() -> Self {
        Self::new(Account::fixed(Volume::UNLIMITED))
    }
}

impl PeerBudget {
    /// Creates a budget. Backlogs get at most half of the free space that `account` allows for optional work.
    pub fn new(account: Arc<Account>) -> Self {
        Self {
            backlogs_by_shard: Mutex::default(),
            waiting_for_space: Mutex::default(),
            account,
            slots: Arc::default(),
        }
    }

    /// The groups whose snapshot waits for disk space, as the shards last reported them.
    pub fn groups_waiting_for_space(&self) -> Vec<GroupId> {
        self.waiting_for_space
            .lock()
            .values()
            .flatten()
            .copied()
            .collect()
    }

    /// The backlogs as the shards last reported them.
    pub fn backlogs(&self) -> BTreeMap<GroupId, Backlog> {
        self.backlogs_by_shard
            .lock()
            .values()
            .flatten()
            .copied()
            .collect()
    }

    /// Replaces a shard's list of groups whose snapshot waits for disk space.
    pub(super) fn report_waiting_for_space(&self, shard: u32, groups: Vec<GroupId>) {
        self.waiting_for_space.lock().insert(shard, groups);
    }

    /// Replaces the backlogs of a shard.
    pub(super) fn report_backlogs(&self, shard: u32, backlogs: Vec<(GroupId, Backlog)>) {
        self.backlogs_by_shard.lock().insert(shard, backlogs);
    }

    /// Returns the groups of all shards whose backlogs do not fit into the budget. The backlogs with the lowest ratio of size to
    /// snapshot cost are kept first. `threshold_bytes` is the snapshot threshold, and `log_space` says whether the log's disk is full.
    pub(super) fn groups_over_budget(&self, threshold_bytes: u64, log_space: Room) -> Vec<GroupId> {
        let mut backlogs = Vec::from_iter(self.backlogs());
        let state_sizes = backlogs.iter().map(|(_, backlog)| backlog.state_bytes);
        let largest_state_bytes = state_sizes.max().unwrap_or(0);
        let desired_bytes = threshold_bytes
            .saturating_mul(BUDGET_IN_SNAPSHOT_THRESHOLDS)
            .saturating_add(largest_state_bytes);
        let max_bytes = self.spare_bytes(log_space) / 2; // backlogs get at most half of the spare space
        let min_bytes = MIN_BUDGET_BYTES.min(threshold_bytes / 4);
        let mut remaining_bytes = desired_bytes.min(max_bytes).max(min_bytes); // the minimum wins if it exceeds the maximum
        backlogs.sort_by_cached_key(|(_, backlog)| backlog.size_to_cost_ratio());
        let mut groups_over_budget = Vec::new();
        for (group, backlog) in backlogs {
            match remaining_bytes.checked_sub(backlog.bytes) {
                Some(difference) => remaining_bytes = difference,
                None => groups_over_budget.push(group),
            }
        }
        groups_over_budget
    }

    /// Returns the free disk space that optional work, such as keeping a backlog, may use. A `Busy` log has a long write queue, but
    /// no lack of space.
    fn spare_bytes(&self, log_space: Room) -> u64 {
        match log_space {
            Room::Full => 0,
            Room::Free | Room::Busy => self.account.room(Priority::Optional),
        }
    }
}
