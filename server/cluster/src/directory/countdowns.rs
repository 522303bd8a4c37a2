//! Countdowns until a deleted group is purged (erased for good), and until a node's maintenance ends.
//!
//! The directory is the Raft group that stores a record for each node and group. A countdown runs only while the directory has a
//! leader, and ignores the wall clock. With the wall clock, a node whose clock is a day ahead would purge every deleted group as soon
//! as it became the directory's leader.
//!
//! The leader saves the remaining times in the records, and the next leader continues from there. An election can therefore only
//! lengthen a countdown. The end dates in the records are for display, and order the deleted groups of one name.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{GroupRecord, NodeRecord};

use super::Directory;
use super::groups::to_tombstone;

/// The time from an election until the leader first saves the remaining times. Later intervals double. The early first save lets
/// countdowns advance even if the leader changes often.
const FIRST_SAVE_TIME: Duration = Duration::from_secs(30);
/// The maximum interval between two saves of the purge countdowns. Saves are rare, because every node fetches each changed
/// record.
pub(super) const MAX_PURGE_SAVE_INTERVAL: Duration = Duration::from_secs(3600);
/// The maximum interval between two saves of the maintenance countdowns.
pub(super) const MAX_MAINTENANCE_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// A countdown as a record stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StoredCountdown {
    /// The estimated end, in milliseconds since 1970.
    end_millis: u64,
    /// The remaining time. Stored records can have 0 here, which means unknown.
    remaining_millis: u64,
}

/// The countdowns of one kind: either all purges or all maintenances.
#[derive(Debug)]
pub(super) struct Countdowns {
    /// For each group or node id: the countdown as its record stores it, and the deadline that was calculated from that.
    /// Deadlines and `next_save` are measured from the start of this node's leadership.
    deadlines: BTreeMap<u32, (StoredCountdown, Duration)>,
    /// The maximum interval between two saves.
    max_interval: Duration,
    next_save: Duration,
    /// Whether the current tick writes the remaining times to the records.
    is_saving: bool,
}

impl Countdowns {
    pub fn new(max_interval: Duration) -> Self {
        Self {
            deadlines: BTreeMap::new(),
            max_interval,
            next_save: FIRST_SAVE_TIME,
            is_saving: false,
        }
    }

    /// Decides whether the leader's current tick saves the countdowns. `now` is the time since it became leader.
    pub fn on_tick(&mut self, now: Duration) {
        self.is_saving = self.next_save <= now;
        if self.is_saving {
            // The next interval is as long as the leadership so far, so the saves come at 30 s, 60 s, 120 s, and so on.
            self.next_save = now + now.min(self.max_interval);
        }
    }

    /// Starts a countdown, or restarts it if its recorded values have changed. `default_millis` applies if the record has no
    /// remaining time.
    fn track(&mut self, id: u32, stored: StoredCountdown, default_millis: u64, now: Duration) {
        let tracked = self.deadlines.get(&id);
        if tracked.is_some_and(|(previous, _)| *previous == stored) {
            return;
        }
        let remaining_millis = match stored.remaining_millis {
            0 => default_millis,
            millis => millis,
        };
        let deadline = now + Duration::from_millis(remaining_millis);
        self.deadlines.insert(id, (stored, deadline));
    }

    /// Returns the remaining milliseconds if the countdown has expired, or if this tick saves the countdowns.
    fn remaining_millis_to_write(&self, id: u32, now: Duration) -> Option<u64> {
        let (_, deadline) = self.deadlines.get(&id)?;
        let left = deadline.saturating_sub(now).as_millis();
        (left == 0 || self.is_saving).then(|| u64::try_from(left).unwrap_or(u64::MAX))
    }
}

impl Directory {
    /// Returns a copy of a live group's record, marked as deleted.
    ///
    /// The purge date is later than that of every earlier group with this name, because commands use that date to find the most
    /// recently deleted group. Without this rule:
    /// 1. A group is deleted, and a second group takes its name.
    /// 2. The clock is set back, and the second group is deleted.
    /// 3. `group delete NAME --now` purges the first group instead of the second.
    pub(super) fn marked_as_deleted(&self, group: &GroupRecord) -> GroupRecord {
        let same_name = self
            .catalog
            .groups()
            .filter(|other| other.name == group.name);
        let dates = same_name.map(|other| other.purge_at_millis.saturating_add(1));
        let by_wall_clock = self.now.millis.saturating_add(self.retention_millis);
        GroupRecord {
            state: State::Deleted.into(),
            purge_at_millis: dates.fold(by_wall_clock, u64::max),
            purge_in_millis: self.retention_millis,
            ..group.clone()
        }
    }

    /// Starts the purge countdown of a deleted group, and cancels the countdown of a group in any other state.
    pub(super) fn track_deletion(&mut self, group: &GroupRecord) {
        let (id, now) = (group.group_id, self.monotonic_now());
        if group.state() == State::Deleted {
            let stored = StoredCountdown {
                end_millis: group.purge_at_millis,
                remaining_millis: group.purge_in_millis,
            };
            self.purges.track(id, stored, self.retention_millis, now);
        } else {
            self.purges.deadlines.remove(&id);
        }
    }

    /// Starts the countdown of each node in maintenance, and cancels those of the other nodes.
    pub(super) fn track_maintenances(&mut self) {
        let now = self.monotonic_now();
        for node in self.catalog.nodes() {
            let id = node.node_id;
            if node.wish() == Wish::Maintenance {
                let stored = StoredCountdown {
                    end_millis: node.maintenance_end_millis,
                    remaining_millis: node.maintenance_left_millis,
                };
                let by_wall_clock = stored.end_millis.saturating_sub(self.now.millis);
                self.maintenances.track(id, stored, by_wall_clock, now);
            } else {
                self.maintenances.deadlines.remove(&id);
            }
        }
    }

    /// Adds to `changed` the deleted groups whose countdown has expired or must be saved. The record of an expired group becomes a
    /// tombstone, which marks the group as purged. `self.now.led` is the time since this node became leader.
    ///
    /// A deletion is also written to the group's own log, as an entry that is called a *fence*. A group is skipped until its log
    /// has the deletion, which means that it has no pending fence.
    pub(super) fn count_down_purges(&self, changed: &mut BTreeMap<u32, GroupRecord>) {
        for &id in self.purges.deadlines.keys() {
            let Some(left) = self.purges.remaining_millis_to_write(id, self.now.led) else {
                continue;
            };
            let old = changed.get(&id).or(self.catalog.group(id));
            if let Some(old) = old.filter(|old| old.pending.is_none()) {
                let mut new = old.clone();
                new.purge_in_millis = left;
                changed.insert(id, if left == 0 { to_tombstone(new) } else { new });
            }
        }
    }

    /// Saves the remaining time of a node's maintenance. When that time is over, the node's desired state (`Wish`) becomes `Active`.
    pub(super) fn count_down_maintenance(&self, node: &mut NodeRecord) {
        if let Some(left) = self
            .maintenances
            .remaining_millis_to_write(node.node_id, self.monotonic_now())
        {
            node.maintenance_left_millis = left;
            if left == 0 {
                node.set_wish(Wish::Active);
            }
        }
    }
}
